//! Runs the iterations of loops, and reports what they leave undone or carry over.

use std::collections::BTreeSet;

use super::advance::round_of;
use super::join::LINK_EFFORT;
use super::{RunFailure, Transition};
use crate::workflow::check::rounds;
use crate::workflow::definition::StepSource;
use crate::workflow::expression::Findings;
use crate::workflow::run::Frame;
use crate::workflow::warnings::Doubt;

impl Transition<'_> {
    /// Starts a loop's next iteration, or ends the loop.
    pub(super) fn round(&mut self, id: u32, name: &str) -> Result<(), RunFailure> {
        let Some((source, _)) = self.run.workflow.step(name) else {
            return Ok(());
        };
        let source = source.clone();
        let rounds_max = rounds(&source).unwrap_or(0);
        if round_of(self.run, id).is_some_and(|round| round < rounds_max) {
            if self.all_hold(id, &source)? {
                self.begin_round(id, source);
                return Ok(());
            }
        } else if self.has_work_left(id, &source) {
            self.run
                .note_doubt(Doubt::LoopLimit, name, rounds_max.to_string());
        }
        if let Some(branch) = self.run.branches.get_mut(&id) {
            branch.frames.pop();
        }
        if self.run.iteration_of(id).is_none() {
            let body = self.body_of(&source);
            self.run.carried.retain(|step| !body.contains(step));
        }
        self.close(id, name);
        Ok(())
    }

    fn begin_round(&mut self, id: u32, source: StepSource) {
        let branch = self.run.branches.get_mut(&id);
        if let Some(Frame::Loop { round, .. }) = branch.and_then(|it| it.frames.last_mut()) {
            *round += 1;
        }
        let mut body = self.body_of(&source);
        body.retain(|step| self.run.outputs.contains_key(step));
        self.run.carried.extend(body);
        // An iteration counts as a started step, so that empty iterations count towards the limit too.
        self.run.executions += 1;
        self.push(id, [Frame::Queue(source.parallel_steps.into())]);
    }

    /// The steps that an iteration of a loop can run.
    fn body_of(&self, source: &StepSource) -> BTreeSet<String> {
        let members = source.parallel_steps.iter();
        let body = BTreeSet::from_iter(members.flat_map(|step| self.run.workflow.reach(step)));
        body.into_iter().map(str::to_owned).collect()
    }

    /// Whether a loop at its limit would go on. One without conditions is done if its author chose the limit.
    fn has_work_left(&mut self, id: u32, source: &StepSource) -> bool {
        if source.conditions.is_empty() {
            return !source.parameters.contains_key("max_iterations");
        }
        // The conditions need not be defined beyond the last iteration, so they neither fail the run nor report a missing value.
        let undefined = self.run.undefined.clone();
        let holds = self.all_hold(id, source).unwrap_or(true);
        self.run.undefined = undefined;
        holds
    }

    /// Reports each output that a step has read from an earlier iteration because this one passed its step over. Reading a step that
    /// is still to come is how an iteration builds on the last.
    pub(super) fn check_freshness(
        &mut self,
        id: u32,
        reader: &str,
        findings: &Findings,
    ) -> Result<(), RunFailure> {
        let mut stale = &findings.steps_read & &self.run.carried;
        if stale.is_empty() {
            return Ok(());
        }
        let (mut coming, links) = self.run.reachable_in(self.run.iteration_of(id));
        coming.extend(self.run.workflow.reach(reader));
        stale.retain(|step| !coming.contains(step.as_str()));
        for step in stale {
            self.run.note_doubt(Doubt::EarlierOutput, reader, step);
        }
        self.charge(reader, links * LINK_EFFORT)
    }
}
