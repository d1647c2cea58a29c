//! Records that a durable store has lost its blocks, for the log, the metrics and the diagnosis.

use super::CacheHandle;
use crate::UnixMs;
use crate::telemetry::float;

/// The most losses that are remembered. Only many services can cause more than a few.
const LOSSES_MAX: usize = 32;

/// A store whose blocks should outlast a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostStore {
    /// The memory folder.
    Memory,
    /// The disk tier.
    Disk,
}

impl LostStore {
    /// The store's stable name in metrics.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Memory => "the memory folder",
            Self::Disk => "the disk tier",
        }
    }
}

/// Why a store has lost blocks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    /// The node had this store, and its files are gone.
    #[error("its files are gone")]
    Missing,
    /// The last run did not seal it.
    #[error("the last run did not stop cleanly")]
    UncleanStop,
    /// Its files cannot be read, as the text says.
    #[error("{0}")]
    Damaged(String),
    /// It was written with other settings or by a later release, as the text says.
    #[error("{0}")]
    Incompatible(String),
    /// The node has run without it, or it is another node's.
    #[error("it is not from this node's last run")]
    NotLastRun,
    /// Its cursor names a log of deletions that the cluster does not have.
    #[error("the cluster does not know what was deleted while the member was away")]
    UnknownLog,
    /// A service's part of the log of deletions was cut before the store had applied it. Only that service's blocks are lost.
    #[error("it missed more deletions of that service than the cluster keeps")]
    LogOverflow {
        /// The service's name.
        service: String,
    },
    /// A caller of [`CacheHandle::discard_memory`] gave this reason.
    #[error("{0}")]
    Discarded(String),
}

impl LossReason {
    /// The reason's stable name in metrics.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::UncleanStop => "unclean_stop",
            Self::Damaged(_) => "damaged",
            Self::Incompatible(_) => "incompatible",
            Self::NotLastRun => "not_last_run",
            Self::UnknownLog => "unknown_log",
            Self::LogOverflow { .. } => "log_overflow",
            Self::Discarded(_) => "discarded",
        }
    }
}

/// A loss of blocks in this run of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostCache {
    /// The store that had the blocks.
    pub store: LostStore,
    /// Why they are lost.
    pub reason: LossReason,
    /// When the node found out.
    pub at: UnixMs,
}

impl LostCache {
    /// Says what was lost and why, for operators.
    #[must_use]
    pub fn describe(&self) -> String {
        let store = self.store.name();
        let reason = &self.reason;
        match reason {
            LossReason::LogOverflow { service } => {
                format!("{store} dropped the blocks of the service {service}: {reason}")
            }
            _ => format!("{store} started empty: {reason}"),
        }
    }
}

impl CacheHandle {
    /// Logs that a store has lost blocks, and shows it in the metrics and the diagnosis. Repeating a loss only renews its time.
    pub fn note_lost_cache(&self, store: LostStore, reason: LossReason) {
        let at = UnixMs(self.unix_ms());
        let labels = [("store", store.label()), ("reason", reason.label())];
        metrics::gauge!("ultrakv_cache_lost_timestamp_seconds", &labels).set(float(at.seconds()));
        let loss = LostCache { store, reason, at };
        tracing::warn!(
            code = "cache_lost",
            store = store.label(),
            reason = loss.reason.label(),
            "{}",
            loss.describe()
        );
        let mut losses = self.inner.losses.lock();
        losses.retain(|it| it.store != store || it.reason != loss.reason);
        if losses.len() == LOSSES_MAX {
            losses.remove(0);
        }
        losses.push(loss);
    }

    /// The latest losses of this run, the oldest first.
    #[must_use]
    pub fn lost_caches(&self) -> Vec<LostCache> {
        self.inner.losses.lock().clone()
    }
}
