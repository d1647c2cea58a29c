//! What the tier remembers of the blocks that it has admitted and declined, while a write budget is low.
//!
//! Memory evicts a chain from its end, so the first block that is admitted decides: all its ancestors are then needed.

use ultrakv_cache::BlockKey;

use super::Declined;
use super::placement::place_and_tag;
use crate::format::Record;
use crate::store::{Claim, Store, Worth};

/// The size of the table. A mark that is overwritten leaves its block with the worth that memory gives it.
const MARKS: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    /// The bits of the key's hash that its place in the table does not have.
    tag: u32,
    has_child_on_disk: bool,
    was_declined: bool,
}

/// The table is empty until its first use.
#[derive(Debug, Default)]
pub(super) struct Marks(Vec<Option<Mark>>);

impl Marks {
    /// Asks a folder's write budget for a block, at the worth that its mark adds.
    pub(super) fn admit(
        &mut self,
        store: &Store,
        record: &Record,
        mut claim: Claim,
    ) -> Result<(), Declined> {
        let mark = self.take(&record.key).unwrap_or_default();
        if mark.was_declined {
            store.count_declined_return();
            claim.worth = claim.worth.max(Worth::Reused);
        }
        if mark.has_child_on_disk {
            claim.worth = claim.worth.max(Worth::Needed);
        }
        if !store.admit(record, claim) {
            // A block that is to be kept has not left memory, so its next offer is no return.
            self.change(&record.key, |it| {
                it.was_declined = claim.worth < Worth::Kept
            });
            return Err(Declined);
        }
        if let Some(parent) = record.parent.filter(|_| store.is_write_budget_low()) {
            self.change(&parent, |it| it.has_child_on_disk = true);
        }
        Ok(())
    }

    fn take(&mut self, key: &BlockKey) -> Option<Mark> {
        let (place, tag) = place_and_tag(key, MARKS);
        self.0.get_mut(place)?.take_if(|mark| mark.tag == tag)
    }

    fn change(&mut self, key: &BlockKey, change: impl FnOnce(&mut Mark)) {
        let mut mark = self.take(key).unwrap_or_default();
        change(&mut mark);
        let (place, tag) = place_and_tag(key, MARKS);
        self.0.resize(MARKS, None);
        if let Some(cell) = self.0.get_mut(place) {
            *cell = Some(Mark { tag, ..mark });
        }
    }
}
