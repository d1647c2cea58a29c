//! The checks that need the whole cluster: quorum, members, and why blocks are missed.

use ultrakv_cluster::ClusterStatus;
use ultrakv_gateway_inference::stats::ratio;

use crate::overview::{Counters, Finding, NodeOverview, NodeStats};

/// The minimum number of misses for a finding about the hit rate.
const MISSES_MIN: u64 = 200;

/// The hit rate below which the original system warned.
const HIT_RATE_MIN: f64 = 0.5;

/// The fraction of repeated writes at which a low hit rate is attributed to evicted or expired blocks.
const REPEATED_MIN: f64 = 0.2;

/// The uptime after which the cache counts as warm for the hit rate check. It does so earlier once a block is discarded or expires.
const WARM_UP_MS: u64 = 15 * 60 * 1_000;

/// The gain in hit rate for which more capacity is advised.
const GAIN_MIN: f64 = 0.05;

fn has_disk(stats: &NodeStats) -> bool {
    stats.tiers.iter().any(|tier| tier.name == "disk")
}

/// What more memory or disk would buy, once the lowest of the present tiers evicts blocks.
pub(super) fn capacity(nodes: &[NodeOverview]) -> Option<Finding> {
    let mut all = nodes.iter().filter_map(|node| node.stats.as_ref());
    let stats = all.find(|stats| !stats.curve.is_empty())?;
    let has_disk = has_disk(stats);
    let points = |tier: &'static str| stats.curve.iter().filter(move |it| it.tier == tier);
    let now = points(if has_disk { "disk" } else { "host" }).find(|it| it.percent == 100)?;
    let age_s = now.eviction_age_s?;
    let rates = |tier| {
        Vec::from_iter(points(tier).map(|it| format!("{:.0} %", it.hit_rate * 100.0))).join(", ")
    };
    let pays = |tier, percent| {
        points(tier).any(|it| it.percent == percent && it.hit_rate - now.hit_rate >= GAIN_MIN)
    };
    let disk = rates("disk");
    let detail = if has_disk {
        format!(
            "the disk evicts prompts {age_s} s after their last use; at 0.5, 1, 2 and 4 times the disk the hit rate would be {disk}"
        )
    } else {
        format!(
            "memory evicts prompts {age_s} s after their last use; at 0.5, 1, 2 and 4 times the memory the hit rate would be {}; \
         with such a disk tier {disk}",
            rates("host")
        )
    };
    let advice = match (has_disk, pays("host", 200), pays("disk", 400)) {
        (true, _, true) => "more disk pays: raise persistence.bytes_max, or add a disk or a node",
        (false, true, true) => {
            "more memory pays: raise cache.bytes_max, add a node, or enable persistence"
        }
        (_, true, false) => "more memory pays: raise cache.bytes_max, or add a node",
        (false, false, true) => "a disk tier pays, and twice the memory does not",
        (_, false, false) => {
            "more capacity gains little; `ultrakv stats` ranks the other reasons for misses"
        }
    };
    Some(Finding::notice("hits", "capacity_curve", detail, advice))
}

/// Runs the cluster checks. `stalled` has the ids of the nodes whose shards do not respond.
pub(super) fn findings(
    status: &ClusterStatus,
    nodes: &[NodeOverview],
    stalled: &[String],
) -> Vec<Finding> {
    let mut found = quorum(status);
    found.extend(nodes.iter().filter_map(|node| member(node, stalled)));
    let mut sum = Counters::default();
    let mut uptime_ms = u64::MAX;
    for stats in nodes.iter().filter_map(|node| node.stats.as_ref()) {
        sum = sum.plus(&stats.counters);
        uptime_ms = uptime_ms.min(stats.uptime_ms);
    }
    let clears = status.services.iter().map(|service| service.generation);
    let clears = clears.max().unwrap_or(0);
    let has_disks = nodes
        .iter()
        .filter_map(|node| node.stats.as_ref())
        .all(has_disk);
    found.extend(nothing_stored(&sum).or_else(|| few_hits(&sum, uptime_ms, clears, has_disks)));
    found
}

fn quorum(status: &ClusterStatus) -> Vec<Finding> {
    let mut found = Vec::new();
    let quorum = status.quorum;
    if !quorum.held {
        let cause = match quorum.voters {
            0 => "has not joined a cluster".to_owned(),
            voters => format!(
                "hears no leader with a majority ({} of {voters} voters)",
                quorum.needed
            ),
        };
        let detail = format!(
            "this node {cause}, so entries, cluster changes and tokens from `ultrakv token create` are refused, and a \
             restarted node does not serve its disk"
        );
        let advice = "start the members that are missing, and check that they reach each other at cluster.bind (UDP)";
        found.push(Finding::problem("quorum", "quorum_lost", detail, advice));
    } else if status.slots_ownerless > 0 {
        let detail = format!("slots without an owner: {}", status.slots_ownerless);
        let advice = "start the members that are down; `ultrakv cluster layout` shows their slots";
        found.push(Finding::problem(
            "quorum",
            "slots_ownerless",
            detail,
            advice,
        ));
    }
    if status.members.len() > 1 && !status.failover.promised {
        let detail = format!("failover is {}", status.failover.detail);
        let advice = "run at least three nodes, with cluster.copies of 2 or more";
        found.push(Finding::notice("quorum", "no_failover", detail, advice));
    }
    found
}

