//! The engines that report to this node, and those that it has refused. Both are kept only in memory.

mod erasures;
mod report;
mod sizes;

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_cache::Now;

pub(crate) use self::erasures::{Confirmation, Progress};
pub use self::erasures::{EngineCursor, ErasedSalts};
use self::report::shorten;
pub use self::report::{EngineReport, EngineState, EngineStatus, EngineTokens};
use self::sizes::CacheSizes;
use crate::Prompts;

/// An engine reports every five seconds. It is silent once it has missed three reports.
pub const SILENT_MS: u64 = 15_000;
/// A silent engine is forgotten after this long.
const FORGOTTEN_MS: u64 = 3_600_000;
const ENGINES_MAX: usize = 4_096;
const REFUSALS_MAX: usize = 64;
/// An engine's saves are judged by the last one or two windows of this length.
const WINDOW_MS: u64 = 600_000;
/// An engine saves little if it could have saved this many tokens, and has saved less than one in [`SAVED_DIVISOR`].
const SAVABLE_TOKENS_MIN: u64 = 4_096;
const SAVED_DIVISOR: u64 = 10;

#[derive(Debug)]
struct Row {
    report: EngineReport,
    seen: Now,
    /// The position in the log of deletions up to which it has applied the erasures.
    position: Option<u64>,
    /// Its counts when the previous window began, and when the present one did.
    baselines: [EngineTokens; 2],
    window_began: Now,
}

impl Row {
    fn new(now: Now) -> Self {
        Self {
            report: EngineReport::default(),
            seen: now,
            position: None,
            baselines: Default::default(),
            window_began: now,
        }
    }

    fn update(&mut self, report: EngineReport, position: Option<u64>, now: Now) {
        if now.since_ms(self.window_began) >= WINDOW_MS {
            self.baselines = [self.baselines[1], self.report.tokens];
            self.window_began = now;
        }
        // An earlier report can arrive after the last.
        if !self.report.has_stopped {
            self.report = report;
        }
        self.position = position;
        self.seen = now;
    }

    fn state(&self, now: Now) -> EngineState {
        if self.report.has_stopped {
            EngineState::Stopped
        } else if now.since_ms(self.seen) >= SILENT_MS {
            EngineState::Silent
        } else {
            EngineState::Up
        }
    }

    /// Blocks without a user outlast their engine, and each erasure must name it.
    fn is_forgotten(&self, now: Now) -> bool {
        now.since_ms(self.seen) >= FORGOTTEN_MS && !self.report.lacks_users
    }

    fn saves_little(&self) -> bool {
        let [baseline, _] = self.baselines;
        let tokens = self.report.tokens;
        let savable = tokens.savable.saturating_sub(baseline.savable);
        let saved = tokens.saved.saturating_sub(baseline.saved);
        savable >= SAVABLE_TOKENS_MIN && saved < savable / SAVED_DIVISOR
    }
}

/// An engine whose token this node has refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RefusedEngine {
    /// The name that it gave.
    pub name: String,
    /// Its address.
    pub address: IpAddr,
    /// The code of the error.
    pub code: &'static str,
}

#[derive(Debug)]
pub(crate) struct Engines {
    started: Now,
    /// By the service of the token and the engine's id, so that no other service can report in an engine's place.
    rows: Mutex<BTreeMap<(String, String), Row>>,
    refusals: Mutex<BTreeMap<RefusedEngine, Now>>,
    /// The position that an erasure waits for the engines to reach.
    wanted: watch::Sender<u64>,
    /// Changes when an engine confirms a new position, or stops.
    confirmed: watch::Sender<()>,
    pub(crate) sizes: Mutex<CacheSizes>,
}

impl Engines {
    pub(crate) fn new(started: Now) -> Self {
        Self {
            started,
            rows: Mutex::default(),
            refusals: Mutex::default(),
            wanted: watch::Sender::new(0),
            confirmed: watch::Sender::new(()),
            sizes: Mutex::default(),
        }
    }

    fn record(&self, service: &str, report: EngineReport, position: Option<u64>, now: Now) {
        let key = (service.to_owned(), report.id.clone());
        let mut rows = self.rows.lock();
        if rows.len() >= ENGINES_MAX && !rows.contains_key(&key) {
            make_space(&mut rows);
        }
        let row = rows.entry(key).or_insert_with(|| Row::new(now));
        let is_news = row.position != position || report.has_stopped;
        row.update(report, position, now);
        drop(rows);
        if is_news {
            self.confirmed.send_replace(());
        }
    }

    /// What `read` makes of each engine that is remembered, and of the service of its token.
    fn read<T>(&self, now: Now, read: impl Fn(&str, &Row) -> T) -> Vec<T> {
        let mut rows = self.rows.lock();
        rows.retain(|_, row| !row.is_forgotten(now));
        let rows = rows.iter();
        rows.map(|((service, _), row)| read(service, row)).collect()
    }

