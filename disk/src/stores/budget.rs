//! How the block folders share the tier's budget.
//!
//! Shares follow the available space, which other programs change. So a folder above its share evicts only for its own new blocks, or
//! when the whole tier exceeds its budget.

use std::collections::BTreeMap;

use ultrakv_base::to_u64;

use super::Stores;
use super::member::Space;
use crate::scale;

/// The space of each open block folder, by its number.
struct Spaces {
    open: BTreeMap<usize, Space>,
    /// The number of block folders, with the absent ones.
    count: usize,
}

impl Spaces {
    /// The folders on this one's device, itself among them.
    fn sharers(&self, folder: &Space) -> impl Iterator<Item = &Space> {
        self.open.values().filter(|it| it.device == folder.device)
    }

    /// A folder's part of what its device has for the tier.
    fn available_in(&self, folder: &Space) -> u64 {
        let sharers = || self.sharers(folder);
        let free_bytes = sharers().map(|it| it.free_bytes).max().unwrap_or(0);
        let bytes = sharers()
            .map(|it| it.used_bytes)
            .fold(free_bytes, u64::saturating_add);
        (bytes / to_u64(sharers().count())).max(1)
    }

    /// An absent folder counts as an average one, so that the others are not overfilled.
    fn available(&self) -> u64 {
        let each = self.open.values().map(|space| self.available_in(space));
        let sum = each.fold(0, u64::saturating_add);
        scale(sum, to_u64(self.count), to_u64(self.open.len()))
    }
}

impl Stores {
    fn spaces(&self) -> Spaces {
        let folders = self.block_folders();
        let open = folders.filter_map(|(folder, member)| Some((folder, (*member.space.lock())?)));
        Spaces {
            open: open.collect(),
            count: self.block_folders().count(),
        }
    }

    /// The free bytes of all block folders, and those that they use.
    pub(super) fn available_bytes(&self) -> u64 {
        self.spaces().available()
    }

    /// Whether another folder takes new blocks without evicting any.
    pub(super) fn has_room_beside(&self, folder: usize) -> bool {
        self.block_folders()
            .any(|(other, member)| other != folder && member.has_room())
    }

    /// Sets a folder's budgets of space and of writes from the last measurements. Waits for its writer.
    pub(super) fn apply_budget(&self, folder: usize) {
        let spaces = self.spaces();
        let Some(own) = spaces.open.get(&folder) else {
            self.get(folder).set_budget(0, 0);
            self.get(folder).set_write_budget(0);
            return;
        };
        let day_bytes = self.plan.write_bytes_per_day.unwrap_or(own.total_bytes);
        let sharers = to_u64(spaces.sharers(own).count());
        self.get(folder).set_write_budget(day_bytes / sharers);
        let available = spaces.available();
        let percent = self.plan.available_percent;
        let allowed = percent.map_or(u64::MAX, |percent| scale(available, percent, 100));
        let budget = self.plan.bytes_max.min(allowed);
        let share = scale(budget, spaces.available_in(own), available);
        let others = spaces.open.iter().filter(|(other, _)| **other != folder);
        let used_by_others = others.map(|(_, space)| space.used_bytes);
        let ceiling = used_by_others.fold(self.plan.bytes_max, u64::saturating_sub);
        self.get(folder).set_budget(share, ceiling);
    }
}
