//! Runs the iterations of loops.

use super::Transition;
use crate::workflow::check::rounds;
use crate::workflow::definition::StepSource;
use crate::workflow::run::{Frame, Run, RunError};

impl StepSource {
    /// Whether a loop begins another iteration after `done`, given whether its conditions hold.
    pub(crate) fn goes_round(&self, done: u64, holds: bool) -> Result<bool, RunError> {
        let rounds_max = rounds(self).unwrap_or(0);
        let is_counted = self.conditions.is_empty() && rounds_max > 0;
        if holds && done >= rounds_max && !is_counted {
            return Err(RunError::of_loop(self, done));
        }
        Ok(holds && done < rounds_max)
    }
}

impl Transition<'_> {
    /// Starts a loop's next iteration, or ends the loop.
    pub(super) fn round(&mut self, id: u32, name: &str) -> Result<(), RunError> {
        let Some((source, _)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        let holds = self.all_hold(id, &source)?;
        if source.goes_round(self.run.round_of(id).unwrap_or(0), holds)? {
            self.begin_round(id, source);
            return Ok(());
        }
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.frames.pop();
        }
        if self.run.iteration_of(id).is_none() {
            let body = self.run.workflow.body_of(&source);
            self.run
                .carried
                .retain(|step| !body.contains(step.as_str()));
        }
        self.close(id, name);
        Ok(())
    }

    fn begin_round(&mut self, id: u32, source: StepSource) {
        let branch = self.run.branches.get_mut(&id);
        if let Some(Frame::Loop { round, .. }) = branch.and_then(|it| it.frames.last_mut()) {
            *round += 1;
        }
        let mut body = self.run.workflow.body_of(&source);
        body.retain(|step| self.run.outputs.contains_key(*step));
        self.run.carried.extend(body.into_iter().map(str::to_owned));
        // An iteration counts as a started step, so that empty iterations count towards the limit too.
        self.run.executions += 1;
        self.push(id, [Frame::Queue(source.parallel_steps.into())]);
    }
}

impl Run {
    /// The number of a branch's iteration.
    pub(super) fn round_of(&self, id: u32) -> Option<u64> {
        let (branch, place) = self.iteration_of(id)?;
        match self.branches.get(&branch)?.frames.get(place)? {
            Frame::Loop { round, .. } => Some(*round),
            _ => None,
        }
    }
}
