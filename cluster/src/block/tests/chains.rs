//! Tests of placement by branch: chains stay whole through stores, drains and repairs, and lookups see them at once.

use ultrakv_cache::placement::Affinity;

use super::moves::until_drained;
use super::*;
use crate::block::reader::{CountedBy, ReadRequest, Selection, Window};

const HEAD: usize = 20;
const LENGTH: usize = 120;

/// A chain whose first `HEAD` blocks are the same for every seed.
fn prompt(seed: u32, blocks: usize) -> Vec<BlockAddress> {
    let domain = DomainSecret::from_bytes([1; 32]).effective(0, b"");
    let own = seed.to_le_bytes();
    let names = (0..blocks).map(|depth| if depth < HEAD { &b"system"[..] } else { &own });
    ultrakv_cache::Namespace::new(&domain, "model", &[]).chain(names)
}

const fn branch_of(chain: &[BlockAddress], first: usize) -> Branch<'_> {
    Branch {
        chain,
        first,
        block_bytes: 1,
        affinity: Affinity::None,
        is_attachment: false,
    }
}

impl Fixture {
    /// Starts nodes that hold `blocks` blocks each. Blocks this small are limited by their count, at one per
    /// 4 KiB.
    async fn with_blocks(options: BlockOptions, blocks: u64) -> Self {
        Self::with_bytes(options, blocks << 12).await
    }

    /// Waits until the directory has every record, and then gives each node a router that remembers no write and no announcement.
    async fn rely_on_directory(&mut self) {
        let is_reported = |member: &Member| member.parts.reports.is_idle();
        let deadline = self.deadline(A);
        let mut applied = self.log.applied.subscribe();
        while !self.members.iter().all(is_reported) {
            assert!(!deadline.passed(self.members[A].parts.clock.now()));
            // A batch is settled after it is applied.
            let _ = tokio::time::timeout(Duration::from_millis(5), applied.changed()).await;
        }
        for member in &mut self.members {
            member.router = member.parts.router();
            *member.parts.reports.announced.lock() = Default::default();
        }
    }

    async fn locate(&self, at: usize, chain: &[BlockAddress], start: usize) -> Locations {
        let router = &self.members[at].router;
        let domain = self.domain(at, 1);
        let place_for = Some(Affinity::None);
        let lookup = Lookup::Prefix {
            chain,
            start,
            place_for,
        };
        let found = router.locate(&domain, lookup, self.deadline(at));
        found.await.unwrap()
    }

    /// Stores the missing blocks of a chain through a node.
    async fn store(&self, at: usize, chain: &[BlockAddress], affinity: Affinity) {
        let first = self.locate(at, chain, 0).await.holders.len();
        self.store_from(at, chain, first, affinity).await;
    }

