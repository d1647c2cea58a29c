//! The table as operators see it: one prompt for a conversation, whose earlier turns are listed, moved and released with its last.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ultrakv_cache::BlockKey;

use super::table::{Promise, Run, RunId, Table};
use super::{RetainedChain, RetainedPrompt};
use crate::DomainTag;

impl Promise {
    /// Whether this prompt promises all that a shorter one does.
    fn covers(&self, shorter: &Self) -> bool {
        self.prompt.service == shorter.prompt.service
            && self.prompt.ttl_ms >= shorter.prompt.ttl_ms
            && (!shorter.is_pinned || self.prompt.id == shorter.prompt.id)
    }
}

fn chain(run: &Run, promise: &Promise) -> RetainedChain {
    RetainedChain {
        prompt: (*promise.prompt).clone(),
        blocks: u32::try_from(run.end()).unwrap_or(u32::MAX),
        until_unix_ms: (!promise.is_pinned).then(|| run.expiry_of(promise)),
    }
}

impl Table {
    /// The prompts, those that expire last first.
    pub(crate) fn chains(&self) -> impl Iterator<Item = RetainedChain> {
        let mut listed = Vec::from_iter(self.listed());
        listed.sort_by_key(|(run, promise)| Reverse(run.expiry_of(promise)));
        listed.into_iter().map(|(run, promise)| chain(run, promise))
    }

    /// The prompts with their domains and their blocks, parents first.
    pub(crate) fn paths(&self) -> impl Iterator<Item = (RetainedChain, DomainTag, Vec<BlockKey>)> {
        self.listed().map(|(run, promise)| {
            let upwards = Vec::from_iter(std::iter::successors(Some(run), |run| {
                self.runs.get(&run.parent?)
            }));
            let blocks = upwards.iter().rev().flat_map(|run| run.blocks.iter());
            (
                chain(run, promise),
                run.domain,
                blocks.map(|block| block.key).collect(),
            )
        })
    }

    /// Retains a prompt until it is released, and returns the number of its chains.
    pub(crate) fn pin(&mut self, id: u64) -> usize {
        let runs = self.runs_with(|_, promise| promise.prompt.id == id);
        for run in &runs {
            self.update(*run, |run| {
                for promise in &mut run.promises {
                    promise.is_pinned |= promise.prompt.id == id;
                }
            });
        }
        self.count_chains(&runs)
    }

    /// Releases one prompt unless it is pinned, and returns the number of its chains. [`Self::expire`] then frees the blocks.
    pub(crate) fn withdraw(&mut self, id: u64) -> usize {
        let is_own = |promise: &Promise| promise.prompt.id == id && !promise.is_pinned;
        let runs = self.runs_with(|_, promise| is_own(promise));
        for run in &runs {
            self.update(*run, |run| run.promises.retain(|promise| !is_own(promise)));
        }
        self.count_chains(&runs)
    }

    /// As [`Self::withdraw`], for the prompts that match by their last block, domain and pin, and for their earlier turns.
    pub(crate) fn release_where(
        &mut self,
        is_match: impl Fn(&BlockKey, &RetainedPrompt, DomainTag, bool) -> bool,
    ) -> usize {
        let is_match = |run: &Run, promise: &Promise| {
            run.blocks.last().is_some_and(|last| {
                is_match(&last.key, &promise.prompt, run.domain, promise.is_pinned)
            })
        };
        let runs = self.runs_with(is_match);
        let mut earlier = BTreeSet::new();
        for mut run in runs.iter().filter_map(|id| self.runs.get(id)) {
            while let Some((id, parent)) = self.earlier_turn(run)
                && earlier.insert(id)
            {
                run = parent;
            }
        }
        for id in &runs {
            self.update(*id, |run| {
                run.promises = run
                    .promises
                    .iter()
                    .filter(|it| !is_match(run, it))
                    .cloned()
                    .collect();
            });
        }
        for id in earlier {
            self.update(id, |run| run.promises.clear());
        }
        self.count_chains(&runs)
    }

    fn listed(&self) -> impl Iterator<Item = (&Run, &Promise)> {
        let earlier = BTreeSet::from_iter(
            self.runs
                .values()
                .filter_map(|run| Some(self.earlier_turn(run)?.0)),
        );
        let runs = self
            .runs
            .iter()
            .filter(move |(id, _)| !earlier.contains(id));
        runs.flat_map(|(_, run)| run.promises.iter().map(move |promise| (run, promise)))
    }

    /// A run's parent, if that has one prompt which only this run continues, for at least as long.
    fn earlier_turn(&self, run: &Run) -> Option<(RunId, &Run)> {
        let id = run.parent?;
        let parent = self.runs.get(&id)?;
        let [shorter] = parent.promises.as_slice() else {
            return None;
        };
        let is_covered = run.promises.iter().any(|it| it.covers(shorter));
        (parent.children == 1 && is_covered).then_some((id, parent))
    }

    fn runs_with(&self, is_match: impl Fn(&Run, &Promise) -> bool) -> BTreeSet<RunId> {
        let runs = self
            .runs
            .iter()
            .filter(|(_, run)| run.promises.iter().any(|it| is_match(run, it)));
        runs.map(|(id, _)| *id).collect()
    }

    fn count_chains(&self, runs: &BTreeSet<RunId>) -> usize {
        let parents = BTreeSet::from_iter(runs.iter().filter_map(|id| self.runs.get(id)?.parent));
        runs.difference(&parents).count()
    }
}
