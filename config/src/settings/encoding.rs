//! Block encoding settings, and the encoding that results for each service.
//!
//! The codec ratios and errors here are typical values, measured on the codec lab's profiles. They serve only to reject
//! unreachable settings, never to choose a block's codec.

use super::{KvDtype, Settings, Strategy, StrategyOptions};

/// The error of the attention output that is accepted, in millionths, where blocks are to be quantized and a service does not
/// say: two percent. Eight bits are promised to cost 0.6 to 1.2 percent, so nearly every block reaches them.
pub const ERROR_PPM_DEFAULT: u32 = 20_000;

/// What the operator asked for.
#[derive(Debug, Clone, PartialEq)]
pub struct EncodingSettings {
    /// Whether blocks are made smaller without loss; as the strategy says where nothing is said.
    pub compress: Option<bool>,
    /// Whether blocks may lose what their service accepts; as the strategy says where nothing is said.
    pub quantize: Option<bool>,
    /// Whether raw blocks of `adaptive` are made smaller before they would go: without loss, unless their service states what it accepts.
    pub shrink: bool,
    /// Bits of a number: 8 or 4. Blocks become no smaller than that.
    pub bits: Option<u32>,
    /// Stored bytes over original bytes that are wanted. Blocks become no smaller than the rung that reaches it.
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

/// A rung of the ladder that settings may end at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rung {
    /// Frequent exponents in four bits.
    Exponent,
    /// Byte planes, compressed.
    Planes,
    /// Eight bits a number.
    Int8,
    /// Four bits a number.
    Int4,
    /// Steps of half a deviation, entropy-coded.
    Entropy,
}

/// What the blocks of a service become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockEncoding {
    /// They stay as they are.
    Raw,
    /// Smaller, with every bit.
    Exact {
        /// The smallest rung that is wanted.
        coarsest: Rung,
    },
    /// As small as the accepted error allows.
    Lossy {
        /// The accepted relative error of the attention output, in millionths.
        error_ppm: u32,
        /// The smallest rung that is wanted.
        coarsest: Rung,
    },
    /// They stay as they are while there is room, and become smaller before they would go.
    Late {
        /// What may be lost then, in millionths as above; 0 for nothing.
        error_ppm: u32,
        /// The smallest rung that is wanted.
        coarsest: Rung,
    },
}

impl Rung {
    /// The rungs that lose nothing.
    pub(crate) const EXACT: [Self; 2] = [Self::Exponent, Self::Planes];
    /// The rungs that lose something.
    pub(crate) const LOSSY: [Self; 3] = [Self::Int8, Self::Int4, Self::Entropy];

    /// The rung with so many bits a number.
    pub(crate) const fn of_bits(bits: u32) -> Option<Self> {
        match bits {
            8 => Some(Self::Int8),
            4 => Some(Self::Int4),
            _ => None,
        }
    }

    /// The name in `docs/codecs.md`.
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

    /// Stored bytes over original bytes, typically.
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

    /// The accepted error, in millionths, at which nearly all blocks of a trained model reach this rung: `ultrakv lab codecs --built-in`.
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

/// All that is said of one service's blocks: an order over the service's settings, and those over the node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceStorage {
    /// What the node says, and what is said of the service: apart, since an order takes back words of the second only.
    node: StrategyOptions,
    own: (Option<Strategy>, StrategyOptions),
    /// What holds by both.
    strategy: Strategy,
    pub(crate) options: StrategyOptions,
    shrink: bool,
    reads_ahead: bool,
    dtype: KvDtype,
}

impl Settings {
    /// What the settings say of a service's blocks.
    #[must_use]
    pub fn storage(&self, service: &str) -> ServiceStorage {
        let node = self.node_storage();
        let own = self.services.get(service);
        own.map_or(node, |own| node.under(own.strategy, own.options))
    }

    /// What holds for a service that says nothing.
    pub(crate) fn node_storage(&self) -> ServiceStorage {
        let (cache, asked) = (&self.cache, &self.cache.encoding);
        let options = StrategyOptions {
            compress: asked.compress,
            quantize: asked.quantize,
            bits: asked.bits,
            ratio_ppm: asked.ratio.map(super::millionths),
            error_ppm: None,
            prefetch_blocks: Some(cache.prefetch_blocks),
        };
        ServiceStorage {
            node: options,
            own: (None, StrategyOptions::default()),
            strategy: cache.strategy,
            options,
            shrink: asked.shrink,
            reads_ahead: cache.enabled && cache.prefetch && cache.prefetch_blocks > 0,
            dtype: self.model.kv_dtype,
        }
    }
}

impl ServiceStorage {
    /// What holds when this is said on top of it.
    #[must_use]
    pub fn under(self, strategy: Option<Strategy>, options: StrategyOptions) -> Self {
        let (own_strategy, own_options) = self.own;
        let options = own_options.under(strategy, options);
        let strategy = strategy.or(own_strategy);
        Self {
            own: (strategy, options),
            strategy: strategy.unwrap_or(self.strategy),
            options: self.node.under(strategy, options),
            ..self
        }
    }

    /// Blocks read ahead of a chain that is read piece by piece, at most; 0 also where the node reads none ahead.
    #[must_use]
    pub fn prefetch_blocks(&self) -> u32 {
        let asked = self.options.prefetch_blocks;
        asked.filter(|_| self.reads_ahead).unwrap_or(0)
    }

