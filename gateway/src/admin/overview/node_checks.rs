//! The checks that a node runs on itself: settings, memory, certificates, round trips, RDMA, disk and upstream servers.

use std::time::Duration;

use bytesize::ByteSize;
use ultrakv_actors::{DiskReport, DiskStatus, GpuReport};
use ultrakv_base::errors;
use ultrakv_config::Warning;
use ultrakv_gateway_core::outbound::Circuit;
use ultrakv_gateway_inference::stats::{StatsSnapshot, ratio};
use ultrakv_gateway_kv::FallbackReason;

use crate::overview::Finding;
use crate::state::AppState;

/// The fraction of a limit from which the limit counts as reached.
const FULL: f64 = 0.9;

/// The fewest writes refused for lack of space, or blocks dropped by the disk tier, that the diagnosis reports as a problem.
const REFUSALS_MIN: u64 = 16;

/// Free space below which Raft's log and the entry log are at risk.
const FREE_BYTES_MIN: u64 = 128 << 20;

const SHARDS_TIMEOUT: Duration = Duration::from_millis(250);

const BEYOND_MEMORY: &str = "config.beyond_memory";

pub(super) async fn findings(
    state: &AppState,
    stats: &StatsSnapshot,
    gpus: &GpuReport,
) -> Vec<Finding> {
    let mut found = Vec::new();
    caching(&mut found, state, stats);
    memory(&mut found, state, stats);
    found.extend(stored_work(state).await);
    found.extend(super::engine_checks::refused(state));
    found.extend(super::loss_checks::findings(state));
    found.extend(super::redis_checks::findings(state));
    found.extend(super::gpu_checks::findings(gpus, &state.settings.hardware));
    for warning in state.certificates.warnings(state.clock.unix()) {
        found.push(of_warning("certificates", warning.code, &warning));
    }
    if let Some((detail, settings)) = state.cluster.admin().slow_round_trip() {
        let advice = format!("on every node, set {settings}");
        found.push(Finding::problem(
            "round_trips",
            "round_trip_slow",
            detail,
            &advice,
        ));
    }
    for limit in state
        .cluster
        .admin()
        .limits()
        .iter()
        .filter(|it| it.is_near())
    {
        let detail = format!(
            "{} is at {} of {}; at the limit, {}",
            limit.name, limit.used, limit.max, limit.effect
        );
        found.push(Finding::problem(
            "quorum",
            "cluster_limit",
            detail,
            limit.advice,
        ));
    }
    duplicates(&mut found, state);
    rdma(&mut found, state);
    fallbacks(&mut found, state);
    disk(&mut found, state, stats);
    upstreams(&mut found, state);
    if let Some(check) = stats.checks.iter().find(|it| it.name == "entries") {
        let detail = check.detail.clone();
        let advice = "raise cache.entry_bytes_max and restart";
        found.push(Finding::problem(
            "memory",
            "entries_unavailable",
            detail,
            advice,
        ));
    }
    if let Some(error) = &*state.backups.schedule_error.borrow() {
        let detail = format!("the last scheduled backup failed: {error}");
        found.push(Finding::problem(
            "disk",
            "backup_failing",
            detail,
            errors::hint(error.code()),
        ));
    }
    found
}

fn fallbacks(found: &mut Vec<Finding>, state: &AppState) {
    let client = |reason| state.fallbacks.client(reason, state.clock.now());
    if let Some(client) = client(FallbackReason::Denied) {
        let detail = format!(
            "the engine at {client} uses TCP, because it may not use its machine's Unix socket"
        );
        let advice = "let its user enter the folder of binary.socket, which must not be writable by everyone; set auth.token_file";
        found.push(Finding::problem("caching", "socket_denied", detail, advice));
    }
    if let Some(client) = client(FallbackReason::Absent) {
        let detail = format!(
            "the engine at {client} uses TCP, because it finds no node's Unix socket on its machine"
        );
        let advice = "run a node on that machine, and mount the folder of binary.socket at the same path for the engine";
        found.push(Finding::notice("caching", "socket_absent", detail, advice));
    }
}

fn rdma(found: &mut Vec<Finding>, state: &AppState) {
    let Some(report) = state.cluster.admin().rdma() else {
        return;
    };
    let mut problem = |code, detail: String| {
        let detail = format!("blocks travel by TCP instead of RDMA: {detail}");
        let advice = "run `ultrakv doctor --rdma` on this node, and see docs/rdma.md";
        found.push(Finding::problem("rdma", code, detail, advice));
    };
    if let Some(reason) = report.problem {
        problem("rdma_unavailable", reason);
    }
    for device in report.devices {
        if let Some(reason) = device.problem {
            problem("rdma_memory", format!("{}: {reason}", device.name));
        }
    }
    let failed = report.links.iter().filter(|link| link.problem.is_some());
    if let Some(link) = failed.clone().next() {
        let [device, reason] =
            [&link.device, &link.problem].map(|it| it.as_deref().unwrap_or_default());
        let count = failed.count();
        let all = report.links.len();
        let peer = link.peer;
        let detail =
            format!("{count} of {all} links failed, such as {device} to node {peer}: {reason}");
        problem("rdma_link_failed", detail);
    }
}

