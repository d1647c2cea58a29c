//! Stores the blocks of one generation in the cluster, one by one as the model seals them.

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, PutError, Stored};
use ultrakv_base::to_usize;
use ultrakv_cache::BlockAddress;
use ultrakv_cache::placement::Affinity;
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::block::{Branch, ChainWriter, Placement};
use ultrakv_cluster::prompt::{PromptStore, hash_parts};

/// The hash of the prefix that ends with a block of the embedded model, for the history of prompts.
pub(super) fn prefix_hash(address: &BlockAddress) -> u64 {
    hash_parts(&[address.key.as_bytes()])
}

/// The chain that one generation stores.
#[derive(Debug)]
pub(super) struct WrittenChain {
    /// The addresses from the root on, at least up to the block that is stored next.
    pub(super) addresses: Vec<BlockAddress>,
    /// The writer that stored the previous block.
    pub(super) writer: Option<ChainWriter>,
}

impl WrittenChain {
    /// Stores the chain's next block, and returns whether the cache has it now.
    pub(super) async fn put(
        &mut self,
        cluster: &ClusterHandle,
        domain: &Domain,
        block: BlockPut,
        deadline: Deadline,
    ) -> Result<bool, PutError> {
        let BlockPut {
            address,
            header,
            ttl_ms,
            ..
        } = block;
        let first = to_usize(block.depth);
        let mut writer = match self.writer.take().filter(|writer| writer.room() > 0) {
            Some(writer) => writer,
            None => {
                let branch = Branch {
                    chain: &self.addresses,
                    first,
                    block_bytes: header.payload_bytes,
                    affinity: Affinity::Node,
                    is_attachment: false,
                };
                let blocks = cluster.blocks();
                blocks
                    .write(domain, Placement::Branch(branch), deadline)
                    .await?
            }
        };
        let stored = writer.put(&[block], deadline).await;
        writer.publish(0, deadline).await;
        let node = writer.node();
        self.writer = Some(writer);
        let stored = stored?;
        let is_stored = stored != [Stored::NotAdmitted];
        if cluster.prompts().explains_misses() {
            cluster.prompts().report_store(PromptStore {
                hashes: vec![prefix_hash(&address)],
                first,
                block_tokens: header.tokens,
                block_bytes: header.payload_bytes,
                node: if is_stored { node } else { None },
                ttl_ms,
                new_blocks: u64::from(is_stored && stored != [Stored::Known]),
                ..PromptStore::default()
            });
        }
        Ok(is_stored)
    }
}
