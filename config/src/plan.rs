//! Capacity planning: bytes per token for a model shape, memory for a number of tokens, and which budget is reached first.

use std::str::FromStr;

use serde::Serialize;

use crate::settings::{CacheSettings, KvDtype, Settings, Strategy};

/// The type of the numbers in an engine's keys and values. Unlike the embedded model, an engine can use 8 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberType {
    name: &'static str,
    bytes: u64,
}

impl From<KvDtype> for NumberType {
    fn from(dtype: KvDtype) -> Self {
        Self {
            name: dtype.name(),
            bytes: dtype.bytes(),
        }
    }
}

impl FromStr for NumberType {
    type Err = &'static str;

    /// Takes the names of the setting `model.kv_dtype`, and those of vLLM's `--kv-cache-dtype`.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name.to_ascii_lowercase().as_str() {
            "float32" => Ok(KvDtype::F32.into()),
            "float16" => Ok(KvDtype::F16.into()),
            "bfloat16" => Ok(KvDtype::Bf16.into()),
            "fp8" | "fp8_e4m3" | "fp8_e5m2" => Ok(Self {
                name: "fp8",
                bytes: 1,
            }),
            _ => Err("use float32, float16, bfloat16 or fp8"),
        }
    }
}

/// The dimensions that decide how large a token's keys and values are.
///
/// # Source
/// One entry of the original engine was one layer; its table of memory (4 096 tokens take 2 to 4 GB) holds for a
/// 7B-class model: [`Shape::SEVEN_B`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Shape {
    /// The number of decoder layers that keep keys and values for every token.
    pub layers: u16,
    /// Key and value heads; fewer than the query heads under grouped-query attention.
    pub kv_heads: u16,
    /// The number of elements in one attention head's key or value vector.
    pub head_size: u16,
}

impl Shape {
    /// The shape of Llama-2-7B and similar models, which the original system's memory table assumes.
    pub const SEVEN_B: Self = Self {
        layers: 32,
        kv_heads: 32,
        head_size: 128,
    };

    /// Returns the bytes of one token's keys and values in all layers: `2 · layers · kv_heads · head_size · bytes`.
    #[must_use]
    pub fn token_bytes(self, dtype: NumberType) -> u64 {
        // At most 2 · 65535³ · 4, which is below 2^51.
        2 * u64::from(self.layers)
            * u64::from(self.kv_heads)
            * u64::from(self.head_size)
            * dtype.bytes
    }
}

/// Input of capacity planning.
#[derive(Debug, Clone, Copy)]
pub struct PlanRequest<'a> {
    /// The model's shape.
    pub shape: Shape,
    /// Data type of keys and values.
    pub dtype: NumberType,
    /// The configured cache strategy. Blocks count at full size under every strategy, because their encoded size depends on their content.
    pub strategy: Strategy,
    /// Settings that contain the budgets.
    pub settings: &'a Settings,
}

/// A capacity plan: the memory that the configured budgets require.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Plan {
    /// The model shape that the capacity plan is for.
    pub shape: Shape,
    /// The name of the data type of keys and values, as in the settings.
    pub dtype: &'static str,
    /// The name of the cache strategy, as in the settings.
    pub strategy: &'static str,
    /// The effective eviction policy.
    pub policy: String,
    /// Bytes of one token's keys and values.
    pub token_bytes: u64,
    /// Bytes of one block, before rounding to pages.
    pub block_bytes: u64,
    /// Bytes of one block, rounded up to whole arena pages.
    pub block_paged_bytes: u64,
    /// The configured budget in bytes.
    pub bytes_max: u64,
    /// The configured budget in tokens.
    pub tokens_max: Option<u64>,
    /// Tokens that fit in the byte budget, ignoring entries.
    pub tokens_by_bytes: u64,
    /// The budget that is reached first.
    pub binds: Binds,
    /// The memory needed for each of several token counts.
    pub rows: Vec<PlanRow>,
    /// Warnings about the budgets.
    pub warnings: Vec<PlanWarning>,
}

/// Which budget is reached first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Binds {
    /// The byte budget, `cache.bytes_max`.
    Bytes,
    /// The token budget, `cache.tokens_max`.
    Tokens,
}

/// One row of a capacity plan: the memory needed for a number of tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct PlanRow {
    /// Number of cached tokens.
    pub tokens: u64,
    /// The number of whole blocks that this row's tokens fill.
    pub blocks: u64,
    /// The memory that the row's blocks take, rounded up to whole arena pages.
    pub bytes: u64,
    /// Whether the row's token count is the configured budget.
    pub configured: bool,
}