    fn statuses(&self, now: Now) -> Vec<EngineStatus> {
        let mut statuses = self.read(now, |service, row| EngineStatus {
            report: row.report.clone(),
            service: service.to_owned(),
            state: row.state(now),
            last_seen_ms: now.since_ms(row.seen),
            saves_little: row.saves_little(),
        });
        statuses.sort_by_key(|it| it.last_seen_ms);
        statuses
    }

    /// The names of the engines that have stored blocks without their user.
    pub(crate) fn without_users(&self, now: Now) -> Vec<String> {
        let name = |_: &str, row: &Row| row.report.lacks_users.then(|| row.report.name.clone());
        self.read(now, name).into_iter().flatten().collect()
    }
}

/// Drops the engine that was seen first, of the service with the most. No service can thus hide the engines of another.
fn make_space(rows: &mut BTreeMap<(String, String), Row>) {
    let all = Vec::from_iter(rows.iter());
    let services = all.chunk_by(|((one, _), _), ((other, _), _)| one == other);
    let most = services
        .max_by_key(|engines| engines.len())
        .unwrap_or_default();
    let oldest = most.iter().min_by_key(|(_, row)| row.seen);
    if let Some(key) = oldest.map(|(key, _)| (*key).clone()) {
        rows.remove(&key);
    }
}

impl Prompts {
    /// Records the [shortened](EngineReport::shortened) report of an engine that has a token of `service`, and has applied the erasures up to `cursor`.
    pub fn record_engine(
        &self,
        service: &str,
        report: EngineReport,
        cursor: Option<&EngineCursor>,
    ) {
        let position = cursor.and_then(|it| self.position_of(service, it));
        let now = self.node.clock.now();
        self.engines.record(service, report, position, now);
    }

    /// The engines that have reported to this node, the last seen first. Those that stopped are included, because another node may
    /// know them as silent.
    #[must_use]
    pub fn engine_statuses(&self) -> Vec<EngineStatus> {
        self.engines.statuses(self.node.clock.now())
    }

    /// Notes that an engine's token was refused.
    pub fn note_refusal(&self, mut engine: RefusedEngine) {
        shorten(&mut engine.name);
        let mut refusals = self.engines.refusals.lock();
        if refusals.len() >= REFUSALS_MAX && !refusals.contains_key(&engine) {
            refusals.pop_last();
        }
        refusals.insert(engine, self.node.clock.now());
    }

    /// The engines that were refused in the last minute.
    #[must_use]
    pub fn refused_engines(&self) -> Vec<RefusedEngine> {
        let now = self.node.clock.now();
        let mut refusals = self.engines.refusals.lock();
        refusals.retain(|_, at| now.since_ms(*at) < 60_000);
        refusals.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(id: &str, savable: u64, saved: u64) -> EngineReport {
        EngineReport {
            id: id.to_owned(),
            tokens: EngineTokens {
                savable,
                saved,
                ..EngineTokens::default()
            },
            ..EngineReport::default()
        }
    }

    #[test]
    fn an_engine_falls_silent_and_is_forgotten_unless_its_blocks_lack_users() {
        let engines = Engines::new(Now(0));
        let lacking = EngineReport {
            lacks_users: true,
            ..report("b", 0, 0)
        };
        engines.record("s", report("a", 0, 0), None, Now(0));
        engines.record("s", lacking, None, Now(0));
        let states = |ms| Vec::from_iter(engines.statuses(Now(ms)).iter().map(|it| it.state));
        assert_eq!(states(SILENT_MS - 1), [EngineState::Up; 2]);
        assert_eq!(states(SILENT_MS), [EngineState::Silent; 2]);
        assert_eq!(states(FORGOTTEN_MS), [EngineState::Silent]);
    }

    #[test]
    fn saves_that_end_after_a_long_good_run_are_noticed() {
        let engines = Engines::new(Now(0));
        let saves_little = |windows: u64, savable| {
            let now = Now(windows * WINDOW_MS);
            engines.record("s", report("a", savable, 1_000_000), None, now);
            engines.statuses(now)[0].saves_little
        };
        assert!(!saves_little(0, 1_000_000));
        assert!(!saves_little(1, 1_005_000));
        assert!(saves_little(2, 1_010_000));
    }

    #[test]
    fn a_full_table_drops_the_oldest_engine_of_the_largest_service() {
        let engines = Engines::new(Now(0));
        engines.record("small", report("a", 0, 0), None, Now(0));
        for ms in (1..).take(ENGINES_MAX) {
            engines.record("s", report(&ms.to_string(), 0, 0), None, Now(ms));
        }
        let statuses = engines.statuses(Now(5_000));
        assert_eq!(statuses.len(), ENGINES_MAX);
        let oldest = statuses.iter().rev().take(2).map(|it| &it.report.id);
        assert_eq!(Vec::from_iter(oldest), ["a", "2"]);
    }
}
