//! Finds, before a run's first step, the failures that do not depend on what its steps return.
//!
//! A forecast follows every way that the run may take, with the run's own evaluator. What a step returns is [`Unknown`], and so are the
//! inputs of a workflow that is only being stored. A failure on a way that may be taken counts, since it would come after other steps
//! have acted.

use std::collections::BTreeSet;

use minijinja::value::Value as Jinja;
use serde_json::{Map, Value};

use super::check::{StepType, Workflow};
use super::definition::{Condition, StepSource};
use super::expression::{self, ExpressionError, Resolved, Scope, Sizes, Unknown};
use super::run::{BRANCHES_MAX, EXECUTIONS_MAX, Run, RunError};
use super::transition::{EFFORT_MAX, sizes, variables};

/// A forecast gives up after so many steps.
const VISITS_MAX: u32 = 4 * EXECUTIONS_MAX;
/// An input whose name is this similar to a variable's is meant for it; `date` is not for `rate`.
const MISSPELT_SIMILARITY: f64 = 0.79;

/// The executor's check of a step that acts, with its parameters as far as they are known.
pub type StepCheck<'a, E> = dyn FnMut(&StepSource, StepType, Resolved) -> Result<(), E> + 'a;

impl Workflow {
    /// Checks all that does not depend on what steps return; without `inputs`, all that does not depend on those either.
    ///
    /// # Errors
    /// The first failure that a run may meet, or that `check` reports.
    pub fn forecast<E: From<RunError>>(
        &self,
        inputs: Option<&Map<String, Value>>,
        check: &mut StepCheck<'_, E>,
    ) -> Result<(), E> {
        let mut run = Run::with_inputs(self.clone(), inputs.cloned().unwrap_or_default());
        match inputs {
            Some(inputs) => run.check_input_names(inputs)?,
            // An input may replace any variable.
            None => run.variables.clear(),
        }
        forecast(&run, inputs.is_none(), check)
    }
}

impl Run {
    /// Refuses an input that misses its variable by a slip, since the variable's default would silently take its place.
    fn check_input_names(&self, inputs: &Map<String, Value>) -> Result<(), RunError> {
        let declared = self.workflow.definition().variables.keys();
        let defaults = declared.filter(|name| !inputs.contains_key(*name));
        let short = |name: &str| format!("{name:.64}").to_lowercase();
        let defaults = Vec::from_iter(defaults.map(|name| (name, short(name))).take(256));
        for input in self.unknown_inputs().into_iter().take(256) {
            let given = short(input);
            let is_meant = |name: &str| {
                strsim::normalized_damerau_levenshtein(&given, name) >= MISSPELT_SIMILARITY
            };
            if let Some((meant, _)) = defaults.iter().find(|(_, name)| is_meant(name)) {
                let detail = format!(
                    "no step uses the input `{input:.64}`, and `{meant:.64}` would keep its default"
                );
                return Err(RunError::new("input_misspelt", "", detail));
            }
        }
        Ok(())
    }
}

fn forecast<E: From<RunError>>(
    run: &Run,
    are_inputs_unknown: bool,
    check: &mut StepCheck<'_, E>,
) -> Result<(), E> {
    let workflow = &run.workflow;
    let steps = &workflow.definition().steps;
    steps.iter().try_for_each(check_alone)?;
    let values = Jinja::from_object(Unknown {
        fields: variables(run, outputs(workflow)),
        may_have_others: are_inputs_unknown,
    });
    let mut may_run = BTreeSet::from_iter(steps.iter().map(|step| step.name.as_str()));
    // The first walk finds the steps that cannot run, and the second those that read their outputs.
    for _ in 0..2 {
        let mut walk = Walk {
            workflow,
            values: &values,
            sizes: sizes(run),
            check,
            may_run: &may_run,
            begun: BTreeSet::new(),
            joined: BTreeSet::new(),
            visits: 0,
            executions: 0,
            effort: 0,
        };
        let place = Place {
            index: Jinja::from(()),
            is_certain: true,
        };
        walk.all(workflow.first(), &place)?;
        if walk.has_given_up() || walk.begun == may_run {
            break;
        }
        may_run = walk.begun;
    }
    Ok(())
}

