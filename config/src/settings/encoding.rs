//! Block encoding settings, and the encoding that results for each service.
//!
//! The codec ratios and errors here are typical values, measured on the codec lab's profiles. They serve only to reject
//! unreachable settings, never to choose a block's codec.

use super::{KvDtype, Settings, Strategy, StrategyOptions};

/// Default accepted error of the attention output for quantized blocks, in millionths: two percent. The error bound of eight bits
/// is 0.6 to 1.2 percent, so nearly every block reaches that level.
pub const ERROR_PPM_DEFAULT: u32 = 20_000;

/// The node's block encoding options.
#[derive(Debug, Clone, PartialEq)]
pub struct EncodingSettings {
    /// Whether blocks are compressed losslessly; `None` follows the strategy.
    pub compress: Option<bool>,
    /// Whether blocks are quantized within their service's error bound; `None` follows the strategy.
    pub quantize: Option<bool>,
    /// Whether `adaptive` encodes raw blocks before evicting them: losslessly, unless their service sets an error bound.
    pub shrink: bool,
    /// The fewest bits per number of a quantized block: 8 or 4.
    pub bits: Option<u32>,
    /// Target ratio of stored to original bytes. Encoding stops at the first codec level that reaches it.
    pub ratio: Option<f64>,
}

impl Default for EncodingSettings {
    fn default() -> Self {
        Self {
            compress: None,
            quantize: None,
            shrink: true,
            bits: None,
            ratio: None,
        }
    }
}

/// A codec level that the settings can select as the coarsest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CodecLevel {
    /// Lossless: the frequent floating-point exponents are coded in four bits.
    Exponent,
    /// Lossless: the numbers are split into byte planes, which are compressed.
    Planes,
    /// Lossy: quantized to eight bits a number.
    Int8,
    /// Lossy: quantized to four bits a number.
    Int4,
    /// Quantization in steps of half a standard deviation, entropy-coded.
    Entropy,
}

/// How a service's blocks are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockEncoding {
    /// Blocks are stored without encoding.
    Raw,
    /// Blocks are compressed losslessly.
    Exact {
        /// The coarsest codec level to use.
        coarsest: CodecLevel,
    },
    /// Blocks are quantized to the smallest size that the accepted error allows.
    Lossy {
        /// The accepted relative error of the attention output, in millionths.
        error_ppm: u32,
        /// The coarsest codec level to use.
        coarsest: CodecLevel,
    },
    /// Blocks are stored raw, and encoded only when memory runs short and they would otherwise be evicted.
    Late {
        /// The accepted error when blocks are encoded to avoid their eviction, in millionths; 0 is lossless.
        error_ppm: u32,
        /// The coarsest codec level to use.
        coarsest: CodecLevel,
    },
}

impl CodecLevel {
    /// The lossless codec levels.
    pub(crate) const EXACT: [Self; 2] = [Self::Exponent, Self::Planes];
    /// The lossy codec levels.
    pub(crate) const LOSSY: [Self; 3] = [Self::Int8, Self::Int4, Self::Entropy];

    /// Returns the codec level with this many bits per number.
    pub(crate) const fn of_bits(bits: u32) -> Option<Self> {
        match bits {
            8 => Some(Self::Int8),
            4 => Some(Self::Int4),
            _ => None,
        }
    }

