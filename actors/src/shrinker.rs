//! Shrinks blocks to avoid evictions: encodes a block outside the shard, moves it to fewer pages and releases the old ones.
//!
//! Nothing waits for this. Readers get the old encoding in the meantime, and a writer that needs space sooner evicts other
//! blocks. A block that does not shrink, or gets no pages, stays unchanged. Scattered and stranded blocks are moved in the same
//! way, without re-encoding.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use ultrakv_cache::{BlockAddress, BlockKey, ContractId, Pin, PutRefusal, Recast, Shrink, Term};

use crate::clock::Deadline;
use crate::coder::Coder;
use crate::eviction::{EvictionMsg, EvictionPort};
use crate::handle::{BlockPut, BlockWriter, Stored};
use crate::shard::{Candidate, LeasedBlock, Reserved, ShardMsg, ShardPort};

/// Timeout for processing all candidates of one eviction step.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Candidates per eviction step and encoder thread. The next batch is chosen after these have freed their pages.
const CANDIDATES_PER_THREAD: usize = 4;

/// After this many consecutive blocks fail to shrink, only one step in `PROBE_EVERY` takes candidates, until a block shrinks.
/// Trying to encode incompressible blocks costs more than storing them.
const FAILURES_MAX: u64 = 32;
const PROBE_EVERY: u64 = 64;

/// Shrinks blocks by encoding them. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Shrinker {
    coder: Coder,
    failures: Arc<AtomicU64>,
    steps: Arc<AtomicU64>,
}

impl Shrinker {
    pub(crate) fn new(coder: Coder) -> Self {
        Self {
            coder,
            failures: Arc::default(),
            steps: Arc::default(),
        }
    }

    /// Returns the shrink parameters for an eviction step: the number of candidates, and the cost of reading a block once it is shrunk.
    pub(crate) fn terms(&self) -> Shrink {
        if self.failures.load(Ordering::Relaxed) >= FAILURES_MAX
            && !self
                .steps
                .fetch_add(1, Ordering::Relaxed)
                .is_multiple_of(PROBE_EVERY)
        {
            return Shrink::default();
        }
        let blocks_max = self.coder.threads_max() * CANDIDATES_PER_THREAD;
        Shrink {
            blocks_max: u32::try_from(blocks_max).unwrap_or(u32::MAX),
            cost_a_byte: self.coder.cost_per_byte(),
        }
    }

    /// Shrinks one step's candidates in the background, then has the eviction actor check the shard again. A shard has one batch at
    /// a time, and lends no other candidates until it is done.
    pub(crate) fn shrink(
        &self,
        shard: Arc<ShardPort>,
        candidates: Vec<Candidate>,
        eviction: Arc<EvictionPort>,
    ) {
        shard.shrinking.store(true, Ordering::SeqCst);
        let shrinker = self.clone();
        tokio::spawn(async move {
            let deadline = shard.clock.deadline(BATCH_TIMEOUT);
            let are_moves = candidates
                .iter()
                .all(|it| it.contract_id == ContractId::NONE);
            let each = candidates.into_iter();
            let each = each.map(|candidate| shrinker.shrink_one(&shard, candidate, deadline));
            let are_done = join_all(each).await;
            shard.shrinking.store(false, Ordering::SeqCst);
            if !are_moves {
                eviction.send(EvictionMsg::Shrunk { shard: shard.index });
            } else if are_done.contains(&true) {
                // A new round has the next batch.
                eviction.check_again(&shard);
            }
        });
    }

    /// Returns whether the block has new pages.
    async fn shrink_one(
        &self,
        shard: &Arc<ShardPort>,
        candidate: Candidate,
        deadline: Deadline,
    ) -> bool {
        let key = candidate.key;
        let is_move = candidate.contract_id == ContractId::NONE;
        let is_done = self.try_shrink(shard, candidate, deadline).await.is_some();
        if is_move {
            return is_done;
        }
        if is_done {
            self.failures.store(0, Ordering::Relaxed);
            return true;
        }
        self.failures.fetch_add(1, Ordering::Relaxed);
        // If this request fails, the block becomes a candidate again.
        if let Ok(permit) = shard.gate.order() {
            let _ = shard.call(&permit, key, deadline, ShardMsg::KeepRaw).await;
        }
        false
    }

    /// Encodes one block and moves it to fewer pages. Returns `None` if that does not help or fails; the block's lease has then ended.
    async fn try_shrink(
        &self,
        shard: &Arc<ShardPort>,
        candidate: Candidate,
        deadline: Deadline,
    ) -> Option<()> {
        let key = candidate.key;
        let is_first = candidate.is_first;
        let contract_id = candidate.contract_id;
        let block = LeasedBlock::from(candidate.block.open().ok()??);
        let put = BlockPut {
            address: BlockAddress { key, run: key },
            // Only the presence of a parent matters.
            parent: (!is_first).then_some(BlockKey::from_bytes([0; 32])),
            depth: 0,
            header: block.header,
            payload: block.payload,
            pin: Pin::None,
            ttl_ms: None,
        };
        let put = match contract_id {
            ContractId::NONE => put,
            contract_id => self.coder.shrink(contract_id, put).await?,
        };
        let permit = shard.gate.order().ok()?;
        let recast = Recast {
            key,
            header: put.header,
            // The guard ends the reservation on every path.
            term: Term::Held,
        };
        let recast = Box::new(recast);
        let reserved = shard
            .call(&permit, recast, deadline, ShardMsg::Recast)
            .await;
        let Ok(Reserved::Pages(reservation)) = reserved else {
            return None;
        };
        let writer = BlockWriter::new(Arc::clone(shard), reservation, permit, &put);
        let stored = writer.put(&put, deadline).await;
        if stored == Err(PutRefusal::Malformed.into()) {
            // The block fails its checksum. It could never move, and would keep its chunk.
            metrics::counter!("ultrakv_blocks_corrupt_total").increment(1);
            tracing::error!(
                code = "block_damaged",
                ?key,
                "a block that was to move fails its checksum, and is removed"
            );
            let permit = shard.gate.order().ok()?;
            let _busy = shard
                .call(&permit, vec![key], deadline, ShardMsg::Remove)
                .await;
        }
        matches!(stored, Ok(Stored::Copies(_))).then_some(())
    }
}
