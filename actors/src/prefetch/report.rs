//! A snapshot of prefetch statistics for operators.

use ultrakv_cache::prefetch::{BySource, Prefetcher, Source, Tally};

/// Statistics and the current allowance of one prefetch source.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct SourceReport {
    /// Blocks requested.
    pub asked_blocks: u64,
    /// Blocks that were fetched and stored.
    pub stored_blocks: u64,
    /// Bytes of the stored blocks.
    pub stored_bytes: u64,
    /// Blocks that were fetched but already present.
    pub known_blocks: u64,
    /// Blocks that could not be fetched or stored.
    pub failed_blocks: u64,
    /// Blocks that arrived before a request needed them.
    pub timely_blocks: u64,
    /// Blocks that a request needed while they were in flight.
    pub late_blocks: u64,
    /// Blocks that were evicted unused.
    pub evicted_blocks: u64,
    /// Blocks that were not requested within the time limit.
    pub lapsed_blocks: u64,
    /// Blocks that were evicted while this source's blocks were unused, and were then requested again.
    pub polluted_blocks: u64,
    /// Blocks that were cheaper to compute than to fetch.
    pub declined_blocks: u64,
    /// Blocks that were not fetched because of a budget or the throttle.
    pub held_back_blocks: u64,
    /// Bytes that were fetched needlessly.
    pub wasted_bytes: u64,
    /// Used blocks as a share of the blocks whose outcome is known.
    pub accuracy_ratio: f64,
    /// The share of needed remote blocks that this source prefetched.
    pub coverage_ratio: f64,
    /// The share of used blocks that arrived in time.
    pub timeliness_ratio: f64,
    /// Bytes in flight, or stored and not yet used.
    pub at_risk_bytes: u64,
    /// The limit on `at_risk_bytes`; 0 while the source is throttled to probes only.
    pub allowance_bytes: u64,
}

/// Prefetch statistics of this node since the prefetch actor last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct PrefetchReport {
    /// Prefetches for requests that have arrived.
    pub arrival: SourceReport,
    /// Prefetches of the blocks that follow a read.
    pub read_ahead: SourceReport,
    /// Prefetches for sessions that were likely to continue.
    pub session: SourceReport,
    /// Remote blocks that requests needed and that were not prefetched.
    pub missed_blocks: u64,
    /// Bytes being fetched.
    pub in_flight_bytes: u64,
    /// Events dropped because the actor's queue was full.
    pub unheard_total: u64,
}

impl PrefetchReport {
    pub(crate) fn of(prefetcher: &Prefetcher, unheard_total: u64) -> Self {
        let BySource {
            arrival,
            read_ahead,
            session,
        } = BySource::make(|source| source_report(prefetcher, source));
        Self {
            arrival,
            read_ahead,
            session,
            missed_blocks: prefetcher.stats().missed_blocks,
            in_flight_bytes: prefetcher.in_flight_bytes(),
            unheard_total,
        }
    }

    /// Returns the report of one source.
    #[must_use]
    pub const fn of_source(&self, source: Source) -> &SourceReport {
        match source {
            Source::Arrival => &self.arrival,
            Source::ReadAhead => &self.read_ahead,
            Source::Session => &self.session,
        }
    }
}

fn source_report(prefetcher: &Prefetcher, source: Source) -> SourceReport {
    let stats = prefetcher.stats();
    let tally = stats.by_source.of(source);
    let Tally {
        asked_blocks,
        stored_blocks,
        stored_bytes,
        known_blocks,
        failed_blocks,
        timely_blocks,
        late_blocks,
        evicted_blocks,
        lapsed_blocks,
        purged_blocks: _,
        wasted_bytes,
        polluted_blocks,
        declined_blocks,
        held_back_blocks,
    } = *tally;
    SourceReport {
        asked_blocks,
        stored_blocks,
        stored_bytes,
        known_blocks,
        failed_blocks,
        timely_blocks,
        late_blocks,
        evicted_blocks,
        lapsed_blocks,
        polluted_blocks,
        declined_blocks,
        held_back_blocks,
        wasted_bytes,
        accuracy_ratio: tally.accuracy(),
        coverage_ratio: stats.coverage(source),
        timeliness_ratio: tally.timeliness(),
        at_risk_bytes: prefetcher.at_risk_bytes(source),
        allowance_bytes: prefetcher.allowance_bytes(source),
    }
}