    async fn store_from(
        &self,
        at: usize,
        chain: &[BlockAddress],
        first: usize,
        affinity: Affinity,
    ) {
        let router = &self.members[at].router;
        let domain = self.domain(at, 1);
        let puts = (first..chain.len()).map(|depth| BlockPut {
            depth: u32::try_from(depth).unwrap(),
            ..block(
                &chain[depth],
                depth.checked_sub(1).map(|parent| chain[parent].key),
            )
        });
        let puts: Vec<_> = puts.collect();
        let mut rest = puts.as_slice();
        while let Some(put) = rest.first() {
            let branch = Branch {
                block_bytes: put.header.payload_bytes,
                affinity,
                ..branch_of(chain, chain.len() - rest.len())
            };
            let writer = router.write(&domain, Placement::Branch(branch), self.deadline(at));
            let mut writer = writer.await.unwrap();
            let part;
            (part, rest) = rest.split_at(rest.len().min(writer.room()));
            for run in part.chunks(router.inner.parts.options.frame_blocks_max) {
                let stored = writer.put(run, self.deadline(at)).await;
                assert!(!stored.unwrap().contains(&Stored::NotAdmitted));
            }
            writer.publish(0, self.deadline(at)).await;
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
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    let prompts = fixture.store_prompts(30, Affinity::None).await;
    let counts = fixture.whole(&prompts).await;
    assert_eq!(counts.iter().sum::<usize>(), 30);
    assert!(
        counts.iter().all(|count| (7..=13).contains(count)),
        "{counts:?}"
    );
    let longer: Vec<_> = (0..30).map(|seed| prompt(seed, LENGTH + 10)).collect();
    for (number, chain) in longer.iter().enumerate() {
        fixture.store(number % 3, chain, Affinity::Node).await;
    }
    assert_eq!(fixture.whole(&longer).await, counts);
}

#[tokio::test]
async fn a_writer_fills_its_own_node_first_and_then_the_others() {
    let fixture = Fixture::with_blocks(options(), 1_024).await;
    let prompts = fixture.store_prompts(7, Affinity::Node).await;
    assert_eq!(fixture.whole(&prompts).await, [7, 0, 0]);
    let prompts = fixture.store_prompts(24, Affinity::Node).await;
    assert_eq!(fixture.whole(&prompts).await.iter().sum::<usize>(), 24);
}

#[tokio::test]
async fn a_new_node_that_gets_all_writes_shares_them_with_older_ones() {
    let fixture = Fixture::with_blocks(options(), 1_024).await;
    for at in [B, C] {
        let (router, domain) = (&fixture.members[at].router.inner, fixture.domain(at, 1));
        for _ in 0..100 {
            let offered = router.own_load(&domain, u64::MAX, fixture.deadline(at));
            offered.await.unwrap();
        }
    }
    let blocks = fixture.store_prompts(40, Affinity::Node).await.concat();
    for at in [B, C] {
        assert!(fixture.held(at, &blocks).await >= LENGTH, "{at}");
    }
}

#[tokio::test]
async fn every_node_sees_a_completed_store_before_the_directory_lists_it() {
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    for member in &fixture.members {
        member.log_sink.held.send_replace(true);
    }
    for seed in 0..12 {
        for length in [LENGTH, 3 * LENGTH] {
            let chain = prompt(seed, length);
            fixture
                .store(usize::try_from(seed % 3).unwrap(), &chain, Affinity::None)
                .await;
            for (at, start) in [(A, 0), (B, 0), (C, 0), (A, 100), (B, 100), (C, 100)] {
                let found = fixture.locate(at, &chain, start).await;
                assert_eq!(
                    (found.holders.len(), found.target),
                    (length - start, None),
                    "{seed} {at}"
                );
                assert!(found.holders.iter().all(|node| *node == found.holders[0]));
            }
            fixture.reads_all(C, &chain[HEAD..]).await;
        }
    }
    assert_eq!(fixture.members[A].directory.stats().records, 0);
}

#[tokio::test]
async fn a_chain_larger_than_a_node_spans_several() {
    let fixture = Fixture::with_blocks(options(), 256).await;
    // A node learns from its blocks that their number is its limit.
    for at in [A, B, C] {
        fixture.put_chain(at, &chain_at(&fixture, at, 0, 1)).await;
    }
    let chain = prompt(1, 500);
    fixture.store(A, &chain, Affinity::Node).await;
    let holders = fixture.locate(B, &chain, 0).await.holders;
    assert_eq!(holders.len(), chain.len());
    assert_eq!(holders.chunk_by(|a, b| a == b).count(), 3);
    fixture.reads_all(B, &chain).await;
}

#[tokio::test]
async fn copies_are_whole_and_so_are_those_that_a_repair_makes() {
    let options = BlockOptions {
        copies: 2,
        repair_after_ms: 0,
        ..options()
    };
    let fixture = Fixture::with_blocks(options, 4_096).await;
    let prompts = fixture.store_prompts(12, Affinity::None).await;
    let counts = fixture.whole(&prompts).await;
    assert!(
        counts.iter().sum::<usize>() >= 24 && counts[B] > 0,
        "{counts:?}"
    );
    fixture.net.cut.lock().insert(node(B));
    fixture.map.set(B, NodeAvailability::Down);
    let blocks = prompts.concat();
    let mut rounds = [A, C].map(|at| fixture.members[at].mover.changes());
    let repair = async {
        while fixture.held(A, &blocks).await + fixture.held(C, &blocks).await < 2 * blocks.len() {
            let [a, c] = &mut rounds;
            tokio::select! { _ = a.changed() => {} _ = c.changed() => {} }
        }
    };
    tokio::time::timeout(TIMEOUT, repair).await.unwrap();
    assert_eq!(fixture.whole(&prompts).await, [12, counts[B], 12]);
}

#[tokio::test]
async fn a_join_moves_no_chain_and_a_drain_moves_each_whole() {
    let mut fixture = Fixture::with_blocks(options(), 4_096).await;
    fixture.map.retarget(&[A]);
    let prompts = fixture.store_prompts(16, Affinity::None).await;
    fixture.rely_on_directory().await;
    let mut changes = fixture.members[A].mover.changes();
    // The round in progress may have started before the change; the next one cannot have.
    for _ in 0..2 {
        let rounds = changes.borrow_and_update().rounds;
        fixture.map.retarget(&[B, C]);
        changes.wait_for(|it| it.rounds > rounds).await.unwrap();
    }
    assert_eq!(fixture.members[A].mover.progress().moved_blocks, 0);
    fixture.map.set(A, NodeAvailability::Draining);
    fixture.members[A].mover.drain(true);
    until_drained(&fixture, A).await;
    let [_, on_b, on_c] = fixture.whole(&prompts).await;
    assert!(on_b + on_c == 16 && on_b > 0 && on_c > 0, "{on_b} {on_c}");
    fixture.map.set(A, NodeAvailability::Down);
    fixture.rely_on_directory().await;
    for chain in &prompts {
        assert_eq!(fixture.locate(B, chain, 0).await.holders.len(), LENGTH);
    }
}

#[tokio::test]
async fn few_records_lead_to_every_block_and_to_none_that_is_gone() {
    let mut fixture = Fixture::with_blocks(options(), 8_192).await;
    let prompts: Vec<_> = (0..9).map(|seed| prompt(seed, 1_500)).collect();
    for chain in &prompts {
        // In pieces, as from a chunked prefill.
        for length in (100..=chain.len()).step_by(100) {
            fixture.store(A, &chain[..length], Affinity::None).await;
            fixture.rely_on_directory().await;
        }
    }
    let records = fixture.members[A].directory.stats().holders;
    assert!(records < 9 * 1_500 / 200, "{records}");
    for (at, chain) in [A, B, C].into_iter().cycle().zip(&prompts) {
        let (router, domain) = (&fixture.members[at].router, fixture.domain(at, 1));
        let deadline = fixture.deadline(at);
        fixture.reads_all(at, &chain[700..710]).await;
        assert_eq!(
            router.match_prefix(&domain, chain, deadline).await,
            Ok(1_500)
        );
        fixture.rely_on_directory().await;
        let router = &fixture.members[at].router;
        assert_eq!(
            router.remove(&domain, &chain[901..902], deadline).await,
            Ok(1)
        );
        assert_eq!(
            router
                .read_prefix(&domain, chain, deadline)
                .await
                .unwrap()
                .len(),
            901
        );
        assert_eq!(router.match_prefix(&domain, chain, deadline).await, Ok(901));
    }
}

#[tokio::test]
async fn a_lookup_promises_nothing_of_a_node_that_does_not_respond() {
    let mut fixture = Fixture::with_blocks(options(), 4_096).await;
    fixture.map.retarget(&[B]);
    let chain = prompt(1, LENGTH);
    fixture.store(B, &chain, Affinity::Node).await;
    fixture.rely_on_directory().await;
    fixture.map.set(B, NodeAvailability::Doubted);
    assert_eq!(fixture.locate(A, &chain[..2], 0).await.holders, []);
    fixture.map.set(B, NodeAvailability::Up);
    assert_eq!(
        fixture
            .locate(A, &chain, 0)
            .await
            .leading()
            .collect::<Vec<_>>(),
        [node(B); LENGTH]
    );
    fixture.net.cut.lock().insert(node(B));
    assert_eq!(fixture.locate(A, &chain, 0).await.holders, []);
}

#[tokio::test]
async fn new_chains_stop_probing_peers_that_respond_late() {
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    let router = &fixture.members[A].router.inner;
    let mut chains = (0..).map(|seed| chain(seed, 4));
    fixture.net.held.send_replace(true);
    let deadline = fixture.deadline(A);
    while !(router.is_slow(node(B)) && router.is_slow(node(C))) {
        assert!(!deadline.passed(router.parts.clock.now()));
        fixture.locate(A, &chains.next().unwrap(), 0).await;
    }
    let calls = fixture.net.calls.load(Ordering::SeqCst);
    let chain = chains.next().unwrap();
    fixture.store(A, &chain, Affinity::None).await;
    assert_eq!(fixture.held(A, &chain).await, 4);
    assert_eq!(fixture.net.calls.load(Ordering::SeqCst), calls);
}

#[tokio::test]
async fn a_chain_whose_root_was_just_deleted_is_stored_anew() {
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    fixture.map.retarget(&[B]);
    let router = &fixture.members[A].router;
    let domain = fixture.domain(A, 1);
    let chain = prompt(1, 2);
    let deadline = fixture.deadline(A);
    let holder = &fixture.members[B].router;
    holder
        .remove(&fixture.domain(B, 1), &chain[..1], fixture.deadline(B))
        .await
        .unwrap();
    let writer = router.write(&domain, Placement::Branch(branch_of(&chain, 0)), deadline);
    let run = [block(&chain[0], None), block(&chain[1], Some(chain[0].key))];
    let stored = writer.await.unwrap().put(&run, deadline).await;
    assert_eq!(stored, Ok(vec![Stored::Copies(1); 2]));
    assert_eq!(fixture.held(B, &chain).await, 2);
}

#[tokio::test]
async fn branch_continues_locally_when_its_node_fails() {
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    fixture.map.retarget(&[B]);
    let router = &fixture.members[A].router;
    let domain = fixture.domain(A, 1);
    let chain = prompt(1, 1);
    let placement = Placement::Branch(branch_of(&chain, 0));
    let branch = router.write(&domain, placement, fixture.deadline(A));
    let mut branch = branch.await.unwrap();
    fixture.net.cut.lock().insert(node(B));
    let stored = branch
        .put(&[block(&chain[0], None)], fixture.deadline(A))
        .await;
    assert_eq!(
        (stored, fixture.held(A, &chain).await),
        (Ok(vec![Stored::Copies(1)]), 1)
    );
}

#[tokio::test]
async fn a_store_that_begins_before_its_fork_is_listed_at_the_fork() {
    let mut fixture = Fixture::with_blocks(options(), 4_096).await;
    fixture.map.retarget(&[B]);
    fixture.store(B, &prompt(0, LENGTH), Affinity::Node).await;
    fixture.map.set(A, NodeAvailability::Draining);
    for (seed, at) in [(1, B), (2, A)] {
        let chain = prompt(seed, LENGTH);
        fixture.store_from(at, &chain, 0, Affinity::Node).await;
        fixture.rely_on_directory().await;
        assert_eq!(fixture.holders(&chain[HEAD]), [node(B)].into(), "{at}");
    }
}

#[tokio::test]
async fn a_node_that_beats_the_last_reports_of_its_peers_probes_none() {
    let fixture = Fixture::with_blocks(options(), 4_096).await;
    let router = &fixture.members[A].router.inner;
    let domain = fixture.domain(A, 1);
    let chain = prompt(1, 1);
    let deadline = fixture.deadline(A);
    let load = router.own_load(&domain, 0, deadline).await.ok();
    for peer in [B, C].map(node) {
        let mut loads = router.parts.reports.loads.lock();
        loads.record(peer, &domain, load, router.parts.clock.now());
        loads.expect(peer, &domain, 0);
    }
    for (affinity, is_probed) in [(Affinity::Node, false), (Affinity::None, true)] {
        router.own_load(&domain, 4_096, deadline).await.unwrap();
        let survey = &mut router.survey_parent(&chain, 0, false);
        let ranked = router.choose(&domain, &chain, 0, survey, affinity, deadline);
        ranked.await.unwrap();
        assert_eq!(fixture.net.calls.load(Ordering::SeqCst) > 0, is_probed);
    }
}

#[tokio::test]
async fn a_chain_stored_in_pieces_stays_whole_and_is_read_with_gaps_from_another_node() {
    const PARTS: usize = 4;
    let mut fixture = Fixture::with_blocks(options(), 4_096).await;
    let chain = prompt(1, 1_200);
    fixture.store_from(A, &chain[..20], 0, Affinity::Node).await;
    for first in (20..chain.len()).step_by(20) {
        fixture
            .store_from(B, &chain[..first + 20], first, Affinity::None)
            .await;
    }
    fixture.rely_on_directory().await;
    for start in (0..chain.len()).step_by(100) {
        for part in 0..PARTS {
            let end = start + 100 - PARTS + part + 1;
            let addresses = Vec::from_iter(chain[start + part..end].iter().copied().step_by(PARTS));
            let window = Window {
                domain: &fixture.domain(C, 1),
                addresses: &addresses,
                selection: Selection::OfChain(&chain[..end]),
                counted_by: CountedBy::Transfer,
                deadline: fixture.deadline(C),
            };
            let blocks = fixture.members[C].router.inner.read_window(&window).await;
            for (address, block) in addresses.iter().zip(blocks.unwrap()) {
                assert_intact(address, &block.unwrap().lease.into());
            }
        }
    }
    let deadline = fixture.deadline(A);
    let hits = async || fixture.members[A].cache.stats(deadline).await.unwrap()[0].hits;
    assert_eq!(hits().await, 0, "only the transfer counts");
    let domain = fixture.domain(C, 1);
    let request = ReadRequest::of_chain(&domain, &chain[..100], &[], fixture.deadline(C));
    let router = &fixture.members[C].router.inner;
    router.count_use(&request, &chain).await.unwrap();
    // Each poll is a round trip through the shard, and fails at the deadline.
    while hits().await != 1_200 {}
}
