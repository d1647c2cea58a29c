//! What the adaptive policy shows to operators: a block's score, the next victims, and what it has learned.

use std::collections::VecDeque;

use ultrakv_base::to_u64;

use super::Adaptive;
use super::curve::ClassSummary;
use super::pool::Candidate;
use super::record::{self, CLASSES, EXPECTED, NOWHERE};
use crate::forest::{BlockId, Forest};
use crate::policy::explain::{self, PREVIEW_SCAN_MAX};
use crate::policy::{ClassStats, Explanation, PolicyStats, as_f64};

/// The most block classes that the policy's statistics report.
const CLASSES_SHOWN: usize = 32;

impl Adaptive {
    pub(super) fn explanation(&self, forest: &Forest, id: BlockId) -> Explanation {
        let record = &self.records[id.0];
        let history = record.history();
        let value = record.value;
        Explanation {
            class: if history.is_attachment() {
                "attachment, in LRU order".to_owned()
            } else {
                record::describe_class(history.class())
            },
            score: f64::from(self.score_of(id.0, record)),
            because: vec![
                ("hits", f64::from(history.hits())),
                ("depth", f64::from(history.depth())),
                ("children ever", f64::from(history.children())),
                ("turn", f64::from(history.turn())),
                (
                    "requests since its last use",
                    as_f64(u64::from(self.age(&history))),
                ),
                ("value a byte", f64::from(value)),
                ("expected", f64::from(u8::from(record.has(EXPECTED)))),
            ],
            // A block that was linked to an older child may still be in the leaf list.
            can_go: record.position != NOWHERE && forest.is_leaf(id),
        }
    }

    /// Orders the pooled candidates and the first [`PREVIEW_SCAN_MAX`] leaves by score, and merges the queue with them in its own
    /// order. The next random draw may find other victims.
    pub(super) fn preview(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let mut found = Vec::new();
        for (list, leaves) in self.leaves.iter().enumerate() {
            let queued = explain::leaves(forest, leaves.queued(), PREVIEW_SCAN_MAX);
            let drawn = self.pools[list].ids();
            let leaves = (0..leaves.len()).map_while(|position| leaves.get(position));
            let scanned = leaves.take(PREVIEW_SCAN_MAX).chain(drawn);
            let newest = self.newest.map(|BlockId(id)| id);
            let mut candidates: Vec<Candidate> = scanned
                .chain(newest)
                .filter(|id| forest.is_leaf(BlockId(*id)))
                .filter_map(|id| self.candidate(id, list))
                .collect();
            candidates.sort_by(Candidate::order);
            candidates.dedup_by_key(|candidate| candidate.id);
            let mut candidates = VecDeque::from(candidates);
            for BlockId(id) in queued {
                let oldest = self.scored(id, &self.records[id]);
                let before = candidates.partition_point(|it| it.evicts_before(&oldest));
                if self.records[id].has(EXPECTED) {
                    candidates.insert(before, oldest);
                } else {
                    found.extend(candidates.drain(..before).chain([oldest]));
                }
            }
            found.extend(candidates);
        }
        found.iter().take(limit).map(|it| BlockId(it.id)).collect()
    }

    /// Reports the block classes with the most tracked blocks, with their expected uses per request right after a use.
    pub(super) fn statistics(&self) -> PolicyStats {
        let mut classes: Vec<(usize, ClassSummary)> = (0..CLASSES)
            .filter_map(|class| Some((class, self.curves.seen(class)?)))
            .collect();
        classes.sort_by(|a, b| b.1.alive.total_cmp(&a.1.alive).then(a.0.cmp(&b.0)));
        classes.truncate(CLASSES_SHOWN);
        let shown = |(class, seen): (usize, ClassSummary)| ClassStats {
            name: record::describe_class(class),
            numbers: vec![
                ("blocks and ghosts, estimated", f64::from(seen.alive)),
                ("uses, faded", f64::from(seen.uses)),
                ("uses to come a request after a use", f64::from(seen.index)),
            ],
        };
        PolicyStats {
            numbers: vec![
                ("blocks", f64::from(self.present)),
                ("ghosts", as_f64(to_u64(self.ghosts.len()))),
                ("requests", f64::from(self.request)),
                (
                    "requests since the last estimate",
                    f64::from(self.request.wrapping_sub(self.estimated)),
                ),
                ("hints", as_f64(to_u64(self.hints.len()))),
            ],
            classes: classes.into_iter().map(shown).collect(),
        }
    }
}