fn upstreams(found: &mut Vec<Finding>, state: &AppState) {
    let mut add = |code, detail, advice| {
        found.push(Finding::problem("upstreams", code, detail, advice));
    };
    let targets = state.outbound.reports().into_iter();
    for target in targets.filter(|it| it.circuit != Circuit::Closed) {
        let cause = target.last_error.unwrap_or("no server responds");
        let detail = format!("calls to the target {} fail: {cause}", target.name);
        add(
            "target_down",
            detail,
            "check that server, and its entry in outbound.targets",
        );
    }
    if let Some(error) = &*state.database_error.borrow() {
        let detail = format!("usage and audit records are not written: {error}");
        add(
            "database_failing",
            detail,
            "check the server and database.url",
        );
    }
}

fn of_warning(check: &str, code: &str, warning: &Warning) -> Finding {
    let advice = warning.hint.as_deref().unwrap_or_default();
    Finding::problem(check, code, warning.message.clone(), advice)
}

fn caching(found: &mut Vec<Finding>, state: &AppState, stats: &StatsSnapshot) {
    if !state.settings.cache.enabled {
        let detail = "cache.enabled is false, so inference requests bypass the cache".to_owned();
        let advice =
            "set cache.enabled=true and restart; `ultrakv config show` says where it is set";
        found.push(Finding::problem(
            "caching",
            "cache_disabled",
            detail,
            advice,
        ));
    }
    // The cluster's checks cover quorum and slots, and a node that is stopping is not at fault.
    for check in stats.checks.iter().filter(|check| !check.ok) {
        if !check.entries_only && !stats.draining {
            let detail = format!("the check `{}` fails: {}", check.name, check.detail);
            let advice =
                "read this node's log; for `member`, check cluster.join and the certificates";
            found.push(Finding::problem(
                "caching",
                "node_not_ready",
                detail,
                advice,
            ));
        }
    }
    let cache = stats.cache();
    if cache.refused >= REFUSALS_MIN.max(cache.stored / 10) {
        let detail = format!(
            "{} requests were refused for lack of space, and {} blocks were stored",
            cache.refused, cache.stored
        );
        let advice = "raise the service's quota; for entries, raise cache.entry_bytes_max; for blocks, raise cache.bytes_max or \
                      cache.tokens_max, write smaller ones, or pin fewer";
        found.push(Finding::problem(
            "caching",
            "writes_refused",
            detail,
            advice,
        ));
    }
    let is_other =
        |warning: &&Warning| warning.code.starts_with("config.") && warning.code != BEYOND_MEMORY;
    let count = state.warnings.iter().filter(is_other).count();
    if count > 0 {
        let detail = format!("settings with a warning: {count}");
        let advice = "list them with `ultrakv health --ready`";
        found.push(Finding::notice(
            "caching",
            "settings_warnings",
            detail,
            advice,
        ));
    }
}

fn memory(found: &mut Vec<Finding>, state: &AppState, stats: &StatsSnapshot) {
    for warning in state
        .warnings
        .iter()
        .filter(|warning| warning.code == BEYOND_MEMORY)
    {
        found.push(of_warning("memory", "memory_beyond_limit", warning));
    }
    let usage = stats.cache().usage;
    let budget = state.cluster.cache().budget();
    let reached = |what: &str, used: u64, limit: u64| {
        let [used_text, limit_text] =
            [used, limit].map(|bytes| ByteSize(bytes).display().iec().to_string());
        (ratio(used, limit) >= FULL).then(|| format!("{what} {used_text} of {limit_text}"))
    };
    if let Some(detail) = reached("the cache uses", usage.bytes, budget.bytes_max) {
        let advice = "a cache fills its budget and then evicts; to use less, lower cache.bytes_max or run `ultrakv budget \
                      --bytes SIZE`; to fit more, use the strategy `compressed` or `quantized`";
        found.push(Finding::notice("memory", "memory_full", detail, advice));
    }
    if let Some(detail) = reached("pinned blocks use", usage.pin_bytes, budget.pin_bytes_max) {
        let advice = "pinned blocks are never evicted: unpin some, or raise cache.bytes_max";
        found.push(Finding::problem("memory", "memory_pinned", detail, advice));
    }
    if let Some(detail) = reached("entries use", usage.entry_bytes, budget.entry_bytes_max) {
        let advice = "cached responses make way for new entries, but kept entries do not: raise cache.entry_bytes_max if writes fail";
        found.push(Finding::notice(
            "memory",
            "memory_entries_full",
            detail,
            advice,
        ));
    }
}

