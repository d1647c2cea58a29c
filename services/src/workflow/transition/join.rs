//! Decides when a step that joins branches may begin: once no work of its iteration can lead to it.

use std::collections::BTreeSet;

use super::Transition;
use crate::workflow::check::StepType;
use crate::workflow::run::{Frame, Iteration, Run, RunError, Wait};

/// The cost of following one link between steps, in the units of an expression's effort.
pub(super) const LINK_EFFORT: usize = 256;

impl Transition<'_> {
    /// Records that a branch has reached a joining step.
    pub(super) fn arrive(&mut self, id: u32, step: String) {
        let iteration = self.run.iteration_of(id);
        self.run.joining.insert((iteration, step));
    }

    /// Takes a joining step of the branch's iteration that has nothing left to wait for.
    pub(super) fn take_joined(&mut self, id: u32) -> Result<Option<String>, RunError> {
        let iteration = self.run.iteration_of(id);
        let Some(first) = self.run.joining_in(iteration).next().map(str::to_owned) else {
            return Ok(None);
        };
        let (reachable, links) = self.run.reachable_in(iteration);
        let joined = self
            .run
            .joining_in(iteration)
            .find(|step| !reachable.contains(step))
            .map(str::to_owned);
        self.charge(&first, links * LINK_EFFORT)?;
        if let Some(step) = &joined {
            self.run.joining.remove(&(iteration, step.clone()));
        }
        Ok(joined)
    }
}

impl Run {
    /// The iteration of the innermost loop that encloses a branch or its ancestors.
    pub(super) fn iteration_of(&self, mut id: u32) -> Iteration {
        loop {
            let branch = self.branches.get(&id)?;
            match branch
                .frames
                .iter()
                .rposition(|it| matches!(it, Frame::Loop { .. }))
            {
                Some(place) => return Some((id, place)),
                None => id = branch.parent?,
            }
        }
    }

    fn joining_in(&self, iteration: Iteration) -> impl Iterator<Item = &str> {
        self.joining
            .iter()
            .filter(move |(its, _)| *its == iteration)
            .map(|(_, step)| step.as_str())
    }

    /// The steps that branches may still reach in an iteration, and the number of links to them.
    pub(super) fn reachable_in(&self, iteration: Iteration) -> (BTreeSet<&str>, usize) {
        let mut open = self.queued_in(iteration);
        open.extend(
            self.joining_in(iteration)
                .flat_map(|step| self.links_of(step)),
        );
        let mut reachable = BTreeSet::new();
        let mut links = 0;
        while let Some(step) = open.pop() {
            links += 1;
            if reachable.insert(step) {
                open.extend(self.links_of(step));
            }
        }
        (reachable, links)
    }

    /// The steps to which a step leads within its iteration.
    fn links_of(&self, step: &str) -> Vec<&str> {
        match self.workflow.step(step) {
            Some((source, StepType::Loop)) => source.successors().collect(),
            Some((source, _)) => source.targets().collect(),
            None => Vec::new(),
        }
    }

    /// The steps of an iteration that are queued, or follow one that has begun.
    fn queued_in(&self, wanted: Iteration) -> Vec<&str> {
        let mut queued = Vec::new();
        let mut begun = Vec::new();
        for (id, branch) in &self.branches {
            let mut iteration = branch.parent.and_then(|parent| self.iteration_of(parent));
            for (place, frame) in branch.frames.iter().enumerate() {
                match frame {
                    _ if iteration != wanted => {}
                    Frame::Queue(steps) => queued.extend(steps.iter().map(String::as_str)),
                    Frame::Close { step } | Frame::Loop { step, .. } => begun.push(step),
                }
                if matches!(frame, Frame::Loop { .. }) {
                    iteration = Some((*id, place));
                }
            }
            if let Wait::Step { step, .. } | Wait::Retry { step, .. } | Wait::Join { step, .. } =
                &branch.wait
                && iteration == wanted
            {
                begun.push(step);
            }
        }
        let begun = begun
            .into_iter()
            .filter_map(|step| self.workflow.step(step));
        queued.extend(begun.flat_map(|(source, _)| source.successors()));
        queued
    }
}
