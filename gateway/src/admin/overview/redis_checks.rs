//! The check for Redis commands that clients were refused.

use ultrakv_actors::clock::Now;
use ultrakv_gateway_kv::RefusedCommand;

use crate::overview::Finding;
use crate::state::AppState;

/// How long a refused command of a broker is a problem. It is a notice after that.
const PROBLEM_MS: u64 = 3_600_000;

/// The beginnings of the commands for blocking reads, streams and channels. A queue that lacks them accepts jobs that no worker gets.
const BROKER_PREFIXES: [&str; 10] = [
    "BL",
    "BRPOP",
    "BZ",
    "X",
    "PUBLISH",
    "PUBSUB",
    "SPUBLISH",
    "SUBSCRIBE",
    "PSUBSCRIBE",
    "SSUBSCRIBE",
];

/// A command that clients try on each connection, and do without.
const OPTIONAL: &str = "CLIENT MAINT_NOTIFICATIONS";

/// One finding for each service whose clients were refused.
pub(super) fn findings(state: &AppState) -> Vec<Finding> {
    let mut refused = state.refused_commands.list();
    refused.retain(|command| command.name != OPTIONAL);
    let now = state.clock.now();
    let by_service = refused.chunk_by(|one, other| one.service == other.service);
    by_service
        .filter_map(|commands| of_service(commands, now))
        .collect()
}

fn of_service(commands: &[RefusedCommand], now: Now) -> Option<Finding> {
    const CODE: &str = "redis_commands_refused";
    let service = &commands.first()?.service;
    let counts = Vec::from_iter(
        commands
            .iter()
            .map(|command| format!("{} ({})", command.name, command.count)),
    );
    let detail = format!(
        "Redis clients of the service {service} sent commands that are not supported: {}",
        counts.join(", ")
    );
    let is_recent = |command: &&RefusedCommand| now.since_ms(command.last) < PROBLEM_MS;
    if commands.iter().filter(is_recent).any(is_for_a_broker) {
        let advice = "jobs or messages may never be delivered; keep Celery, RQ and channels on a message broker, or use arq; see docs/redis.md";
        return Some(Finding::problem("redis", CODE, detail, advice));
    }
    let advice =
        "check that these clients work without them; docs/redis.md lists the absent commands";
    Some(Finding::notice("redis", CODE, detail, advice))
}

fn is_for_a_broker(command: &RefusedCommand) -> bool {
    BROKER_PREFIXES
        .iter()
        .any(|prefix| command.name.starts_with(prefix))
}
