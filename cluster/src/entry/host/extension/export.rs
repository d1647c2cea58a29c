//! Serves a backup: takes the steps of a cut, and reads entries, a page in each shard step.

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use ultrakv_actors::{Deadline, ExtensionContext, RequestError};
use ultrakv_cache::{EntryBox, entry_slot};
use ultrakv_cluster_protocol::replica::{CopyEntry, Key, Replica, Seq, Store as _, Version};

use super::{EntryShard, ExtensionMsg};
use crate::entry::EntryHost;
use crate::entry::host::cut::{Changes, CutError, CutId, CutStep};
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

/// A backup's request to a shard.
pub(in crate::entry::host) type Export =
    Box<dyn FnOnce(&mut EntryShard, &mut ExtensionContext<'_>) + Send>;

/// Why a member did not serve a backup's request.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum ExportError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Cut(#[from] CutError),
}

impl EntryHost {
    /// Reads a page of those of `slots` that share a shard with the first: from a cut, or else from the slots that this node serves.
    pub(crate) async fn export(
        &self,
        cut: Option<CutId>,
        mut slots: Vec<SlotCursor>,
        deadline: Deadline,
    ) -> Result<SlotPage, ExportError> {
        let shard = slots
            .first()
            .and_then(|(slot, _)| self.shared.shard_of(*slot));
        slots.retain(|(slot, _)| self.shared.shard_of(*slot) == shard);
        self.in_shard(shard, deadline, move |shard, world| {
            shard.export(cut, slots, world)
        })
        .await
    }

    /// Reads one entry of a cut.
    pub(crate) async fn read_in_cut(
        &self,
        cut: CutId,
        key: Key,
        deadline: Deadline,
    ) -> Result<Option<CopyEntry>, ExportError> {
        let slot = entry_slot(&key.name);
        self.in_shard(self.shared.shard_of(slot), deadline, move |shard, world| {
            let now = world.now;
            let present = shard.store(slot, world).get(&key);
            Ok(shard.cuts.changes(cut, slot)?.get(&key, present, now))
        })
        .await
    }

    /// Takes a step of a cut in each shard, and returns the slots that it adds.
    pub(crate) async fn step_cut(
        &self,
        cut: CutId,
        step: CutStep,
        deadline: Deadline,
    ) -> Result<Vec<u16>, ExportError> {
        let steps = (0..self.shared.ports.len()).map(|shard| {
            let step = step.clone();
            self.in_shard(Some(shard), deadline, move |shard, world| {
                shard.step_cut(cut, step, world)
            })
        });
        Ok(try_join_all(steps).await?.concat())
    }

    async fn in_shard<T: Send + 'static>(
        &self,
        shard: Option<usize>,
        deadline: Deadline,
        work: impl FnOnce(&mut EntryShard, &mut ExtensionContext<'_>) -> Result<T, CutError>
        + Send
        + 'static,
    ) -> Result<T, ExportError> {
        let port = shard.and_then(|shard| self.shared.ports.get(shard));
        let port = port.ok_or(RequestError::Stopped)?;
        let (reply, result) = oneshot::channel();
        let export: Export = Box::new(move |shard, world| drop(reply.send(work(shard, world))));
        port.try_send(port.order()?, Box::new(ExtensionMsg::Export(export)))?;
        let result =
            tokio::time::timeout(self.shared.links.clock.remaining(deadline), result).await;
        let result = result.map_err(|_| RequestError::Deadline)?;
        Ok(result.map_err(|_| RequestError::Stopped)??)
    }
}

impl EntryShard {
    fn store<'a, 'b>(
        &'a mut self,
        slot: u16,
        world: &'a mut ExtensionContext<'b>,
    ) -> BoxStore<'a, 'b> {
        BoxStore {
            entries: &mut world.entries,
            at: EntryBox(slot),
            retired: &self.live_members.retired,
            reserved_bytes: self.reserved_bytes,
            cuts: &mut self.cuts,
        }
    }

    fn step_cut(
        &mut self,
        cut: CutId,
        step: CutStep,
        world: &mut ExtensionContext<'_>,
    ) -> Result<Vec<u16>, CutError> {
        let mut served = Vec::new();
        if let CutStep::Add = step {
            for slot in Vec::from_iter(self.shared.slots_of(self.shard)) {
                self.apply_slot_update(slot, world);
                let replica = self.replicas.get(slot);
                let epoch =
                    replica.map_or_else(|| self.shared.slot_states.epoch(slot), Replica::epoch);
                let last = Version::new(epoch, replica.map_or(Seq(0), Replica::committed));
                served.extend(last.filter(|_| self.serves(slot)).map(|last| (slot, last)));
            }
            // As for any read, the tenure is checked afterwards.
            if !self.shared.links.tenure.is_held() {
                served.clear();
            }
        }
        self.cuts.step(cut, step, served, world.now)
    }

    fn export(
        &mut self,
        cut: Option<CutId>,
        slots: Vec<SlotCursor>,
        world: &mut ExtensionContext<'_>,
    ) -> Result<SlotPage, CutError> {
        let mut page = SlotPage::default();
        let mut bytes = 0;
        let now = world.now;
        for (slot, after) in slots {
            self.apply_slot_update(slot, world);
            if cut.is_none() && !self.serves(slot) {
                continue;
            }
            let present = self
                .store(slot, world)
                .page(after.as_ref(), PAGE_BYTES, now);
            let changes = match cut {
                Some(cut) => self.cuts.changes(cut, slot)?,
                None => Changes::NONE,
            };
            let (entries, last) = changes.undo(present, after.as_ref(), PAGE_BYTES, now);
            bytes += entries.iter().map(CopyEntry::bytes).sum::<usize>();
            page.entries.extend(entries);
            match last {
                Some(last) => page.unfinished = Some((slot, Some(last))),
                None => page.finished.push(slot),
            }
            if page.unfinished.is_some() || bytes >= PAGE_BYTES {
                break;
            }
        }
        if cut.is_none() && !self.shared.links.tenure.is_held() {
            page = SlotPage::default();
        }
        Ok(page)
    }

    /// Whether this shard owns the slot and has every acknowledged write of it. A replica that was never created has seen none.
    pub(super) fn serves(&self, slot: u16) -> bool {
        let state = self.shared.slot_states.get(slot);
        state.is_some_and(|state| state.ownership.owner() == Some(self.me))
            && self.replicas.get(slot).is_none_or(Replica::is_open)
    }
}
