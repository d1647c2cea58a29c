//! Availability probes: clients that repeat a few requests against one node, to measure outages to the millisecond.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Stopwatch};

use super::load::{Traffic, read_block};
use super::record::Recorder;
use crate::history::{Op, Outcome};

/// The time between a response and the next request.
const PAUSE: Duration = Duration::from_millis(10);
/// The interval between two samples of the scheduling delay.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// Scheduling delays below this are not recorded.
const LATE_US_MIN: Us = 1_000;
/// The first client id that probes use in histories, above those of the load's clients.
const FIRST_CLIENT: u32 = 1_000;

/// Microseconds since a run began.
pub type Us = u64;

/// The clock that all probing clients of a run share.
#[derive(Debug, Clone, Copy)]
pub struct Timeline {
    stopwatch: Stopwatch,
}

impl Timeline {
    /// Starts a timeline now.
    #[must_use]
    pub fn new(clock: &Clock) -> Self {
        Self {
            stopwatch: clock.stopwatch(),
        }
    }

    /// The time since the timeline's start.
    #[must_use]
    pub fn now(&self) -> Us {
        u64::try_from(self.stopwatch.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// Measures the scheduling delay of client threads on this machine. Client latencies include that delay, as a user's would; it is
/// reported beside them and never subtracted.
#[derive(Debug, Default)]
pub(crate) struct SchedulingMonitor {
    /// The due time and the delay of each late wake-up.
    late: Mutex<Vec<(Us, Us)>>,
}

impl SchedulingMonitor {
    /// Samples the scheduling delay until `stop` is set.
    pub(crate) fn run(&self, timeline: Timeline, stop: &AtomicBool) {
        let pause = Us::try_from(SAMPLE_INTERVAL.as_micros()).unwrap_or(Us::MAX);
        while !stop.load(Ordering::Relaxed) {
            let due = timeline.now().saturating_add(pause);
            thread::sleep(SAMPLE_INTERVAL);
            let late = timeline.now().saturating_sub(due);
            if late >= LATE_US_MIN {
                self.late.lock().push((due, late));
            }
        }
    }

    /// Returns the longest scheduling delay among the wake-ups that were due in this period.
    #[must_use]
    pub(crate) fn latest_ms(&self, from: Us, until: Us) -> u64 {
        let late = self.late.lock();
        let within = late.iter().filter(|(due, _)| (from..=until).contains(due));
        within.map(|(_, late)| late / 1_000).max().unwrap_or(0)
    }
}

/// The request that a probe, a client that measures outages, makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeRequest {
    /// A probe request that writes the entry with this key.
    Write(u32),
    /// A probe request that reads the entry with this key.
    Read(u32),
    /// A probe request that reads the block with this index in the list of blocks.
    Block(usize),
}

/// One probe request and its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProbeSample {
    /// The index of the node that the request was sent to.
    pub node: usize,
    /// The request that the probe made.
    pub wish: ProbeRequest,
    /// When the request was sent.
    pub began: Us,
    /// When the request completed or was abandoned.
    pub ended: Us,
    /// Whether the request succeeded.
    pub fulfilled: bool,
}

/// The results of several probes.
#[derive(Debug, Default)]
pub struct ProbeSamples {
    seen: Mutex<Vec<ProbeSample>>,
}

/// The requests that are repeated against one node.
pub struct Probe<'run> {
    /// The index of the probed node.
    pub node: usize,
    /// The client for the probed node.
    pub traffic: &'run dyn Traffic,
    /// The keys of the entries to probe. Each is written and read by a client of its own.
    pub keys: Vec<u32>,
    /// The blocks that every node's probe reads in rotation.
    pub blocks: &'run [String],
    /// The size of each probed block, in bytes.
    pub block_bytes: usize,
    /// The seed from which the blocks' bytes are derived.
    pub seed: u64,
}

