//! Raft's timeouts and intervals.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use ultrakv_base::to_millis;

/// Timeouts for heartbeats, elections and snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Approximate maximum interval between a leader's messages, and the timeout for each response.
    pub heartbeat: Duration,
    /// A follower without a leader starts an election after `election_max` plus a random time between `election_min` and
    /// `election_max`.
    pub election_min: Duration,
    /// A voter refuses votes for this long after its leader's last message. A tenure lasts nine tenths of it.
    pub election_max: Duration,
    /// The time within which a whole snapshot must be sent and installed.
    pub snapshot: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(400),
            snapshot: Duration::from_secs(600),
        }
    }
}

/// Log compaction settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRules {
    /// A snapshot is made when this many bytes were logged since the last, or as many as the state has, if that is more.
    pub log_bytes_min: u64,
    /// Log entries kept behind a snapshot, so that a slightly lagging member does not need the snapshot.
    pub keep_logs: u64,
}

impl Default for SnapshotRules {
    fn default() -> Self {
        Self {
            log_bytes_min: 8 << 20,
            // At most 16 MiB, since a log entry is limited to 64 KiB.
            keep_logs: 256,
        }
    }
}

impl SnapshotRules {
    /// Returns the compaction settings for an in-memory log that no other node ever reads.
    #[must_use]
    pub const fn in_memory() -> Self {
        Self {
            log_bytes_min: 16 << 20,
            keep_logs: 16,
        }
    }
}

/// Settings for choosing voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterRules {
    /// A voter that has not responded for this long is replaced once a learner has caught up.
    pub dead_after: Duration,
    /// Interval between membership checks.
    pub every: Duration,
    /// A learner that lacks at most this many log items has caught up.
    pub lag_max: u64,
}

impl Default for VoterRules {
    fn default() -> Self {
        Self {
            dead_after: Duration::from_secs(30),
            every: Duration::from_millis(500),
            lag_max: 1_000,
        }
    }
}

/// Maximum log entries per message. Their bytes are limited separately.
const ITEMS_MAX: u64 = 256;
/// Log items that are purged together.
const PURGE_ITEMS: u64 = 256;

impl RaftTiming {
    /// Timing for a single-node cluster. No other node waits to take over, so the tenure outlasts any pause of a busy machine; a
    /// short one would only make the node refuse its own entries. The node leads as soon as the cluster is founded, regardless of
    /// these times.
    #[must_use]
    pub const fn alone() -> Self {
        Self {
            heartbeat: Duration::from_millis(60),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_secs(10),
            snapshot: Duration::from_secs(600),
        }
    }

    /// The time for replicating to a follower: a round trip and the follower's flush.
    #[must_use]
    pub fn append_timeout(&self) -> Duration {
        self.heartbeat * 9 / 10
    }

    /// Builds the openraft configuration. Elections are switched on while no leader is heard.
    pub(super) fn config(&self, snapshots: SnapshotRules) -> Config {
        Config {
            cluster_name: "ultrakv".to_owned(),
            heartbeat_interval: to_millis(self.heartbeat),
            election_timeout_min: to_millis(self.election_min),
            election_timeout_max: to_millis(self.election_max),
            install_snapshot_timeout: to_millis(self.snapshot),
            max_payload_entries: ITEMS_MAX,
            max_in_snapshot_log_to_keep: snapshots.keep_logs,
            snapshot_policy: SnapshotPolicy::Never,
            purge_batch_size: PURGE_ITEMS.min(snapshots.keep_logs.max(1)),
            enable_elect: false,
            // A restarted leader would run without a pre-vote, and could unseat its successor.
            enable_leader_restore: Some(false),
            ..Config::default()
        }
    }
}
