//! Tests that a block stored encoded on one node reads back through another node exactly, or within the accepted error.

use std::assert_matches;

use ultrakv_actors::{Encoding, Quality};
use ultrakv_cache::{Codec, PolicyKind};

use super::*;

const TOKENS: u32 = 64;
/// A layout with sixteen pages per block.
const NUMBERS: TensorLayout = TensorLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::Bf16,
    layers: 1,
    kv_heads: 1,
    head_size: 64,
};
const EXACT: Encoding = Encoding::Exact {
    coarsest: Codec::Planes,
};
const LOSSY: Encoding = Encoding::Lossy(Quality {
    error_ppm: 50_000,
    coarsest: Codec::Int8,
});

/// Returns roughly normally distributed bf16 values, different for each block.
fn numbers(address: &BlockAddress) -> Bytes {
    let count = usize::try_from(NUMBERS.payload_bytes(TOKENS).unwrap()).unwrap() / 2;
    let [a, b, c, d, ..] = *address.key.as_bytes();
    let mut state = u32::from_le_bytes([a, b, c, d]) | 1;
    let mut uniform = move || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        f32::from(u16::try_from(state >> 16).unwrap()) / 65_536.0
    };
    let number = |_| {
        let sum: f32 = (0..12).map(|_| uniform()).sum();
        let [_, _, low, high] = (sum - 6.0).to_le_bytes();
        [low, high]
    };
    (0..count).flat_map(number).collect()
}

fn floats(bf16: &[u8]) -> Vec<f32> {
    let (pairs, _) = bf16.as_chunks::<2>();
    let wide = |[low, high]: &[u8; 2]| f32::from_le_bytes([0, 0, *low, *high]);
    pairs.iter().map(wide).collect()
}

/// Returns the chain, under `encoding`, whose first token is `seed`.
fn chain_from(fixture: &Fixture, encoding: Encoding, seed: u32, blocks: u32) -> Vec<BlockAddress> {
    let inputs = KeyInputs {
        weights: [1; 32],
        adapter: [0; 32],
        rope: [2; 32],
        layout: NUMBERS,
        block_tokens: TOKENS,
    };
    let domain = fixture.domain(A, 1).for_numbers(encoding);
    let tokens = (0..blocks * TOKENS).map(|position| if position == 0 { seed } else { position });
    in_long_runs(KeySpace::new(&domain, &inputs).chain(&tokens.collect::<Vec<_>>()))
}

/// A chain whose first run belongs to a node.
fn encoded_chain(
    fixture: &Fixture,
    at: usize,
    encoding: Encoding,
    blocks: u32,
) -> Vec<BlockAddress> {
    let mut chains = (0..).map(|seed| chain_from(fixture, encoding, seed, blocks));
    let is_there = |chain: &Vec<BlockAddress>| fixture.map.targets(chain[0].slot())[0] == node(at);
    chains.find(is_there).unwrap()
}

/// Stores a chain as the client APIs do: the receiving node encodes each block and sends it to its target.
async fn put(fixture: &Fixture, at: usize, encoding: Encoding, chain: &[BlockAddress]) {
    let member = &fixture.members[at];
    let domain = fixture.domain(at, 1).for_numbers(encoding);
    let mut parent = None;
    for address in chain {
        let payload = numbers(address);
        let put = BlockPut {
            header: BlockHeader::seal(NUMBERS, TOKENS, &address.key, &payload),
            payload,
            ..block(address, parent)
        };
        let put = member
            .cache
            .coder()
            .encode(&domain, put, fixture.deadline(at))
            .await;
        let stored = member.router.put(&domain, put, fixture.deadline(at)).await;
        assert_matches!(stored, Ok(Stored::Copies(_)));
        parent = Some(address.key);
    }
}

/// Reads blocks through a node, and returns them both as stored and decoded.
async fn read(
    fixture: &Fixture,
    at: usize,
    encoding: Encoding,
    chain: &[BlockAddress],
) -> (Vec<Option<LeasedBlock>>, Vec<Option<LeasedBlock>>) {
    let member = &fixture.members[at];
    let domain = fixture.domain(at, 1).for_numbers(encoding);
    let stored = member
        .router
        .read_encoded(&domain, chain, fixture.deadline(at))
        .await;
    let stored = stored.unwrap();
    let coder = member.cache.coder();
    let plain = coder.decode(&domain, chain, stored.clone(), fixture.deadline(at));
    let plain = plain.await;
    (stored, plain)
}

#[tokio::test]
async fn every_node_reads_a_compressed_block_exactly() {
    let fixture = Fixture::start(options()).await;
    let chain = encoded_chain(&fixture, B, EXACT, 5);
    put(&fixture, A, EXACT, &chain).await;
    fixture.until_listed(&chain, 1).await;
    for at in [A, B, C] {
        let (stored, plain) = read(&fixture, at, EXACT, &chain).await;
        for (address, (stored, plain)) in chain.iter().zip(stored.iter().zip(plain)) {
            let stored = stored.as_ref().expect("it is cached");
            assert_ne!(
                stored.header.codec,
                Codec::Raw,
                "it travels as it is stored"
            );
            assert_eq!(plain.expect("numbers").payload, numbers(address), "at {at}");
        }
    }
}

