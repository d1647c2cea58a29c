//! The tasks that sync, compact and close the entry log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use ultrakv_actors::{Clock, Deadline, DomainTag};

use super::super::extension::ExtensionMsg;
use super::{EntryHost, EntryLog};
use ultrakv_actors::supervise::Failed;

/// The interval between searches for slot copies and entries that are no longer needed, and between checks for a due compaction.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between syncs. With the sync itself, a write is on disk within a second.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between attempts to write to a failing disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed compaction, each of which may fill the disk.
const COMPACTION_RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// A log is compacted again this long after an erasure or a start, when a node that has returned has caught up with the deletions.
const COMPACT_AGAIN: Duration = Duration::from_mins(5);
const SLOW_FLUSH: Duration = Duration::from_secs(1);
/// Slow flushes with no longer gap between them are one spell.
const SPELL_GAP: Duration = Duration::from_secs(2);
/// A log lags once a spell has lasted this long.
const SPELL_MAX: Duration = Duration::from_secs(5);
/// After a slow start, one slow flush within this time is enough. The member's absence has held up its clients already.
const START_SPELL: Duration = Duration::from_secs(15);
/// A log recovers after a time without a slow flush. That doubles with each relapse, because a slow disk looks quick once the member has given
/// up its entries.
const PROBATION_MIN: Duration = Duration::from_secs(5);
const PROBATION_MAX: Duration = Duration::from_mins(10);
/// The timeout for the last sync of a clean stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

async fn compact_if_due(log: &Arc<EntryLog>) -> bool {
    let log = Arc::clone(log);
    spawn_blocking(move || log.compact_if_due())
        .await
        .unwrap_or(false)
}

/// Judges a disk by the time that its flushes take.
struct LagDetector<'a> {
    log: &'a EntryLog,
    clock: &'a Clock,
    probation: Duration,
    spell_ends_at: Deadline,
    lags_at: Deadline,
    recovers_at: Deadline,
    /// A lag after this is no relapse.
    cured_at: Deadline,
}

impl LagDetector<'_> {
    async fn wait_for(&mut self, mut flush: JoinHandle<bool>) -> Result<bool, JoinError> {
        if self.spell_ends_at.passed(self.clock.now()) {
            self.lags_at = self.clock.deadline(SPELL_MAX);
        }
        let Ok(outcome) = timeout(SLOW_FLUSH, &mut flush).await else {
            let outcome = self.wait_for_slow(flush).await;
            self.spell_ends_at = self.clock.deadline(SPELL_GAP);
            self.recovers_at = self.clock.deadline(self.probation);
            return outcome;
        };
        if self.log.is_lagging() && self.recovers_at.passed(self.clock.now()) {
            self.log.set_lagging(false);
            self.probation = PROBATION_MAX.min(2 * self.probation);
            self.cured_at = self.clock.deadline(PROBATION_MAX);
        }
        if !self.log.is_lagging() && self.cured_at.passed(self.clock.now()) {
            self.probation = PROBATION_MIN;
        }
        outcome
    }

    async fn wait_for_slow(&self, mut flush: JoinHandle<bool>) -> Result<bool, JoinError> {
        if let Ok(outcome) = timeout(self.clock.remaining(self.lags_at), &mut flush).await {
            return outcome;
        }
        self.log.set_lagging(true);
        flush.await
    }
}

impl EntryHost {
    /// Removes the values of deleted entries from the entry log, and returns whether it succeeded.
    pub(crate) async fn compact_log(&self) -> bool {
        let Some(log) = self.log() else {
            return true;
        };
        log.state.lock().compact_at = Some(self.shared.links.clock.deadline(COMPACT_AGAIN));
        log.state.lock().is_compaction_requested = true;
        compact_if_due(log).await
    }

    /// As [`Self::compact_log`], but only if the file may have a record of an entry in one of these namespaces.
    pub(crate) async fn compact_log_of(&self, namespaces: &BTreeSet<[u8; 16]>) -> bool {
        let Some(log) = self.log() else {
            return true;
        };
        let recheck_at = self.shared.links.clock.deadline(COMPACT_AGAIN);
        if !log.request_compaction_of(namespaces, recheck_at) {
            return true;
        }
        compact_if_due(log).await
    }

    /// Runs the entry log's writer and its compactions.
    pub(crate) async fn write_log(self, log: Arc<EntryLog>) -> Failed {
        tokio::select! {
            error = self.sync_appended(&log) => format!("the entry log's writer failed: {error}"),
            never = self.compact_when_due(&log) => match never {},
            never = log.watch_writes() => match never {},
        }
    }

    /// Syncs what the shards append, and wakes them afterwards.
    async fn sync_appended(&self, log: &Arc<EntryLog>) -> JoinError {
        let shared = &self.shared;
        let clock = &shared.links.clock;
        let mut cleanup_at = clock.deadline(CLEANUP_INTERVAL);
        let mut purged = BTreeSet::<DomainTag>::new();
        let first_spell = if log.first_flush < SLOW_FLUSH {
            Duration::ZERO
        } else {
            START_SPELL
        };
        let mut detector = LagDetector {
            log,
            clock,
            probation: PROBATION_MIN,
            spell_ends_at: clock.deadline(first_spell),
            lags_at: clock.deadline(Duration::ZERO),
            recovers_at: cleanup_at,
            cured_at: Deadline::NEVER,
        };
        loop {
            let _idle = timeout(SYNC_INTERVAL, log.sync_requested.notified()).await;
            let mut cleanup = None;
            if cleanup_at.passed(clock.now()) {
                cleanup_at = clock.deadline(CLEANUP_INTERVAL);
                let live_members = shared.slot_states.live_members();
                let tags: Vec<DomainTag> =
                    live_members.retired.difference(&purged).copied().collect();
                purged.extend(&tags);
                cleanup = Some((shared.view.load_full(), tags));
            }
            let writer = Arc::clone(log);
            let me = shared.plan.me;
            let flush = spawn_blocking(move || {
                if let Some((view, tags)) = cleanup {
                    writer.clean_up(&view, me, &tags);
                }
                writer.flush()
            });
            match detector.wait_for(flush).await {
                Ok(true) => shared.wake_all(),
                Ok(false) => sleep(RETRY_INTERVAL).await,
                Err(error) => return error,
            }
        }
    }

    async fn compact_when_due(&self, log: &Arc<EntryLog>) -> ! {
        let clock = &self.shared.links.clock;
        log.state.lock().compact_at = Some(clock.deadline(COMPACT_AGAIN));
        loop {
            sleep(CLEANUP_INTERVAL).await;
            log.request_scheduled_compaction(|at| at.passed(clock.now()));
            if !compact_if_due(log).await {
                sleep(COMPACTION_RETRY_INTERVAL).await;
            }
        }
    }

    /// Stops the replicas, and syncs what they have logged. The node must not reach its peers any more.
    pub(crate) async fn close_log(&self) {
        let Some(log) = self.log().map(Arc::clone) else {
            return;
        };
        let close = async {
            for port in &self.shared.ports {
                let (reply, closed) = oneshot::channel();
                let message = Box::new(ExtensionMsg::Close(reply));
                let sent = port.order().and_then(|it| port.try_send(it, message));
                if sent.is_ok() {
                    let _stopped = closed.await;
                }
            }
            spawn_blocking(move || log.flush()).await
        };
        let closed = timeout(CLOSE_TIMEOUT, close).await;
        if !matches!(closed, Ok(Ok(true))) {
            tracing::warn!(
                code = "entry_log_not_synced",
                "the last writes of entries did not reach the disk"
            );
        }
    }
}
