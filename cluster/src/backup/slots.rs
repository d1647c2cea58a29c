//! Reads all entries of the cluster page by page, from a cut or from the slots' owners.

use std::collections::BTreeMap;

use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::replica::{CopyEntry, Key};
use ultrakv_wire::NodeId;

use super::Archives;
use super::peer::{Request, unpack};
use super::{BackupError, Cut, RETRY_FOR};
use crate::entry::{SlotCursor, SlotPage};

const REQUEST_SLOTS_MAX: usize = 1_024;

/// The slots that are still to be read, each with the last key read from it.
pub(super) struct UnreadSlots(BTreeMap<u16, Option<Key>>);

impl UnreadSlots {
    pub(super) fn all() -> Self {
        Self((0..SLOT_COUNT).map(|slot| (slot, None)).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads a page that makes progress. Slots may change owners meanwhile.
    pub(super) async fn read(
        &mut self,
        cluster: &Archives,
        cut: Option<&Cut>,
    ) -> Result<Vec<CopyEntry>, BackupError> {
        let until = cluster.local.clock.deadline(RETRY_FOR);
        loop {
            if let Some((node, slots)) = self.next(cluster, cut) {
                let request = match cut {
                    Some(cut) => Request::CutEntries(cut.id, slots),
                    None => Request::Entries(slots),
                };
                let response = cluster.call_member(node, &request).await?;
                let page: SlotPage = unpack(node, &response)?;
                if !page.finished.is_empty() || page.unfinished.is_some() {
                    for slot in page.finished {
                        self.0.remove(&slot);
                    }
                    self.0.extend(page.unfinished);
                    return Ok(page.entries);
                }
            }
            if !cluster.may_retry(until).await {
                let reason = "a slot has no owner that serves its entries";
                return Err(BackupError::Unavailable(reason.to_owned()));
            }
        }
    }

    /// The owner of the first slot that is left, and some of its slots.
    fn next(&self, cluster: &Archives, cut: Option<&Cut>) -> Option<(NodeId, Vec<SlotCursor>)> {
        let view = cluster.local.consensus.view();
        let owner = |slot: u16| match cut {
            Some(cut) => cut.holder(slot),
            None => Some(view.slots().get(slot)?.ownership.owner()?.node),
        };
        let node = owner(*self.0.keys().next()?)?;
        let owned = self
            .0
            .iter()
            .filter(|(slot, _)| owner(**slot) == Some(node));
        let cursors = owned
            .take(REQUEST_SLOTS_MAX)
            .map(|(slot, after)| (*slot, after.clone()));
        Some((node, cursors.collect()))
    }
}