    /// The codec level's name in `docs/reference/policies.md`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Exponent => "exponent",
            Self::Planes => "planes",
            Self::Int8 => "int8",
            Self::Int4 => "int4",
            Self::Entropy => "entropy",
        }
    }

    /// The codec level's typical ratio of stored bytes to original bytes.
    #[must_use]
    pub const fn ratio(self, dtype: KvDtype) -> f64 {
        match (self, dtype) {
            (Self::Exponent, KvDtype::Bf16) => 0.76,
            (Self::Planes, KvDtype::Bf16) => 0.70,
            (Self::Exponent | Self::Planes, KvDtype::F16) => 0.86,
            (Self::Exponent, KvDtype::F32) => 0.88,
            (Self::Planes, KvDtype::F32) => 0.86,
            (Self::Int8, KvDtype::Bf16 | KvDtype::F16) => 0.53,
            (Self::Int4, KvDtype::Bf16 | KvDtype::F16) => 0.28,
            (Self::Entropy, KvDtype::Bf16 | KvDtype::F16) => 0.20,
            (Self::Int8, KvDtype::F32) => 0.27,
            (Self::Int4, KvDtype::F32) => 0.14,
            (Self::Entropy, KvDtype::F32) => 0.10,
        }
    }

    /// The accepted error, in millionths, at which nearly all blocks of a trained model reach this codec level:
    /// `ultrakv lab codecs --built-in`.
    #[must_use]
    pub const fn error_ppm(self) -> u32 {
        match self {
            Self::Exponent | Self::Planes => 0,
            Self::Int8 => 20_000,
            Self::Int4 => 300_000,
            Self::Entropy => 500_000,
        }
    }
}

/// A service's effective storage settings. A runtime override takes precedence over the service's settings, and those over the node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceStorage {
    /// The node's strategy options. Kept apart from the service's in `own`, because a runtime override resets only the latter.
    node: StrategyOptions,
    own: (Option<Strategy>, StrategyOptions),
    /// The service's effective cache strategy: its own if it has one, or else the node's.
    strategy: Strategy,
    pub(crate) options: StrategyOptions,
    shrink: bool,
    reads_ahead: bool,
    dtype: KvDtype,
}

impl Settings {
    /// Returns a service's storage settings.
    #[must_use]
    pub fn storage(&self, service: &str) -> ServiceStorage {
        let node = self.node_storage();
        let own = self.services.get(service);
        own.map_or(node, |own| node.under(own.strategy, own.options))
    }

    /// Returns the storage settings of a service that overrides nothing.
    pub(crate) fn node_storage(&self) -> ServiceStorage {
        let cache = &self.cache;
        let requested = &self.cache.encoding;
        let options = StrategyOptions {
            compress: requested.compress,
            quantize: requested.quantize,
            bits: requested.bits,
            ratio_ppm: requested.ratio.map(super::millionths),
            error_ppm: None,
            prefetch_blocks: Some(cache.prefetch_blocks),
        };
        ServiceStorage {
            node: options,
            own: (None, StrategyOptions::default()),
            strategy: cache.strategy,
            options,
            shrink: requested.shrink,
            reads_ahead: cache.enabled && cache.prefetch && cache.prefetch_blocks > 0,
            dtype: self.model.kv_dtype,
        }
    }
}

impl ServiceStorage {
    /// Returns the service's storage settings with `strategy` and `options` applied on top.
    #[must_use]
    pub fn under(self, strategy: Option<Strategy>, options: StrategyOptions) -> Self {
        let (own_strategy, own_options) = self.own;
        let options = own_options.overridden_by(strategy, options);
        let strategy = strategy.or(own_strategy);
        Self {
            own: (strategy, options),
            strategy: strategy.unwrap_or(self.strategy),
            options: self.node.overridden_by(strategy, options),
            ..self
        }
    }

    /// Returns the most blocks to read ahead in a chain that is read incrementally; 0 if the node's read-ahead is off.
    #[must_use]
    pub fn prefetch_blocks(&self) -> u32 {
        let requested = self.options.prefetch_blocks;
        requested.filter(|_| self.reads_ahead).unwrap_or(0)
    }

