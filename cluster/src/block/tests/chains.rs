//! Tests of placement by branch: chains stay whole through stores, drains and repairs, and lookups see them at once.

use ultrakv_cache::placement::Affinity;

use super::moves::until_drained;
use super::*;
use crate::block::branch::Branch;

const HEAD: usize = 20;
const LENGTH: usize = 120;

/// A chain whose first `HEAD` blocks are the same for every seed.
fn prompt(seed: u32, blocks: usize) -> Vec<BlockAddress> {
    let domain = DomainSecret::from_bytes([1; 32]).effective(0, b"");
    let own = seed.to_le_bytes();
    let names = (0..blocks).map(|depth| if depth < HEAD { &b"system"[..] } else { &own });
    ultrakv_cache::Namespace::new(&domain, "model", &[]).chain(names)
}

impl Rig {
    /// Nodes that hold so many blocks each. Blocks this small are limited by their number, at one for each 4 KiB.
    async fn with_blocks(options: BlockOptions, blocks: u64) -> Self {
        Self::with_bytes(options, blocks << 12).await
    }

    async fn locate(&self, at: usize, chain: &[BlockAddress], start: usize) -> ChainLocation {
        let (router, domain) = (&self.members[at].router.inner, self.domain(at, 1));
        let found = router.locate_chain(&domain, (chain, start), Affinity::None, self.deadline(at));
        found.await.unwrap()
    }

    /// Stores the missing blocks of a chain through a node.
    async fn store(&self, at: usize, chain: &[BlockAddress], affinity: Affinity) {
        let (router, domain) = (&self.members[at].router.inner, self.domain(at, 1));
        let mut depth = self.locate(at, chain, 0).await.holders.len();
        while depth < chain.len() {
            let size = (u64::try_from(PAYLOAD_BYTES).unwrap(), affinity);
            let branch = Branch::open(router, &domain, (chain, depth), size, self.deadline(at));
            let mut branch = branch.await.unwrap();
            let end = branch.end().min(chain.len());
            let run = (depth..end).map(|depth| BlockPut {
                depth: u32::try_from(depth).unwrap(),
                ..block(
                    &chain[depth],
                    depth.checked_sub(1).map(|parent| chain[parent].key),
                )
            });
            let stored = branch
                .put(&run.collect::<Vec<_>>(), self.deadline(at))
                .await;
            assert!(!stored.unwrap().contains(&Stored::NotAdmitted));
            branch.publish().await;
            depth = end;
        }
    }

    async fn store_prompts(&self, count: u32, affinity: Affinity) -> Vec<Vec<BlockAddress>> {
        let prompts: Vec<_> = (0..count).map(|seed| prompt(seed, LENGTH)).collect();
        for chain in &prompts {
            self.store(A, chain, affinity).await;
        }
        prompts
    }

    /// How many of the chains each node holds whole. No node may hold a part of one, except the shared head.
    async fn whole(&self, chains: &[Vec<BlockAddress>]) -> [usize; 3] {
        let mut counts = [0; 3];
        for (at, count) in counts.iter_mut().enumerate() {
            for chain in chains {
                let held = self.held(at, chain).await;
                assert!([0, HEAD, chain.len()].contains(&held), "{held} on {at}");
                *count += usize::from(held == chain.len());
            }
        }
        counts
    }
}

#[tokio::test]
async fn prompts_behind_one_head_spread_whole_and_continue_where_they_are() {
    let rig = Rig::with_blocks(options(), 4_096).await;
    let prompts = rig.store_prompts(30, Affinity::None).await;
    let counts = rig.whole(&prompts).await;
    assert_eq!(counts.iter().sum::<usize>(), 30);
    assert!(
        counts.iter().all(|count| (7..=13).contains(count)),
        "{counts:?}"
    );
    let longer: Vec<_> = (0..30).map(|seed| prompt(seed, LENGTH + 10)).collect();
    for (number, chain) in longer.iter().enumerate() {
        rig.store(number % 3, chain, Affinity::Node).await;
    }
    assert_eq!(rig.whole(&longer).await, counts);
}

#[tokio::test]
async fn a_writer_fills_its_own_node_first_and_then_the_others() {
    let rig = Rig::with_blocks(options(), 1_024).await;
    let prompts = rig.store_prompts(7, Affinity::Node).await;
    assert_eq!(rig.whole(&prompts).await, [7, 0, 0]);
    let prompts = rig.store_prompts(24, Affinity::Node).await;
    assert_eq!(rig.whole(&prompts).await.iter().sum::<usize>(), 24);
}

