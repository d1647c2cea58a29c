//! `INFO`: this node's statistics for the caller's service.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use ultrakv_cluster::entry::EntrySlots;

use super::server::REDIS_VERSION;
use super::service::Service;
use super::{Reply, Scope, Shared, command};
use crate::store::{DATABASES, SCRIPTS};

/// The timeout for counting keys: a health check must not wait for an unreachable node.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) async fn run(shared: &Shared, scope: &Scope<'_>, arguments: &[Bytes]) -> Reply {
    let is_requested = |title: &str| selects(arguments, title);
    let service = scope.service;
    let version = env!("CARGO_PKG_VERSION");
    let port = shared.port;
    let process = std::process::id();
    let seconds = shared.uptime.elapsed().as_secs();
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_git_sha1:00000000\r\nserver_name:ultrakv\r\nultrakv_version:{version}\r\n\
         redis_mode:standalone\r\narch_bits:{}\r\nprocess_id:{process}\r\ntcp_port:{port}\r\n\
         uptime_in_seconds:{seconds}\r\nuptime_in_days:{}\r\n",
        usize::BITS,
        seconds / 86_400
    );
    let logouts = service.logouts.get();
    let logins = service.logins.get();
    let clients = format!(
        "connected_clients:{}\r\nblocked_clients:0\r\n",
        logins.saturating_sub(logouts)
    );
    let [commands, hits, misses] =
        [&service.commands, &service.hits, &service.misses].map(|it| it.get());
    let [mut memory, keyspace, removed] = if ["memory", "keyspace", "stats"]
        .into_iter()
        .any(is_requested)
    {
        counts(scope).await.unwrap_or_default()
    } else {
        Default::default()
    };
    let stats = format!(
        "total_connections_received:{logins}\r\ntotal_commands_processed:{commands}\r\n{removed}keyspace_hits:{hits}\r\n\
         keyspace_misses:{misses}\r\n"
    );
    let bytes_max = shared.state.settings.cache.entry_bytes_max;
    let policy = scope.policy.name();
    let _ = write!(
        memory,
        "maxmemory:{bytes_max}\r\nmaxmemory_human:{}\r\nmaxmemory_policy:{policy}\r\n",
        human(bytes_max)
    );
    let cluster = format!(
        "cluster_enabled:{}\r\n",
        u8::from(is_cluster(scope, arguments))
    );
    let sections = [
        ("Server", server.as_str()),
        ("Clients", &clients),
        ("Memory", &memory),
        ("Persistence", "loading:0\r\n"),
        ("Stats", &stats),
        (
            "Replication",
            "role:master\r\nconnected_slaves:0\r\nmaster_repl_offset:0\r\n",
        ),
        ("CPU", &cpu()),
        ("Commandstats", &command_stats(service)),
        ("Cluster", &cluster),
        ("Keyspace", &keyspace),
    ];
    let requested = sections
        .into_iter()
        .filter(|(title, _)| is_requested(title));
    let texts = Vec::from_iter(requested.map(|(title, fields)| format!("# {title}\r\n{fields}")));
    Reply::Verbatim(texts.join("\r\n"))
}

/// Whether the arguments of `INFO` select a section.
fn selects(arguments: &[Bytes], title: &str) -> bool {
    let is_default = title != "Commandstats";
    let is_named = |name: &str| {
        arguments
            .iter()
            .any(|it| it.eq_ignore_ascii_case(name.as_bytes()))
    };
    ["all", "everything", title].into_iter().any(is_named)
        || is_default && (arguments.is_empty() || is_named("default"))
}

/// Whether `INFO` reports cluster mode. Older cluster clients refuse a node whose full `INFO` denies it. But LangChain requests the
/// `cluster` section alone, and would switch to a cluster client, which has only database 0 and no `MGET` across slots.
fn is_cluster(scope: &Scope<'_>, arguments: &[Bytes]) -> bool {
    let is_probe = matches!(arguments, [section] if section.eq_ignore_ascii_case(b"cluster"));
    scope.slots == EntrySlots::Own || (scope.database == 0 && !is_probe)
}

/// The CPU time of the whole process.
fn cpu() -> String {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The fields 14 and 15, counted from after the program's name, in hundredths of a second.
    let fields = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(11);
    let line = |(name, ticks): (&str, &str)| {
        let ticks: u64 = ticks.parse().ok()?;
        Some(format!(
            "used_cpu_{name}:{}.{:02}\r\n",
            ticks / 100,
            ticks % 100
        ))
    };
    ["user", "sys"]
        .into_iter()
        .zip(fields)
        .filter_map(line)
        .collect()
}

fn command_stats(service: &Service) -> String {
    let mut lines = String::new();
    for (command, [calls, rejected]) in command::all().zip(&service.calls) {
        let name = command.name;
        let calls = calls.get();
        let rejected = rejected.get();
        if calls + rejected > 0 {
            let _ = write!(
                lines,
                "cmdstat_{name}:calls={calls},rejected_calls={rejected}\r\n"
            );
        }
    }
    lines
}

/// The lines of `INFO` on used memory, on keys and on removed keys; none while some slots cannot be counted.
async fn counts(scope: &Scope<'_>) -> Option<[String; 3]> {
    let domains: Result<Vec<_>, _> = (0..DATABASES)
        .chain([SCRIPTS])
        .map(|it| scope.store().domain(it))
        .collect();
    let domains = domains.ok()?;
    let deadline = scope.state.clock.deadline(COUNT_TIMEOUT);
    let counts = scope
        .service
        .entries
        .count(&domains, scope.slots, deadline)
        .await
        .ok()?;
    let ((scripts, _), databases) = counts.domains.split_last()?;
    let used = databases
        .iter()
        .enumerate()
        .filter(|(_, count)| count.0 > 0);
    let lines = used
        .map(|(index, (keys, expiring))| format!("db{index}:keys={keys},expires={expiring}\r\n"));
    let memory = format!(
        "used_memory:{}\r\nused_memory_human:{}\r\nnumber_of_cached_scripts:{scripts}\r\n",
        counts.bytes,
        human(counts.bytes)
    );
    let removed = counts.removed.iter().take(databases.len());
    let (evicted, expired) = removed.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    let removed = format!("expired_keys:{expired}\r\nevicted_keys:{evicted}\r\n");
    Some([memory, lines.collect(), removed])
}

fn human(bytes: u64) -> String {
    let mut units = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter();
    let Some((shift, unit)) = units.find(|(shift, _)| bytes >> shift > 0) else {
        return format!("{bytes}B");
    };
    let hundredths = (u128::from(bytes) * 100) >> shift;
    format!("{}.{:02}{unit}", hundredths / 100, hundredths % 100)
}
