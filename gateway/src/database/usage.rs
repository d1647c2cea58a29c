//! Turns the services' running counters into totals by hour.

use std::collections::BTreeMap;

use serde::Serialize;
use ultrakv_gateway_inference::service_actor::ServiceStats;

use super::WAITING_MAX;

const HOUR_SECONDS: u64 = 3_600;

/// A service's usage counters, such as requests and tokens, in the order of the columns in `session::INSERT_USAGE`.
type Counts = [u64; 8];

/// One service's usage of this node in one hour, so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Row {
    /// The hour's start, in Unix seconds.
    hour: u64,
    service: String,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Total {
    counts: Counts,
    is_written: bool,
}

/// A node's usage totals by hour and service.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Each service's counters at its last sample.
    sampled: BTreeMap<String, Counts>,
    totals: BTreeMap<(u64, String), Total>,
    /// The current hour. It never decreases, because the totals of past hours are discarded.
    hour: u64,
}

impl Usage {
    /// Adds what a service did since its last sample. Returns the number of unwritten rows that were dropped for it.
    pub(super) fn add(&mut self, service: &str, stats: &ServiceStats, unix_s: u64) -> usize {
        let now = [
            stats.requests,
            stats.errors,
            stats.response_hits,
            stats.prefix_hits,
            stats.tokens_reused,
            stats.tokens_computed,
            stats.tokens_generated,
            stats.asked,
        ];
        let before = self.sampled.insert(service.to_owned(), now);
        // A service's actor counts from zero after a restart.
        let before = before.filter(|before| before.iter().zip(&now).all(|(old, new)| old <= new));
        let before = before.unwrap_or_default();
        if now == before {
            return 0;
        }
        let hour = unix_s - unix_s % HOUR_SECONDS;
        if hour > self.hour {
            self.hour = hour;
            self.totals.retain(|_, total| !total.is_written);
        }
        let key = (self.hour, service.to_owned());
        let total = self.totals.entry(key).or_default();
        total.is_written = false;
        for ((sum, new), old) in total.counts.iter_mut().zip(now).zip(before) {
            *sum += new - old;
        }
        let oldest = (self.totals.len() > WAITING_MAX).then(|| self.totals.pop_first());
        usize::from(oldest.flatten().is_some_and(|(_, total)| !total.is_written))
    }

    /// The number of rows that the database lacks.
    pub(super) fn waiting(&self) -> usize {
        let totals = self.totals.values();
        totals.filter(|total| !total.is_written).count()
    }

    /// The oldest rows that the database lacks.
    pub(super) fn unwritten(&self, rows_max: usize) -> Vec<Row> {
        let totals = self.totals.iter().filter(|(_, total)| !total.is_written);
        let rows = totals.map(|((hour, service), total)| Row {
            hour: *hour,
            service: service.clone(),
            counts: total.counts,
        });
        rows.take(rows_max).collect()
    }

    /// Marks these rows as written.
    pub(super) fn confirm(&mut self, rows: &[Row]) {
        for row in rows {
            if let Some(total) = self.totals.get_mut(&(row.hour, row.service.clone())) {
                total.is_written = total.counts == row.counts;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(usage: &mut Usage, requests: u64, unix_s: u64) -> usize {
        let stats = ServiceStats {
            requests,
            ..ServiceStats::default()
        };
        usage.add("bul", &stats, unix_s)
    }

    /// Confirms the waiting rows, and returns the hour and the requests of each.
    fn write(usage: &mut Usage) -> Vec<(u64, u64)> {
        let rows = usage.unwritten(usize::MAX);
        usage.confirm(&rows);
        rows.iter().map(|row| (row.hour, row.counts[0])).collect()
    }

    #[test]
    fn rows_are_totals_of_their_hour() {
        let mut usage = Usage::default();
        add(&mut usage, 2, 10);
        assert_eq!(write(&mut usage), [(0, 2)]);
        add(&mut usage, 2, 20);
        assert_eq!(usage.waiting(), 0);
        add(&mut usage, 5, 3_599);
        add(&mut usage, 6, 3_600);
        assert_eq!(write(&mut usage), [(0, 5), (3_600, 1)]);
        // The actor restarts, and the clock is set back.
        add(&mut usage, 3, 30);
        assert_eq!(write(&mut usage), [(3_600, 4)]);
    }

    #[test]
    fn the_oldest_row_is_dropped_when_too_many_wait() {
        let mut usage = Usage::default();
        for service in 0..WAITING_MAX {
            let key = (0, service.to_string());
            usage.totals.insert(key, Total::default());
        }
        assert_eq!(add(&mut usage, 1, 3_600), 1);
        assert_eq!(usage.waiting(), WAITING_MAX);
        assert_eq!(write(&mut usage).last(), Some(&(3_600, 1)));
    }
}
