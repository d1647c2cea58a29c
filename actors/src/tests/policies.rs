//! Tests of eviction diagnostics through the handle: a block's location and status, and the next victims.

use ultrakv_cache::PolicyKind;

use super::*;
use crate::RequestError;

#[tokio::test]
async fn a_block_is_explained_by_the_shard_that_holds_it() {
    let rig = Rig::start(plan(64 << 20, 4)).await;
    let chain = rig.chain(1, 64);
    rig.put_chain(&chain).await;
    for address in &chain {
        let found = rig.cache.explain(address.key, rig.deadline()).await;
        let (shard, status) = found.unwrap().expect("it is here");
        assert_eq!(status.key, address.key);
        assert_eq!(status.arena, rig.domain.arena);
        assert_eq!(shard, 0);
    }
    let absent = rig.chain(2, 1)[0].key;
    assert_eq!(rig.cache.explain(absent, rig.deadline()).await, Ok(None));
    rig.until_idle().await;
}

#[tokio::test]
async fn every_policy_reports_its_next_victims_on_each_shard() {
    for policy in PolicyKind::all() {
        let mut plan = plan(64 << 20, 2);
        plan.policy = policy;
        let rig = Rig::start(plan).await;
        let chains: Vec<_> = (0..20).map(|seed| rig.chain(seed, 2)).collect();
        for chain in &chains {
            rig.put_chain(chain).await;
        }
        let reports = rig
            .cache
            .policies(usize::MAX, rig.deadline())
            .await
            .unwrap();
        assert_eq!(reports.len(), 2);
        let leaves: Vec<_> = reports.iter().flat_map(|shard| &shard.next).collect();
        assert_eq!(leaves.len(), chains.len(), "{policy}");
        for leaf in leaves {
            assert!(leaf.explanation.can_go, "{policy}: {leaf:?}");
            assert!(chains.iter().any(|chain| chain[1].key == leaf.key));
        }
        for shard in &reports {
            assert_eq!(shard.policy, policy);
            assert_eq!(
                shard.report.blocks_visible,
                2 * u64::try_from(shard.next.len()).unwrap()
            );
        }
        let few = rig.cache.policies(1, rig.deadline()).await.unwrap();
        assert_eq!(few[0].next.len(), 1, "{policy}");
    }
}

/// A stuck shard is not awaited beyond the deadline, and administrative calls are admitted even when requests are not.
#[tokio::test]
async fn stuck_shard_is_reported_by_the_deadline() {
    let rig = Rig::start(plan(1 << 20, 1)).await;
    let guard = rig.cache.stall_shard(0).await.unwrap();
    let soon = rig.node.clock().deadline(Duration::from_millis(20));
    let key = rig.chain(1, 1)[0].key;
    assert_eq!(
        rig.cache.explain(key, soon).await,
        Err(RequestError::Deadline)
    );
    drop(guard);
    assert_eq!(rig.cache.explain(key, rig.deadline()).await, Ok(None));
}

/// A block whose parent is on another node has only the depth that its writer gives.
#[tokio::test]
async fn writer_can_set_the_depth_of_a_block() {
    let rig = Rig::start(plan(64 << 20, 1)).await;
    let chain = rig.chain(1, 20);
    let put = |index: usize, depth| BlockPut {
        depth,
        ..block(
            &chain[index],
            index.checked_sub(1).map(|before| chain[before].key),
        )
    };
    for (index, given_depth, expected) in [(16, 16, 16), (17, 0, 17), (3, 3, 3), (5, 0, 0)] {
        let stored = rig
            .cache
            .put(&rig.domain, put(index, given_depth), rig.deadline())
            .await;
        assert_eq!(stored, Ok(Stored::Copies(1)));
        let found = rig.cache.explain(chain[index].key, rig.deadline()).await;
        let (_, status) = found.unwrap().expect("it is here");
        assert_eq!(status.depth, expected, "block {index}");
    }
}

#[tokio::test]
async fn chains_that_are_only_stored_displace_one_that_was_hot() {
    let mut plan = plan(64 * BLOCK_BYTES, 1);
    plan.policy = PolicyKind::named("adaptive").unwrap();
    let rig = Rig::start(plan).await;
    let hot = rig.chain(0, 60);
    rig.put_chain(&hot).await;
    for _ in 0..3 {
        rig.get(&hot).await;
    }
    for seed in 1..300 {
        let mut parent = None;
        for address in &rig.chain(seed, 32) {
            let put = rig
                .cache
                .put(&rig.domain, block(address, parent), rig.deadline());
            put.await.unwrap();
            parent = Some(address.key);
        }
    }
    assert!(rig.matched(&hot).await <= 32);
}