#[tokio::test]
async fn a_new_node_that_gets_all_writes_shares_them_with_older_ones() {
    let rig = Rig::with_blocks(options(), 1_024).await;
    for at in [B, C] {
        let (router, domain) = (&rig.members[at].router.inner, rig.domain(at, 1));
        for _ in 0..100 {
            let offered = router.own_load(&domain, u64::MAX, rig.deadline(at));
            offered.await.unwrap();
        }
    }
    let blocks = rig.store_prompts(40, Affinity::Node).await.concat();
    for at in [B, C] {
        assert!(rig.held(at, &blocks).await >= LENGTH, "{at}");
    }
}

#[tokio::test]
async fn every_node_sees_a_completed_store_before_the_directory_lists_it() {
    let rig = Rig::with_blocks(options(), 4_096).await;
    for member in &rig.members {
        member.pen.held.send_replace(true);
    }
    for seed in 0..12 {
        for length in [LENGTH, 3 * LENGTH] {
            let chain = prompt(seed, length);
            rig.store(usize::try_from(seed % 3).unwrap(), &chain, Affinity::None)
                .await;
            for (at, start) in [(A, 0), (B, 0), (C, 0), (A, 100), (B, 100), (C, 100)] {
                let found = rig.locate(at, &chain, start).await;
                assert_eq!(
                    (found.holders.len(), found.target),
                    (length - start, None),
                    "{seed} {at}"
                );
                assert!(found.holders.iter().all(|node| *node == found.holders[0]));
            }
            rig.reads_all(C, &chain[HEAD..]).await;
        }
    }
    assert_eq!(rig.members[A].directory.stats().records, 0);
}

#[tokio::test]
async fn a_chain_larger_than_a_node_spans_several() {
    let rig = Rig::with_blocks(options(), 256).await;
    // A node learns from its blocks that their number is its limit.
    for at in [A, B, C] {
        rig.put_chain(at, &chain_at(&rig, at, 0, 1)).await;
    }
    let chain = prompt(1, 500);
    rig.store(A, &chain, Affinity::Node).await;
    let holders = rig.locate(B, &chain, 0).await.holders;
    assert_eq!(holders.len(), chain.len());
    assert_eq!(holders.chunk_by(|a, b| a == b).count(), 3);
    rig.reads_all(B, &chain).await;
}

#[tokio::test]
async fn copies_are_whole_and_so_are_those_that_a_repair_makes() {
    let options = BlockOptions {
        copies: 2,
        repair_after_ms: 0,
        ..options()
    };
    let rig = Rig::with_blocks(options, 4_096).await;
    let prompts = rig.store_prompts(12, Affinity::None).await;
    let counts = rig.whole(&prompts).await;
    assert!(
        counts.iter().sum::<usize>() >= 24 && counts[B] > 0,
        "{counts:?}"
    );
    rig.net.cut.lock().insert(node(B));
    rig.map.set(B, Standing::Down);
    let blocks = prompts.concat();
    let is_repaired = |block| {
        [A, C]
            .iter()
            .all(|at| rig.holders(block).contains(&node(*at)))
    };
    rig.until("repaired", || blocks.iter().all(is_repaired))
        .await;
    assert_eq!(rig.whole(&prompts).await, [12, counts[B], 12]);
}

#[tokio::test]
async fn a_join_moves_no_chain_and_a_drain_moves_each_whole() {
    let rig = Rig::with_blocks(options(), 4_096).await;
    rig.map.retarget(&[A]);
    let prompts = rig.store_prompts(16, Affinity::None).await;
    rig.until_listed(&prompts.concat(), 1).await;
    let mut changes = rig.members[A].mover.changes();
    // The round under way may have begun before; the one after it did not.
    for _ in 0..2 {
        let rounds = changes.borrow_and_update().rounds;
        rig.map.retarget(&[B, C]);
        changes.wait_for(|it| it.rounds > rounds).await.unwrap();
    }
    assert_eq!(rig.members[A].mover.progress().moved_blocks, 0);
    rig.map.set(A, Standing::Draining);
    rig.members[A].mover.drain(true);
    until_drained(&rig, A).await;
    let [_, on_b, on_c] = rig.whole(&prompts).await;
    assert!(on_b + on_c == 16 && on_b > 0 && on_c > 0, "{on_b} {on_c}");
}

#[tokio::test]
async fn a_branch_whose_node_fails_goes_on_here() {
    let rig = Rig::with_blocks(options(), 4_096).await;
    rig.map.retarget(&[B]);
    let (router, domain) = (&rig.members[A].router.inner, rig.domain(A, 1));
    let chain = prompt(1, 1);
    let branch = Branch::open(
        router,
        &domain,
        (&chain, 0),
        (1, Affinity::None),
        rig.deadline(A),
    );
    let mut branch = branch.await.unwrap();
    rig.net.cut.lock().insert(node(B));
    let stored = branch.put(&[block(&chain[0], None)], rig.deadline(A)).await;
    assert_eq!(
        (stored, rig.held(A, &chain).await),
        (Ok(vec![Stored::Copies(1)]), 1)
    );
}
