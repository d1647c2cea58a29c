//! Advances a run's branches: selects and starts the next step, and handles forks and joins.

use minijinja::context;
use minijinja::value::{Serde, Value as Jinja};
use serde_json::{Map, Value, json};

use super::{EFFORT_MAX, RunFailure, Transition};
use crate::workflow::check::StepType;
use crate::workflow::definition::{Condition, StepSource};
use crate::workflow::expression::{self, ExpressionError, Findings, Numbers, Sizes, json_bytes};
use crate::workflow::run::{BRANCHES_MAX, EXECUTIONS_MAX, Effect, Frame, Run, Start, Status, Wait};

impl Transition<'_> {
    /// Advances every ready branch until it has to wait.
    pub(super) fn advance(&mut self) -> Result<(), RunFailure> {
        while self.run.status == Status::Running {
            let now_ms = self.now_ms;
            let ready = self.run.branches.iter().find(|(_, wait)| match wait.wait {
                Wait::Turn => true,
                Wait::Retry { at_ms, .. } => at_ms <= now_ms,
                _ => false,
            });
            let Some((id, wait)) = ready.map(|(id, wait)| (*id, wait.wait.clone())) else {
                return Ok(());
            };
            match wait {
                Wait::Retry { step, attempt, .. } => self.attempt(id, &step, attempt)?,
                _ => self.next(id)?,
            }
        }
        Ok(())
    }

    /// Advances a ready branch by one action.
    fn next(&mut self, id: u32) -> Result<(), RunFailure> {
        if let Some(step) = self.take_joined(id)? {
            return self.begin(id, &step);
        }
        let Some(branch) = self.run.branches.get_mut(&id) else {
            return Ok(());
        };
        match branch.frames.last_mut() {
            None => self.finish_branch(id),
            Some(Frame::Queue(steps)) => match steps.pop_front() {
                None => drop(branch.frames.pop()),
                Some(step) if self.run.workflow.joins.contains(&step) => self.arrive(id, step),
                Some(step) => self.begin(id, &step)?,
            },
            Some(Frame::Close { step }) => {
                let step = step.clone();
                branch.frames.pop();
                self.close(id, &step);
            }
            Some(Frame::Loop { step, .. }) => {
                let step = step.clone();
                self.round(id, &step)?;
            }
        }
        Ok(())
    }

    /// Removes a finished branch, and joins its parent or completes the run.
    fn finish_branch(&mut self, id: u32) {
        let parent = self
            .run
            .branches
            .remove(&id)
            .and_then(|branch| branch.parent);
        let Some(parent) = parent else {
            self.run.status = Status::Completed;
            self.effects.push(Effect::Ended {
                status: Status::Completed,
            });
            return;
        };
        let joined = match self
            .run
            .branches
            .get_mut(&parent)
            .map(|branch| &mut branch.wait)
        {
            Some(Wait::Join { step, open }) => {
                *open -= 1;
                (*open == 0).then(|| step.clone())
            }
            _ => None,
        };
        if let Some(step) = joined {
            self.close(parent, &step);
        }
    }

    /// Begins a step.
    fn begin(&mut self, id: u32, name: &str) -> Result<(), RunFailure> {
        let Some((source, kind)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        self.run.executions += 1;
        if self.run.executions > EXECUTIONS_MAX {
            let detail = format!("the run started more than {EXECUTIONS_MAX} steps");
            return Err(RunFailure {
                code: "run_too_long",
                step: source.name,
                detail,
            });
        }
        let is_guarded = !matches!(kind, StepType::Condition | StepType::Loop);
        if is_guarded && !self.all_hold(id, &source)? {
            self.record(name).skips += 1;
            self.follow(id, name);
            return Ok(());
        }
        let now_ms = self.now_ms;
        let record = self.record(name);
        record.runs += 1;
        record.began_ms = Some(now_ms);
        match kind {
            StepType::Condition => self.choose_next_step(id, &source)?,
            StepType::Parallel => self.fork(id, &source)?,
            StepType::Sequence => {
                let within = source.parallel_steps.into();
                self.push(
                    id,
                    [Frame::Close { step: source.name }, Frame::Queue(within)],
                );
            }
            StepType::Loop => self.push(
                id,
                [Frame::Loop {
                    step: source.name,
                    round: 0,
                }],
            ),
            _ => self.attempt(id, name, 1)?,
        }
        Ok(())
    }

    pub(super) fn push<const N: usize>(&mut self, id: u32, frames: [Frame; N]) {
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.frames.extend(frames);
        }
    }

    fn choose_next_step(&mut self, id: u32, source: &StepSource) -> Result<(), RunFailure> {
        for condition in &source.conditions {
            if self.holds(id, source, condition)? {
                let now_ms = self.now_ms;
                self.record(&source.name).ended_ms = Some(now_ms);
                match condition.next_step() {
                    Some(next) => self.push(id, [Frame::Queue([next.to_owned()].into())]),
                    None => self.follow(id, &source.name),
                }
                return Ok(());
            }
        }
        self.close(id, &source.name);
        Ok(())
    }

    fn fork(&mut self, id: u32, source: &StepSource) -> Result<(), RunFailure> {
        let open = source.parallel_steps.len();
        if self.run.branches.len() + open > BRANCHES_MAX {
            let detail = format!("more than {BRANCHES_MAX} steps would run concurrently");
            return Err(RunFailure {
                code: "run_too_wide",
                step: source.name.clone(),
                detail,
            });
        }
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.wait = Wait::Join {
                step: source.name.clone(),
                open,
            };
        }
        for step in &source.parallel_steps {
            self.spawn(Some(id), [step.clone()].into());
        }
        Ok(())
    }

    /// Starts an attempt of a step.
    fn attempt(&mut self, id: u32, name: &str, attempt: u32) -> Result<(), RunFailure> {
        let Some((source, step_type)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        let parameters = Value::Object(source.parameters.clone());
        let effort = |sizes: &_| expression::effort_of_all(&parameters, sizes);
        let scope = self.scope(id, &source, effort)?;
        let numbers = |name: &str| match (step_type, name) {
            (StepType::Task, "inputs")
            | (StepType::DocumentGeneration, "title" | "description" | "variables") => {
                Numbers::Printed
            }
            _ => Numbers::Kept,
        };
        let mut findings = Findings::default();
        let parameters =
            expression::resolve_all(&source.parameters, numbers, &scope, &mut findings);
        self.check_freshness(id, name, &findings)?;
        self.run.note_findings(name, findings);
        let parameters = parameters.map_err(|error| expression_failure(&source, &error))?;
        let ticket = self.run.next_ticket;
        self.run.next_ticket += 1;
        let deadline_ms = self.now_ms.saturating_add(source.timeout * 1000);
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.wait = Wait::Step {
                step: source.name.clone(),
                ticket,
                attempt,
                deadline_ms,
            };
        }
        let Value::Object(parameters) = parameters else {
            return Ok(());
        };
        self.effects.push(Effect::Start(Box::new(Start {
            ticket,
            step: source.name,
            step_type,
            agent_type: source.agent_type,
            parameters,
            attempt,
            deadline_ms,
        })));
        Ok(())
    }

    pub(super) fn all_hold(&mut self, id: u32, source: &StepSource) -> Result<bool, RunFailure> {
        for condition in &source.conditions {
            if !self.holds(id, source, condition)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(
        &mut self,
        id: u32,
        source: &StepSource,
        condition: &Condition,
    ) -> Result<bool, RunFailure> {
        let effort = |sizes: &_| expression::effort(condition.expression(), sizes);
        let scope = self.scope(id, source, effort)?;
        let mut findings = Findings::default();
        let holds = expression::holds(condition.expression(), &scope, &mut findings);
        let is_loop = source.step_type == StepType::Loop.name();
        // A condition may ask whether a step has run. Only a loop, to begin, may count on a missing output being less than any value.
        findings.absent.retain(|path| {
            !self.run.names_pending_step(path) || !is_loop && findings.decisive.contains(path)
        });
        if !is_loop {
            self.check_freshness(id, &source.name, &findings)?;
        }
        self.run.note_findings(&source.name, findings);
        holds.map_err(|error| expression_failure(source, &error))
    }

    /// Returns the scope of a branch's expressions: the variables, `steps.NAME.output` and `.outputs`, `workflow`, and
    /// `loop.index` of the innermost loop. The index counts from 1 within an iteration, and is the number of completed iterations
    /// between two.
    ///
    /// It charges `effort` to this event's budget, and fails if that is exceeded.
    fn scope(
        &mut self,
        id: u32,
        source: &StepSource,
        effort: impl FnOnce(&Sizes) -> usize,
    ) -> Result<Jinja, RunFailure> {
        let run = &*self.run;
        let (base, sizes) = self.scope.get_or_insert_with(|| (base(run), sizes(run)));
        let scope = context! { loop => context! { index => round_of(run, id) }, ..base.clone() };
        let effort = effort(sizes);
        self.charge(&source.name, effort)?;
        Ok(scope)
    }

    /// Charges this event's budget.
    pub(super) fn charge(&mut self, step: &str, effort: usize) -> Result<(), RunFailure> {
        self.effort = self.effort.saturating_add(effort);
        if self.effort > EFFORT_MAX {
            return Err(RunFailure {
                code: "expressions_too_costly",
                step: step.to_owned(),
                detail: "the expressions are too many or too long for the size of their values"
                    .to_owned(),
            });
        }
        Ok(())
    }
}

fn sizes(run: &Run) -> Sizes {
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

fn base(run: &Run) -> Jinja {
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
    let mut scope = run.variables.clone();
    let definition = run.workflow.definition();
    scope.insert(
        "workflow".to_owned(),
        json!({ "name": definition.name, "business_area": definition.business_area }),
    );
    scope.insert("steps".to_owned(), Value::Object(steps));
    Jinja::from(Serde(scope))
}

/// The number of a branch's iteration.
pub(super) fn round_of(run: &Run, id: u32) -> Option<u64> {
    let (branch, place) = run.iteration_of(id)?;
    match run.branches.get(&branch)?.frames.get(place)? {
        Frame::Loop { round, .. } => Some(*round),
        _ => None,
    }
}

fn expression_failure(source: &StepSource, error: &ExpressionError) -> RunFailure {
    RunFailure {
        code: "expression_failed",
        step: source.name.clone(),
        detail: error.to_string(),
    }
}
