//! Applies the cluster's log of deletions to this node.
//!
//! A durable store replays the records after its cursor before it serves, so a replay never meets a block that was written later. After
//! that, two loops run. One makes the blocks of new records unreadable, which needs no disk. The other removes them from the files and
//! confirms that, so a disk that hangs or fails holds up only the confirmation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, timeout};
use ultrakv_actors::LostStore;
use ultrakv_actors::{ChildSpec, Deadline, Deletion, Disk, RequestError};
use ultrakv_cluster_protocol::metadata::{Backlog, StoreKind};
use ultrakv_cluster_protocol::metadata::{Command, MemberState, View};

use super::STEP_TIMEOUT;
use super::{Stores, save_cursor};
use crate::local::LocalNode;
use crate::prompt::Erased;
use ultrakv_actors::supervise::worker;

/// The pause after a store or the cluster has not responded.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The pause after a failure to change the files. Each attempt may rewrite the entry log.
const RETRY_FILES_AFTER: Duration = Duration::from_secs(5);

/// How far this node has got. It survives restarts of the actor.
#[derive(Default)]
pub(crate) struct Replay {
    /// The restore of the memory and the load of the disk. Neither may be cancelled, so each is a task of its own.
    memory: OnceCell<Shared<BoxFuture<'static, ()>>>,
    disk: OnceCell<Shared<BoxFuture<'static, ()>>>,
    /// The position up to which deleted blocks are unreadable.
    forgotten: watch::Sender<u64>,
    /// Set once the disk tier has read its indexes. It replays the earlier records itself.
    has_disk_indexes: AtomicBool,
}

impl Replay {
    pub(crate) fn forgotten(&self) -> u64 {
        *self.forgotten.borrow()
    }

    /// Notes that the blocks of this node's records in a view are unreadable.
    fn advance(&self, view: &View, local: &LocalNode, position: u64) {
        local.copies.note_applied(view, local.me, position);
        self.forgotten.send_replace(position);
    }
}

/// Runs `work` in a task, unless an earlier call did, and waits for it.
async fn once(
    task: &OnceCell<Shared<BoxFuture<'static, ()>>>,
    work: impl Future<Output = ()> + Send + 'static,
) {
    let spawn = async || tokio::spawn(work).map(drop).boxed().shared();
    task.get_or_init(spawn).await.clone().await;
}

/// Some records, in the terms of the stores.
struct Records {
    /// Without its blocks, which `deletions` has.
    backlog: Backlog,
    deletions: Arc<[Deletion]>,
}

impl Records {
    fn new(view: &View, mut backlog: Backlog) -> Self {
        let mut deletions = Vec::new();
        for (domain, keys) in std::mem::take(&mut backlog.blocks) {
            deletions.push(Deletion::Prefixes(domain, BTreeSet::from_iter(keys)));
        }
        deletions.extend(Erased::deletion(view, &backlog.erasures));
        let domains = backlog.cleared.union(&backlog.overflowed);
        deletions.extend(domains.copied().map(Deletion::Domain));
        if backlog.is_unknown {
            deletions = vec![Deletion::All];
        }
        let deletions = deletions.into();
        Self { backlog, deletions }
    }

    /// Whether they may include users whose namespaces are not known.
    fn has_unknown_users(&self) -> bool {
        let backlog = &self.backlog;
        backlog.lacks_namespaces || backlog.is_unknown || !backlog.overflowed.is_empty()
    }

    fn has_users(&self) -> bool {
        self.has_unknown_users() || !self.backlog.erasures.is_empty()
    }
}

/// The actor that restores this node's stores, and then applies the log.
pub(crate) fn child(stores: &Arc<Stores>) -> ChildSpec {
    let stores = Arc::clone(stores);
    worker("deletions", "DeletionActor", move || {
        run(Arc::clone(&stores)).map(|never| match never {})
    })
}

async fn run(stores: Arc<Stores>) -> ! {
    stores.await_registration().await;
    // The memory comes first, because a disk can take minutes.
    once(&stores.replay.memory, Arc::clone(&stores).start_memory()).await;
    let files = async {
        once(&stores.replay.disk, Arc::clone(&stores).start_disk()).await;
        stores.keep_confirming().await
    };
    tokio::select! {
        never = stores.keep_forgetting() => never,
        never = files => never,
    }
}

impl Stores {
    /// Returns the first view that meets a condition, once the reconciler has opened its domains.
    async fn view_where(&self, condition: impl Fn(&View) -> bool) -> Arc<View> {
        let mut published = self.published_index.subscribe();
        let mut view = self.local.consensus.view();
        // The sender lives as long as `self`.
        while !condition(&view) {
            let _open = published.changed().await;
            view = self.local.consensus.view();
        }
        let is_open = |index: &u64| *index >= view.applied_index();
        let _open = published.wait_for(is_open).await.map(drop);
        view
    }