/// What is wrong with a step wherever it stands.
fn check_alone(step: &StepSource) -> Result<(), RunError> {
    step.expressions()
        .try_for_each(|it| expression::check_names(&it))
        .map_err(|error| RunError::of_expression(step, &error))?;
    if step.step_type == StepType::Parallel.name() && step.parallel_steps.len() >= BRANCHES_MAX {
        return Err(RunError::too_wide(&step.name));
    }
    let unknown = step.parameters.keys().find(|it| *it != "max_iterations");
    match unknown.filter(|_| step.step_type == StepType::Loop.name()) {
        Some(name) => Err(RunError::new(
            "step_parameters_invalid",
            &step.name,
            format!("unknown: `{name:.64}`"),
        )),
        None => Ok(()),
    }
}

/// The value of `steps`, of which only the names are known.
fn outputs(workflow: &Workflow) -> Jinja {
    let steps = workflow.definition().steps.iter();
    let steps = steps.filter_map(|step| workflow.step(&step.name));
    Unknown::with(steps.map(|(step, kind)| {
        let fields = kind.output_fields().iter().map(|it| (*it, Unknown::any()));
        let parts = [
            ("output", Unknown::with(fields)),
            ("outputs", Unknown::any()),
        ];
        (step.name.as_str(), Unknown::with(parts))
    }))
}

/// Where a walk is.
#[derive(Clone)]
struct Place {
    /// The value of `loop.index`.
    index: Jinja,
    /// Whether every run comes here.
    is_certain: bool,
}

impl Place {
    /// The place behind a condition that holds or is unknown.
    fn behind(&self, holds: Option<bool>) -> Self {
        Self {
            index: self.index.clone(),
            is_certain: self.is_certain && holds.is_some(),
        }
    }
}

struct Walk<'a, 'w, 'c, E> {
    workflow: &'w Workflow,
    values: &'a Jinja,
    sizes: Sizes,
    check: &'a mut StepCheck<'c, E>,
    may_run: &'a BTreeSet<&'w str>,
    /// The steps that may have begun so far.
    begun: BTreeSet<&'w str>,
    /// The joining steps that this iteration has reached.
    joined: BTreeSet<&'w str>,
    visits: u32,
    /// The steps and iterations that every run begins.
    executions: u32,
    effort: usize,
}

impl<'w, E: From<RunError>> Walk<'_, 'w, '_, E> {
    const fn has_given_up(&self) -> bool {
        self.visits > VISITS_MAX || self.effort > EFFORT_MAX
    }

    fn all(
        &mut self,
        steps: impl IntoIterator<Item = impl AsRef<str>>,
        place: &Place,
    ) -> Result<(), E> {
        let workflow = self.workflow;
        for (step, kind) in steps
            .into_iter()
            .filter_map(|it| workflow.step(it.as_ref()))
        {
            let is_due = !workflow.joins.contains(&step.name) || self.joined.insert(&step.name);
            if is_due && !self.has_given_up() {
                self.step(step, kind, place)?;
            }
        }
        Ok(())
    }

    fn step(&mut self, step: &'w StepSource, kind: StepType, place: &Place) -> Result<(), E> {
        self.count(step, place)?;
        let guard = match kind {
            StepType::Condition | StepType::Loop => Some(true),
            _ => self.all_hold(step, &place.index)?,
        };
        if guard != Some(false) {
            match kind {
                StepType::Loop => self.repeat(step, place)?,
                StepType::Condition | StepType::Parallel | StepType::Sequence => {}
                _ => self.act(step, kind, place)?,
            }
            self.begun.insert(&step.name);
            match kind {
                StepType::Condition => return self.choose(step, place),
                StepType::Parallel | StepType::Sequence => {
                    self.all(&step.parallel_steps, &place.behind(guard))?;
                }
                _ => {}
            }
        }
        self.all(&step.next_steps, place)
    }

    fn count(&mut self, step: &StepSource, place: &Place) -> Result<(), RunError> {
        self.visits += 1;
        self.executions += u32::from(place.is_certain);
        if self.executions > EXECUTIONS_MAX {
            Err(RunError::too_long(&step.name))
        } else {
            Ok(())
        }
    }