fn member(node: &NodeOverview, stalled: &[String]) -> Option<Finding> {
    let finding = if node.state == "down" && node.role == super::BLOCKS_ROLE {
        let advice =
            "start it again if it should run; it holds only blocks, and is removed within minutes";
        Finding::notice(
            "quorum",
            "block_member_down",
            "the node is down".to_owned(),
            advice,
        )
    } else if node.state == "down" {
        let advice = "start it again, or remove it with `ultrakv node forget`";
        Finding::problem("quorum", "node_down", "the node is down".to_owned(), advice)
    } else if stalled.contains(&node.node_id) {
        let detail = "the node's shards do not respond".to_owned();
        let advice = "read this node's log, check its CPU and memory, and restart it";
        Finding::problem("caching", "node_not_ready", detail, advice)
    } else if node.stats.is_none() {
        let detail = "the node reported no statistics, so it was not checked".to_owned();
        let advice =
            "check that it runs and is reachable; upgrade it if it is older than this node";
        Finding::notice("quorum", "node_no_data", detail, advice)
    } else {
        return None;
    };
    Some(Finding {
        node: Some(node.label.clone()),
        ..finding
    })
}

fn nothing_stored(sum: &Counters) -> Option<Finding> {
    let misses = sum.block_misses();
    if misses < MISSES_MIN || sum.blocks_stored > 0 || sum.block_hits > 0 {
        return None;
    }
    let detail = format!("{misses} blocks were missed, and none was stored");
    let advice = if sum.blocks_written == 0 {
        "have the client write the blocks that it computes; check that its token may write, and read its log for errors"
    } else {
        "raise the budget or the service's quota (`ultrakv quota`) until each node's part holds a block"
    };
    Some(Finding::problem(
        "caching",
        "nothing_stored",
        detail,
        advice,
    ))
}

fn few_hits(sum: &Counters, uptime_ms: u64, clears: u64, has_disks: bool) -> Option<Finding> {
    let misses = sum.block_misses();
    let hit_rate = ratio(sum.block_hits, sum.block_hits.saturating_add(misses));
    let is_warm = sum.blocks_discarded > 0 || sum.blocks_expired > 0 || uptime_ms >= WARM_UP_MS;
    // Cached responses are hits that read no block.
    let requests_hit = sum.request_hits >= MISSES_MIN.max(sum.request_misses);
    if sum.shard_writes < MISSES_MIN
        || misses < MISSES_MIN
        || hit_rate >= HIT_RATE_MIN
        || !is_warm
        || requests_hit
    {
        return None;
    }
    let new = ratio(sum.shard_writes_first, sum.shard_writes);
    let is_memory = sum.blocks_discarded > sum.blocks_expired;
    let fate = if is_memory && has_disks {
        "more capacity would have kept"
    } else if is_memory {
        "more memory would have kept"
    } else {
        "had expired or were deleted"
    };
    let mut detail = format!(
        "the block hit rate is {:.0} %; of the missed blocks, {:.0} % were repeats that {fate}, and {:.0} % were never seen before",
        hit_rate * 100.0,
        (1.0 - new) * 100.0,
        new * 100.0
    );
    let (code, advice) = if 1.0 - new < REPEATED_MIN {
        if clears > 0 {
            detail.push_str(&format!(
                "; clearing makes every prefix new (times cleared: {clears})"
            ));
        }
        let advice = "more memory will not help: put the text that prompts share first, and dates or ids last; keep the salt \
                      constant; give services with the same prompts one share_group; clear the cache less often";
        ("hits_low_new_prefixes", advice)
    } else if is_memory && has_disks {
        let advice = "raise persistence.bytes_max or the service's quota; add a disk or a node; or try the strategy `compressed`";
        ("hits_low_memory", advice)
    } else if is_memory {
        let advice = "raise cache.bytes_max, cache.tokens_max or the service's quota; enable persistence; \
                      add a node; or try the strategy `adaptive` or `compressed`";
        ("hits_low_memory", advice)
    } else {
        (
            "hits_low_expired",
            "write blocks with a longer TTL, and delete fewer",
        )
    };
    Some(Finding::problem("hits", code, detail, advice))
}
