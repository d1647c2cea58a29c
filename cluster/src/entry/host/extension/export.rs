//! Reads the entries of owned slots for a backup, a page in each shard step.

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use ultrakv_actors::{Deadline, ExtensionContext, RequestError};
use ultrakv_cache::EntryBox;
use ultrakv_cluster_protocol::replica::{CopyEntry, Key, Replica, Store as _};

use super::{EntryShard, ExtensionMsg};
use crate::entry::EntryHost;
use crate::entry::host::store::BoxStore;

/// The size in bytes at which a page of entries for a backup ends.
const PAGE_BYTES: usize = 256 << 10;

/// A slot, and the last of its keys that was read.
pub(crate) type SlotCursor = (u16, Option<Key>);

/// Entries of some of the slots that were requested. The other slots must be requested again.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SlotPage {
    pub(crate) entries: Vec<CopyEntry>,
    /// The slots whose entries the page has read to their end.
    pub(crate) finished: Vec<u16>,
    /// The slot that the page has read only in part, with the last key read.
    pub(crate) unfinished: Option<SlotCursor>,
}

/// A backup's request to a shard for one page of these slots' entries.
pub(in crate::entry::host) struct Export {
    slots: Vec<SlotCursor>,
    reply: oneshot::Sender<SlotPage>,
}

impl EntryHost {
    /// Reads a page of entries for a backup, from those of `slots` that this node serves and that share a shard with the first.
    pub(crate) async fn export(
        &self,
        mut slots: Vec<SlotCursor>,
        deadline: Deadline,
    ) -> Result<SlotPage, RequestError> {
        let shared = &self.shared;
        let shard = slots.first().and_then(|(slot, _)| shared.shard_of(*slot));
        let port = shard.and_then(|shard| shared.ports.get(shard));
        let port = port.ok_or(RequestError::Stopped)?;
        slots.retain(|(slot, _)| shared.shard_of(*slot) == shard);
        let (reply, page) = oneshot::channel();
        let message = ExtensionMsg::Export(Export { slots, reply });
        port.try_send(port.order()?, Box::new(message))?;
        match tokio::time::timeout(shared.links.clock.remaining(deadline), page).await {
            Ok(page) => page.map_err(|_| RequestError::Stopped),
            Err(_) => Err(RequestError::Deadline),
        }
    }
}

impl EntryShard {
    pub(super) fn export(&mut self, export: Export, world: &mut ExtensionContext<'_>) {
        let mut page = SlotPage::default();
        let mut bytes = 0;
        for (slot, after) in export.slots {
            self.apply_slot_update(slot, world);
            if !self.serves(slot) {
                continue;
            }
            let mut store = BoxStore {
                entries: &mut world.entries,
                at: EntryBox(slot),
                retired: &self.live_members.retired,
                reserved_bytes: self.reserved_bytes,
            };
            let read = store.page(after.as_ref(), PAGE_BYTES, world.now);
            if read.is_last {
                page.finished.push(slot);
            } else {
                page.unfinished = read
                    .entries
                    .last()
                    .map(|last| (slot, Some(last.key.clone())));
            }
            bytes += read.entries.iter().map(CopyEntry::bytes).sum::<usize>();
            page.entries.extend(read.entries);
            if !read.is_last || bytes >= PAGE_BYTES {
                break;
            }
        }
        // As for any read, the tenure is checked afterwards.
        if !self.shared.links.tenure.is_held() {
            page = SlotPage::default();
        }
        let _ = export.reply.send(page);
    }

    /// Whether this shard owns the slot and has every acknowledged write of it. A replica that was never created has seen none.
    pub(super) fn serves(&self, slot: u16) -> bool {
        let state = self.shared.slot_states.get(slot);
        state.is_some_and(|state| state.ownership.owner() == Some(self.me))
            && self.replicas.get(slot).is_none_or(Replica::is_open)
    }
}
