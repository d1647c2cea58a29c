//! Tests of budgets: in bytes, in tokens, and in memory as the operating system measures it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::*;

/// The resident memory of this process's arenas, which are its only mappings that are left out of core dumps and reserve no swap.
fn smaps_bytes() -> u64 {
    let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (mut kib, mut sum) = (0, 0);
    for line in smaps.lines() {
        if let Some(rss) = line.strip_prefix("Rss:") {
            kib = rss.trim().trim_end_matches(" kB").parse().unwrap();
        } else if line.starts_with("VmFlags:") && line.contains(" dd") && line.contains(" nr") {
            sum += kib * 1024;
        }
    }
    sum
}

/// Whether this process runs only the test `name`. If not, reruns the test in its own process and asserts that it passes, because
/// the kernel's memory statistics cover all tests in a process.
fn is_isolated(name: &str) -> bool {
    const ALONE: &str = "ULTRAKV_TEST_ALONE";
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("tests::budgets::{name}"), "--nocapture"])
        .env(ALONE, "1")
        .output()
        .unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}{err}");
    assert!(out.contains("1 passed"), "no such test: {out}");
    false
}

/// Stores distinct chains from several tasks and reads them back. Returns the number of blocks verified.
async fn load(rig: &Arc<Rig>, tasks: u32, rounds: u32) -> u64 {
    let verified = Arc::new(AtomicU64::new(0));
    let workers = (0..tasks).map(|task| {
        let (rig, verified) = (Arc::clone(rig), Arc::clone(&verified));
        tokio::spawn(async move {
            for round in 0..rounds {
                let chain = rig.chain(task * 1_000_000 + round, 8);
                let mut parent = None;
                for address in &chain {
                    let put = block(address, parent);
                    let _ = rig.cache.put(&rig.domain, put, rig.deadline()).await;
                    parent = Some(address.key);
                }
                let found = rig.cache.get(&rig.domain, &chain, rig.deadline()).await;
                for (address, block) in chain.iter().zip(found.unwrap_or_default()) {
                    let Some(block) = block else { continue };
                    assert!(is_right(address, &block));
                    verified.fetch_add(1, Ordering::Relaxed);
                }
            }
        })
    });
    for worker in workers.collect::<Vec<_>>() {
        worker.await.unwrap();
    }
    verified.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn used_and_resident_memory_stay_within_the_budget_under_load() {
    if !is_isolated("used_and_resident_memory_stay_within_the_budget_under_load") {
        return;
    }
    const BUDGET: u64 = 2 << 20;
    let rig = Arc::new(Rig::start(plan(BUDGET, 3)).await);
    let done = Arc::new(AtomicBool::new(false));
    let watcher = tokio::spawn({
        let (rig, done) = (Arc::clone(&rig), Arc::clone(&done));
        async move {
            let mut checks = 0_u32;
            while !done.load(Ordering::Relaxed) {
                let stats = rig.stats().await;
                for report in &stats {
                    assert!(report.usage.bytes <= report.budget.bytes_max, "{report:?}");
                    assert!(report.memory_bytes <= report.budget.bytes_max, "{report:?}");
                }
                let budget: u64 = stats.iter().map(|report| report.budget.bytes_max).sum();
                assert_eq!(budget, BUDGET);
                assert!(smaps_bytes() <= BUDGET);
                checks += 1;
            }
            checks
        }
    });
    let verified = load(&rig, 4, 60).await;
    done.store(true, Ordering::Relaxed);
    let checks = watcher.await.unwrap();
    assert!(
        verified > 100 && checks > 0,
        "{verified} verified, {checks} looks"
    );

    rig.until_idle().await;
    assert!(rig.node.tree().iter().all(|actor| actor.restarts == 0));
    let evicted: u64 = rig.stats().await.iter().map(|report| report.evicted).sum();
    assert!(evicted > 0);
    // The eviction actor creates headroom on its own.
    rig.until("below the high watermark", |report| {
        report.usage.bytes * 1000
            <= report.budget.bytes_max * u64::from(report.budget.watermark_high)
    })
    .await;
}

#[tokio::test]
async fn tokens_bind_when_they_are_reached_first() {
    let mut plan = plan(4 << 20, 2);
    plan.budget.tokens_max = Some(41);
    let rig = Rig::start(plan).await;
    for seed in 0..64 {
        rig.put(&rig.chain(seed, 1)[0]).await.unwrap();
        let tokens: u64 = rig
            .stats()
            .await
            .iter()
            .map(|report| report.usage.tokens)
            .sum();
        assert!(tokens <= 41, "{tokens} tokens");
    }
    assert_eq!(rig.cache.tokens_max(), Some(41));
}

#[tokio::test]
async fn second_domain_shares_the_budget_with_the_first() {
    const BUDGET: u64 = 1 << 20;
    let rig = Rig::start(plan(BUDGET, 1)).await;
    let second = new_domain(&rig.cache, 2);
    for (domain, seeds) in [
        (rig.domain, 0..200),
        (second, 200..400),
        (rig.domain, 400..600),
    ] {
        for seed in seeds {
            let address = space(&domain).chain(&[seed, 0, 0, 0])[0];
            let _ = rig
                .cache
                .put(&domain, block(&address, None), rig.deadline())
                .await;
        }
        let report = rig.stats().await.remove(0);
        assert!(report.memory_bytes <= BUDGET, "{report:?}");
        assert!(report.memory_bytes > BUDGET / 2, "{report:?}");
    }
}

#[tokio::test]
async fn pages_leased_before_a_restart_reduce_the_budget_until_released() {
    if !is_isolated("pages_leased_before_a_restart_reduce_the_budget_until_released") {
        return;
    }
    const BUDGET: u64 = 64 * BLOCK_BYTES;
    let rig = Rig::start(plan(BUDGET, 1)).await;
    let chain = rig.chain(1, 20);
    rig.put_chain(&chain).await;
    let readers = rig.get(&chain[..10]).await;
    let before = rig.stats().await[0].boot_id;
    assert!(rig.node.kill("node/cache/shard-0"));
    rig.node
        .wait_for_tree(|tree| tree.iter().any(|actor| actor.restarts == 1))
        .await;

    let report = rig.stats().await.remove(0);
    assert_ne!(report.boot_id, before);
    assert_eq!(report.budget.bytes_max, BUDGET - 10 * BLOCK_BYTES);
    // Only what is being read is left of the ten read and ten unread blocks.
    assert_eq!(smaps_bytes(), 10 * BLOCK_BYTES);
    for seed in 100..300 {
        let _ = rig.put(&rig.chain(seed, 1)[0]).await;
        assert!(smaps_bytes() <= BUDGET);
    }
    for (address, block) in chain.iter().zip(&readers) {
        assert!(is_right(address, block.as_ref().unwrap()));
    }
    drop(readers);
    rig.until("whole again", |report| report.budget.bytes_max == BUDGET)
        .await;
}

#[tokio::test]
async fn shard_with_nothing_to_evict_is_not_polled_in_a_loop() {
    let mut plan = plan(4 * BLOCK_BYTES, 1);
    plan.eviction.tick_ms = 60_000;
    (plan.budget.watermark_high, plan.budget.watermark_low) = (400, 300);
    let rig = Rig::start(plan).await;
    for address in &rig.chain(1, 2) {
        let put = BlockPut {
            pin: Pin::Hard,
            ..block(address, None)
        };
        rig.cache
            .put(&rig.domain, put, rig.deadline())
            .await
            .unwrap();
    }
    // Each iteration goes through the shard's mailbox, as would each eviction step.
    for _ in 0..500 {
        assert_eq!(rig.stats().await[0].usage.bytes, 2 * BLOCK_BYTES);
        tokio::task::yield_now().await;
    }
    let steps = rig
        .cache
        .shard(0)
        .unwrap()
        .eviction_steps
        .load(Ordering::SeqCst);
    assert!(steps < 10, "{steps} turns for nothing");
}

#[tokio::test]
async fn a_node_keeps_the_same_blocks_with_one_shard_and_with_32() {
    let mut kept = Vec::new();
    for shards in [1, 32] {
        // The spare bytes of the other shards are less than the half block.
        let mut plan = plan(100 * BLOCK_BYTES + BLOCK_BYTES / 2, shards);
        (plan.policy, plan.budget.watermark_high) = (ultrakv_cache::PolicyKind::LRU, 1000);
        let rig = Rig::start(plan).await;
        let chains: Vec<_> = (0..5).map(|seed| rig.chain(seed, 40)).collect();
        let mut lengths = Vec::new();
        for chain in &chains {
            rig.put_chain(chain).await;
        }
        for chain in &chains {
            lengths.push(rig.matched(chain).await);
        }
        kept.push(lengths);
    }
    assert_eq!(kept, [[0, 0, 20, 40, 40]; 2]);
}

#[tokio::test]
async fn entries_on_other_shards_displace_blocks() {
    const BUDGET: u64 = 128 * BLOCK_BYTES;
    let rig = Rig::start(plan(BUDGET, 4)).await;
    for seed in 0..200 {
        rig.put(&rig.chain(seed, 1)[0]).await.unwrap();
    }
    for number in 0..150_u8 {
        let key = [1 + number % 3, number];
        let stored = rig.put_entry(&key, Bytes::from(vec![number; 1_000])).await;
        assert_eq!(stored, Ok(true));
    }
    let deadline = rig.deadline();
    loop {
        let stats = rig.stats().await;
        let sum = |field: fn(&ShardReport) -> u64| stats.iter().map(field).sum::<u64>();
        assert_eq!(sum(|shard| shard.entries), 150);
        if sum(|shard| shard.usage.bytes) <= BUDGET {
            assert!(sum(|shard| shard.blocks_visible) > 64);
            break;
        }
        assert!(!deadline.passed(rig.node.clock().now()), "{stats:?}");
    }
}
