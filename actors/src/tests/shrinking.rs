//! Tests of shrinking blocks to avoid evictions, with real encoders and a real shard.

use std::time::Duration;

use ultrakv_cache::{Codec, PolicyKind};

use super::*;
use crate::{Encoding, Quality};

/// Blocks of 64 tokens, 32 pages each.
const TOKENS: u32 = 64;
const BLOCK: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::Bf16,
    layers: 4,
    kv_heads: 2,
    head_size: 64,
};

/// Sixteen-bit numbers with few exponents, as keys and values have; different for each block.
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

struct Scene {
    rig: Rig,
    domain: Domain,
    space: KeySpace,
}

/// A shard with room for so many raw blocks, whose policy weighs bytes and whose model is slow.
async fn scene(blocks: u64, encoding: Encoding) -> Scene {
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
    Scene {
        space: KeySpace::new(&domain, &inputs),
        domain,
        rig,
    }
}

impl Scene {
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

    async fn decoded(&self, addresses: &[BlockAddress]) -> Vec<Option<LeasedBlock>> {
        let blocks = self.stored(addresses).await;
        let coder = self.rig.cache.coder();
        let deadline = self.rig.deadline();
        coder
            .decode(&self.domain, addresses, blocks, deadline)
            .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_shard_keeps_more_blocks_in_fewer_bytes_and_every_bit_of_them() {
    let scene = scene(40, Encoding::Late(None)).await;
    let addresses = scene.addresses(30);
    for address in &addresses {
        assert_eq!(scene.put(address).await, Stored::Copies(1));
    }
    scene
        .rig
        .until("below its low watermark", |report| {
            report.usage.bytes * 1000 <= report.budget.bytes_max * 700 && report.shrunk > 0
        })
        .await;
    scene.rig.until_at_rest().await;
    let report = scene.rig.stats().await.remove(0);
    assert!(
        report.shrunk_bytes >= report.shrunk * u64::from(PAGE),
        "{report:?}"
    );

    let mut smaller = 0;
    let stored = scene.stored(&addresses).await;
    for ((address, stored), plain) in addresses
        .iter()
        .zip(stored)
        .zip(scene.decoded(&addresses).await)
    {
        let Some(stored) = stored else {
            continue;
        };
        assert!(stored.header.is_exact());
        smaller += u64::from(stored.header.codec != Codec::Raw);
        assert_eq!(plain.expect("it is here").payload, numbers(address));
    }
    assert!(smaller > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_service_accepts_is_lost_when_room_is_short_and_no_sooner() {
    let encoding = Encoding::Late(Some(Quality {
        error_ppm: 50_000,
        coarsest: Codec::Int8,
    }));
    let scene = scene(40, encoding).await;
    let addresses = scene.addresses(30);
    assert_eq!(scene.put(&addresses[0]).await, Stored::Copies(1));
    let first = scene.stored(&addresses[..1]).await.remove(0).unwrap();
    assert!(first.header.is_exact() && first.header.codec == Codec::Raw);
    // A reader of what is made smaller meanwhile keeps what it has.
    for address in &addresses[1..] {
        assert_eq!(scene.put(address).await, Stored::Copies(1));
    }
    scene.rig.until("smaller", |report| report.shrunk > 0).await;
    assert_eq!(first.payload, numbers(&addresses[0]));
    drop(first);
    scene.rig.until_at_rest().await;
    let stored = scene.stored(&addresses).await;
    let lossy = stored
        .iter()
        .flatten()
        .filter(|block| !block.header.is_exact());
    assert!(lossy.count() > 0);
    let plain = scene.decoded(&addresses).await;
    assert_eq!(
        plain.iter().flatten().count(),
        stored.iter().flatten().count()
    );
}

#[tokio::test]
async fn bytes_that_do_not_get_smaller_go() {
    let scene = scene(40, Encoding::Late(None)).await;
    let noise = |address: &BlockAddress| -> Bytes {
        let len = usize::try_from(BLOCK.payload_bytes(TOKENS).unwrap()).unwrap();
        let mut bytes = vec![0; len];
        fill(address, &mut bytes);
        bytes.into()
    };
    for address in scene.addresses(30) {
        let payload = noise(&address);
        let put = BlockPut {
            header: BlockHeader::seal(BLOCK, TOKENS, &address.key, &payload),
            payload,
            ..block(&address, None)
        };
        let deadline = scene.rig.deadline();
        scene
            .rig
            .cache
            .put(&scene.domain, put, deadline)
            .await
            .unwrap();
    }
    scene
        .rig
        .until("below its high watermark", |report| {
            report.usage.bytes * 1000 <= report.budget.bytes_max * 700
        })
        .await;
    let report = scene.rig.stats().await.remove(0);
    assert!(report.evicted > 0 && report.shrunk == 0, "{report:?}");
}

/// Bytes without any order in them.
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
