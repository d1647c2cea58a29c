//! A run's warnings: about inputs that had no effect, and about its texts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::check::StepType;
use super::definition::StepSource;
use super::expression;
use super::run::Run;
use crate::analysis::OutputLanguage;

/// The most warnings of each kind.
const WARNINGS_MAX: usize = 32;

impl Run {
    /// Names each input that the workflow does not know, and each doubt that is stored with a run of 0.3.0.
    #[must_use]
    pub fn warnings(&self, language: OutputLanguage) -> Vec<String> {
        let unknown = self.unknown_inputs().into_iter().take(WARNINGS_MAX);
        let unknown = unknown.map(|name| match language {
            OutputLanguage::English => {
                format!("The input `{name:.80}` has no effect: no step uses it.")
            }
            OutputLanguage::Spanish => {
                format!("La entrada `{name:.80}` no tiene efecto: ningún paso la usa.")
            }
        });
        let undefined = self.undefined.iter();
        let undefined = undefined.map(|(step, name)| ("undefined", step, name));
        let doubts = self.doubts.iter();
        let doubts = doubts.map(|(kind, step, subject)| (kind.as_str(), step, subject));
        let stored = undefined
            .chain(doubts)
            .map(|(kind, step, subject)| match language {
                OutputLanguage::English => {
                    format!("Step `{step}` may have gone wrong ({kind}: `{subject}`).")
                }
                OutputLanguage::Spanish => {
                    format!("El paso `{step}` puede haber salido mal ({kind}: `{subject}`).")
                }
            });
        unknown.chain(stored).collect()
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

    pub(super) fn unknown_inputs(&self) -> BTreeSet<&str> {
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
}

fn warnings_of(output: &Value) -> impl Iterator<Item = &str> {
    let warnings = output.get("warnings").and_then(Value::as_array);
    warnings.into_iter().flatten().filter_map(Value::as_str)
}
