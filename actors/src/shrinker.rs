//! Shrinks blocks to avoid evictions: encodes a block outside the shard, moves it to fewer pages and releases the old ones.
//!
//! Nothing waits for this. Readers get the old encoding in the meantime, and a writer that needs space sooner evicts other
//! blocks. A block that does not shrink, or gets no pages, stays unchanged. Scattered blocks are made contiguous in the same way,
//! without re-encoding.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use ultrakv_cache::{BlockAddress, BlockKey, Leeway, Pin, Recast, Shrink, Term};

use crate::clock::Deadline;
use crate::coder::Coder;
use crate::eviction::{EvictionMsg, EvictionPort};
use crate::handle::{BlockPut, BlockWriter, Stored};
use crate::shard::{Candidate, LeasedBlock, Reserved, ShardMsg, ShardPort};

/// Time for all candidates of one turn, from the shard and back.
const WITHIN: Duration = Duration::from_secs(10);

/// Candidates of one turn for each thread that encodes: the next ones are chosen with what these have freed in mind.
const CANDIDATES_A_TURN: usize = 4;

/// After so many blocks in a row that did not get smaller, only one turn in `PROBE_EVERY` takes candidates, until one does.
/// Trying to encode incompressible blocks costs more than storing them.
const FAILURES_MAX: u64 = 32;
const PROBE_EVERY: u64 = 64;

/// Makes blocks smaller; clones are the same one.
#[derive(Clone, Debug)]
pub(crate) struct Shrinker {
    coder: Coder,
    failures: Arc<AtomicU64>,
    turns: Arc<AtomicU64>,
}

impl Shrinker {
    pub(crate) fn new(coder: Coder) -> Self {
        Self {
            coder,
            failures: Arc::default(),
            turns: Arc::default(),
        }
    }

    /// What a shard is told of it: how many candidates it takes, and what they cost their readers from then on.
    pub(crate) fn terms(&self) -> Shrink {
        if self.failures.load(Ordering::Relaxed) >= FAILURES_MAX
            && !self
                .turns
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(PROBE_EVERY)
        {
            return Shrink::default();
        }
        let blocks_max = self.coder.turns_max() * CANDIDATES_A_TURN;
        Shrink {
            blocks_max: u32::try_from(blocks_max).unwrap_or(u32::MAX),
            cost_a_byte: self.coder.cost_a_byte(),
        }
    }

    /// Takes candidates of one turn, and has the shard looked at again when all are done with. Of one shard one turn's at a time:
    /// while they are under way it lends no others.
    pub(crate) fn shrink(
        &self,
        shard: Arc<ShardPort>,
        candidates: Vec<Candidate>,
        eviction: Arc<EvictionPort>,
    ) {
        shard.shrinking.store(true, Ordering::SeqCst);
        let shrinker = self.clone();
        tokio::spawn(async move {
            let deadline = shard.clock.deadline(WITHIN);
            let each = candidates.into_iter();
            let each = each.map(|candidate| shrinker.shrink_one(&shard, candidate, deadline));
            join_all(each).await;
            shard.shrinking.store(false, Ordering::SeqCst);
            eviction.send(EvictionMsg::Shrunk { shard: shard.index });
        });
    }

    async fn shrink_one(&self, shard: &Arc<ShardPort>, candidate: Candidate, deadline: Deadline) {
        let (key, is_move) = (candidate.key, candidate.leeway == Leeway::NONE);
        let is_done = self.try_shrink(shard, candidate, deadline).await.is_some();
        if is_move {
            return;
        }
        if is_done {
            return self.failures.store(0, Ordering::Relaxed);
        }
        self.failures.fetch_add(1, Ordering::Relaxed);
        // Without an answer its turn comes again.
        if let Ok(permit) = shard.gate.order() {
            let _ = shard.ask(&permit, key, deadline, ShardMsg::KeepRaw).await;
        }
    }

    /// Encodes one block and puts it into fewer pages. None where that does not help or cannot be done; its lease is over then.
    async fn try_shrink(
        &self,
        shard: &Arc<ShardPort>,
        candidate: Candidate,
        deadline: Deadline,
    ) -> Option<()> {
        let (key, is_first, leeway) = (candidate.key, candidate.is_first, candidate.leeway);
        let block = LeasedBlock::from(candidate.block.open().ok()??);
        let put = BlockPut {
            address: BlockAddress { key, run: key },
            // Only whether there is one counts.
            parent: (!is_first).then_some(BlockKey::from_bytes([0; 32])),
            depth: 0,
            header: block.header,
            payload: block.payload,
            pin: Pin::None,
            ttl_ms: None,
        };
        let put = match leeway {
            Leeway::NONE => put,
            leeway => self.coder.shrink(leeway, put).await?,
        };
        let permit = shard.gate.order().ok()?;
        let recast = Recast {
            key,
            header: put.header,
            // The guard ends it, whatever happens here.
            term: Term::Held,
        };
        let recast = Box::new(recast);
        let reserved = shard.ask(&permit, recast, deadline, ShardMsg::Recast).await;
        let Ok(Reserved::Pages(reservation)) = reserved else {
            return None;
        };
        let writer = BlockWriter::new(Arc::clone(shard), reservation, permit, &put);
        matches!(writer.put(&put, deadline).await, Ok(Stored::Copies(_))).then_some(())
    }
}
