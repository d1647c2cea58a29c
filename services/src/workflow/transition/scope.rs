//! Gives a step's expressions the values of the run, and bounds what they cost.

use std::collections::{BTreeMap, BTreeSet};

use minijinja::context;
use minijinja::value::{Serde, Value as Jinja};
use serde_json::{Map, Value, json};

use super::join::LINK_EFFORT;
use super::{EFFORT_MAX, Transition};
use crate::workflow::check::StepType;
use crate::workflow::definition::StepSource;
use crate::workflow::expression::{self, ExpressionError, Scope, Sizes, json_bytes};
use crate::workflow::run::{Run, RunError};

impl Transition<'_> {
    /// Charges `expressions` to this event's budget, and has `evaluate` compute them in the scope of a branch.
    ///
    /// `loop.index` is that of the innermost loop. It counts from 1 within an iteration, and is the number of completed iterations
    /// between two.
    pub(super) fn in_scope<T>(
        &mut self,
        id: u32,
        source: &StepSource,
        expressions: impl IntoIterator<Item = impl AsRef<str>>,
        evaluate: impl FnOnce(&Scope<'_>) -> Result<T, ExpressionError>,
    ) -> Result<T, RunError> {
        let run = &*self.run;
        let (values, sizes) = self.scope.get_or_insert_with(|| (values(run), sizes(run)));
        let values = values.clone();
        let effort = expression::effort_of_all(expressions, sizes);
        self.charge(&source.name, effort)?;
        let is_for_loop = source.step_type == StepType::Loop.name();
        let passed_over = if is_for_loop || effort == 0 {
            BTreeSet::new()
        } else {
            self.passed_over(id, &source.name)?
        };
        let run = &*self.run;
        let has_not_run = |step: &str| {
            passed_over.contains(step)
                || run.workflow.step(step).is_some() && !run.outputs.contains_key(step)
        };
        let scope = Scope {
            values: &values,
            index: run.round_of(id).into(),
            has_not_run: &has_not_run,
            is_for_loop,
        };
        evaluate(&scope).map_err(|error| RunError::of_expression(source, &error))
    }

    /// The steps whose output is from an earlier iteration because this one has passed them over. That of a step which is still to
    /// come stays readable, since that is how an iteration builds on the last.
    fn passed_over(&mut self, id: u32, reader: &str) -> Result<BTreeSet<String>, RunError> {
        let mut steps = self.run.carried.clone();
        if steps.is_empty() {
            return Ok(steps);
        }
        let (mut coming, links) = self.run.reachable_in(self.run.iteration_of(id));
        coming.extend(self.run.workflow.reach(reader));
        steps.retain(|step| !coming.contains(step.as_str()));
        self.charge(reader, links * LINK_EFFORT)?;
        Ok(steps)
    }

    /// Charges this event's budget.
    pub(super) fn charge(&mut self, step: &str, effort: usize) -> Result<(), RunError> {
        self.effort = self.effort.saturating_add(effort);
        if self.effort > EFFORT_MAX {
            let detail = "the expressions are too many or too long for the size of their values";
            return Err(RunError::new(
                "expressions_too_costly",
                step,
                detail.to_owned(),
            ));
        }
        Ok(())
    }
}

pub(crate) fn sizes(run: &Run) -> Sizes {
    let variables = run.variables.iter();
    let variables = variables.map(|(name, value)| (name.clone(), json_bytes(value)));
    let outputs = run.outputs.iter();
    let outputs = outputs.map(|(step, output)| {
        let earlier = run.earlier_outputs.get(step).into_iter().flatten();
        (
            format!("steps.{step}"),
            earlier.chain([output]).map(json_bytes).sum(),
        )
    });
    // Last, so that a variable of the same name does not override it.
    let all = [("steps".to_owned(), run.outputs_bytes)];
    variables.chain(outputs).chain(all).collect()
}

/// A run's variables, `workflow`, and `steps` as given.
pub(crate) fn variables(run: &Run, steps: Jinja) -> BTreeMap<String, Jinja> {
    let definition = run.workflow.definition();
    let workflow = context! {
        name => definition.name.as_str(),
        business_area => definition.business_area.as_str(),
    };
    let variables = run.variables.iter();
    let variables = variables.map(|(name, value)| (name.clone(), Jinja::from(Serde(value))));
    let own = [
        ("workflow".to_owned(), workflow),
        ("steps".to_owned(), steps),
    ];
    variables.chain(own).collect()
}

fn values(run: &Run) -> Jinja {
    let mut steps = Map::new();
    // A loop may have had no iteration.
    for step in &run.workflow.collected {
        steps.insert(step.clone(), json!({ "outputs": [] }));
    }
    for (step, output) in &run.outputs {
        let mut fields = Map::from_iter([("output".to_owned(), output.clone())]);
        if run.workflow.collected.contains(step) {
            let earlier = run.earlier_outputs.get(step).into_iter().flatten();
            fields.insert(
                "outputs".to_owned(),
                earlier.chain([output]).cloned().collect(),
            );
        }
        steps.insert(step.clone(), Value::Object(fields));
    }
    Jinja::from_pairs(variables(run, Jinja::from(Serde(steps))))
}
