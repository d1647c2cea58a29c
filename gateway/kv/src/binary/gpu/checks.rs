//! The checks of the blocks that a GPU loads from this node.
//!
//! With ECC memory, a block that has been hashed in full in this process has a sample. Any other is hashed while the GPU copies it, and
//! sampled before that. Either sample must still match once the copy has ended, since only then can no write to the pages reach the
//! engine any more.

use ultrakv_actors::BlockLease;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::BlockKey;
use ultrakv_cache::Sample;
use ultrakv_gpu::Uuid;

use crate::KvState;
use crate::blocks::verify;
use crate::load_hashes::LoadHash;

/// A block that a GPU is about to copy.
pub(super) struct LocalBlock {
    /// The index of its item in the request.
    pub(super) index: usize,
    pub(super) key: BlockKey,
    pub(super) lease: BlockLease,
}

enum Expected {
    Sample(Sample),
    Hashing(LoadHash),
}

/// The checks of one window.
pub(super) struct Checks(Vec<(LocalBlock, Expected)>);

impl Checks {
    /// Does what need not wait for the end of the copy.
    pub(super) async fn begin(
        state: &KvState,
        blocks: Vec<LocalBlock>,
        gpu: Uuid,
        deadline: Deadline,
    ) -> Self {
        let mut samples = Vec::new();
        if let Some(verifier) = &state.background_verifier
            && let Ok(known) = state
                .cluster
                .cache()
                .samples(names(&blocks), deadline)
                .await
        {
            verifier.wake();
            samples = known;
        }
        samples.resize(blocks.len(), None);
        let begin = |(block, sample): (LocalBlock, Option<Sample>)| {
            let expected = match sample {
                Some(sample) => Expected::Sample(sample),
                None => Expected::Hashing(state.load_hashes.begin(block.key, &block.lease, gpu)),
            };
            (block, expected)
        };
        Self(blocks.into_iter().zip(samples).map(begin).collect())
    }

    /// To be called once the copy has ended. Returns the first damaged block.
    pub(super) async fn finish(self) -> Option<LocalBlock> {
        for (block, expected) in self.0 {
            let expected = match expected {
                Expected::Sample(sample) => Some(sample),
                Expected::Hashing(LoadHash::Borrowed(hashing)) => hashing.await,
                Expected::Hashing(LoadHash::Own(hashing)) => match hashing.await {
                    None => return Some(block),
                    sample => sample,
                },
            };
            // A block that has moved since it was leased has a new sample, so the full hash has the last word.
            let is_intact = expected == Some(block.lease.sample())
                || verify(&block.key, &block.lease, |_| {}).await;
            if !is_intact {
                return Some(block);
            }
            tokio::task::consume_budget().await;
        }
        None
    }
}

fn names(blocks: &[LocalBlock]) -> Vec<(BlockKey, u64)> {
    blocks
        .iter()
        .map(|block| (block.key, block.lease.header.checksum))
        .collect()
}
