//! Keeps the ghosts of blocks that only an engine has, so that they return with their true history.

use super::Adaptive;
use super::record::{History, LEAF};
use crate::forest::BlockId;
use crate::policy::AbsentBlocks;
use crate::policy::ghosts::hash_of;

impl Adaptive {
    pub(super) fn update_ghosts(&mut self, absent: &AbsentBlocks<'_>) {
        let mut turn = self.turn_after(absent.parent);
        let mut previous: Option<(u64, History)> = None;
        for (index, key) in absent.keys.iter().enumerate() {
            let hash = hash_of(key);
            let known = self.ghosts.get(hash).copied();
            let depth = u32::try_from(absent.depth + index).unwrap_or(u32::MAX);
            let mut history = known.unwrap_or_else(|| History::new(self.request, depth, turn));
            if index < absent.used {
                self.hit_ghost(&mut history, known.is_some());
            }
            history.set_released(absent.is_released);
            if let Some((parent_hash, mut parent)) = previous {
                if known.is_none() {
                    parent.gain_child();
                }
                self.add_ghost(parent_hash, parent);
            } else if known.is_none()
                && let Some(parent) = absent.parent
            {
                self.gain_absent_child(parent);
            }
            turn = self.turn_of_child(history);
            previous = Some((hash, history));
        }
        if let Some((hash, history)) = previous {
            self.add_ghost(hash, history);
        }
    }

    /// Only a block that was tracked has a reuse interval to learn from.
    fn hit_ghost(&mut self, history: &mut History, was_tracked: bool) {
        if was_tracked {
            self.curves.record_use(history.class(), self.age(history));
        }
        history.hit(self.request);
        self.work += 1;
    }

    /// A standalone block's first child moves it to another list of leaves.
    fn gain_absent_child(&mut self, BlockId(parent): BlockId) {
        let is_leaf = self.records[parent].has(LEAF);
        self.set_state(parent, LEAF, false);
        self.records[parent].history_mut().gain_child();
        self.set_state(parent, LEAF, is_leaf);
    }
}