    /// Returns the effective block encoding.
    #[must_use]
    pub fn encoding(&self) -> BlockEncoding {
        let error_ppm = self.error_ppm();
        if self.quantizes() && error_ppm > 0 {
            BlockEncoding::Lossy {
                error_ppm,
                coarsest: self.coarsest_lossy(),
            }
        } else if self.is_encoded() {
            BlockEncoding::Exact {
                coarsest: self
                    .first_to_reach(&CodecLevel::EXACT)
                    .unwrap_or(CodecLevel::Planes),
            }
        } else if self.shrink && self.may_shrink() {
            // Quantization was not requested, so only an error bound that the service sets explicitly applies.
            let may_lose = self.options.quantize != Some(false);
            let error_ppm = self.options.error_ppm.filter(|_| may_lose).unwrap_or(0);
            let coarsest = match error_ppm {
                0 => CodecLevel::Planes,
                _ => self.coarsest_lossy(),
            };
            BlockEncoding::Late {
                error_ppm,
                coarsest,
            }
        } else {
            BlockEncoding::Raw
        }
    }

    /// Returns whether `cache.shrink` has any effect.
    pub(crate) fn may_shrink(&self) -> bool {
        self.strategy == Strategy::Adaptive && !self.is_encoded()
    }

    /// Returns whether the service's error bound has any effect.
    pub(crate) fn uses_error_bound(&self) -> bool {
        self.quantizes() || matches!(self.encoding(), BlockEncoding::Late { error_ppm: 1.., .. })
    }

    /// Returns whether blocks are quantized immediately, within the service's error bound.
    pub(crate) fn quantizes(&self) -> bool {
        let by_strategy = self.strategy == Strategy::Quantized;
        self.options.quantize.unwrap_or(by_strategy)
    }

    /// Returns whether blocks are encoded immediately, with or without loss.
    pub(crate) fn is_encoded(&self) -> bool {
        let by_strategy = self.strategy == Strategy::Compressed;
        self.options.compress.unwrap_or(by_strategy) || self.quantizes()
    }

    /// Returns the service's error bound for quantized blocks, in millionths.
    pub(crate) fn error_ppm(&self) -> u32 {
        self.options.error_ppm.unwrap_or(ERROR_PPM_DEFAULT)
    }

    /// Returns the finest lossy level that meets the requested bits or ratio, or the coarsest if neither is set.
    pub(crate) fn coarsest_lossy(&self) -> CodecLevel {
        let by_bits = self.options.bits.and_then(CodecLevel::of_bits);
        let requested = by_bits
            .into_iter()
            .chain(self.first_to_reach(&CodecLevel::LOSSY));
        requested.min().unwrap_or(CodecLevel::Entropy)
    }

