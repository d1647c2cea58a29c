//! What this node publishes about its durable stores, and the cursors that those save.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_actors::{Disk, DomainTag, LossReason, LostStore};
use ultrakv_cluster_protocol::metadata::internal::{Cursor, DiskState, MemberStores};
use ultrakv_cluster_protocol::metadata::{Command, View};

use crate::membership::ReconcilerShared;
use crate::start::plan::MemberPlan;

/// The values of the settings that must be equal on all members.
pub(crate) fn shared_settings(member: &MemberPlan) -> BTreeMap<String, String> {
    let timing = &member.timing;
    let settings = [
        ("cluster.copies", member.rebalancer.copies.to_string()),
        ("cluster.block_copies", member.blocks.copies.to_string()),
        (
            "cluster.heartbeat_ms",
            timing.heartbeat.as_millis().to_string(),
        ),
        (
            "cluster.election_ms_min",
            timing.election_min.as_millis().to_string(),
        ),
        (
            "cluster.election_ms_max",
            timing.election_max.as_millis().to_string(),
        ),
    ];
    settings.map(|(key, value)| (key.to_owned(), value)).into()
}

/// The cursor in a disk tier's main folder, which is MessagePack. Does blocking I/O.
pub(crate) fn saved_cursor(disk: &Disk) -> Option<Cursor> {
    rmp_serde::from_slice(&disk.saved_cursor()?).ok()?
}

pub(super) async fn save_cursor(disk: &Disk, cursor: Option<Cursor>) {
    disk.save_cursor(rmp_serde::to_vec(&cursor).unwrap_or_default())
        .await;
}

impl ReconcilerShared {
    /// The command that updates the metadata's record of this node's stores, if that is out of date.
    pub(crate) fn publish_stores(&self, view: &View) -> Option<Command> {
        let stores = MemberStores {
            disk: self.cache.disk().map(|disk| self.state_of(disk)),
            has_memory_folder: self.cache.memory_folder().is_some(),
            settings: self.shared_settings.clone(),
        };
        view.publish_stores(self.incarnation(), stores)
    }

    /// Notes the loss of these domains' blocks, unless it is noted already.
    pub(super) fn note_overflow(
        &self,
        store: LostStore,
        view: &View,
        domains: &BTreeSet<DomainTag>,
    ) {
        if domains.is_empty() {
            return;
        }
        for (service, _, keyring) in view.services().iter() {
            if domains.contains(&keyring.tag(keyring.generation)) {
                let service = service.to_owned();
                self.note_once(store, LossReason::LogOverflow { service });
            }
        }
    }

    /// Notes what single folders of the disk tier lose for deletions that they have missed.
    pub(crate) fn note_folder_losses(&self, view: &View) {
        let Some(disk) = self.cache.disk() else {
            return;
        };
        let (domains, emptied) = disk.folder_losses();
        self.note_overflow(LostStore::Disk, view, &domains);
        for folder in emptied {
            let reason = format!("its block folder {folder} may have missed deletions");
            self.note_once(LostStore::Disk, LossReason::Discarded(reason));
        }
    }

    fn note_once(&self, store: LostStore, reason: LossReason) {
        let losses = self.cache.lost_caches();
        if !losses
            .iter()
            .any(|it| it.store == store && it.reason == reason)
        {
            self.cache.note_lost_cache(store, reason);
        }
    }

    fn state_of(&self, disk: &Disk) -> DiskState {
        // A standalone node's log ends with its process, so an erasure must wait for its disk.
        if !disk.is_loaded() && self.is_member() {
            DiskState::Loading
        } else if disk.is_loaded() && disk.has_folder_behind() {
            DiskState::Partial
        } else {
            DiskState::Whole
        }
    }

    /// The cursor for a store that has applied the log up to a position. A standalone node's stores have none: it acknowledges no deletion
    /// that they lack.
    pub(crate) fn cursor(&self, view: &View, position: u64) -> Option<Cursor> {
        if !self.is_member() {
            return None;
        }
        view.cursor(self.me, position)
    }

    /// The position after which a store must replay; `None` if its cursor names an unknown log.
    pub(super) fn replay_after(&self, view: &View, saved: Option<Cursor>) -> Option<u64> {
        if !self.is_member() {
            return Some(view.deletions_applied(self.me));
        }
        view.replay_after(self.me, saved)
    }
}
