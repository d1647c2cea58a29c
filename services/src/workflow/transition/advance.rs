//! Advances a run's branches: selects and starts the next step, and handles forks and joins.

use super::Transition;
use crate::workflow::check::StepType;
use crate::workflow::definition::{Condition, StepSource};
use crate::workflow::expression;
use crate::workflow::run::{
    BRANCHES_MAX, EXECUTIONS_MAX, Effect, Frame, RunError, Start, Status, Wait,
};

impl Transition<'_> {
    /// Advances every ready branch until it has to wait.
    pub(super) fn advance(&mut self) -> Result<(), RunError> {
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
    fn next(&mut self, id: u32) -> Result<(), RunError> {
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
    fn begin(&mut self, id: u32, name: &str) -> Result<(), RunError> {
        let Some((source, kind)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        self.run.executions += 1;
        if self.run.executions > EXECUTIONS_MAX {
            return Err(RunError::too_long(name));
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

    fn choose_next_step(&mut self, id: u32, source: &StepSource) -> Result<(), RunError> {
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

    fn fork(&mut self, id: u32, source: &StepSource) -> Result<(), RunError> {
        let open = source.parallel_steps.len();
        if self.run.branches.len() + open > BRANCHES_MAX {
            return Err(RunError::too_wide(&source.name));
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
    fn attempt(&mut self, id: u32, name: &str, attempt: u32) -> Result<(), RunError> {
        let Some((source, step_type)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        let expressions = source.parameter_expressions();
        let parameters = self.in_scope(id, &source, expressions, |scope| {
            expression::resolve_all(&source.parameters, |it| step_type.usage_of(it), scope)
        })?;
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
        self.effects.push(Effect::Start(Box::new(Start {
            ticket,
            step: source.name,
            step_type,
            agent_type: source.agent_type,
            parameters: parameters.values,
            attempt,
            deadline_ms,
        })));
        Ok(())
    }

    pub(super) fn all_hold(&mut self, id: u32, source: &StepSource) -> Result<bool, RunError> {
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
    ) -> Result<bool, RunError> {
        let expression = condition.expression();
        let holds = self.in_scope(id, source, [expression], |scope| {
            expression::holds(expression, scope)
        })?;
        Ok(holds == Some(true))
    }
}