/// Everything that probes share.
#[derive(Clone, Copy)]
pub struct ProbeContext<'run> {
    /// The run's clock.
    pub timeline: Timeline,
    /// The results of the probe requests so far.
    pub sightings: &'run ProbeSamples,
    /// The recorder of every response, for the history check.
    pub record: &'run Recorder,
    /// A flag that is set to stop the probes.
    pub stop: &'run AtomicBool,
}

impl ProbeContext<'_> {
    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn record_sample(&self, node: usize, request: ProbeRequest, began: Us, succeeded: bool) {
        let ended = self.timeline.now();
        self.sightings.seen.lock().push(ProbeSample {
            node,
            wish: request,
            began,
            ended,
            fulfilled: succeeded,
        });
    }
}

impl<'run> Probe<'run> {
    /// Sends the probe's requests until stopped, on threads of `scope`.
    pub fn spawn<'scope>(
        self,
        scope: &'scope thread::Scope<'scope, '_>,
        context: ProbeContext<'run>,
    ) where
        'run: 'scope,
    {
        let Self {
            node,
            traffic,
            keys,
            blocks,
            block_bytes,
            seed,
        } = self;
        for key in keys {
            scope.spawn(move || probe_entry(context, node, traffic, key));
        }
        if !blocks.is_empty() {
            scope.spawn(move || {
                for (at, name) in blocks.iter().enumerate().cycle() {
                    if context.is_over() {
                        return;
                    }
                    let began = context.timeline.now();
                    let read = read_block(seed, name, block_bytes, traffic);
                    context.record_sample(
                        node,
                        ProbeRequest::Block(at),
                        began,
                        matches!(read, Ok(true)),
                    );
                    match read {
                        Ok(true) => context.record.block(Ok(())),
                        Ok(false) => {}
                        Err(wrong) => context.record.block(Err(wrong)),
                    }
                    thread::sleep(PAUSE);
                }
            });
        }
    }
}

fn probe_entry(context: ProbeContext<'_>, node: usize, traffic: &dyn Traffic, key: u32) {
    let client = FIRST_CLIENT.saturating_add(key);
    while !context.is_over() {
        for (op, request) in [
            (
                Op::Write(context.record.fresh_value()),
                ProbeRequest::Write(key),
            ),
            (Op::Read, ProbeRequest::Read(key)),
        ] {
            let began = context.timeline.now();
            let mut served = false;
            context.record.call(client, key, op, || {
                let outcome = traffic.entry(key, op)?;
                served = matches!(outcome, Outcome::Done | Outcome::Value(Some(_)));
                Ok(outcome)
            });
            context.record_sample(node, request, began, served);
            thread::sleep(PAUSE);
        }
    }
}

/// The outage that a fault caused for the probes, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Outage {
    /// The longest time for which some request did not succeed at some node.
    pub longest_ms: u64,
    /// The time from the fault until every request had succeeded once; `None` if one never did.
    pub all_again_ms: Option<u64>,
    /// The number of (node, request) pairs that never succeeded after the fault.
    pub never: usize,
}

impl ProbeSamples {
    /// Whether each of these requests has succeeded at its node in an attempt that began at `from` or later.
    #[must_use]
    pub(crate) fn all_since(&self, requests: &[(usize, ProbeRequest)], from: Us) -> bool {
        let seen = self.seen.lock();
        requests.iter().all(|(node, request)| {
            let mut newest_first = seen.iter().rev();
            newest_first
                .any(|seen| seen.is(*node, *request) && seen.fulfilled && seen.began >= from)
        })
    }

