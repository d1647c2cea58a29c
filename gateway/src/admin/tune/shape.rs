//! The request and response bodies of the tuning routes.

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use serde::{Deserialize, Deserializer, Serialize};
use ultrakv_actors::ShardReport;
use ultrakv_cache::Budget;
use ultrakv_config::{BlockEncoding, StrategyOptions};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use crate::state::AppState;

/// The service name in the request path.
pub(super) struct ServicePath(pub(super) String);

impl<S: Send + Sync> FromRequestParts<S> for ServicePath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        path.map(|Path(name)| Self(name)).map_err(|rejection| {
            Problem::bad_request("path_invalid", rejection.body_text()).param("name")
        })
    }
}

/// A service's new storage strategy. It replaces any earlier override; omitted options come from the strategy and the settings.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct StrategyBody {
    /// `lru`, `lfu`, `adaptive`, `compressed`, `quantized`, or `paged` if the node has small pages; null for the configured
    /// strategy.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(example = "quantized")]
    pub(super) strategy: Option<String>,
    /// Whether blocks are compressed losslessly, under any strategy. Alias: `use_compression`.
    #[serde(alias = "use_compression")]
    compress: Option<bool>,
    /// Whether blocks may be quantized within the service's error limit, under any strategy. Alias: `use_quantization`.
    #[serde(alias = "use_quantization")]
    quantize: Option<bool>,
    /// The minimum bits per value: 8 or 4.
    quantization_bits: Option<u32>,
    /// The target ratio of stored bytes to original bytes, from 0.01 to 1.
    compression_ratio: Option<f64>,
    /// The accepted relative error of the attention output, from 0 to 1.
    error_max: Option<f64>,
    /// Blocks to read ahead when a chain is read sequentially, up to 4 096. Alias: `prefetch_size`.
    #[serde(alias = "prefetch_size")]
    prefetch_blocks: Option<u32>,
}

impl StrategyBody {
    /// Parses the strategy's options, with the same bounds as in the settings.
    pub(super) fn options(&self) -> Result<StrategyOptions, Problem> {
        fn provided(key: &str, value: Option<impl ToString>) -> Option<(&str, String)> {
            Some((key, value?.to_string()))
        }
        let provided = [
            provided("compress", self.compress),
            provided("quantize", self.quantize),
            provided("quantization_bits", self.quantization_bits),
            provided("compression_ratio", self.compression_ratio),
            provided("error_max", self.error_max),
            provided("prefetch_blocks", self.prefetch_blocks),
        ];
        let invalid = |detail: String| Problem::bad_request("strategy_option_invalid", detail);
        let options = StrategyOptions::parse(provided.into_iter().flatten())
            .map_err(|wrong| invalid(format!("{}: {}", wrong.key, wrong.reason)))?;
        if self.strategy.is_none() && !options.is_empty() {
            return Err(invalid(
                "options cannot be given when the strategy is null".to_owned(),
            ));
        }
        Ok(options)
    }
}

/// How a service's blocks are stored.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StrategyAnswer)]
pub(super) struct StrategyResponse {
    /// The name of the service whose storage strategy is reported.
    service: String,
    /// The service's strategy: the override, or else this node's setting for the service, or else the node's default.
    #[schema(example = "quantized")]
    strategy: String,
    /// Whether the strategy was set through the API rather than in the settings.
    is_ordered: bool,
    /// How new blocks are stored: `raw`; encoded at once, `exact` or `lossy`; or `late`, which is raw until memory is short.
    #[schema(example = "lossy")]
    stored: &'static str,
    /// The coarsest codec that blocks may be stored with; null if they stay raw.
    #[schema(example = "int8")]
    coarsest: Option<&'static str>,
    /// The accepted relative error of the attention output.
    #[schema(example = 0.02)]
    error_max: f64,
    /// The most blocks to read ahead when a chain is read sequentially; 0 if this node has read-ahead disabled.
    #[schema(example = 16)]
    prefetch_blocks: u32,
}

impl StrategyResponse {
    pub(super) fn of(state: &AppState, service: String) -> Self {
        let settings = &state.settings;
        let own = settings.services.get(&service).and_then(|it| it.strategy);
        let configured = own.unwrap_or(settings.cache.strategy).name();
        let runtime_strategy = state.cluster.admin().strategy(&service);
        let storage = state.cluster.services().storage(&service);
        let (stored, coarsest, error_ppm) = match storage.map(|it| it.encoding()) {
            None | Some(BlockEncoding::Raw) => ("raw", None, 0),
            Some(BlockEncoding::Exact { coarsest }) => ("exact", Some(coarsest.name()), 0),
            Some(BlockEncoding::Late {
                error_ppm,
                coarsest,
            }) => ("late", Some(coarsest.name()), error_ppm),
            Some(BlockEncoding::Lossy {
                error_ppm,
                coarsest,
            }) => ("lossy", Some(coarsest.name()), error_ppm),
        };
        Self {
            service,
            is_ordered: runtime_strategy.is_some(),
            strategy: runtime_strategy.unwrap_or_else(|| configured.to_owned()),
            stored,
            coarsest,
            error_max: f64::from(error_ppm) / 1e6,
            prefetch_blocks: storage.map_or(0, |it| it.prefetch_blocks()),
        }
    }
}