    /// What blocks become.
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
                coarsest: self.first_to_reach(&Rung::EXACT).unwrap_or(Rung::Planes),
            }
        } else if self.shrink && self.strategy == Strategy::Adaptive {
            // Nobody asked for a loss, so only one that the service states itself counts.
            let may_lose = self.options.quantize != Some(false);
            let error_ppm = self.options.error_ppm.filter(|_| may_lose).unwrap_or(0);
            let coarsest = match error_ppm {
                0 => Rung::Planes,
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

    /// Whether what the service accepts has any effect.
    pub(crate) fn heeds_error(&self) -> bool {
        self.quantizes() || matches!(self.encoding(), BlockEncoding::Late { error_ppm: 1.., .. })
    }

    /// Whether blocks may lose at once what the service accepts.
    pub(crate) fn quantizes(&self) -> bool {
        let by_strategy = self.strategy == Strategy::Quantized;
        self.options.quantize.unwrap_or(by_strategy)
    }

    /// Whether blocks are made smaller at once, with or without loss.
    pub(crate) fn is_encoded(&self) -> bool {
        let by_strategy = self.strategy == Strategy::Compressed;
        self.options.compress.unwrap_or(by_strategy) || self.quantizes()
    }

    /// What the service accepts while blocks are quantized.
    pub(crate) fn error_ppm(&self) -> u32 {
        self.options.error_ppm.unwrap_or(ERROR_PPM_DEFAULT)
    }

    /// The lossy rung that is enough for what was asked: the smallest one when nothing was.
    pub(crate) fn coarsest_lossy(&self) -> Rung {
        let by_bits = self.options.bits.and_then(Rung::of_bits);
        let asked = by_bits.into_iter().chain(self.first_to_reach(&Rung::LOSSY));
        asked.min().unwrap_or(Rung::Entropy)
    }

    /// The first of these that reaches the ratio, where one is wanted.
    fn first_to_reach(&self, rungs: &[Rung]) -> Option<Rung> {
        let wanted = self.options.ratio()?;
        let mut rungs = rungs.iter().copied();
        rungs.find(|rung| rung.ratio(self.dtype) <= wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: BlockEncoding = BlockEncoding::Late {
        error_ppm: 0,
        coarsest: Rung::Planes,
    };

    fn encodings(change: impl FnOnce(&mut Settings)) -> BlockEncoding {
        let mut settings = Settings::default();
        settings.model.kv_dtype = KvDtype::Bf16;
        change(&mut settings);
        settings.storage("default").encoding()
    }

    #[test]
    fn the_strategy_decides_where_nothing_else_is_said() {
        let of = |strategy| encodings(|settings| settings.cache.strategy = strategy);
        for strategy in [Strategy::Lru, Strategy::Lfu, Strategy::Paged] {
            assert_eq!(of(strategy), BlockEncoding::Raw);
        }
        assert_eq!(of(Strategy::Adaptive), LATE);
        assert_eq!(
            of(Strategy::Compressed),
            BlockEncoding::Exact {
                coarsest: Rung::Planes
            }
        );
        assert_eq!(
            of(Strategy::Quantized),
            BlockEncoding::Lossy {
                error_ppm: ERROR_PPM_DEFAULT,
                coarsest: Rung::Entropy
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
            coarsest: Rung::Planes,
        };
        assert_eq!(settings.storage("default").encoding(), exact);
        assert_eq!(settings.storage("exact").encoding(), exact);
        assert_eq!(settings.storage("late").encoding(), LATE);
        let lossy = BlockEncoding::Lossy {
            error_ppm: ERROR_PPM_DEFAULT,
            coarsest: Rung::Entropy,
        };
        assert_eq!(settings.storage("lossy").encoding(), lossy);
        settings.cache.encoding.compress = Some(false);
        settings.cache.encoding.quantize = Some(false);
        assert_eq!(settings.storage("default").encoding(), LATE);
        assert_eq!(settings.storage("exact").encoding(), exact);
        assert_eq!(settings.storage("lossy").encoding(), lossy);
    }

    #[test]
    fn blocks_shrink_before_they_go_under_adaptive_unless_it_is_switched_off() {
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
    fn adaptive_loses_when_room_is_short_what_a_service_says_itself() {
        let late = |quantize| {
            encodings(|settings| {
                settings.cache.encoding.quantize = quantize;
                let service = settings.services.entry("default".to_owned());
                service.or_default().options.error_ppm = Some(10_000);
            })
        };
        let lossy = BlockEncoding::Late {
            error_ppm: 10_000,
            coarsest: Rung::Entropy,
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
        assert_eq!(floor(lossy(Some(8), None)), Some(Rung::Int8));
        assert_eq!(floor(lossy(Some(4), None)), Some(Rung::Int4));
        assert_eq!(floor(lossy(None, Some(0.9))), Some(Rung::Int8));
        assert_eq!(floor(lossy(None, Some(0.3))), Some(Rung::Int4));
        assert_eq!(floor(lossy(None, Some(0.2))), Some(Rung::Entropy));
        assert_eq!(floor(lossy(Some(4), Some(0.6))), Some(Rung::Int8));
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
                coarsest: Rung::Planes
            }
        );
        let cheap = encodings(|settings| {
            settings.cache.encoding.compress = Some(true);
            settings.cache.encoding.ratio = Some(0.8);
        });
        assert_eq!(
            cheap,
            BlockEncoding::Exact {
                coarsest: Rung::Exponent
            }
        );
    }
}