    /// Measures the outage of these requests between the fault at `from` and `until`.
    ///
    /// Attempts that began before `from` are ignored. A request that never succeeds counts as unavailable until the end.
    #[must_use]
    pub fn silence(&self, requests: &[(usize, ProbeRequest)], from: Us, until: Us) -> Outage {
        let seen = self.seen.lock();
        let mut outage = Outage {
            all_again_ms: Some(0),
            ..Outage::default()
        };
        for (node, request) in requests {
            let ends = seen
                .iter()
                .filter(|seen| seen.is(*node, *request) && seen.fulfilled)
                .filter(|seen| seen.began >= from && seen.ended <= until)
                .map(|seen| seen.ended);
            let mut last = from;
            let mut first = None;
            let mut longest = 0;
            for end in ends {
                longest = longest.max(end.saturating_sub(last));
                last = last.max(end);
                first.get_or_insert(end.saturating_sub(from));
            }
            match first {
                Some(first) => {
                    // A request that succeeded and then stopped succeeding is unavailable until the end.
                    longest = longest.max(until.saturating_sub(last));
                    let so_far = outage.all_again_ms;
                    outage.all_again_ms = so_far.map(|so_far| so_far.max(first / 1_000));
                }
                None => {
                    longest = until.saturating_sub(from);
                    outage.all_again_ms = None;
                    outage.never += 1;
                }
            }
            outage.longest_ms = outage.longest_ms.max(longest / 1_000);
        }
        outage
    }

    /// Returns the longest wait for one of these requests, among the attempts in flight at `from` or begun by `until`. A wait runs
    /// from the first attempt (or `from`, if later) to the next success, however late that is. This suits probes that rotate over
    /// many requests. Returns `None` if a request was never sent or did not succeed again.
    #[must_use]
    pub(crate) fn longest_wait_ms(
        &self,
        requests: &[(usize, ProbeRequest)],
        from: Us,
        until: Us,
    ) -> Option<u64> {
        let seen = self.seen.lock();
        let mut longest = None;
        for (node, request) in requests {
            let attempts = seen.iter().filter(|seen| seen.is(*node, *request));
            let mut waits_since = None;
            let mut longest_of_request = None;
            for seen in attempts.filter(|seen| seen.ended >= from) {
                if waits_since.is_none() && seen.began > until {
                    break;
                }
                let since = waits_since.unwrap_or_else(|| seen.began.max(from));
                waits_since = (!seen.fulfilled).then_some(since);
                if seen.fulfilled {
                    longest_of_request =
                        longest_of_request.max(Some(seen.ended.saturating_sub(since) / 1_000));
                }
            }
            if waits_since.is_some() {
                return None;
            }
            longest = longest.max(Some(longest_of_request?));
        }
        longest
    }
}