    /// Waits for a view that has this incarnation, and so everything that was committed before it started, and a log to replay.
    async fn await_registration(&self) {
        self.view_where(|view| {
            let me = view.members().get(self.local.me);
            let Some(me) = me.filter(|me| me.boot == self.local.boot) else {
                return false;
            };
            // Once the node is up, deletions are sent to it and wait for the restore. Before, they are logged.
            let is_too_early = matches!(me.state, MemberState::Joining | MemberState::Down);
            self.local.may_serve(view)
                && self.local.has_registered_services(view)
                && !(is_too_early && self.local.awaits_memory())
        })
        .await;
    }

    /// The records after one position and up to another that a store must apply.
    async fn records(
        &self,
        view: &Arc<View>,
        store: StoreKind,
        after: u64,
        until: u64,
    ) -> Result<Records, RequestError> {
        let view = Arc::clone(view);
        let me = self.local.me;
        let read = move || Records::new(&view, view.backlog(me, store, after, until));
        let read = tokio::task::spawn_blocking(read).await;
        read.map_err(|_| RequestError::Stopped)
    }

    /// Restores the memory folder, or else brings the memory up to date with what the node has missed.
    async fn start_memory(self: Arc<Self>) {
        let view = self.local.consensus.view();
        let applied = view.deletions_applied(self.local.me);
        if !self.local.awaits_memory() {
            self.replay.forgotten.send_replace(applied);
            while self.forget_due().await.is_err() {
                sleep(RETRY_AFTER).await;
            }
            return;
        }
        let until = view.deletions_due(self.local.me);
        let after = self.replay_after(&view, self.memory.cursor());
        let records = self
            .records(&view, StoreKind::Any, after.unwrap_or(applied), until)
            .await;
        let records = records
            .ok()
            .filter(|it| after.is_some() && !it.backlog.is_unknown);
        // Before the restore ends, because a stop may follow at once.
        self.replay
            .advance(&view, &self.local, until.max(after.unwrap_or(0)));
        let Some(records) = records else {
            return self.discard_memory().await;
        };
        self.erased
            .remember(&records.backlog, self.local.clock.now());
        self.restore_memory(&records.deletions).await;
        self.note_overflow(LostStore::Memory, &view, &records.backlog.overflowed);
        self.local.cache.release_deleted(records.deletions).await;
    }

    async fn start_disk(self: Arc<Self>) {
        let Some(disk) = self.local.cache.disk() else {
            self.save_disk_state(Deadline::NEVER).await;
            return;
        };
        while !disk.read_indexes().await {
            sleep(RETRY_AFTER).await;
        }
        // Before the view is taken, so that each record is either in the view or reaches the disk as a new one.
        self.replay.has_disk_indexes.store(true, Ordering::SeqCst);
        let view = self.local.consensus.view();
        while self.load_disk(disk, &view).await.is_err() {
            sleep(RETRY_AFTER).await;
        }
    }

    /// Makes the disk tier's blocks visible, except for those that were deleted after its cursor.
    async fn load_disk(&self, disk: &Disk, view: &Arc<View>) -> Result<(), RequestError> {
        let until = view.deletions_due(self.local.me);
        let after = self.replay_after(view, self.disk.cursor);
        let records = self
            .records(view, StoreKind::DiskFiles, after.unwrap_or(until), until)
            .await?;
        let is_known = after.is_some() && !records.backlog.is_unknown;
        let is_kept = is_known && self.disk.is_from_last_run();
        let is_loaded = if is_kept {
            disk.leave_out(Arc::clone(&records.deletions)).await?;
            disk.load(Some(Vec::new())).await
        } else {
            // Any block may have been deleted meanwhile, and `None` deletes them all.
            disk.load(None).await
        };
        if !is_loaded {
            return Err(RequestError::Stopped);
        }
        if is_kept {
            self.note_overflow(LostStore::Disk, view, &records.backlog.overflowed);
        } else if let Some(reason) = self.disk.loss(disk) {
            self.local.cache.note_lost_cache(LostStore::Disk, reason);
        }
        self.local.cache.release_deleted(records.deletions).await;
        self.disk.end_skipped().await;
        self.save_disk_state(Deadline::NEVER).await;
        // An empty disk has nothing left to replay. A kept one has not erased its rows yet.
        let position = match after {
            Some(after) if is_kept => after,
            _ => until,
        };
        let cursor = self.cursor(view, position);
        if cursor != self.disk.cursor {
            save_cursor(disk, cursor).await;
        }
        Ok(())
    }

