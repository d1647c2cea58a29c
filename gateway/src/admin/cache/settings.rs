//! The cache settings in effect for one service, under the names of the `kv_cache` section, so that a client can compare them
//! with its own.

use serde::Serialize;
use ultrakv_config::{BlockEncoding, CodecLevel};
use utoipa::ToSchema;

use crate::state::AppState;

/// The cache settings in effect for the calling service on this node, including changes made at run time.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SettingsAnswer)]
pub(super) struct SettingsResponse {
    /// The calling service.
    service: String,
    /// Whether the cache is used.
    enabled: bool,
    /// The cache's budget in tokens, if it has one.
    max_tokens: Option<u64>,
    /// The cache's memory budget in MiB.
    max_memory_mb: u64,
    /// Tokens per block.
    block_size: u32,
    /// The eviction and storage strategy.
    cache_strategy: String,
    /// Whether blocks are made smaller when they are stored, with or without loss.
    use_compression: bool,
    /// The configured ratio of stored to original bytes; null if there is none, or if the strategy was set at run time.
    compression_ratio: Option<f64>,
    /// Whether blocks may be quantized.
    use_quantization: bool,
    /// The fewest bits per value, if quantization ends at 8 or 4.
    quantization_bits: Option<u32>,
    /// Whether blocks are fetched before they are requested.
    enable_prefetch: bool,
    /// The most blocks to read ahead.
    prefetch_size: u32,
    /// Whether the node has a disk tier.
    enable_persistence: bool,
}

impl SettingsResponse {
    pub(super) fn of(state: &AppState, service: &str) -> Self {
        let cache = &state.settings.cache;
        let own = state.settings.services.get(service);
        let configured = own.and_then(|own| own.strategy).unwrap_or(cache.strategy);
        let runtime_strategy = state.cluster.admin().strategy(service);
        let own_ratio = own.and_then(|own| own.options.ratio_ppm);
        let ratio = own_ratio
            .map(|ppm| f64::from(ppm) / 1e6)
            .or(cache.encoding.ratio);
        let storage = state.cluster.services().storage(service);
        let (use_compression, lossy) = match storage.map(|storage| storage.encoding()) {
            None | Some(BlockEncoding::Raw | BlockEncoding::Late { error_ppm: 0, .. }) => {
                (false, None)
            }
            Some(BlockEncoding::Late { coarsest, .. }) => (false, Some(coarsest)),
            Some(BlockEncoding::Exact { .. }) => (true, None),
            Some(BlockEncoding::Lossy { coarsest, .. }) => (true, Some(coarsest)),
        };
        let budget = state.cluster.cache().budget();
        Self {
            service: service.to_owned(),
            enabled: cache.enabled,
            max_tokens: budget.tokens_max,
            max_memory_mb: budget.bytes_max >> 20,
            block_size: cache.block_tokens,
            compression_ratio: ratio.filter(|_| runtime_strategy.is_none()),
            cache_strategy: runtime_strategy.unwrap_or_else(|| configured.name().to_owned()),
            use_compression,
            use_quantization: lossy.is_some(),
            quantization_bits: match lossy {
                Some(CodecLevel::Int8) => Some(8),
                Some(CodecLevel::Int4) => Some(4),
                _ => None,
            },
            enable_prefetch: cache.prefetch,
            prefetch_size: storage.map_or(0, |storage| storage.prefetch_blocks()),
            enable_persistence: state.cluster.cache().disk().is_some(),
        }
    }
}
