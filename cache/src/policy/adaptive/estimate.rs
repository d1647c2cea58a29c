//! Renews the reuse statistics from a sample of the blocks and the ghosts.

use ultrakv_base::to_usize;

use super::record::PRESENT;
use super::{Adaptive, BATCH};
use crate::policy::price::as_f32;

/// Sample size for counting the open reuse intervals at each estimate, once for blocks and once for ghosts.
const ALIVE_SAMPLE: u32 = 1_000;

/// Decay factor applied to past observations of reuse at each new estimate.
const DECAY: f32 = 0.99;

impl Adaptive {
    pub(super) fn estimate(&mut self) {
        self.curves.decay(DECAY);
        self.curves.reset_alive();
        let draws = ALIVE_SAMPLE.min(self.slots);
        let weight = as_f32(u64::from(self.slots)) / as_f32(u64::from(draws));
        for left in batches(draws) {
            let ids = batch(left, || self.rng.below(self.slots));
            let records = ids.map(|id| id.map(|id| self.records[id]));
            for record in records.iter().flatten() {
                let history = record.history();
                if record.has(PRESENT) && !history.is_attachment() {
                    self.curves
                        .record_alive(history.class(), self.age(&history), weight);
                }
            }
        }
        let ghost_slots = u32::try_from(self.ghosts.ring_len()).unwrap_or(u32::MAX);
        let draws = ghost_slots.min(ALIVE_SAMPLE);
        let weight = as_f32(u64::from(ghost_slots)) / as_f32(u64::from(draws));
        for left in batches(draws) {
            let picks = batch(left, || self.rng.next());
            let histories = picks.map(|pick| self.ghosts.pick(pick?).copied());
            for history in histories.iter().flatten() {
                self.curves
                    .record_alive(history.class(), self.age(history), weight);
            }
        }
        self.curves.rebuild();
    }
}

/// Yields the number of items remaining before each batch, for `total` items in total.
fn batches(total: u32) -> impl Iterator<Item = usize> {
    let total = to_usize(total);
    (0..total).rev().step_by(BATCH).map(|left| left + 1)
}

/// Draws one batch, or only `left` items if that is fewer.
fn batch<T>(left: usize, mut draw: impl FnMut() -> T) -> [Option<T>; BATCH] {
    std::array::from_fn(|at| (at < left).then(&mut draw))
}
