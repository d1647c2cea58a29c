//! What vLLM and SGLang tell about themselves beyond the `OpenAI` API: their data-parallel ranks, their cache's size, their role, and their progress.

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
    /// The tokens that one rank's prefix cache holds in GPU memory.
    pub(super) cache_tokens: Option<u64>,
    pub(super) half: Option<Half>,
    /// The id that its connector gives in its metrics and in its reports.
    pub(super) server_id: Option<u64>,
}

impl Default for Engine {
    fn default() -> Self {
        Self {
            ranks: 1,
            cache_tokens: None,
            half: None,
            server_id: None,
        }
    }
}

impl Engine {
    /// Whether a server whose models have this `owned_by` may be unable to serve a request alone.
    pub(super) fn may_be_half(owner: &str) -> bool {
        owner == "sglang"
    }

    /// Asks a server whose models have this `owned_by`. `None` is a failure that may pass.
    pub(super) async fn read(target: &Target, owner: &str) -> Option<Self> {
        let mut engine = Self::default();
        match owner {
            "vllm" => {
                let metrics = metrics(target).await?;
                engine.ranks = generated_by_rank(&metrics).len();
                engine.cache_tokens = cache_tokens(&metrics);
                engine.server_id = server_id(&metrics);
            }
            "sglang" => {
                let (status, body) = target.peek_with_status("/server_info").await?;
                // A release without this route has no roles. Any other error says nothing.
                if !status.is_success() && status != StatusCode::NOT_FOUND {
                    return None;
                }
                let info = object(&body).unwrap_or_default();
                let number = |name: &str| u16::try_from(info.get(name)?.as_u64()?).ok();
                let size = |name| number(name).map_or(1, usize::from);
                engine.ranks = size("dp_size").saturating_mul(size("attn_dp_size"));
                engine.cache_tokens = info.get("max_total_num_tokens").and_then(|it| it.as_u64());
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

async fn metrics(target: &Target) -> Option<String> {
    let (status, body) = target.peek_with_status("/metrics").await?;
    (!status.is_server_error()).then(|| String::from_utf8_lossy(&body).into_owned())
}

/// The labels and the value of each sample of a metric.
fn samples<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let sample = move |line: &'a str| line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once('}');
    metrics.lines().filter_map(sample)
}

fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let value = |pair: &'a str| pair.strip_prefix(name)?.strip_prefix('=');
    Some(labels.split(',').find_map(value)?.trim_matches('"'))
}

fn cache_tokens(metrics: &str) -> Option<u64> {
    let (labels, _) = samples(metrics, "vllm:cache_config_info").next()?;
    if label(labels, "enable_prefix_caching") == Some("False") {
        return Some(0);
    }
    label(labels, "kv_cache_size_tokens")?.parse().ok()
}

fn server_id(metrics: &str) -> Option<u64> {
    let (labels, _) = samples(metrics, "vllm:ultrakv_server_info").next()?;
    u64::from_str_radix(label(labels, "server_id")?, 16).ok()
}

/// The tokens that each rank of a vLLM has generated. Other servers have none.
pub(super) async fn generated_tokens(target: &Target) -> Option<Vec<f64>> {
    Some(generated_by_rank(&metrics(target).await?))
}

fn generated_by_rank(metrics: &str) -> Vec<f64> {
    let parse = |(labels, value): (&str, &str)| {
        let rank = label(labels, "engine").unwrap_or("0");
        Some((rank.parse().ok()?, value.trim().parse().ok()?))
    };
    let by_rank: BTreeMap<usize, f64> = samples(metrics, "vllm:generation_tokens_total")
        .filter_map(parse)
        .collect();
    by_rank.into_values().collect()
}

/// Whether the engine says that its scheduler runs. This check does not wait in the queue of requests.
pub(super) async fn is_running(target: &Target) -> bool {
    // A body comes from a server that responds to every path.
    let response = target.peek_with_status("/health_generate").await;
    response.is_some_and(|(status, body)| status == StatusCode::OK && body.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_cache_is_read_from_the_labels_that_vllm_gives() {
        let size = |labels: &str| {
            cache_tokens(&format!(
                "# TYPE vllm:cache_config_info gauge\nvllm:cache_config_info{{block_size=\"16\",{labels},skip=\"[1, 2]\"}} 1.0\n"
            ))
        };
        assert_eq!(
            size(r#"enable_prefix_caching="True",kv_cache_size_tokens="4096""#),
            Some(4_096)
        );
        assert_eq!(
            size(r#"enable_prefix_caching="False",kv_cache_size_tokens="4096""#),
            Some(0)
        );
        assert_eq!(size(r#"kv_cache_size_tokens="None""#), None);
    }
}