    fn act(&mut self, step: &StepSource, kind: StepType, place: &Place) -> Result<(), E> {
        let expressions = step.parameter_expressions();
        let resolved = self.in_scope(step, &place.index, expressions, |scope| {
            expression::resolve_all(&step.parameters, |it| kind.usage_of(it), scope)
        })?;
        resolved.map_or(Ok(()), |it| (self.check)(step, kind, it))
    }

    fn choose(&mut self, step: &'w StepSource, place: &Place) -> Result<(), E> {
        let mut place = place.clone();
        // `None` stands for the step's `next_steps`.
        let mut branches = BTreeSet::new();
        let mut conditions = step.conditions.iter();
        let last = loop {
            let Some(condition) = conditions.next() else {
                break None;
            };
            match self.holds(step, condition, &place.index)? {
                Some(true) => break condition.next_step(),
                Some(false) => {}
                None => {
                    place.is_certain = false;
                    branches.insert(condition.next_step());
                }
            }
        };
        branches.insert(last);
        branches.into_iter().try_for_each(|branch| match branch {
            Some(next) => self.all([next], &place),
            None => self.all(&step.next_steps, &place),
        })
    }

    /// Follows each iteration that is certain, and then one that stands for all others.
    fn repeat(&mut self, step: &'w StepSource, place: &Place) -> Result<(), E> {
        for done in 0_u64.. {
            let holds = self.all_hold(step, &done.into())?;
            // Half of the budget is left for the steps after the loop.
            let is_affordable = self.effort < EFFORT_MAX / 2 && !self.has_given_up();
            let Some(holds) = holds.filter(|holds| is_affordable || !holds) else {
                break;
            };
            if !step.goes_round(done, holds)? {
                return Ok(());
            }
            self.count(step, place)?;
            self.iterate(step, (done + 1).into(), place.is_certain)?;
        }
        self.begun.extend(self.workflow.body_of(step));
        self.iterate(step, Unknown::any(), false)
    }

    fn iterate(&mut self, step: &'w StepSource, index: Jinja, is_certain: bool) -> Result<(), E> {
        let outer = std::mem::take(&mut self.joined);
        self.all(&step.parallel_steps, &Place { index, is_certain })?;
        self.joined = outer;
        Ok(())
    }

    fn all_hold(&mut self, step: &StepSource, index: &Jinja) -> Result<Option<bool>, RunError> {
        let mut all = Some(true);
        for condition in &step.conditions {
            match self.holds(step, condition, index)? {
                Some(false) => return Ok(Some(false)),
                holds => all = all.and(holds),
            }
        }
        Ok(all)
    }

    fn holds(
        &mut self,
        step: &StepSource,
        condition: &Condition,
        index: &Jinja,
    ) -> Result<Option<bool>, RunError> {
        let expression = condition.expression();
        let holds = self.in_scope(step, index, [expression], |scope| {
            expression::holds(expression, scope)
        })?;
        Ok(holds.flatten())
    }

    /// Has `evaluate` compute a step's `expressions`, unless they cost too much.
    fn in_scope<T>(
        &mut self,
        step: &StepSource,
        index: &Jinja,
        expressions: impl IntoIterator<Item = impl AsRef<str>>,
        evaluate: impl FnOnce(&Scope<'_>) -> Result<T, ExpressionError>,
    ) -> Result<Option<T>, RunError> {
        let effort = expression::effort_of_all(expressions, &self.sizes);
        self.effort = self.effort.saturating_add(effort);
        if self.has_given_up() {
            return Ok(None);
        }
        // A step of another branch may have run although the walk has not come to it.
        let has_not_run = |name: &str| {
            self.workflow.step(name).is_some()
                && !self.begun.contains(name)
                && (!self.may_run.contains(name)
                    || self.workflow.reach(&step.name).any(|it| it == name))
        };
        let scope = Scope {
            values: self.values,
            index: index.clone(),
            has_not_run: &has_not_run,
            is_for_loop: step.step_type == StepType::Loop.name(),
        };
        let result = evaluate(&scope).map_err(|error| RunError::of_expression(step, &error))?;
        Ok(Some(result))
    }
}
