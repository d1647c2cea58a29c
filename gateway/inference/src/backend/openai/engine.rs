//! What vLLM and SGLang tell about themselves beyond the `OpenAI` API: their data-parallel ranks, their role, and their progress.

use std::collections::BTreeMap;

use axum::http::{HeaderName, StatusCode};
use ultrakv_gateway_core::outbound::Target;

use super::wire::object;

/// The request header with which both engines let a router choose the rank.
pub(super) const RANK_HEADER: HeaderName = HeaderName::from_static("x-data-parallel-rank");
const RANKS_MAX: usize = 256;

/// A server's part in SGLang's disaggregation, in which neither half can serve a request alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Half {
    Prefill { bootstrap_port: u16 },
    Decode,
}

/// How the engine behind one port is set up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Engine {
    /// The data-parallel ranks. Each has its own cache and queue.
    pub(super) ranks: usize,
    pub(super) half: Option<Half>,
}

impl Default for Engine {
    fn default() -> Self {
        Self {
            ranks: 1,
            half: None,
        }
    }
}

impl Engine {
    /// Asks a server whose models have this `owned_by`. `None` is a failure that may pass.
    pub(super) async fn read(target: &Target, owner: &str) -> Option<Self> {
        let mut engine = Self::default();
        match owner {
            "vllm" => engine.ranks = generated_tokens(target).await?.len(),
            "sglang" => {
                let info = object(&get(target, "/server_info").await?).unwrap_or_default();
                let number = |name: &str| u16::try_from(info.get(name)?.as_u64()?).ok();
                let size = |name| number(name).map_or(1, usize::from);
                engine.ranks = size("dp_size").saturating_mul(size("attn_dp_size"));
                engine.half = match info.get("disaggregation_mode").and_then(|it| it.as_str()) {
                    Some("prefill") => Some(Half::Prefill {
                        bootstrap_port: number("disaggregation_bootstrap_port")?,
                    }),
                    Some("decode") => Some(Half::Decode),
                    _ => None,
                };
            }
            _ => {}
        }
        if !(1..=RANKS_MAX).contains(&engine.ranks) {
            engine.ranks = 1;
        }
        Some(engine)
    }
}

async fn get(target: &Target, path: &str) -> Option<Vec<u8>> {
    let (status, body) = target.peek_with_status(path).await?;
    (!status.is_server_error()).then_some(body)
}

/// The tokens that each rank of a vLLM has generated. Other servers have none.
pub(super) async fn generated_tokens(target: &Target) -> Option<Vec<f64>> {
    let metrics = get(target, "/metrics").await?;
    let sample = |line: &str| {
        let (labels, value) = line
            .strip_prefix("vllm:generation_tokens_total{")?
            .rsplit_once('}')?;
        let rank = labels
            .split(',')
            .find_map(|it| it.strip_prefix("engine="))
            .unwrap_or("0");
        Some((
            rank.trim_matches('"').parse().ok()?,
            value.trim().parse().ok()?,
        ))
    };
    let by_rank: BTreeMap<usize, f64> = String::from_utf8_lossy(&metrics)
        .lines()
        .filter_map(sample)
        .collect();
    Some(by_rank.into_values().collect())
}

/// Whether the engine says that its scheduler runs. This check does not wait in the queue of requests.
pub(super) async fn is_running(target: &Target) -> bool {
    // A body comes from a server that responds to every path.
    let response = target.peek_with_status("/health_generate").await;
    response.is_some_and(|(status, body)| status == StatusCode::OK && body.is_empty())
}
