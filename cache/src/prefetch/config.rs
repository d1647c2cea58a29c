//! The prefetcher's configuration.

/// Read-ahead may use the in-flight limit divided by this, because a waiting request comes first.
const READ_AHEAD_SHARE: u64 = 2;

/// Prefetches for sessions may use the in-flight limit divided by this, so that they never delay other fetches by much.
const SESSION_SHARE: u64 = 5;

/// Limits of a prefetcher, and which of its sources (arrival, read-ahead, session) are on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefetchConfig {
    /// Whether to prefetch the chains of requests that have arrived.
    pub arrival: bool,
    /// Maximum blocks to read ahead of a chain that is being read; 0 disables read-ahead.
    pub read_ahead_blocks_max: u32,
    /// Whether conversations are fetched ahead of a turn that a client announces.
    pub session: bool,
    /// The most bytes that all prefetch sources together may have in flight.
    pub in_flight_bytes_max: u64,
    /// Maximum bytes per prefetch source that could be wasted: in flight, or stored but not used yet.
    pub at_risk_bytes_max: u64,
    /// Milliseconds that a prefetched block may stay unused before it counts as wasted.
    pub hold_ms: u64,
    /// Seed of the random number generator.
    pub seed: u64,
}

impl PrefetchConfig {
    /// Enables all prefetch sources for a cache of this size. Each may have an eighth of it in flight or unused, and a 64th may be in
    /// flight in total.
    pub const fn of_bytes(local_bytes_max: u64) -> Self {
        Self {
            arrival: true,
            read_ahead_blocks_max: 16,
            session: true,
            in_flight_bytes_max: local_bytes_max / 64,
            at_risk_bytes_max: local_bytes_max / 8,
            hold_ms: 180_000,
            seed: 0,
        }
    }

    /// The limit on total bytes in flight up to which this prefetch source may start fetches.
    pub(super) const fn in_flight_bytes_max_of(&self, source: super::Source) -> u64 {
        match source {
            super::Source::Arrival => self.in_flight_bytes_max,
            super::Source::ReadAhead => self.in_flight_bytes_max / READ_AHEAD_SHARE,
            super::Source::Session => self.in_flight_bytes_max / SESSION_SHARE,
        }
    }
}
