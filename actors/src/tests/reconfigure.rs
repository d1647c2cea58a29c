//! Tests of changing a running node's limits and eviction policy.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ultrakv_cache::PolicyKind;

use super::*;
use crate::BudgetError;

const BUDGET: u64 = 2 << 20;

/// The node's budget with a different byte limit.
fn of_bytes(rig: &Rig, bytes_max: u64) -> Budget {
    Budget {
        bytes_max,
        entry_bytes_max: bytes_max / 4,
        ..rig.cache.budget()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn budget_changes_apply_under_load_and_are_never_exceeded() {
    let rig = Arc::new(Rig::start(plan(BUDGET, 2)).await);
    let done = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (rig, done) = (Arc::clone(&rig), Arc::clone(&done));
        async move {
            for seed in 0.. {
                if done.load(Ordering::Relaxed) {
                    return;
                }
                let chain = rig.chain(seed, 4);
                for address in &chain {
                    let _ = rig.put(address).await;
                }
                for (address, block) in chain.iter().zip(rig.get(&chain).await) {
                    assert!(block.is_none_or(|block| is_right(address, &block)));
                }
            }
        }
    });
    for bytes_max in [BUDGET / 2, BUDGET / 8, 2 * BUDGET, BUDGET] {
        let budget = of_bytes(&rig, bytes_max);
        rig.cache.set_budget(budget, rig.deadline()).await.unwrap();
        rig.until("within the new limits", |report| {
            assert!(report.usage.bytes <= report.budget.bytes_max, "{report:?}");
            assert!(report.memory_bytes <= report.budget.bytes_max, "{report:?}");
            // The second shard holds only spare bytes for entries.
            let bytes = report.budget.bytes_max;
            bytes <= bytes_max / 512 || bytes.abs_diff(bytes_max) <= bytes_max / 512
        })
        .await;
        assert_eq!(rig.cache.bytes_max(), bytes_max);
    }
    done.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    rig.until_idle().await;
    assert!(rig.node.tree().iter().all(|actor| actor.restarts == 0));
}

#[tokio::test]
async fn lower_limits_cost_no_headroom_until_a_writer_comes() {
    let rig = Rig::start(plan(64 * BLOCK_BYTES, 1)).await;
    let chain = rig.chain(1, 30);
    rig.put_chain(&chain).await;
    let budget = of_bytes(&rig, 20 * BLOCK_BYTES);
    rig.cache.set_budget(budget, rig.deadline()).await.unwrap();
    let steps = || {
        rig.cache
            .shard(0)
            .unwrap()
            .eviction_steps
            .load(Ordering::SeqCst)
    };
    let before = steps();
    rig.until("the eviction actor has looked", |_| steps() > before + 2)
        .await;
    assert_eq!(rig.matched(&chain).await, 20);
    rig.put_chain(&rig.chain(2, 1)).await;
    rig.until("there is headroom", |report| {
        report.usage.bytes <= 18 * BLOCK_BYTES
    })
    .await;
}

#[tokio::test]
async fn leased_blocks_are_evicted_once_their_readers_are_done() {
    let rig = Rig::start(plan(32 * BLOCK_BYTES, 1)).await;
    let chain = rig.chain(1, 16);
    rig.put_chain(&chain).await;
    let readers = rig.get(&chain[..8]).await;
    let budget = of_bytes(&rig, 4 * BLOCK_BYTES);
    assert_eq!(
        rig.cache.set_budget(budget, rig.deadline()).await,
        Ok(false),
        "not yet"
    );
    let report = rig.stats().await.remove(0);
    assert_eq!(report.usage.bytes, 8 * BLOCK_BYTES, "all else went");
    assert_eq!(report.budget.bytes_max, 8 * BLOCK_BYTES);
    for (address, block) in chain.iter().zip(&readers) {
        assert!(is_right(address, block.as_ref().unwrap()));
    }
    drop(readers);
    rig.until("as small as it was ordered to be", |report| {
        report.budget.bytes_max == 4 * BLOCK_BYTES
    })
    .await;
    // From there the eviction actor makes headroom.
    let left = rig.matched(&chain).await;
    assert!((3..=4).contains(&left), "{left}");
}

#[tokio::test]
async fn unattainable_limits_change_nothing() {
    let rig = Rig::start(plan(32 * BLOCK_BYTES, 1)).await;
    let chain = rig.chain(1, 8);
    rig.put_chain(&chain).await;
    let pinned = rig
        .cache
        .pin(&rig.domain, &chain[3..4], Pin::Hard, rig.deadline());
    pinned.await.unwrap();
    let before = rig.cache.budget();
    let check = async |bytes_max, code| {
        let budget = of_bytes(&rig, bytes_max);
        let refused = rig.cache.set_budget(budget, rig.deadline()).await;
        assert_eq!(refused.map_err(|error| error.code()), Err(code));
        assert_eq!(rig.cache.budget(), before);
        assert_eq!(rig.matched(&chain).await, 8);
    };
    check(3 * BLOCK_BYTES, "budget_pinned").await;
    check(1, "budget_too_small").await;
    check(65 * BLOCK_BYTES, "budget_too_large").await;
    let entries = Budget {
        entry_bytes_max: u64::MAX,
        ..before
    };
    let refused = rig.cache.set_budget(entries, rig.deadline()).await;
    assert_matches!(refused, Err(BudgetError::Entries { .. }));
}

#[tokio::test]
async fn policy_change_keeps_every_block_and_survives_a_restart() {
    let rig = Rig::start(plan(64 << 20, 2)).await;
    let chains: Vec<_> = (0..20).map(|seed| rig.chain(seed, 3)).collect();
    for chain in &chains {
        rig.put_chain(chain).await;
    }
    for policy in PolicyKind::all() {
        let adopted = rig.cache.set_policy(policy, rig.deadline()).await;
        assert_eq!(adopted, Ok(60), "{policy}");
        for chain in &chains {
            assert_eq!(rig.matched(chain).await, 3);
        }
        let reports = rig.cache.policies(1, rig.deadline()).await.unwrap();
        assert!(reports.iter().all(|report| report.policy == policy));
    }
    let last = rig.cache.policy();
    assert!(rig.node.kill("node/cache/shard-0"));
    rig.node
        .wait_for_tree(|tree| tree.iter().any(|actor| actor.restarts == 1))
        .await;
    let reports = rig.cache.policies(1, rig.deadline()).await.unwrap();
    assert!(reports.iter().all(|report| report.policy == last));
}
