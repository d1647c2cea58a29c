//! Records live clients' responses, and checks them for wrong bytes and for linearizability.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Stopwatch};

use crate::history::{CallId, History, Op, Outcome};
use crate::linear::{self, Checked};
use crate::network::Us;

/// The maximum number of calls in one history; the checker's work grows with it.
pub const CALLS_MAX: usize = 200_000;

/// Bytes came back that no writer stored under that name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("wrong bytes under {name}: {what}")]
pub struct WrongBytes {
    /// The name of the entry or block for which wrong bytes came back.
    pub name: String,
    /// A description of how the bytes are wrong.
    pub what: String,
}

/// The counts of a successfully checked run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verdict {
    /// The counts of the linearizability check.
    pub checked: Checked,
    /// The number of writes that were acknowledged.
    pub acknowledged: usize,
    /// The number of reads that found a value.
    pub found: usize,
    /// The number of calls with an unknown outcome.
    pub unknown: usize,
    /// The number of blocks whose bytes were compared and found right.
    pub blocks_right: u64,
}

/// The history recorder that all clients of a run share.
pub struct Recorder {
    history: Mutex<History>,
    stopwatch: Stopwatch,
    values: AtomicU64,
    blocks_right: AtomicU64,
    wrong: Mutex<Vec<WrongBytes>>,
}

impl Recorder {
    /// Creates an empty recorder whose clock starts now.
    #[must_use]
    pub fn new(clock: &Clock) -> Self {
        Self {
            history: Mutex::new(History::new()),
            stopwatch: clock.stopwatch(),
            values: AtomicU64::new(1),
            blocks_right: AtomicU64::new(0),
            wrong: Mutex::new(Vec::new()),
        }
    }

    /// A value that no other write of this run has.
    pub(crate) fn fresh_value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn now(&self) -> Us {
        Us(u64::try_from(self.stopwatch.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Records a call, makes it, and records its response. Beyond [`CALLS_MAX`] it makes no call and returns false.
    pub fn call(
        &self,
        client: u32,
        key: u32,
        op: Op,
        make: impl FnOnce() -> Result<Outcome, WrongBytes>,
    ) -> bool {
        let Some(id) = self.invoke(client, key, op) else {
            return false;
        };
        self.complete(id, make());
        true
    }

    /// Records a call that is about to be made; returns `None` beyond [`CALLS_MAX`].
    pub(super) fn invoke(&self, client: u32, key: u32, op: Op) -> Option<CallId> {
        let at = self.now();
        let mut history = self.history.lock();
        (history.calls().len() < CALLS_MAX).then(|| history.invoke(client, key, op, at))
    }

    /// Records the response to a call.
    pub(super) fn complete(&self, id: CallId, response: Result<Outcome, WrongBytes>) {
        match response {
            // An unknown call stays open: it may still take effect.
            Ok(Outcome::Unknown) => {}
            Ok(outcome) => {
                let at = self.now();
                self.history.lock().complete(id, outcome, at);
            }
            Err(wrong) => self.wrong(wrong),
        }
    }

    /// Records a response that fails the run.
    pub(super) fn wrong(&self, wrong: WrongBytes) {
        self.wrong.lock().push(wrong);
    }

    /// Records whether a block that was read had the right bytes.
    pub fn block(&self, read: Result<(), WrongBytes>) {
        match read {
            Ok(()) => {
                self.blocks_right.fetch_add(1, Ordering::Relaxed);
            }
            Err(wrong) => self.wrong(wrong),
        }
    }

    /// How many writes were acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        let history = self.history.lock();
        history.count(|call| call.op != Op::Read && call.outcome == Outcome::Done)
    }

    /// Checks the whole run.
    ///
    /// # Errors
    /// On wrong bytes; on a history that is not linearizable, which is also how a lost acknowledged write shows; and if no write
    /// was acknowledged or no read found a value, since such a run proves nothing.
    pub fn judge(&self) -> Result<Verdict> {
        if let Some(wrong) = self.wrong.lock().first() {
            bail!(wrong.clone());
        }
        let history = self.history.lock();
        let checked = linear::check(&history)?;
        let verdict = Verdict {
            checked,
            acknowledged: history
                .count(|call| call.op != Op::Read && call.outcome == Outcome::Done),
            found: history.count(|call| matches!(call.outcome, Outcome::Value(Some(_)))),
            unknown: history.count(|call| call.outcome == Outcome::Unknown),
            blocks_right: self.blocks_right.load(Ordering::Relaxed),
        };
        if verdict.acknowledged == 0 || verdict.found == 0 {
            bail!("the run proves nothing: {verdict:?}");
        }
        Ok(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorder() -> Recorder {
        Recorder::new(&Clock::machine())
    }

    #[test]
    fn a_lost_acknowledged_write_is_found() {
        let record = recorder();
        record.call(1, 0, Op::Write(1), || Ok(Outcome::Done));
        record.call(1, 0, Op::Read, || Ok(Outcome::Value(Some(1))));
        assert_eq!(record.judge().unwrap().acknowledged, 1);
        record.call(2, 0, Op::Read, || Ok(Outcome::Value(None)));
        assert!(record.judge().is_err());
    }

    #[test]
    fn an_unknown_write_may_show_later_or_never() {
        for seen in [Some(1), Some(2)] {
            let record = recorder();
            record.call(1, 0, Op::Write(1), || Ok(Outcome::Done));
            record.call(1, 0, Op::Write(2), || Ok(Outcome::Unknown));
            record.call(2, 0, Op::Read, || Ok(Outcome::Value(seen)));
            assert_eq!(record.judge().unwrap().unknown, 1);
        }
    }

    #[test]
    fn wrong_bytes_and_empty_runs_fail() {
        let record = recorder();
        assert!(
            record
                .judge()
                .unwrap_err()
                .to_string()
                .contains("proves nothing")
        );
        record.call(1, 0, Op::Write(1), || Ok(Outcome::Done));
        record.call(1, 0, Op::Read, || Ok(Outcome::Value(Some(1))));
        record.block(Ok(()));
        assert_eq!(record.judge().unwrap().blocks_right, 1);
        record.block(Err(WrongBytes {
            name: "b".to_owned(),
            what: "torn".to_owned(),
        }));
        assert!(record.judge().is_err());
    }
}
