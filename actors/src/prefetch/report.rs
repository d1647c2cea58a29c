//! A snapshot of prefetch statistics for operators.

use ultrakv_cache::prefetch::{BySource, Prefetcher, Source, Tally};

/// Statistics and the current byte allowance of one prefetch source (arrival, read-ahead or session).
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct SourceReport {
    /// Blocks that the prefetcher asked to fetch.
    pub asked_blocks: u64,
    /// Blocks that were prefetched and stored.
    pub stored_blocks: u64,
    /// Bytes of the blocks that were prefetched and stored.
    pub stored_bytes: u64,
    /// Blocks that were prefetched but already present.
    pub known_blocks: u64,
    /// Blocks that could not be prefetched or stored.
    pub failed_blocks: u64,
    /// Prefetched blocks that arrived before a request needed them.
    pub timely_blocks: u64,
    /// Prefetched blocks that a request needed while they were still in flight.
    pub late_blocks: u64,
    /// Prefetched blocks that were evicted unused.
    pub evicted_blocks: u64,
    /// Prefetched blocks that no request asked for within the time limit.
    pub lapsed_blocks: u64,
    /// Blocks that were evicted while this prefetch source's blocks lay unused, and were then requested again.
    pub polluted_blocks: u64,
    /// Blocks that were not prefetched because they were cheaper to compute.
    pub declined_blocks: u64,
    /// Blocks that were not prefetched because of a budget or the throttle.
    pub held_back_blocks: u64,
    /// Bytes that were prefetched needlessly.
    pub wasted_bytes: u64,
    /// The share of prefetched blocks that were used, among those whose outcome is known.
    pub accuracy_ratio: f64,
    /// The share of needed remote blocks that this prefetch source fetched.
    pub coverage_ratio: f64,
    /// The share of used prefetched blocks that arrived in time.
    pub timeliness_ratio: f64,
    /// Prefetched bytes that are in flight, or stored and not yet used.
    pub at_risk_bytes: u64,
    /// The limit on prefetched bytes in flight or unused (`at_risk_bytes`); 0 while the prefetch source is throttled to probes only.
    pub allowance_bytes: u64,
}

/// Prefetch statistics of this node since the prefetch actor last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct PrefetchReport {
    /// Statistics of the prefetches for requests that have arrived.
    pub arrival: SourceReport,
    /// Statistics of the prefetches of the blocks that follow a read.
    pub read_ahead: SourceReport,
    /// Statistics of the prefetches for sessions whose next turn was announced.
    pub session: SourceReport,
    /// Remote blocks that requests needed and that were not prefetched.
    pub missed_blocks: u64,
    /// The bytes that are being prefetched.
    pub in_flight_bytes: u64,
    /// Events dropped because the prefetch actor's queue was full.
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

    /// Returns the report of one prefetch source (arrival, read-ahead or session).
    #[must_use]
    pub(crate) const fn of_source(&self, source: Source) -> &SourceReport {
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
