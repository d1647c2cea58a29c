//! A run's warnings about input that was missing, unfinished or had no effect.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::check::StepType;
use super::expression;
use super::run::Run;
use crate::analysis::OutputLanguage;

/// The most warnings of each kind.
const WARNINGS_MAX: usize = 32;

impl Run {
    /// Names each input that the workflow does not know, and each undefined value that a step has used.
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
        unknown.chain(undefined).collect()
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
        let environment = expression::environment();
        for step in &definition.steps {
            let conditions = step.conditions.iter().map(|it| it.expression().to_owned());
            let expressions = step
                .parameters
                .values()
                .flat_map(expression::all_in)
                .chain(conditions);
            for path in expressions.flat_map(|it| expression::paths_in(&environment, &it)) {
                unknown.remove(path.split('.').next().unwrap_or_default());
            }
        }
        unknown
    }

    pub(super) fn note_undefined(&mut self, step: &str, paths: BTreeSet<String>) {
        let room = WARNINGS_MAX.saturating_sub(self.undefined.len());
        self.undefined.extend(
            paths
                .into_iter()
                .take(room)
                .map(|path| (step.to_owned(), path)),
        );
    }

    /// Whether a path such as `steps.plan.output` or `steps['plan']` begins with a step that has no output yet.
    pub(super) fn names_pending_step(&self, path: &str) -> bool {
        let mut parts = path
            .split(['.', '[', '\'', '"'])
            .filter(|part| !part.is_empty());
        parts.next() == Some("steps")
            && parts.next().is_some_and(|name| {
                self.workflow.step(name).is_some() && !self.outputs.contains_key(name)
            })
    }
}

fn warnings_of(output: &Value) -> impl Iterator<Item = &str> {
    let warnings = output.get("warnings").and_then(Value::as_array);
    warnings.into_iter().flatten().filter_map(Value::as_str)
}
