//! The actions `figures` (a service's cache statistics) and `clear` (empties its cache).

use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::stats::{Figures, ratio};

use super::{Action, ActionSignature, Call, Reply};

/// The `figures` action: the service's statistics on this node, and the node's memory use.
pub(super) struct ServiceStats;

/// Lets nothing that the service cached be found again.
pub(super) struct Clear;

impl Action for ServiceStats {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &[],
            tells: &[
                "requests",
                "refused",
                "failed",
                "in_progress",
                "mean_seconds",
                "routes",
                "generations",
                "generation_errors",
                "response_hits",
                "prefix_hits",
                "hit_rate",
                "tokens_reused",
                "tokens_computed",
                "tokens_generated",
                "cache_bytes",
                "cache_bytes_max",
                "memory_usage",
                "uptime_seconds",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let services = call.state.processor.services();
            let service = &call.caller.service;
            let stats = services.stats(service).await.ok_or_else(|| {
                Problem::unavailable(
                    "service_silent",
                    "the service's actor did not respond in time",
                )
            })?;
            let figures = Figures::gather(&call.state.stats).await;
            let answered = stats.requests.saturating_sub(stats.errors);
            Ok(Reply::Data(json!({
                "requests": stats.asked,
                "refused": stats.refused,
                "failed": stats.failed,
                "in_progress": services.in_progress(service),
                "mean_seconds": stats.mean_seconds(),
                "routes": stats.routes,
                "generations": stats.requests,
                "generation_errors": stats.errors,
                "response_hits": stats.response_hits,
                "prefix_hits": stats.prefix_hits,
                "hit_rate": ratio(stats.response_hits + stats.prefix_hits, answered),
                "tokens_reused": stats.tokens_reused,
                "tokens_computed": stats.tokens_computed,
                "tokens_generated": stats.tokens_generated,
                "cache_bytes": figures.cache().usage.bytes,
                "cache_bytes_max": figures.bytes_max,
                "memory_usage": figures.memory_ratio(),
                "uptime_seconds": figures.uptime_seconds,
            })))
        }
        .boxed()
    }
}

impl Action for Clear {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &[],
            tells: &["blocks", "entries"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let cluster = &call.state.cluster;
            ultrakv_gateway_core::edge::audit_this();
            let report = cluster.purge(&call.caller.service, call.deadline).await?;
            let told: Value = json!({"blocks": report.blocks, "entries": report.entries});
            Ok(Reply::Data(told))
        }
        .boxed()
    }
}
