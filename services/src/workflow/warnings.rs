//! A run's warnings about input that was missing, unfinished or had no effect, and about results that may not be the intended ones.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::check::StepType;
use super::definition::StepSource;
use super::expression::{self, Findings};
use super::run::Run;
use crate::analysis::OutputLanguage;

/// The most warnings of each kind.
const WARNINGS_MAX: usize = 32;

/// Why a step may not have done what its author meant. Its subject is an expression, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Doubt {
    /// The subject is the number of iterations.
    LoopLimit,
    /// The subject is the step whose output was read.
    EarlierOutput,
    MixedTypes,
    TextOrder,
    TextIsTrue,
    NumbersJoined,
    TwoReadings,
    TwoSpellings,
    NotRounded,
    DefaultForAmount,
}

impl Doubt {
    /// The warning in English and in Spanish, with `{}` for the subject.
    const fn texts(self) -> [&'static str; 2] {
        match self {
            Self::LoopLimit => [
                "stopped at its limit of {} iterations, and work may be left. Raise `max_iterations`.",
                "se detuvo en su límite de {} vueltas, y puede quedar trabajo. Suba `max_iterations`.",
            ],
            Self::EarlierOutput => [
                "uses the output that `{}` gave in an earlier iteration.",
                "usa la salida que `{}` dio en una vuelta anterior.",
            ],
            Self::MixedTypes => [
                "mixes values of different types in `{}`.",
                "mezcla valores de tipos distintos en `{}`.",
            ],
            Self::TextOrder => [
                "orders texts by their characters in `{}`. Send numbers, or dates such as 2027-03-15.",
                "ordena textos por sus caracteres en `{}`. Envíe números, o fechas como 2027-03-15.",
            ],
            Self::TextIsTrue => [
                "counts a text such as \"false\" as true in `{}`, because it is not empty.",
                "toma por verdadero un texto como \"false\" en `{}`, porque no está vacío.",
            ],
            Self::NumbersJoined => [
                "joins two numbers as texts in `{}`. To add them, convert each with `|float`.",
                "une dos números como textos en `{}`. Para sumarlos, convierta cada uno con `|float`.",
            ],
            Self::TwoReadings => [
                "reads a point that may separate thousands as a decimal point in `{}`.",
                "lee como decimal un punto que puede separar los miles en `{}`.",
            ],
            Self::TwoSpellings => [
                "finds two texts unequal that may be the same number in `{}`. Send numbers.",
                "toma por distintos dos textos que pueden ser el mismo número en `{}`. Envíe números.",
            ],
            Self::DefaultForAmount => [
                "takes the default for a text that has digits in `{}`. Send a plain number, such as 2500.50.",
                "toma el valor por defecto para un texto con cifras en `{}`. Envíe un número simple, como 2500.50.",
            ],
            Self::NotRounded => [
                "cuts a number with endless decimals in `{}`. Round it with `|round(2)`.",
                "corta un número con infinitos decimales en `{}`. Redondéelo con `|round(2)`.",
            ],
        }
    }

    fn warning(self, step: &str, subject: &str, language: OutputLanguage) -> String {
        let [english, spanish] = self.texts().map(|text| text.replace("{}", subject));
        match language {
            OutputLanguage::English => format!("Step `{step}` {english}"),
            OutputLanguage::Spanish => format!("El paso `{step}` {spanish}"),
        }
    }
}

impl Run {
    /// Names each input that the workflow does not know, each undefined value that a step has used, and each doubt about a result.
    #[must_use]
    pub fn warnings(&self, language: OutputLanguage) -> Vec<String> {
        let unknown =
            self.unknown_inputs()
                .into_iter()
                .take(WARNINGS_MAX)
                .map(|name| match language {
                    OutputLanguage::English => {
                        format!("The input `{name:.80}` has no effect: no step uses it.")
                    }
                    OutputLanguage::Spanish => {
                        format!("La entrada `{name:.80}` no tiene efecto: ningún paso la usa.")
                    }
                });
        let undefined = self.undefined.iter().map(|(step, name)| match language {
            OutputLanguage::English => {
                format!("Step `{step}` uses `{name}`, which is not defined.")
            }
            OutputLanguage::Spanish => {
                format!("El paso `{step}` usa `{name}`, que no está definido.")
            }
        });
        let doubts = self.doubts.iter();
        let doubts = doubts.map(|(doubt, step, subject)| doubt.warning(step, subject, language));
        unknown.chain(undefined).chain(doubts).collect()
    }

    /// Each warning that a step's output has or had, with those steps. Only steps that write count: the others get theirs from elsewhere.
    #[must_use]
    pub fn output_warnings(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let present = self
            .outputs
            .iter()
            .flat_map(|(step, output)| warnings_of(output).map(move |it| (step, it)));
        let replaced = self
            .replaced_warnings
            .iter()
            .map(|(step, it)| (step, it.as_str()));
        let mut steps = BTreeMap::<_, BTreeSet<_>>::new();
        for (step, warning) in present
            .chain(replaced)
            .filter(|(step, _)| self.writes(step))
        {
            steps.entry(warning).or_default().insert(step.as_str());
        }
        steps
    }

    fn writes(&self, step: &str) -> bool {
        matches!(
            self.workflow.step(step),
            Some((_, StepType::Task | StepType::DocumentGeneration))
        )
    }

    /// Keeps the warnings of an output that a later one replaces.
    pub(super) fn note_replaced(&mut self, step: &str, output: &Value) {
        if self.writes(step) && self.replaced_warnings.len() < WARNINGS_MAX {
            self.replaced_warnings
                .extend(warnings_of(output).map(|it| (step.to_owned(), it.to_owned())));
        }
    }

    fn unknown_inputs(&self) -> BTreeSet<&str> {
        let definition = self.workflow.definition();
        let mut unknown = BTreeSet::from_iter(self.variables.keys().map(String::as_str));
        unknown.retain(|name| !definition.variables.contains_key(*name));
        for expression in definition.steps.iter().flat_map(StepSource::expressions) {
            for name in expression::variables_in(&expression) {
                unknown.remove(name.as_str());
            }
        }
        unknown
    }

    pub(super) fn note_findings(&mut self, step: &str, findings: Findings) {
        let room = WARNINGS_MAX.saturating_sub(self.undefined.len());
        let absent = findings.absent.into_iter().take(room);
        self.undefined
            .extend(absent.map(|path| (step.to_owned(), path)));
        for (doubt, expression) in findings.doubts {
            self.note_doubt(doubt, step, expression);
        }
    }

    pub(super) fn note_doubt(&mut self, doubt: Doubt, step: &str, subject: String) {
        if self.doubts.iter().filter(|(it, ..)| *it == doubt).count() < WARNINGS_MAX {
            self.doubts.insert((doubt, step.to_owned(), subject));
        }
    }

    /// Whether a path begins with a step that has no output yet.
    pub(super) fn names_pending_step(&self, path: &str) -> bool {
        expression::step_in(path).is_some_and(|name| {
            self.workflow.step(name).is_some() && !self.outputs.contains_key(name)
        })
    }
}

fn warnings_of(output: &Value) -> impl Iterator<Item = &str> {
    let warnings = output.get("warnings").and_then(Value::as_array);
    warnings.into_iter().flatten().filter_map(Value::as_str)
}
