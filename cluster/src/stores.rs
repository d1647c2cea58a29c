//! This node's durable stores: their state, what the node publishes about them, and deletion from them, so that nothing deleted returns.
//!
//! | Deletion | How it reaches this node |
//! |---|---|
//! | blocks | a request of [`crate::block::Blocks::remove`]; a record in the cluster's log of deletions if the node did not confirm that |
//! | a clearing, an erasure | a record in that log, which [`replay`] applies |
//! | a purge | a new generation of the domain in the metadata ([`purge`]) |

mod changes;
mod disk;
mod entry_log;
mod erasure_file;
mod memory;
pub(crate) mod purge;
pub(crate) mod replay;
mod stop;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use ultrakv_actors::{Disk, DomainTag};
use ultrakv_actors::{LossReason, LostStore};
use ultrakv_cluster_protocol::metadata::{Command, View};
use ultrakv_cluster_protocol::metadata::{Cursor, DiskState, MemberStores};

pub(crate) use self::disk::{FoundDisk, saved_groups, saved_tags};
pub(crate) use self::memory::FoundMemory;
use self::replay::Replay;
use crate::local::LocalNode;
use crate::plan::MemberPlan;
use crate::prompt::Erased;

/// The timeout of one operation on a store. A failed one is tried again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The disk tier and the memory folder, and how far they have followed the log of deletions.
pub(crate) struct Stores {
    pub(crate) local: Arc<LocalNode>,
    /// What this node saved in them before it last stopped.
    pub(crate) disk: FoundDisk,
    pub(crate) memory: FoundMemory,
    pub(crate) replay: Replay,
    pub(crate) erased: Arc<Erased>,
    /// The log index up to which the reconciler has applied the metadata, and so opened its domains.
    pub(crate) published_index: watch::Sender<u64>,
    /// The values of the settings that must be equal on all members.
    shared_settings: BTreeMap<String, String>,
}

/// The values of the settings that must be equal on all members.
fn shared_settings(member: &MemberPlan) -> BTreeMap<String, String> {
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

async fn save_cursor(disk: &Disk, cursor: Option<Cursor>) {
    disk.save_cursor(rmp_serde::to_vec(&cursor).unwrap_or_default())
        .await;
}

impl Stores {
    pub(crate) fn new(
        local: &Arc<LocalNode>,
        member: Option<&MemberPlan>,
        disk: FoundDisk,
        memory: FoundMemory,
        published_index: watch::Sender<u64>,
    ) -> Self {
        Self {
            local: Arc::clone(local),
            disk,
            memory,
            replay: Replay::default(),
            erased: Arc::default(),
            published_index,
            shared_settings: member.map(shared_settings).unwrap_or_default(),
        }
    }

    /// The command that updates the metadata's record of this node's stores, if that is out of date.
    pub(crate) fn publish_stores(&self, view: &View) -> Option<Command> {
        let stores = MemberStores {
            disk: self.local.cache.disk().map(|disk| self.state_of(disk)),
            has_memory_folder: self.local.cache.memory_folder().is_some(),
            settings: self.shared_settings.clone(),
        };
        view.publish_stores(self.local.incarnation(), stores)
    }

    /// Notes the loss of these domains' blocks, unless it is noted already.
    fn note_overflow(&self, store: LostStore, view: &View, domains: &BTreeSet<DomainTag>) {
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
        let Some(disk) = self.local.cache.disk() else {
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
        let losses = self.local.cache.lost_caches();
        if !losses
            .iter()
            .any(|it| it.store == store && it.reason == reason)
        {
            self.local.cache.note_lost_cache(store, reason);
        }
    }

    fn state_of(&self, disk: &Disk) -> DiskState {
        // A standalone node's log ends with its process, so an erasure must wait for its disk.
        if !disk.is_loaded() && self.local.is_member() {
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
        if !self.local.is_member() {
            return None;
        }
        view.cursor(self.local.me, position)
    }

    /// The position after which a store must replay; `None` if its cursor names an unknown log.
    fn replay_after(&self, view: &View, saved: Option<Cursor>) -> Option<u64> {
        if !self.local.is_member() {
            return Some(view.deletions_applied(self.local.me));
        }
        view.replay_after(self.local.me, saved)
    }
}
