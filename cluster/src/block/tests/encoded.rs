//! Tests that a block stored encoded on one node reads back through another node exactly, or within the accepted error.

use ultrakv_actors::{Encoding, Quality};
use ultrakv_cache::{Codec, PolicyKind};

use super::*;

const TOKENS: u32 = 64;
/// Sixteen pages a block.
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

/// Numbers near a bell curve in bf16, others for each block.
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

/// The chain under an encoding that begins with this token.
fn chain_from(rig: &Rig, encoding: Encoding, seed: u32, blocks: u32) -> Vec<BlockAddress> {
    let inputs = KeyInputs {
        weights: [1; 32],
        adapter: [0; 32],
        rope: [2; 32],
        layout: NUMBERS,
        block_tokens: TOKENS,
    };
    let domain = rig.domain(A, 1).for_numbers(encoding);
    let tokens = (0..blocks * TOKENS).map(|place| if place == 0 { seed } else { place });
    in_long_runs(KeySpace::new(&domain, &inputs).chain(&tokens.collect::<Vec<_>>()))
}

/// A chain whose first run belongs to a node.
fn encoded_chain(rig: &Rig, at: usize, encoding: Encoding, blocks: u32) -> Vec<BlockAddress> {
    let mut chains = (0..).map(|seed| chain_from(rig, encoding, seed, blocks));
    let is_there = |chain: &Vec<BlockAddress>| rig.map.targets(chain[0].slot())[0] == node(at);
    chains.find(is_there).unwrap()
}

/// Stores a chain as doors do: encoded by the node that it comes to, then wherever it belongs.
async fn put(rig: &Rig, at: usize, encoding: Encoding, chain: &[BlockAddress]) {
    let member = &rig.members[at];
    let domain = rig.domain(at, 1).for_numbers(encoding);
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
            .encode(&domain, put, rig.deadline(at))
            .await;
        let stored = member.router.put(&domain, put, rig.deadline(at)).await;
        assert!(matches!(stored, Ok(Stored::Copies(_))), "{stored:?}");
        parent = Some(address.key);
    }
}

/// Blocks as a node has them or gets them, and the numbers that their reader is given.
async fn read(
    rig: &Rig,
    at: usize,
    encoding: Encoding,
    chain: &[BlockAddress],
) -> (Vec<Option<LeasedBlock>>, Vec<Option<LeasedBlock>>) {
    let member = &rig.members[at];
    let domain = rig.domain(at, 1).for_numbers(encoding);
    let stored = member.router.get(&domain, chain, rig.deadline(at)).await;
    let stored = stored.unwrap();
    let coder = member.cache.coder();
    let plain = coder.decode(&domain, chain, stored.clone(), rig.deadline(at));
    let plain = plain.await;
    (stored, plain)
}

#[tokio::test]
async fn every_node_reads_the_bits_that_one_stored_smaller() {
    let rig = Rig::start(options()).await;
    let chain = encoded_chain(&rig, B, EXACT, 5);
    put(&rig, A, EXACT, &chain).await;
    rig.until_listed(&chain, 1).await;
    for at in [A, B, C] {
        let (stored, plain) = read(&rig, at, EXACT, &chain).await;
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
async fn a_loss_is_what_was_stated_on_every_node_and_nobody_else_can_meet_it() {
    let rig = Rig::start(options()).await;
    let chain = encoded_chain(&rig, B, LOSSY, 5);
    put(&rig, A, LOSSY, &chain).await;
    rig.until_listed(&chain, 1).await;
    let mut first = None;
    for at in [A, B, C] {
        let (_, plain) = read(&rig, at, LOSSY, &chain).await;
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
    // An exact reader of the same domain has other keys, and under these it would be told of a miss.
    let exact = encoded_chain(&rig, B, EXACT, 5);
    assert!(chain.iter().all(|address| !exact.contains(address)));
    let (stored, plain) = read(&rig, C, EXACT, &chain).await;
    assert!(stored.iter().all(Option::is_some) && plain.iter().all(Option::is_none));
}

#[tokio::test]
async fn what_is_fetched_ahead_comes_as_it_is_stored() {
    let rig = Rig::start(options()).await;
    prefetch::connect(&rig, A);
    let chain = encoded_chain(&rig, B, EXACT, 5);
    put(&rig, B, EXACT, &chain).await;
    rig.until_listed(&chain, 1).await;
    let domain = rig.domain(A, 1).for_numbers(EXACT);
    let prefetch = rig.members[A].cache.prefetch();
    prefetch
        .arrived(&domain, chain.clone(), TOKENS, None)
        .unwrap();
    prefetch::report(&rig, A, |report| report.arrival.stored_blocks == 5).await;
    rig.net.cut.lock().insert(node(B));
    let (stored, plain) = read(&rig, A, EXACT, &chain).await;
    for (address, (stored, plain)) in chain.iter().zip(stored.iter().zip(plain)) {
        assert_ne!(
            stored.as_ref().expect("it is here").header.codec,
            Codec::Raw
        );
        assert_eq!(plain.expect("numbers").payload, numbers(address));
    }
}

#[tokio::test]
async fn a_block_that_its_holder_made_smaller_is_the_same_to_others() {
    let late = Encoding::Late(None);
    let rig = Rig::start(options()).await;
    rig.map.retarget(&[B]);
    let holder = &rig.members[B].cache;
    let adaptive = PolicyKind::named("adaptive").unwrap();
    holder.set_policy(adaptive, rig.deadline(B)).await.unwrap();
    for _ in 0..100 {
        holder.computed(TOKENS, 0, Duration::from_secs(1));
    }
    // Two shards of 128 blocks each, and runs of 16 lie together. Above 80 % there would be no time to make any smaller.
    let budget = Budget {
        watermark_high: 600,
        watermark_low: 500,
        ..holder.budget()
    };
    holder.set_budget(budget, rig.deadline(B)).await.unwrap();
    // Nothing says when the next one will be made smaller.
    let deadline = rig.members[B].parts.clock.deadline(6 * PATIENCE);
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
        let chain = chain_from(&rig, late, 1_000 + seed, 16);
        put(&rig, A, late, &chain).await;
        chains.push(chain);
    }
    let mut smaller = 0;
    for chain in &chains {
        let (stored, plain) = read(&rig, A, late, chain).await;
        for (address, (stored, plain)) in chain.iter().zip(stored.iter().zip(plain)) {
            let Some(stored) = stored else {
                continue; // It went before others were made smaller.
            };
            smaller += u32::from(stored.header.codec != Codec::Raw);
            assert_eq!(plain.expect("numbers").payload, numbers(address));
        }
    }
    assert!(smaller > 0, "those that were made smaller are gone");
}