/// The node limits to change.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BudgetBody {
    /// The node's new budget in bytes, for blocks and entries together.
    #[serde(default)]
    #[schema(example = 1_073_741_824)]
    bytes: Option<u64>,
    /// The node's new budget in tokens of cached blocks; null to limit only bytes.
    #[serde(default, deserialize_with = "given")]
    #[schema(value_type = Option<u64>)]
    tokens: Option<Option<u64>>,
    /// The part of the node's byte budget that entries may take.
    #[serde(default)]
    entry_bytes: Option<u64>,
}

/// Deserializes a field that is present, so that null differs from an omitted field.
fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u64>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

impl BudgetBody {
    /// Returns `budget` with the requested changes applied.
    pub(super) fn change(&self, budget: Budget) -> Budget {
        let bytes_max = self.bytes.unwrap_or(budget.bytes_max);
        let share = u128::from(budget.entry_bytes_max) * u128::from(bytes_max);
        let share = share / u128::from(budget.bytes_max.max(1));
        let entry_bytes_max = u64::try_from(share).unwrap_or(u64::MAX);
        Budget {
            bytes_max,
            tokens_max: self.tokens.unwrap_or(budget.tokens_max),
            entry_bytes_max: self.entry_bytes.unwrap_or(entry_bytes_max),
            ..budget
        }
    }
}

/// The limits of a node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BudgetAnswer)]
pub(super) struct BudgetResponse {
    /// The node's budget in bytes, for blocks and entries together.
    bytes: u64,
    /// The node's budget in tokens of cached blocks; null if only bytes are limited.
    tokens: Option<u64>,
    /// The part of the node's byte budget that entries may take.
    entry_bytes: u64,
    /// Whether every shard is within its share. If not, the excess is leased, and is evicted when its readers release it.
    is_settled: bool,
    /// Each shard's limits and usage.
    shards: Vec<ShardBudgetResponse>,
}

/// A shard's share of the limits, and its usage.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ShardBudgetAnswer)]
struct ShardBudgetResponse {
    /// The shard's index.
    shard: usize,
    /// The bytes of memory that the shard uses.
    used_bytes: u64,
    /// The bytes that the shard may use now.
    limit_bytes: u64,
    /// Bytes that hard pins take.
    pinned_bytes: u64,
    /// The number of tokens in the shard's blocks.
    used_tokens: u64,
}

impl BudgetResponse {
    pub(super) fn new(budget: &Budget, shards: &[ShardReport]) -> Self {
        let limits: u64 = shards.iter().map(|shard| shard.budget.bytes_max).sum();
        let shards = shards.iter().map(|shard| ShardBudgetResponse {
            shard: shard.shard,
            used_bytes: shard.usage.bytes,
            limit_bytes: shard.budget.bytes_max,
            pinned_bytes: shard.usage.pin_bytes,
            used_tokens: shard.usage.tokens,
        });
        Self {
            bytes: budget.bytes_max,
            tokens: budget.tokens_max,
            entry_bytes: budget.entry_bytes_max,
            is_settled: limits == budget.bytes_max,
            shards: shards.collect(),
        }
    }
}

/// The eviction policy to switch to.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PolicyBody {
    /// The policy's name.
    #[schema(example = "adaptive")]
    pub(super) policy: String,
}

/// The active eviction policy.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct PolicyChanged {
    /// The policy's name.
    #[schema(example = "adaptive")]
    pub(super) policy: &'static str,
    /// Blocks that were handed to the new policy.
    pub(super) blocks: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_limits_are_unchanged_and_entries_keep_their_share() {
        let before = Budget {
            tokens_max: Some(100),
            ..Budget::of_bytes(1_000)
        };
        let check = |body: &str, expected: (u64, Option<u64>, u64)| {
            let body: BudgetBody = serde_json::from_str(body).unwrap();
            let after = body.change(before);
            let found = (after.bytes_max, after.tokens_max, after.entry_bytes_max);
            assert_eq!(found, expected);
        };
        check("{}", (1_000, Some(100), 250));
        check(r#"{"bytes": 500}"#, (500, Some(100), 125));
        check(r#"{"tokens": null}"#, (1_000, None, 250));
        check(r#"{"tokens": 7, "entry_bytes": 1}"#, (1_000, Some(7), 1));
        assert!(serde_json::from_str::<StrategyBody>("{}").is_err());
    }
}