impl ProbeSample {
    fn is(&self, node: usize, request: ProbeRequest) -> bool {
        self.node == node && self.wish == request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Us = 1_000;

    fn samples(rows: &[(usize, ProbeRequest, Us, Us)]) -> ProbeSamples {
        let samples = ProbeSamples::default();
        for (node, request, began, ended) in rows {
            samples.seen.lock().push(ProbeSample {
                node: *node,
                wish: *request,
                began: *began * MS,
                ended: *ended * MS,
                fulfilled: true,
            });
        }
        samples
    }

    #[test]
    fn scheduling_monitor_reports_the_longest_delay_and_stops() {
        let pulse = SchedulingMonitor::default();
        let late = [(90, 50), (100, 7), (150, 3), (300, 80)];
        *pulse.late.lock() = late.map(|(due, late)| (due * MS, late * MS)).to_vec();
        assert_eq!(pulse.latest_ms(100 * MS, 200 * MS), 7);
        assert_eq!(pulse.latest_ms(160 * MS, 200 * MS), 0);
        pulse.run(Timeline::new(&Clock::machine()), &AtomicBool::new(true));
    }

    #[test]
    fn outage_lasts_from_the_fault_to_the_first_response_to_a_later_request() {
        let seen = samples(&[
            (0, ProbeRequest::Write(1), 80, 90),
            // Sent before the fault at 100, so it shows nothing about the time after it.
            (0, ProbeRequest::Write(1), 95, 130),
            (0, ProbeRequest::Write(1), 140, 700),
            (0, ProbeRequest::Write(1), 710, 720),
            (1, ProbeRequest::Write(1), 110, 120),
            (1, ProbeRequest::Write(1), 300, 310),
        ]);
        let one = [(0, ProbeRequest::Write(1))];
        let both = [(0, ProbeRequest::Write(1)), (1, ProbeRequest::Write(1))];
        assert_eq!(
            seen.silence(&one, 100 * MS, 1_000 * MS),
            Outage {
                longest_ms: 600,
                all_again_ms: Some(600),
                never: 0
            }
        );
        assert_eq!(seen.silence(&both[1..], 100 * MS, 400 * MS).longest_ms, 190);
        // Served until 310 and then no more.
        assert_eq!(
            seen.silence(&both[1..], 100 * MS, 1_000 * MS).longest_ms,
            690
        );
        assert_eq!(
            seen.silence(&both, 100 * MS, 1_000 * MS).all_again_ms,
            Some(600)
        );
        assert!(seen.all_since(&both, 100 * MS));
        assert!(!seen.all_since(&both, 301 * MS));
        let absent = [(0, ProbeRequest::Read(1)), (1, ProbeRequest::Write(1))];
        assert_eq!(
            seen.silence(&absent, 100 * MS, 1_000 * MS),
            Outage {
                longest_ms: 900,
                all_again_ms: None,
                never: 1
            }
        );
    }

    #[test]
    fn an_outage_that_begins_late_is_as_long_as_one_that_begins_at_once() {
        // Served until 400 under a tenure that ran on, then not until 1 200.
        let mut rows: Vec<_> = (0..40)
            .map(|at| (0, ProbeRequest::Read(1), at * 10, at * 10 + 5))
            .collect();
        rows.push((0, ProbeRequest::Read(1), 1_190, 1_200));
        let seen = samples(&rows);
        let outage = seen.silence(&[(0, ProbeRequest::Read(1))], 100 * MS, 2_000 * MS);
        assert_eq!((outage.longest_ms, outage.all_again_ms), (805, Some(5)));
    }

    #[test]
    fn rotating_reads_are_measured_by_each_wait() {
        let seen = samples(&[
            (0, ProbeRequest::Block(0), 90, 95),
            (0, ProbeRequest::Block(0), 200, 350),
            (0, ProbeRequest::Block(1), 360, 365),
            (0, ProbeRequest::Block(0), 370, 900),
            // In flight when the fault began.
            (1, ProbeRequest::Block(0), 50, 280),
            (1, ProbeRequest::Block(1), 290, 300),
            (1, ProbeRequest::Block(1), 400, 410),
        ]);
        // A miss first: the reader waits until it is there.
        seen.seen.lock()[5].fulfilled = false;
        let wait = |rows: &[(usize, ProbeRequest)], until: Us| {
            seen.longest_wait_ms(rows, 100 * MS, until * MS)
        };
        let both = [(0, ProbeRequest::Block(0)), (0, ProbeRequest::Block(1))];
        assert_eq!(wait(&both, 369), Some(150));
        // The last request waits longest, beyond the period in which attempts count.
        assert_eq!(wait(&both, 370), Some(530));
        assert_eq!(wait(&[(1, ProbeRequest::Block(0))], 1_000), Some(180));
        assert_eq!(wait(&[(1, ProbeRequest::Block(1))], 1_000), Some(120));
        assert_eq!(
            wait(
                &[(0, ProbeRequest::Block(0)), (0, ProbeRequest::Block(2))],
                1_000
            ),
            None
        );
    }

    #[test]
    fn block_missing_after_a_first_response_counts_as_a_wait() {
        let seen = samples(&[
            // In flight when the node died, and served from data that was already there.
            (0, ProbeRequest::Block(0), 99, 101),
            (0, ProbeRequest::Block(0), 200, 210),
            (0, ProbeRequest::Block(0), 300, 310),
            (0, ProbeRequest::Block(0), 1_400, 1_405),
        ]);
        for missed in [1, 2] {
            seen.seen.lock()[missed].fulfilled = false;
        }
        let requests = [(0, ProbeRequest::Block(0))];
        let wait = || seen.longest_wait_ms(&requests, 100 * MS, 1_000 * MS);
        assert_eq!(wait(), Some(1_205));
        seen.seen.lock()[3].fulfilled = false;
        assert_eq!(wait(), None);
    }
}