#[tokio::test]
async fn lossy_block_meets_its_error_bound_everywhere_and_is_hidden_from_exact_readers() {
    let fixture = Fixture::start(options()).await;
    let chain = encoded_chain(&fixture, B, LOSSY, 5);
    put(&fixture, A, LOSSY, &chain).await;
    fixture.until_listed(&chain, 1).await;
    let mut first = None;
    for at in [A, B, C] {
        let (_, plain) = read(&fixture, at, LOSSY, &chain).await;
        let plain: Vec<LeasedBlock> = plain.into_iter().map(Option::unwrap).collect();
        for (address, block) in chain.iter().zip(&plain) {
            assert!(block.header.error_max > 0.0, "nothing was lost");
            let pairs = floats(&block.payload)
                .into_iter()
                .zip(floats(&numbers(address)));
            let worst = pairs.map(|(is, was)| (is - was).abs()).fold(0.0, f32::max);
            assert!(worst <= block.header.error_max, "{worst} at {at}");
        }
        let payloads: Vec<Bytes> = plain.into_iter().map(|block| block.payload).collect();
        assert_eq!(*first.get_or_insert_with(|| payloads.clone()), payloads);
    }
    // An exact reader of the same domain has different keys, and would get a miss under the lossy ones.
    let exact = encoded_chain(&fixture, B, EXACT, 5);
    assert!(chain.iter().all(|address| !exact.contains(address)));
    let (stored, plain) = read(&fixture, C, EXACT, &chain).await;
    assert!(stored.iter().all(Option::is_some) && plain.iter().all(Option::is_none));
}

#[tokio::test]
async fn prefetched_block_arrives_as_stored() {
    let fixture = Fixture::start(options()).await;
    prefetch::connect(&fixture, A);
    let chain = encoded_chain(&fixture, B, EXACT, 5);
    put(&fixture, B, EXACT, &chain).await;
    fixture.until_listed(&chain, 1).await;
    let domain = fixture.domain(A, 1).for_numbers(EXACT);
    let prefetch = fixture.members[A].cache.prefetch();
    prefetch
        .arrived(&domain, chain.clone(), TOKENS, None)
        .unwrap();
    prefetch::report(&fixture, A, |report| report.arrival.stored_blocks == 5).await;
    fixture.net.cut.lock().insert(node(B));
    let (stored, plain) = read(&fixture, A, EXACT, &chain).await;
    for (address, (stored, plain)) in chain.iter().zip(stored.iter().zip(plain)) {
        assert_ne!(
            stored.as_ref().expect("it is here").header.codec,
            Codec::Raw
        );
        assert_eq!(plain.expect("numbers").payload, numbers(address));
    }
}

#[tokio::test]
async fn block_shrunk_by_its_holder_reads_the_same_on_other_nodes() {
    let late = Encoding::Late(None);
    let fixture = Fixture::start(options()).await;
    fixture.map.retarget(&[B]);
    let holder = &fixture.members[B].cache;
    let adaptive = PolicyKind::named("adaptive").unwrap();
    holder
        .set_policy(adaptive, fixture.deadline(B))
        .await
        .unwrap();
    for _ in 0..100 {
        holder.computed(TOKENS, 0, Duration::from_secs(1));
    }
    // Two shards of 128 blocks each, with runs of 16 placed together. With a watermark above 80 %, there would be no time to shrink
    // any block.
    let budget = Budget {
        watermark_high: 600,
        watermark_low: 500,
        ..holder.budget()
    };
    holder
        .set_budget(budget, fixture.deadline(B))
        .await
        .unwrap();
    // No notification signals when the next block is shrunk, so poll.
    let deadline = fixture.members[B].parts.clock.deadline(6 * TIMEOUT);
    let mut chains = Vec::new();
    loop {
        let stats = holder.stats(deadline).await.unwrap();
        if stats.iter().any(|shard| shard.shrunk > 0) {
            break;
        }
        let is_above = |shard: &ultrakv_actors::ShardReport| {
            shard.usage.bytes * 1_000 > shard.budget.bytes_max * 600
        };
        if stats.iter().any(is_above) {
            tokio::task::yield_now().await;
            continue;
        }
        let seed = u32::try_from(chains.len()).unwrap();
        let chain = chain_from(&fixture, late, 1_000 + seed, 16);
        put(&fixture, A, late, &chain).await;
        chains.push(chain);
    }
    let mut smaller = 0;
    for chain in &chains {
        let (stored, plain) = read(&fixture, A, late, chain).await;
        for (address, (stored, plain)) in chain.iter().zip(stored.iter().zip(plain)) {
            let Some(stored) = stored else {
                continue; // It was evicted before the others were shrunk.
            };
            smaller += u32::from(stored.header.codec != Codec::Raw);
            assert_eq!(plain.expect("numbers").payload, numbers(address));
        }
    }
    assert!(smaller > 0, "those that were made smaller are gone");
}
