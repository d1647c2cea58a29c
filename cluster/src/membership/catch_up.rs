//! Restores the memory folder, loads the disk tier, and applies the deletions that the metadata lists for this node.
//!
//! Blocks are first made unreadable, which needs no disk. A second task removes them from the files and confirms that, so a disk that
//! hangs or fails holds up only the confirmation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use ultrakv_actors::{Deadline, Deletion, RequestError};
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::metadata::{Command, MemberState, MissedDeletions, View};

use super::disk::STEP_TIMEOUT;
use super::{Reconciler, ReconcilerShared};

/// Blocks that one message to the shards removes.
const REMOVE_BLOCKS_MAX: usize = 1_024;
/// The pause after a failure to change the files. Each attempt may rewrite the entry log.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Missed deletions whose blocks are unreadable.
#[derive(Default)]
struct Forgotten {
    /// The log index of the last of them.
    index: u64,
    keys: Vec<BlockKey>,
    erasures: Vec<Deletion>,
    /// Until this is set, a later list begins with these deletions.
    may_be_confirmed: AtomicBool,
}

#[derive(Default)]
struct Progress {
    forgotten: Arc<Forgotten>,
    confirming: Option<JoinHandle<()>>,
}

/// How far this node has got. The task that loads and forgets holds the lock.
#[derive(Default)]
pub(super) struct CatchUp(Arc<Mutex<Progress>>);

/// The keys of the deleted blocks; `None` if there were too many to list.
pub(super) fn keys_of(missed: &MissedDeletions) -> Option<Vec<BlockKey>> {
    Some(missed.blocks()?.iter().map(|block| block.key).collect())
}

impl Reconciler {
    /// Loads the disk tier and applies missed deletions, in the background.
    pub(super) fn follow_disk(&self, view: &View) {
        let shared = Arc::clone(&self.shared);
        // A view that has this incarnation has everything that was committed before it started.
        let me = view.members().get(shared.me);
        let is_current = me.is_some_and(|me| me.boot == shared.boot)
            && shared
                .services
                .keys()
                .all(|name| view.services().find(name).is_some());
        let is_due = view.missed_deletions(shared.me).is_some() || shared.cache.is_loading();
        if is_current
            && is_due
            && let Ok(mut progress) = Arc::clone(&self.catch_up.0).try_lock_owned()
        {
            tokio::spawn(async move { shared.catch_up(&mut progress).await });
        }
    }
}

impl ReconcilerShared {
    pub(crate) fn awaits_memory(&self) -> bool {
        self.cache
            .memory_folder()
            .is_some_and(|it| !it.is_restored())
    }

    async fn catch_up(self: Arc<Self>, progress: &mut Progress) {
        // The memory comes first, because a disk can take minutes.
        if self.awaits_memory() {
            let view = self.consensus.view();
            // Once the node is up, deletions are sent to it and wait for the restore. Before, the list may still grow.
            if view
                .members()
                .get(self.me)
                .is_none_or(|me| matches!(me.state, MemberState::Joining | MemberState::Down))
            {
                return;
            }
            self.restore_memory(&view).await;
        }
        let view = self.consensus.view();
        let Some(missed) = view.missed_deletions(self.me) else {
            self.update_disk(Some(Vec::new())).await;
            return;
        };
        if progress.forgotten.index != missed.index {
            if progress.forgotten.may_be_confirmed.load(Ordering::SeqCst) {
                progress.forgotten = Arc::default();
            }
            let Some(forgotten) = self.forget_missed(missed, &progress.forgotten).await else {
                return;
            };
            progress.forgotten = Arc::new(forgotten);
        }
        if progress
            .confirming
            .as_ref()
            .is_none_or(JoinHandle::is_finished)
        {
            let forgotten = Arc::clone(&progress.forgotten);
            progress.confirming = Some(tokio::spawn(async move {
                self.confirm_missed(&forgotten).await
            }));
        }
    }

    /// Skips the `earlier` deletions, whose blocks may have been stored again.
    async fn forget_missed(
        &self,
        missed: &MissedDeletions,
        earlier: &Forgotten,
    ) -> Option<Forgotten> {
        if missed.count().is_none() {
            self.cache.note_missed_deletions();
        }
        if !self.update_disk(keys_of(missed)).await {
            return None;
        }
        let added = missed.after(earlier.keys.len());
        for keys in keys_of(&added)
            .unwrap_or_default()
            .chunks(REMOVE_BLOCKS_MAX)
        {
            let deadline = self.clock.deadline(STEP_TIMEOUT);
            self.cache.forget(keys.to_vec(), deadline).await.ok()?;
        }
        let cleared = BTreeSet::from_iter(added.erasures().filter_map(|it| it.cleared_domain()));
        for tag in cleared {
            self.drop_computed(tag).await.ok()?;
        }
        let mut erasures = earlier.erasures.clone();
        let view = self.consensus.view();
        if let Some(erasure) = self.erased.begin(&view, &added, self.clock.unix().0) {
            let keys = self.cache.forget_listing(&erasure).await.ok()?;
            self.erased.count(&view, &added, &keys);
            erasures.push(erasure);
            erasures.dedup();
        }
        Some(Forgotten {
            index: missed.index,
            keys: keys_of(missed).unwrap_or_default(),
            erasures,
            may_be_confirmed: AtomicBool::new(false),
        })
    }

    async fn confirm_missed(&self, forgotten: &Forgotten) {
        // Side by side, so that the entry log reports a main folder on which both hang.
        let compact = async { forgotten.erasures.is_empty() || self.host.compact_log().await };
        let (erased, is_compacted) = tokio::join!(self.erase_in_files(forgotten), compact);
        if erased.is_err() || !is_compacted {
            tokio::time::sleep(RETRY_AFTER).await;
            return;
        }
        forgotten.may_be_confirmed.store(true, Ordering::SeqCst);
        let applied = Command::DeletionsApplied {
            node: self.me,
            index: forgotten.index,
        };
        self.propose(vec![applied]).await;
    }

    async fn erase_in_files(&self, forgotten: &Forgotten) -> Result<(), RequestError> {
        for erasure in &forgotten.erasures {
            self.cache.scrub(erasure).await?;
        }
        if let Some(disk) = self.cache.disk() {
            disk.erase(forgotten.keys.clone(), Deadline::NEVER).await?;
        }
        // Members have the erased users in Raft.
        let must_save = self.transports.is_none() && !forgotten.erasures.is_empty();
        if must_save && !self.save_disk_state(Deadline::NEVER).await {
            return Err(RequestError::Stopped);
        }
        Ok(())
    }
}
