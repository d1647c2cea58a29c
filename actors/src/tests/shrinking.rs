//! Tests of shrinking blocks to avoid evictions, with real encoders and a real shard.

use std::time::Duration;

use ultrakv_cache::{Codec, PolicyKind};

use super::*;
use crate::{Encoding, Quality};

/// The tokens per test block, which then takes 32 pages.
const TOKENS: u32 = 64;
const BLOCK: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::Bf16,
    layers: 4,
    kv_heads: 2,
    head_size: 64,
};

/// A payload of 16-bit floats with few distinct exponents, like real keys and values, unique to this block.
fn numbers(address: &BlockAddress) -> Bytes {
    let count = usize::try_from(BLOCK.payload_bytes(TOKENS).unwrap()).unwrap() / 2;
    let [a, b, c, d, ..] = *address.key.as_bytes();
    let mut state = u32::from_le_bytes([a, b, c, d]) | 1;
    let next = std::iter::from_fn(move || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        let mantissa = u16::try_from(state & 0x807f).unwrap();
        let exponent = 120 + u16::try_from(state >> 16 & 7).unwrap();
        Some(mantissa | exponent << 7)
    });
    next.take(count).flat_map(u16::to_le_bytes).collect()
}

struct Fixture {
    rig: Rig,
    domain: Domain,
    space: KeySpace,
}

/// Starts a shard with capacity for `blocks` raw blocks, a size-aware policy and a slow model.
async fn fixture(blocks: u64, encoding: Encoding) -> Fixture {
    let block_bytes = BLOCK.payload_bytes(TOKENS).unwrap();
    let mut plan = plan(blocks * block_bytes, 1);
    plan.policy = PolicyKind::named("adaptive").unwrap();
    (plan.budget.watermark_high, plan.budget.watermark_low) = (700, 600);
    let rig = Rig::start(plan).await;
    for _ in 0..100 {
        rig.cache.computed(TOKENS, 0, Duration::from_secs(1));
    }
    let domain = rig.domain.for_numbers(encoding);
    let inputs = KeyInputs {
        weights: [1; 32],
        adapter: [0; 32],
        rope: [2; 32],
        layout: BLOCK,
        block_tokens: TOKENS,
    };
    Fixture {
        space: KeySpace::new(&domain, &inputs),
        domain,
        rig,
    }
}

impl Fixture {
    fn addresses(&self, count: u32) -> Vec<BlockAddress> {
        let first = |seed: u32| {
            self.space
                .chain(&vec![seed; usize::try_from(TOKENS).unwrap()])[0]
        };
        (0..count).map(first).collect()
    }

    async fn put(&self, address: &BlockAddress) -> Stored {
        let payload = numbers(address);
        let put = BlockPut {
            header: BlockHeader::seal(BLOCK, TOKENS, &address.key, &payload),
            payload,
            ..block(address, None)
        };
        let deadline = self.rig.deadline();
        self.rig
            .cache
            .put(&self.domain, put, deadline)
            .await
            .unwrap()
    }

    async fn stored(&self, addresses: &[BlockAddress]) -> Vec<Option<LeasedBlock>> {
        let deadline = self.rig.deadline();
        let blocks = self.rig.cache.get(&self.domain, addresses, deadline).await;
        blocks.unwrap()
    }

    async fn decoded(
        &self,
        addresses: &[BlockAddress],
        blocks: Vec<Option<LeasedBlock>>,
    ) -> Vec<Option<LeasedBlock>> {
        let coder = self.rig.cache.coder();
        let deadline = self.rig.deadline();
        coder
            .decode(&self.domain, addresses, blocks, deadline)
            .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_shard_keeps_more_blocks_in_fewer_bytes_and_every_bit_of_them() {
    let fixture = fixture(40, Encoding::Late(None)).await;
    let addresses = fixture.addresses(30);
    for address in &addresses {
        assert_eq!(fixture.put(address).await, Stored::Copies(1));
    }
    fixture
        .rig
        .until("below its low watermark", |report| {
            report.usage.bytes * 1000 <= report.budget.bytes_max * 700 && report.shrunk > 0
        })
        .await;
    fixture.rig.until_idle().await;
    let report = fixture.rig.stats().await.remove(0);
    assert!(
        report.shrunk_bytes >= report.shrunk * u64::from(PAGE),
        "{report:?}"
    );

    let mut smaller = 0;
    for address in &addresses {
        // Each block is read once, because eviction may continue.
        let one = std::slice::from_ref(address);
        let stored = fixture.stored(one).await;
        let Some(block) = &stored[0] else {
            continue;
        };
        assert!(block.header.is_exact());
        smaller += u64::from(block.header.codec != Codec::Raw);
        let plain = fixture.decoded(one, stored).await.remove(0);
        assert_eq!(plain.expect("the block decodes").payload, numbers(address));
    }
    assert!(smaller > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lossy_encoding_is_applied_only_under_memory_pressure() {
    let encoding = Encoding::Late(Some(Quality {
        error_ppm: 50_000,
        coarsest: Codec::Int8,
    }));
    let fixture = fixture(40, encoding).await;
    let addresses = fixture.addresses(30);
    assert_eq!(fixture.put(&addresses[0]).await, Stored::Copies(1));
    let first = fixture.stored(&addresses[..1]).await.remove(0).unwrap();
    assert!(first.header.is_exact() && first.header.codec == Codec::Raw);
    // A reader keeps its bytes even if the block is shrunk in the meantime.
    for address in &addresses[1..] {
        assert_eq!(fixture.put(address).await, Stored::Copies(1));
    }
    fixture
        .rig
        .until("smaller", |report| report.shrunk > 0)
        .await;
    assert_eq!(first.payload, numbers(&addresses[0]));
    drop(first);
    fixture.rig.until_idle().await;
    let stored = fixture.stored(&addresses).await;
    let lossy = stored
        .iter()
        .flatten()
        .filter(|block| !block.header.is_exact());
    assert!(lossy.count() > 0);
    let stored_count = stored.iter().flatten().count();
    let plain = fixture.decoded(&addresses, stored).await;
    assert_eq!(plain.iter().flatten().count(), stored_count);
}

#[tokio::test]
async fn incompressible_blocks_are_evicted() {
    let fixture = fixture(40, Encoding::Late(None)).await;
    let noise = |address: &BlockAddress| -> Bytes {
        let len = usize::try_from(BLOCK.payload_bytes(TOKENS).unwrap()).unwrap();
        let mut bytes = vec![0; len];
        fill(address, &mut bytes);
        bytes.into()
    };
    for address in fixture.addresses(30) {
        let payload = noise(&address);
        let put = BlockPut {
            header: BlockHeader::seal(BLOCK, TOKENS, &address.key, &payload),
            payload,
            ..block(&address, None)
        };
        let deadline = fixture.rig.deadline();
        fixture
            .rig
            .cache
            .put(&fixture.domain, put, deadline)
            .await
            .unwrap();
    }
    fixture
        .rig
        .until("below its high watermark", |report| {
            report.usage.bytes * 1000 <= report.budget.bytes_max * 700
        })
        .await;
    let report = fixture.rig.stats().await.remove(0);
    assert!(report.evicted > 0 && report.shrunk == 0, "{report:?}");
}

/// Fills a buffer with incompressible bytes.
fn fill(address: &BlockAddress, bytes: &mut [u8]) {
    let [a, b, c, d, e, f, g, h, ..] = *address.key.as_bytes();
    let mut state = u64::from_le_bytes([a, b, c, d, e, f, g, h]) | 1;
    for byte in bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *byte = state.to_le_bytes()[3];
    }
}