/// Advice about a budget.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PlanWarning {
    /// The warning's stable, machine-readable code.
    pub code: &'static str,
    /// The warning's text, as a sentence without its full stop.
    pub message: String,
    /// The suggested fix for the warning.
    pub hint: String,
}

/// Token counts in the original system's memory table.
const TOKENS_SHOWN: [u64; 4] = [4_096, 8_192, 16_384, 32_768];

/// A token budget that is reached below this percentage of the byte budget causes a warning.
const BOUND_PERCENT_MIN: u64 = 10;

/// Computes the capacity plan for a model shape and the configured budgets.
#[must_use]
pub fn plan(request: &PlanRequest<'_>) -> Plan {
    let cache = &request.settings.cache;
    let token_bytes = request.shape.token_bytes(request.dtype);
    let block_tokens = u64::from(cache.block_tokens.max(1));
    let block_bytes = token_bytes * block_tokens;
    let block_paged_bytes = block_bytes.next_multiple_of(u64::from(cache.page_bytes.max(1)));
    let row = |tokens: u64, configured| {
        let blocks = tokens.div_ceil(block_tokens);
        PlanRow {
            tokens,
            blocks,
            bytes: blocks.saturating_mul(block_paged_bytes),
            configured,
        }
    };
    let tokens_by_bytes = (cache.bytes_max / block_paged_bytes.max(1)).saturating_mul(block_tokens);
    let configured = cache.tokens_max.unwrap_or(tokens_by_bytes);
    let mut rows: Vec<PlanRow> = TOKENS_SHOWN
        .into_iter()
        .filter(|tokens| *tokens != configured)
        .map(|tokens| row(tokens, false))
        .collect();
    rows.push(row(configured, true));
    rows.sort_by_key(|row| row.tokens);
    let binds = match cache.tokens_max {
        Some(tokens) if tokens < tokens_by_bytes => Binds::Tokens,
        _ => Binds::Bytes,
    };
    let needed = row(configured, true).bytes;
    Plan {
        shape: request.shape,
        dtype: request.dtype.name,
        strategy: request.strategy.name(),
        policy: cache
            .policy
            .clone()
            .unwrap_or_else(|| request.strategy.policy().to_owned()),
        token_bytes,
        block_bytes,
        block_paged_bytes,
        bytes_max: cache.bytes_max,
        tokens_max: cache.tokens_max,
        tokens_by_bytes,
        binds,
        rows,
        warnings: warnings(request, tokens_by_bytes, needed, block_paged_bytes),
    }
}

/// Returns a warning for each budget that cannot hold one block.
fn too_small(cache: &CacheSettings, block_paged_bytes: u64) -> Vec<PlanWarning> {
    let bytes = cache.bytes_max;
    let tokens = cache.tokens_max;
    let mut warnings = Vec::new();
    if bytes < block_paged_bytes {
        warnings.push(PlanWarning {
            code: "plan.no_block_fits",
            message: format!("the {bytes} bytes do not hold one block"),
            hint: "raise cache.bytes_max, or lower cache.block_tokens".to_owned(),
        });
    }
    if let Some(tokens) = tokens.filter(|tokens| *tokens < u64::from(cache.block_tokens)) {
        warnings.push(PlanWarning {
            code: "plan.no_block_fits",
            message: format!(
                "the {tokens} tokens do not fill one block of {}",
                cache.block_tokens
            ),
            hint: "raise cache.tokens_max, or lower cache.block_tokens".to_owned(),
        });
    }
    warnings
}

