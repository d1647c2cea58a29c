//! The actions `figures` (a service's cache statistics) and `clear` (empties its cache).

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::stats::{StatsSnapshot, ratio};

use super::{Action, ActionSignature, Call, Reply};
use crate::clear::{ClearScope, clear};

/// The `figures` action: the service's statistics on this node, and the node's memory use.
pub(super) struct ServiceStats;

/// The `clear` action: empties the service's cache.
pub(super) struct Clear;

#[derive(Deserialize)]
struct ClearParameters {
    #[serde(default)]
    scope: ClearScope,
}

impl Action for ServiceStats {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &[],
            result_fields: &[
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
            let snapshot = StatsSnapshot::gather(&call.state.stats).await;
            let succeeded = stats.requests.saturating_sub(stats.errors);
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
                "hit_rate": ratio(stats.response_hits + stats.prefix_hits, succeeded),
                "tokens_reused": stats.tokens_reused,
                "tokens_computed": stats.tokens_computed,
                "tokens_generated": stats.tokens_generated,
                "cache_bytes": snapshot.cache().usage.bytes,
                "cache_bytes_max": snapshot.bytes_max,
                "memory_usage": snapshot.memory_ratio(),
                "uptime_seconds": snapshot.uptime_seconds,
            })))
        }
        .boxed()
    }
}

impl Action for Clear {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["scope"],
            result_fields: &[
                "blocks",
                "entries",
                "scope",
                "deleted_work",
                "pending_nodes",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let ClearParameters { scope } = call.parameters()?;
            let state = &call.state;
            ultrakv_gateway_core::edge::audit_this();
            let cleared = clear(
                &state.tasks,
                &state.settings,
                &call.caller.service,
                scope,
                call.deadline,
            )
            .await?;
            Ok(Reply::Data(json!(cleared)))
        }
        .boxed()
    }
}