    /// Returns the first of `levels` that reaches the target compression ratio, if one is set.
    fn first_to_reach(&self, levels: &[CodecLevel]) -> Option<CodecLevel> {
        let wanted = self.options.ratio()?;
        let mut levels = levels.iter().copied();
        levels.find(|level| level.ratio(self.dtype) <= wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: BlockEncoding = BlockEncoding::Late {
        error_ppm: 0,
        coarsest: CodecLevel::Planes,
    };

    fn encodings(change: impl FnOnce(&mut Settings)) -> BlockEncoding {
        let mut settings = Settings::default();
        settings.model.kv_dtype = KvDtype::Bf16;
        change(&mut settings);
        settings.storage("default").encoding()
    }

    #[test]
    fn strategy_decides_without_other_options() {
        let of = |strategy| encodings(|settings| settings.cache.strategy = strategy);
        for strategy in [Strategy::Lru, Strategy::Lfu, Strategy::Paged] {
            assert_eq!(of(strategy), BlockEncoding::Raw);
        }
        assert_eq!(of(Strategy::Adaptive), LATE);
        assert_eq!(
            of(Strategy::Compressed),
            BlockEncoding::Exact {
                coarsest: CodecLevel::Planes
            }
        );
        assert_eq!(
            of(Strategy::Quantized),
            BlockEncoding::Lossy {
                error_ppm: ERROR_PPM_DEFAULT,
                coarsest: CodecLevel::Entropy
            }
        );
    }

    #[test]
    fn a_services_own_strategy_decides_for_its_blocks_alone() {
        let mut settings = Settings::default();
        settings.cache.encoding.compress = Some(true);
        let own = [
            ("exact", Strategy::Compressed),
            ("lossy", Strategy::Quantized),
            ("late", Strategy::Adaptive),
        ];
        for (name, strategy) in own {
            let service = settings.services.entry(name.to_owned()).or_default();
            service.strategy = Some(strategy);
        }
        let exact = BlockEncoding::Exact {
            coarsest: CodecLevel::Planes,
        };
        assert_eq!(settings.storage("default").encoding(), exact);
        assert_eq!(settings.storage("exact").encoding(), exact);
        assert_eq!(settings.storage("late").encoding(), LATE);
        let lossy = BlockEncoding::Lossy {
            error_ppm: ERROR_PPM_DEFAULT,
            coarsest: CodecLevel::Entropy,
        };
        assert_eq!(settings.storage("lossy").encoding(), lossy);
        settings.cache.encoding.compress = Some(false);
        settings.cache.encoding.quantize = Some(false);
        assert_eq!(settings.storage("default").encoding(), LATE);
        assert_eq!(settings.storage("exact").encoding(), exact);
        assert_eq!(settings.storage("lossy").encoding(), lossy);
    }

    #[test]
    fn adaptive_shrinks_blocks_before_eviction_unless_disabled() {
        let of = |shrink, strategy| {
            encodings(|settings| {
                settings.cache.encoding.shrink = shrink;
                settings.cache.strategy = strategy;
            })
        };
        assert_eq!(of(false, Strategy::Adaptive), BlockEncoding::Raw);
        assert_eq!(of(true, Strategy::Adaptive), LATE);
        assert_eq!(of(true, Strategy::Lru), BlockEncoding::Raw);
    }

    #[test]
    fn adaptive_is_lossy_under_pressure_only_with_an_explicit_error_bound() {
        let late = |quantize| {
            encodings(|settings| {
                settings.cache.encoding.quantize = quantize;
                let service = settings.services.entry("default".to_owned());
                service.or_default().options.error_ppm = Some(10_000);
            })
        };
        let lossy = BlockEncoding::Late {
            error_ppm: 10_000,
            coarsest: CodecLevel::Entropy,
        };
        assert_eq!((late(None), late(Some(false))), (lossy, LATE));
    }

    #[test]
    fn a_ratio_or_a_number_of_bits_is_a_floor_and_exactness_is_kept_where_it_is_stated() {
        let lossy = |bits, ratio| {
            encodings(|settings| {
                settings.cache.encoding = EncodingSettings {
                    quantize: Some(true),
                    bits,
                    ratio,
                    ..EncodingSettings::default()
                };
            })
        };
        let floor = |encoding| match encoding {
            BlockEncoding::Lossy { coarsest, .. } => Some(coarsest),
            _ => None,
        };
        assert_eq!(floor(lossy(Some(8), None)), Some(CodecLevel::Int8));
        assert_eq!(floor(lossy(Some(4), None)), Some(CodecLevel::Int4));
        assert_eq!(floor(lossy(None, Some(0.9))), Some(CodecLevel::Int8));
        assert_eq!(floor(lossy(None, Some(0.3))), Some(CodecLevel::Int4));
        assert_eq!(floor(lossy(None, Some(0.2))), Some(CodecLevel::Entropy));
        assert_eq!(floor(lossy(Some(4), Some(0.6))), Some(CodecLevel::Int8));
        let exact = encodings(|settings| {
            settings.cache.strategy = Strategy::Quantized;
            settings
                .services
                .entry("default".to_owned())
                .or_default()
                .options
                .error_ppm = Some(0);
        });
        assert_eq!(
            exact,
            BlockEncoding::Exact {
                coarsest: CodecLevel::Planes
            }
        );
        let cheap = encodings(|settings| {
            settings.cache.encoding.compress = Some(true);
            settings.cache.encoding.ratio = Some(0.8);
        });
        assert_eq!(
            cheap,
            BlockEncoding::Exact {
                coarsest: CodecLevel::Exponent
            }
        );
    }
}