/// Names the business services that have less than a quarter of their space left for new work.
async fn stored_work(state: &AppState) -> Option<Finding> {
    let settings = &state.settings;
    let deadline = state.clock.deadline(SHARDS_TIMEOUT);
    let budget = state.cluster.cache().budget().entry_bytes_max;
    let mut full = Vec::new();
    for (name, service) in &settings.services {
        if settings.service_doors.open && service.profile.is_some() {
            let quota = state
                .cluster
                .admin()
                .quota(name)
                .bytes_max
                .or(service.bytes_max);
            let limit = quota.map_or(budget, |it| {
                budget.min(it / state.cluster.admin().quota_parts())
            });
            let room = state
                .cluster
                .admin()
                .room_to_keep(name, limit / 4, deadline)
                .await
                .ok()?;
            full.extend((!room.is_enough).then_some(name.as_str()));
        }
    }
    let detail = format!(
        "less than a quarter of the space is left for new work of {}",
        full.join(", ")
    );
    let advice = "raise cache.entry_bytes_max or the service's quota, delete stored work, or set cache.work_retention";
    (!full.is_empty()).then(|| Finding::problem("memory", "work_store_full", detail, advice))
}

/// The path and the error of each block folder that is out of use.
fn failed_folders(stats: &StatsSnapshot) -> Vec<String> {
    let mut failed = Vec::new();
    for (path, report) in stats.disk.iter().flat_map(|disk| &disk.folders) {
        if report.status == DiskStatus::Failed {
            let error = report.last_error.as_deref().unwrap_or("not emptied yet");
            failed.push(format!("{path}: {error}"));
        }
    }
    failed
}

/// The write budget's use, once it has declined blocks or is half spent. It is a problem if it costs a tenth of the disks' hits.
fn write_budget(disk: &DiskReport) -> Option<Finding> {
    if disk.declined == 0 && disk.write_budget_left_bytes >= disk.write_budget_bytes / 2 {
        return None;
    }
    let detail = format!(
        "{} of the disks' {} a day are left; {} blocks were not written, and {} of them were computed again, beside {} disk hits",
        ByteSize(disk.write_budget_left_bytes),
        ByteSize(disk.write_budget_bytes),
        disk.declined,
        disk.declined_returns,
        disk.hits,
    );
    let advice = "raise persistence.write_bytes_per_day if the disks are rated for more, or add disks or memory";
    Some(Finding {
        is_problem: disk.declined_returns >= REFUSALS_MIN.max(disk.hits / 10),
        ..Finding::problem("disk", "disk_write_budget", detail, advice)
    })
}

fn duplicates(found: &mut Vec<Finding>, state: &AppState) {
    for (member, duplicate) in state.cluster.admin().duplicates() {
        let detail = format!(
            "a process at {} is refused, because it has the certificate of {member}, which answers at {}",
            duplicate.address, duplicate.original
        );
        let advice = "stop it, or it takes the member's place when that stops; a new member needs its own certificate and an empty data folder";
        found.push(Finding::problem("quorum", "member_there", detail, advice));
    }
}

fn disk(found: &mut Vec<Finding>, state: &AppState, stats: &StatsSnapshot) {
    let advice = "check the free space, the permissions and the device of persistence.path";
    let check = stats
        .checks
        .iter()
        .find(|check| check.name == "persistence");
    let failed = failed_folders(stats);
    if !failed.is_empty() {
        let detail = format!("block folders are out of use: {}", failed.join("; "));
        let advice = "check their free space, permissions and devices; restart the node after replacing or remounting a disk that it had open";
        found.push(Finding::problem(
            "disk",
            "disk_folder_failed",
            detail,
            advice,
        ));
    }
    if stats.persistence == "unhealthy"
        && let Some(check) = check
    {
        found.push(Finding::problem(
            "disk",
            "disk_failed",
            check.detail.clone(),
            advice,
        ));
    } else if let Some(disk) = &stats.disk
        && failed.is_empty()
        && disk.write_errors + disk.damaged > 0
    {
        let detail = format!(
            "failed writes: {}; damaged blocks: {}",
            disk.write_errors, disk.damaged
        );
        found.push(Finding::problem("disk", "disk_errors", detail, advice));
    }
    if let Some(disk) = &stats.disk
        && disk.dropped >= REFUSALS_MIN.max((disk.blocks + disk.evicted) / 10)
    {
        let detail = format!("{} evicted blocks did not reach the disk", disk.dropped);
        let advice = "use a faster device for persistence.path, or raise cache.bytes_max";
        found.push(Finding::problem("disk", "disk_too_slow", detail, advice));
    }
    found.extend(stats.disk.as_ref().and_then(write_budget));
    let settings = &state.settings;
    for (key, folder) in [
        ("node.data", settings.node.data.clone()),
        ("persistence.path", settings.persistence.path.clone()),
    ] {
        let space = folder.and_then(|folder| rustix::fs::statvfs(folder).ok());
        let free = space.map(|space| space.f_bavail.saturating_mul(space.f_frsize));
        if let Some(free) = free.filter(|free| *free < FREE_BYTES_MIN) {
            let detail = format!(
                "the file system of {key} has {} free",
                ByteSize(free).display().iec()
            );
            let advice = "free some space, lower persistence.bytes_max, or move the folder";
            found.push(Finding::problem("disk", "disk_space_low", detail, advice));
        }
    }
}
