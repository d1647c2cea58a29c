//! `REPORT`: an engine describes itself, says what it has loaded and computed, and learns which users were erased.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::json;
use ultrakv_cluster::prompt::{EngineCursor, EngineReport};
use ultrakv_cluster::{ClusterHandle, ModelSavings};
use ultrakv_gateway_core::extract::parse_json;
use ultrakv_gateway_core::problem::Problem;

use super::session::to_json;

/// The body of `REPORT`. Unknown fields are ignored, so that a later client can send more.
#[derive(Deserialize)]
struct Report {
    engine: EngineReport,
    #[serde(default)]
    counts: Vec<Counts>,
    /// How far the engine has applied the erasures.
    cursor: Option<EngineCursor>,
    /// The time since it got that cursor, or else since it started.
    #[serde(default)]
    age_ms: u64,
}

/// What an engine has done for one service since its last report.
#[derive(Deserialize)]
struct Counts {
    /// The start of the requests' `cache_salt`, which names their service if the gateway made it.
    salt_prefix: String,
    loaded: u64,
    computed: u64,
    saved_gpu_seconds: f64,
}

impl Report {
    fn parse(body: &[u8]) -> Result<Self, Problem> {
        let mut report: Self = parse_json(body).map_err(|problem| invalid(problem.detail()))?;
        report.engine = report.engine.shortened();
        if report.engine.id.is_empty() {
            return Err(invalid("engine.id is empty"));
        }
        let mut seconds = report.counts.iter().map(|it| it.saved_gpu_seconds);
        if seconds.any(|it| Duration::try_from_secs_f64(it).is_err()) {
            return Err(invalid("saved_gpu_seconds is negative, or too large"));
        }
        Ok(report)
    }
}

/// Handles the report of an engine that has a token of `service`.
pub(super) async fn handle(
    cluster: &ClusterHandle,
    service: &str,
    body: &[u8],
) -> Result<Vec<u8>, Problem> {
    let report = Report::parse(body)?;
    for counts in report.counts {
        let tenant = cluster.services().tenant(&counts.salt_prefix);
        cluster.admin().count_savings(&ModelSavings {
            service: tenant.map_or_else(|| service.to_owned(), |it| it.service),
            model: report.engine.model.clone(),
            hit_tokens: counts.loaded,
            missed_tokens: counts.computed,
            saved_gpu_seconds: counts.saved_gpu_seconds,
        });
    }
    let takes_erasures = report.engine.erases && !report.engine.has_stopped;
    let cursor = report.cursor.as_ref();
    let prompts = cluster.prompts();
    prompts.record_engine(service, report.engine, cursor);
    if !takes_erasures {
        return Ok(to_json(&json!({"cursor": null, "erased": []})));
    }
    let erased = prompts.await_erasures(service, cursor, report.age_ms).await;
    let users = erased.salts.as_ref();
    let users = users.map(|salts| Vec::from_iter(salts.iter().map(|salt| user_digest(salt))));
    Ok(to_json(&json!({"cursor": erased.cursor, "erased": users})))
}

/// The first 8 bytes of the salt's SHA-256, in hexadecimal.
fn user_digest(salt: &str) -> String {
    let hash = digest(&SHA256, salt.as_bytes());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    format!("{:016x}", u64::from_be_bytes(first))
}

fn invalid(detail: &str) -> Problem {
    Problem::bad_request("report_invalid", detail)
}
