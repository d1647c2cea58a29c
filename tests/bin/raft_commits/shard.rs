//! A simulated shard that reports new blocks and removes its oldest ones.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hdrhistogram::Histogram;
use ultrakv_actors::{BootId, Clock};
use ultrakv_cache::{BlockAddress, BlockKey, PLACEMENT_RUN_BLOCKS};
use ultrakv_cluster::directory::{
    BATCH_RECORDS_MAX, BatchBuilder, Change, Form, RecordLocation, ReportOutcome, Section, Tier,
};
use ultrakv_cluster::metadata::{Command, DirectoryBatch, Done, Outcome};
use ultrakv_cluster::raft::Consensus;

/// The largest latency that is recorded, in microseconds.
const LATENCY_US_MAX: u64 = 120_000_000;
/// A batch is sent when it is full or after this time, as on a real node.
const GATHER: Duration = Duration::from_millis(5);
/// A batch must commit within this time, or the measurement fails.
const WITHIN: Duration = Duration::from_secs(10);
/// The maximum changes in one report; a batch must also hold the report's header record.
const CHANGES_MAX: u64 = 1_300;

/// Latencies of records, in microseconds.
pub(crate) struct CommitStats {
    pub(crate) records: u64,
    pub(crate) failures: u64,
    /// How long the slowest batch took in µs, and when it was proposed in ms after the beginning.
    pub(crate) slowest: (u64, u64),
    /// Latencies from the proposal of a record's batch.
    pub(crate) proposed: Histogram<u64>,
    /// Latencies from when the batch's oldest record became due, which includes batching and waiting for the previous batch.
    pub(crate) due: Histogram<u64>,
}

impl CommitStats {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            records: 0,
            failures: 0,
            slowest: (0, 0),
            proposed: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
            due: Histogram::new_with_max(LATENCY_US_MAX, 3)?,
        })
    }

    pub(crate) fn add(&mut self, other: &Self) -> Result<()> {
        self.records += other.records;
        self.failures += other.failures;
        self.slowest = self.slowest.max(other.slowest);
        self.proposed.add(&other.proposed)?;
        self.due.add(&other.due)?;
        Ok(())
    }
}

/// A simulated shard that reports its blocks to Raft. Blocks are numbered, and it holds those in `oldest..next`.
pub(crate) struct Shard {
    pub(crate) boot: BootId,
    number: u64,
    sequence: u64,
    oldest: u64,
    next: u64,
}

/// Returns a pseudo-random key that is distributed like a digest.
fn digest(shard: u64, block: u64) -> BlockKey {
    BlockKey::pseudorandom((shard << 48) ^ block.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

impl Shard {
    pub(crate) fn new(boot: BootId, number: u64) -> Self {
        Self {
            boot,
            number,
            sequence: 0,
            oldest: 0,
            next: 0,
        }
    }

    pub(crate) const fn live(&self) -> u64 {
        self.next - self.oldest
    }

    fn location(&self, block: u64) -> RecordLocation {
        let run_blocks = u64::try_from(PLACEMENT_RUN_BLOCKS).unwrap_or(16);
        RecordLocation::of(&BlockAddress {
            key: digest(self.number, block),
            run: digest(self.number, block - block % run_blocks),
        })
    }

    fn add(&mut self) -> Result<Change> {
        let block = self.next;
        self.next += 1;
        Ok(Change::added(
            self.location(block),
            Form::new(Tier::Host, 0).context("invalid block form")?,
        ))
    }

    fn remove(&mut self) -> Change {
        let location = self.location(self.oldest);
        self.oldest += 1;
        Change::removed(location)
    }

    /// Proposes one report, retrying until its outcome is known. Returns the number of failed attempts.
    async fn propose_report(&mut self, consensus: &Consensus, changes: Vec<Change>) -> Result<u64> {
        self.sequence += 1;
        let mut batch = BatchBuilder::new();
        let report = Section::Report {
            boot: self.boot,
            sequence: self.sequence,
            changes,
        };
        ensure!(batch.push(&report), "a report did not fit a batch");
        let batch = batch.finish();
        let mut failures = 0;
        let deadline = consensus.clock().deadline(WITHIN);
        loop {
            let command = Command::Directory(DirectoryBatch(batch.clone()));
            match consensus.propose(vec![command], deadline).await {
                Ok(outcomes) => {
                    let Some(Outcome::Applied(Done::Directory(applied))) = outcomes.first() else {
                        anyhow::bail!("{outcomes:?}");
                    };
                    let is_applied = applied.outcomes.iter().all(|(_, outcome)| {
                        matches!(outcome, ReportOutcome::Applied | ReportOutcome::Old)
                    });
                    ensure!(is_applied && applied.refused == 0, "{applied:?}");
                    return Ok(failures);
                }
                Err(error) if consensus.clock().remaining(deadline).is_zero() => {
                    return Err(error.into());
                }
                Err(_) => failures += 1,
            }
        }
    }

    /// Adds blocks in full batches until `blocks` are live.
    pub(crate) async fn fill(&mut self, consensus: &Consensus, blocks: u64) -> Result<()> {
        while self.live() < blocks {
            let count = CHANGES_MAX.min(blocks - self.live());
            let changes = (0..count).map(|_| self.add()).collect::<Result<_>>()?;
            self.propose_report(consensus, changes).await?;
        }
        Ok(())
    }

    /// Adds and removes blocks at `pace` records per second, or as fast as possible if it is `None`.
    pub(crate) async fn churn(
        &mut self,
        consensus: &Consensus,
        pace: Option<u64>,
        duration: Duration,
    ) -> Result<CommitStats> {
        ensure!(CHANGES_MAX < u64::try_from(BATCH_RECORDS_MAX)?, "too many");
        let mut stats = CommitStats::new()?;
        let clock = Clock::machine();
        let began = clock.stopwatch();
        while began.elapsed() < duration {
            let elapsed_us = u64::try_from(began.elapsed().as_micros())?;
            // When the next record is due, and how many are due by now.
            let (due_us, due) = match pace {
                None => (elapsed_us, CHANGES_MAX),
                Some(pace) => (
                    stats.records * 1_000_000 / pace,
                    elapsed_us * pace / 1_000_000 - stats.records,
                ),
            };
            let waited_us = elapsed_us.saturating_sub(due_us);
            let gather_us = u64::try_from(GATHER.as_micros())?;
            if pace.is_some() && due < CHANGES_MAX && waited_us < gather_us {
                tokio::time::sleep(Duration::from_micros(gather_us - waited_us)).await;
                continue;
            }
            let pairs = (due.min(CHANGES_MAX) / 2).max(1);
            let mut changes = Vec::with_capacity(usize::try_from(pairs * 2)?);
            for _ in 0..pairs {
                changes.push(self.add()?);
                changes.push(self.remove());
            }
            let stopwatch = clock.stopwatch();
            stats.failures += self.propose_report(consensus, changes).await?;
            let took_us = u64::try_from(stopwatch.elapsed().as_micros())?;
            let since_due_us = u64::try_from(began.elapsed().as_micros())?.saturating_sub(due_us);
            stats.slowest = stats.slowest.max((took_us, elapsed_us / 1000));
            stats.records += pairs * 2;
            stats.proposed.record_n(took_us, pairs * 2)?;
            stats.due.record_n(since_due_us, pairs * 2)?;
        }
        Ok(stats)
    }
}