    async fn keep_forgetting(&self) -> ! {
        loop {
            self.view_where(|view| view.deletions_due(self.local.me) > self.replay.forgotten())
                .await;
            if self.forget_due().await.is_err() {
                sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Makes the blocks of all new records unreadable.
    async fn forget_due(&self) -> Result<(), RequestError> {
        let view = self.view_where(|_| true).await;
        let with_disk = self.replay.has_disk_indexes.load(Ordering::SeqCst);
        let after = self.replay.forgotten();
        let until = view.deletions_due(self.local.me).max(after);
        let Records { backlog, deletions } =
            self.records(&view, StoreKind::Any, after, until).await?;
        if backlog.is_unknown {
            self.local.cache.note_missed_deletions();
        }
        self.erased.remember(&backlog, self.local.clock.now());
        for domain in backlog.cleared.union(&backlog.overflowed) {
            let deadline = self.local.clock.deadline(STEP_TIMEOUT);
            self.local.host.drop_cached(*domain, deadline).await?;
        }
        if !deletions.is_empty() {
            if self.local.is_member() {
                let now = self.local.clock.now();
                self.local
                    .copies
                    .close_to_logged(&deletions, until, now)
                    .await;
            }
            let domains = self.local.domains.load_full();
            let forget = self
                .local
                .cache
                .forget_deleted(deletions, domains.arenas(), with_disk);
            let found = forget.await?;
            self.erased.count_found(&view, &backlog.erasures, &found);
        }
        self.replay.advance(&view, &self.local, until);
        Ok(())
    }

    async fn keep_confirming(&self) -> ! {
        let mut forgotten = self.replay.forgotten.subscribe();
        let mut changes = self.local.consensus.changes();
        // What the files have, while the cluster has not heard of it.
        let mut finished = 0;
        loop {
            let view = self.local.consensus.view();
            let applied = view.deletions_applied(self.local.me);
            let until = *forgotten.borrow_and_update();
            if until.min(view.deletions_due(self.local.me)) <= applied {
                // The sender lives as long as `self`.
                let _open = forgotten.changed().await;
                continue;
            }
            if until > finished
                && self
                    .finish(&view, applied.max(finished), until)
                    .await
                    .is_err()
            {
                sleep(RETRY_FILES_AFTER).await;
                continue;
            }
            finished = until;
            let mut commands = Vec::from_iter(self.publish_stores(&self.local.consensus.view()));
            commands.push(Command::DeletionsApplied {
                node: self.local.me,
                index: until,
            });
            self.local.propose(commands).await;
            let is_confirmed = |_: &u64| {
                let view = self.local.consensus.view();
                until.min(view.deletions_due(self.local.me))
                    <= view.deletions_applied(self.local.me)
                    || self.replay.forgotten() > until
            };
            let _unconfirmed = timeout(RETRY_AFTER, changes.wait_for(is_confirmed))
                .await
                .map(drop);
        }
    }

    /// Removes the forgotten blocks of some records from the files, and the bytes of their users from everywhere.
    async fn finish(&self, view: &Arc<View>, after: u64, until: u64) -> Result<(), RequestError> {
        // With the later records, because one of those may have replaced the erasure of a user whose blocks are forgotten.
        let due = view.deletions_due(self.local.me).max(until);
        let records = self.records(view, StoreKind::DiskFiles, after, due).await?;
        // Side by side, so that the entry log reports a main folder on which both hang.
        let (erased, is_compacted) = tokio::join!(
            self.erase_in_files(&records),
            self.compact_entries(&records)
        );
        erased?;
        if !is_compacted {
            return Err(RequestError::Stopped);
        }
        if let Some((disk, cursor)) = self.local.cache.disk().zip(self.cursor(view, until)) {
            save_cursor(disk, Some(cursor)).await;
        }
        Ok(())
    }

    async fn erase_in_files(&self, records: &Records) -> Result<(), RequestError> {
        if let Some(disk) = self.local.cache.disk() {
            disk.erase_forgotten(&records.deletions).await?;
        }
        if !records.has_users() {
            return Ok(());
        }
        self.local.cache.scrub_deleted(&records.deletions).await?;
        if self.save_erasures(records.has_unknown_users()).await {
            Ok(())
        } else {
            Err(RequestError::Stopped)
        }
    }

    /// Removes the erased users' values from the entry log, and returns whether that succeeded.
    async fn compact_entries(&self, records: &Records) -> bool {
        if records.has_unknown_users() {
            return self.local.host.compact_log().await;
        }
        let namespaces = &records.backlog.namespaces;
        namespaces.is_empty() || self.local.host.compact_log_of(namespaces).await
    }
}