fn warnings(
    request: &PlanRequest<'_>,
    tokens_by_bytes: u64,
    needed: u64,
    block_paged_bytes: u64,
) -> Vec<PlanWarning> {
    let cache = &request.settings.cache;
    let mut warnings = too_small(cache, block_paged_bytes);
    if let Some(tokens) = cache.tokens_max {
        let share = needed.saturating_mul(100) / cache.bytes_max.max(1);
        if share < BOUND_PERCENT_MIN {
            warnings.push(PlanWarning {
                code: "plan.tokens_bind_early",
                message: format!(
                    "cache.tokens_max ({tokens} tokens) is reached at {share} % of cache.bytes_max; \
                     the other {} % of the memory stays unused",
                    100 - share
                ),
                hint: format!(
                    "raise it (max_tokens, KV_CACHE_MAX_TOKENS) towards {tokens_by_bytes}, remove it, or lower cache.bytes_max"
                ),
            });
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Devices;

    fn seven_b(dtype: KvDtype, settings: &Settings) -> Plan {
        let strategy = settings.cache.strategy;
        plan(&PlanRequest {
            shape: Shape::SEVEN_B,
            dtype: dtype.into(),
            strategy,
            settings,
        })
    }

    fn settings(bytes_max: u64, tokens_max: Option<u64>) -> Settings {
        let cache = CacheSettings {
            bytes_max,
            tokens_max,
            ..CacheSettings::default()
        };
        Settings {
            cache,
            ..Settings::default()
        }
    }

    #[test]
    fn the_documented_table_holds_for_a_7b_model_in_half_and_full_precision() {
        let settings = settings(8 << 30, None);
        let half = seven_b(KvDtype::F16, &settings);
        let full = seven_b(KvDtype::F32, &settings);
        assert_eq!((half.token_bytes, full.token_bytes), (512 << 10, 1 << 20));
        let gib = |plan: &Plan| -> Vec<(u64, u64)> {
            plan.rows
                .iter()
                .map(|row| (row.tokens, row.bytes >> 30))
                .collect()
        };
        // The original: 4 096 tokens take 2 to 4 GB, and so on in proportion.
        assert_eq!(
            gib(&half),
            [(4_096, 2), (8_192, 4), (16_384, 8), (32_768, 16)]
        );
        assert_eq!(
            gib(&full),
            [(4_096, 4), (8_192, 8), (16_384, 16), (32_768, 32)]
        );
    }

    #[test]
    fn the_budget_reached_first_binds() {
        assert_eq!(
            seven_b(KvDtype::F16, &settings(8 << 30, None)).binds,
            Binds::Bytes
        );
        assert_eq!(
            seven_b(KvDtype::F16, &settings(8 << 30, Some(4_096))).binds,
            Binds::Tokens
        );
        assert_eq!(
            seven_b(KvDtype::F16, &settings(1 << 30, Some(4_096))).binds,
            Binds::Bytes
        );
    }

    #[test]
    fn tokens_that_leave_nine_tenths_of_the_bytes_unused_are_warned_about() {
        let early = seven_b(KvDtype::F16, &settings(64 << 30, Some(4_096)));
        assert_eq!(early.warnings.len(), 1);
        assert_eq!(early.warnings[0].code, "plan.tokens_bind_early");
        assert!(
            early.warnings[0].message.contains("at 3 %"),
            "{}",
            early.warnings[0].message
        );
        let fitting = seven_b(KvDtype::F16, &settings(8 << 30, Some(4_096)));
        assert_eq!(fitting.warnings, []);
    }

    #[test]
    fn a_budget_that_holds_no_block_is_warned_about() {
        let codes = |bytes_max, tokens_max, devices| -> Vec<String> {
            let mut settings = settings(bytes_max, tokens_max);
            settings.cache.devices = devices;
            let plan = seven_b(KvDtype::F16, &settings);
            let fits = |warning: &PlanWarning| warning.code == "plan.no_block_fits";
            let found = plan.warnings.into_iter().filter(fits);
            found.map(|warning| warning.message).collect()
        };
        // A block of 64 tokens takes 32 MiB.
        assert_eq!(codes(64 << 20, Some(128), Devices::Auto), [""; 0]);
        assert_eq!(codes(64 << 20, Some(128), Devices::Count(4)), [""; 0]);
        assert_eq!(
            codes(64 << 20, Some(32), Devices::Auto),
            ["the 32 tokens do not fill one block of 64"]
        );
        assert_eq!(
            codes(16 << 20, None, Devices::Auto),
            ["the 16777216 bytes do not hold one block"]
        );
    }

    #[test]
    fn extreme_shapes_and_budgets_do_not_overflow() {
        let shape = Shape {
            layers: u16::MAX,
            kv_heads: u16::MAX,
            head_size: u16::MAX,
        };
        let mut settings = settings(u64::MAX, Some(u64::MAX));
        settings.cache.block_tokens = 1_024;
        let request = PlanRequest {
            shape,
            dtype: KvDtype::F32.into(),
            strategy: Strategy::Lru,
            settings: &settings,
        };
        assert!(plan(&request).rows.iter().all(|row| row.bytes > 0));
    }
}
