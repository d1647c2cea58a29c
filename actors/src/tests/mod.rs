//! The fixture shared by tests that run a whole node on the real state machine.

mod blocks;
mod budgets;
mod chaos;
mod disk;
mod encoded;
mod extensions;
mod limits;
mod memory_folder;
mod policies;
mod prefetch;
mod quotas;
mod reconfigure;
mod shrinking;
mod watcher;

use std::time::Duration;

use bytes::Bytes;
use ultrakv_cache::{
    BlockAddress, BlockHeader, BlockKind, BlockLayout, Budget, DomainSecret, Dtype, KeyInputs,
    KeySpace, Pin,
};

use crate::{
    BlockPut, CacheHandle, Deadline, Domain, LeasedBlock, Node, NodePlan, PutError, ShardReport,
    Stored,
};

const PAGE: u32 = 4096;
const BLOCK_TOKENS: u32 = 4;
/// The layout of test blocks: 2 layers, K and V, 2 heads, 4 tokens, 64 numbers of 4 bytes: two pages.
const LAYOUT: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::F32,
    layers: 2,
    kv_heads: 2,
    head_size: 64,
};
const BLOCK_BYTES: u64 = 8192;

/// A test fixture: a node with one domain, and the key space of its blocks.
struct Rig {
    node: Node,
    cache: CacheHandle,
    extension_stats: std::sync::Arc<extensions::ExtensionStats>,
    domain: Domain,
    space: KeySpace,
}

/// The plan of a test node, with a restart limit that is practically never reached.
fn plan(bytes_max: u64, shards: u32) -> NodePlan {
    let mut plan = NodePlan::host(Budget::of_bytes(bytes_max), PAGE, shards);
    plan.restarts.restarts_max = 10_000;
    plan.restarts.backoff_ms_max = 2;
    plan.eviction.tick_ms = 20;
    plan
}

impl Rig {
    async fn start(plan: NodePlan) -> Self {
        Self::of(Node::start(plan).await.unwrap())
    }

    fn of(node: Node) -> Self {
        let cache = node.cache();
        let domain = new_domain(&cache, 1);
        Self {
            space: space(&domain),
            extension_stats: extensions::admit(&cache),
            cache,
            domain,
            node,
        }
    }

    fn deadline(&self) -> Deadline {
        self.node.clock().deadline(Duration::from_secs(60))
    }

    /// The chain of a prompt that differs from other seeds' in its first token.
    fn chain(&self, seed: u32, blocks: u32) -> Vec<BlockAddress> {
        let tokens = (0..blocks * BLOCK_TOKENS).map(|i| if i == 0 { seed } else { i });
        self.space.chain(&tokens.collect::<Vec<_>>())
    }

    async fn put(&self, address: &BlockAddress) -> Result<Stored, PutError> {
        let put = block(address, None);
        self.cache.put(&self.domain, put, self.deadline()).await
    }

    async fn put_chain(&self, chain: &[BlockAddress]) {
        let mut parent = None;
        for address in chain {
            let put = block(address, parent);
            let stored = self.cache.put(&self.domain, put, self.deadline()).await;
            assert_eq!(stored, Ok(Stored::Copies(1)));
            parent = Some(address.key);
        }
    }

    async fn get(&self, addresses: &[BlockAddress]) -> Vec<Option<LeasedBlock>> {
        let blocks = self
            .cache
            .get(&self.domain, addresses, self.deadline())
            .await;
        blocks.unwrap()
    }

    async fn matched(&self, chain: &[BlockAddress]) -> usize {
        let held = self
            .cache
            .match_prefix(&self.domain, chain, self.deadline())
            .await;
        held.unwrap()
    }

    async fn stats(&self) -> Vec<ShardReport> {
        self.cache.stats(self.deadline()).await.unwrap()
    }

    /// Polls the statistics until every shard's satisfy the predicate. Each poll is a round trip through every shard, behind all
    /// earlier messages.
    async fn until(&self, description: &str, predicate: impl Fn(&ShardReport) -> bool) {
        let deadline = self.deadline();
        loop {
            let stats = self.stats().await;
            if stats.iter().all(&predicate) {
                return;
            }
            assert!(
                !deadline.passed(self.node.clock().now()),
                "never {description}: {stats:?}"
            );
        }
    }

    /// Waits until no lease, reservation or request is outstanding.
    async fn until_idle(&self) {
        self.until("at rest", |report| {
            let loans = report.leases + report.reservations + report.claimed_bytes;
            loans == 0 && report.permits_used == 0
        })
        .await;
    }
}

fn new_domain(cache: &CacheHandle, secret: u8) -> Domain {
    let effective = DomainSecret::from_bytes([secret; 32]).effective(0, b"");
    Domain::new(
        effective,
        cache.open_arena(),
        crate::DomainTag([secret; 16]),
    )
}

fn space(domain: &Domain) -> KeySpace {
    let inputs = KeyInputs {
        weights: [1; 32],
        adapter: [0; 32],
        rope: [2; 32],
        layout: LAYOUT,
        block_tokens: BLOCK_TOKENS,
    };
    KeySpace::new(domain, &inputs)
}

/// A payload unique to this block.
fn payload(address: &BlockAddress) -> Bytes {
    let seed = address.key.as_bytes();
    let len = usize::try_from(BLOCK_BYTES).unwrap();
    seed.iter().cycle().take(len).copied().collect()
}

fn block(address: &BlockAddress, parent: Option<ultrakv_cache::BlockKey>) -> BlockPut {
    let payload = payload(address);
    BlockPut {
        address: *address,
        parent,
        depth: 0,
        header: BlockHeader::seal(LAYOUT, BLOCK_TOKENS, &address.key, &payload),
        payload,
        pin: Pin::None,
        ttl_ms: None,
    }
}

/// Whether a block is exactly what was stored under this address.
fn is_right(address: &BlockAddress, block: &LeasedBlock) -> bool {
    block.payload == payload(address) && block.header.verify(&address.key, &block.payload)
}
