//! The checks of the engines: those that are refused, silent or on a slow path, and those that save little.

use ultrakv_cluster::prompt::{EngineState, EngineStatus, SILENT_MS};

use crate::overview::{Finding, NodeOverview, Overview, ServerReport};
use crate::state::AppState;

const CHECK: &str = "engines";
/// A finding names this many engines, and counts the rest.
const NAMES_MAX: usize = 8;

/// A finding's text about some engines; `None` if there are none.
fn detail(what: &str, engines: impl Iterator<Item = String>) -> Option<String> {
    let engines = Vec::from_iter(engines);
    let named = engines.chunks(NAMES_MAX).next()?;
    Some(match engines.len() - named.len() {
        0 => format!("{what}: {}", named.join("; ")),
        more => format!("{what}: {}; and {more} more", named.join("; ")),
    })
}

/// The engines that this node refuses.
pub(super) fn refused(state: &AppState) -> Option<Finding> {
    let engines = state.cluster.prompts().refused_engines().into_iter();
    let engines = engines.map(|it| format!("{} at {} ({})", it.name, it.address, it.code));
    let detail = detail("engines whose token is refused", engines)?;
    let advice = "give the connector a valid token in token_file, with the scope SERVICE:write";
    Some(Finding::problem(CHECK, "engine_refused", detail, advice))
}

/// Checks the engines of the whole cluster.
pub(super) fn findings(overview: &Overview) -> Vec<Finding> {
    let in_state = |state| overview.engines.iter().filter(move |it| it.state == state);
    let mut found = Vec::from_iter(unreported(overview));

    let saving_little = in_state(EngineState::Up).filter(|it| it.saves_little);
    let names = saving_little.map(|it| it.report.name.clone());
    if let Some(detail) = detail("engines that save little of what they compute", names) {
        let advice = "the engine's log says why, and so do vLLM's metrics vllm:ultrakv_save*; check the service's quota too";
        found.push(Finding::problem(
            CHECK,
            "engine_saves_little",
            detail,
            advice,
        ));
    }

    let silence =
        |it: &EngineStatus| format!("{} for {} s", it.report.name, it.last_seen_ms / 1_000);
    let silent = in_state(EngineState::Silent).map(silence);
    if let Some(detail) = detail("engines that no longer report", silent) {
        let advice = "if one still runs, check that it reaches a node; one that was killed is forgotten after an hour";
        found.push(Finding::notice(CHECK, "engine_silent", detail, advice));
    }

    let path = |it: &EngineStatus| {
        Some(format!(
            "{} ({})",
            it.report.name,
            it.report.slow_path.as_ref()?
        ))
    };
    let slow = in_state(EngineState::Up).filter_map(path);
    if let Some(detail) = detail("engines on a slow path", slow) {
        let advice =
            "run a node on the engine's machine, and for GPUs set gpu.shared; see docs/vllm.md";
        found.push(Finding::notice(CHECK, "engine_slow_path", detail, advice));
    }
    found
}

/// The gateway's servers that have the connector and take requests, although none of their engines reports.
fn unreported(overview: &Overview) -> Option<Finding> {
    let knows_engines = |node: &NodeOverview| match &node.stats {
        Some(stats) => stats.uptime_ms >= SILENT_MS,
        None => node.state == "down",
    };
    if !overview.nodes.iter().all(knows_engines) {
        return None;
    }
    let is_unreported = |server: &&ServerReport| {
        let is_its_own = |it: &EngineStatus| {
            it.state == EngineState::Up && it.report.server_id == server.server_id
        };
        server.state == "up"
            && server.server_id.is_some()
            && !overview.engines.iter().any(is_its_own)
    };
    let servers = overview.servers.iter().filter(is_unreported);
    let names = servers.map(|server| server.name.clone());
    let detail = detail("servers whose connector does not report", names)?;
    let advice = "check the connector's url, token and ca; the server's log says what fails";
    Some(Finding::problem(CHECK, "engine_unreported", detail, advice))
}
