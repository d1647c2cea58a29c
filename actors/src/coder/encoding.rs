//! A domain's encoding settings: how its blocks are encoded on write, and which codecs its readers accept.

use ultrakv_cache::codec::Contract;
use ultrakv_cache::{BlockHeader, Codec};
use ultrakv_config::{BlockEncoding, CodecLevel};

/// Version of a quality contract's byte form in key derivation.
const TERMS_VERSION: u8 = 1;

/// How blocks are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encoding {
    /// The block is stored without a codec.
    #[default]
    Raw,
    /// The block is compressed losslessly, if that saves space.
    Exact {
        /// The coarsest codec to use: [`Codec::Exponent`] or [`Codec::Planes`].
        coarsest: Codec,
    },
    /// The block is quantized within a quality contract's error bound.
    Lossy(Quality),
    /// The block stays unencoded until memory runs short, then encoded before eviction: within the contract's error bound, or losslessly if
    /// there is none.
    Late(Option<Quality>),
}

/// A service's quality contract: how much precision its blocks may lose when they are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quality {
    /// Largest relative error of a layer's attention output, in millionths: 10 000 for one percent.
    pub error_ppm: u32,
    /// The coarsest codec allowed, so that a block is not made smaller, and less precise, than the service requested.
    pub coarsest: Codec,
}

impl Quality {
    /// Converts the quality settings to the codec chooser's [`Contract`].
    #[must_use]
    pub fn contract(&self) -> Contract {
        #[expect(
            clippy::as_conversions,
            clippy::cast_precision_loss,
            reason = "millionths up to a million are exact in single precision"
        )]
        let accepted = self.error_ppm.min(1_000_000) as f32 / 1e6;
        Contract {
            archive: self.coarsest == Codec::Archive,
            coarsest: self.coarsest,
            ..Contract::accepting(accepted)
        }
    }
}

impl Encoding {
    /// Converts from the configured block encoding.
    #[must_use]
    pub fn from_settings(settings: &BlockEncoding) -> Self {
        match *settings {
            BlockEncoding::Raw => Self::Raw,
            BlockEncoding::Exact { coarsest } => Self::Exact {
                coarsest: codec(coarsest),
            },
            BlockEncoding::Lossy {
                error_ppm,
                coarsest,
            } => Self::Lossy(Quality {
                error_ppm,
                coarsest: codec(coarsest),
            }),
            BlockEncoding::Late {
                error_ppm,
                coarsest,
            } => Self::Late((error_ppm > 0).then(|| Quality {
                error_ppm,
                coarsest: codec(coarsest),
            })),
        }
    }

    /// Returns the encoding that applies to an unencoded block under memory pressure.
    #[must_use]
    pub(crate) const fn under_pressure(self) -> Self {
        match self {
            Self::Late(Some(quality)) => Self::Lossy(quality),
            Self::Late(None) => Self::Exact {
                coarsest: Codec::Planes,
            },
            unchanged => unchanged,
        }
    }

    /// Serializes the encoding to six bytes, for other nodes.
    #[must_use]
    pub fn pack(&self) -> [u8; 6] {
        let (kind, error_ppm, coarsest) = match *self {
            Self::Raw => (0, 0, Codec::Raw),
            Self::Exact { coarsest } => (1, 0, coarsest),
            Self::Lossy(quality) => (2, quality.error_ppm, quality.coarsest),
            Self::Late(None) => (3, 0, Codec::Raw),
            Self::Late(Some(quality)) => (4, quality.error_ppm, quality.coarsest),
        };
        let [a, b, c, d] = error_ppm.to_le_bytes();
        [kind, a, b, c, d, coarsest.code()]
    }

    /// Reverses [`Self::pack`]; returns `None` for bytes that it cannot have produced.
    #[must_use]
    pub fn unpack(bytes: [u8; 6]) -> Option<Self> {
        let [kind, a, b, c, d, coarsest] = bytes;
        let quality = Quality {
            error_ppm: u32::from_le_bytes([a, b, c, d]),
            coarsest: Codec::from_code(coarsest)?,
        };
        let encoding = match kind {
            0 => Self::Raw,
            1 => Self::Exact {
                coarsest: quality.coarsest,
            },
            2 => Self::Lossy(quality),
            3 => Self::Late(None),
            4 => Self::Late(Some(quality)),
            _ => return None,
        };
        (encoding.pack() == bytes).then_some(encoding)
    }

    /// Returns the lossless counterpart of this encoding, for opaque bytes on which the effect of an error is unknown.
    #[must_use]
    pub const fn exact(self) -> Self {
        match self {
            Self::Lossy(_) => Self::Exact {
                coarsest: Codec::Planes,
            },
            Self::Late(_) => Self::Late(None),
            exact => exact,
        }
    }

    /// Returns whether a reader accepts this block. A lossless reader accepts only blocks that were never approximated.
    #[must_use]
    pub fn takes(&self, header: &BlockHeader) -> bool {
        self.takes_loss() || header.is_exact()
    }

    /// Returns whether a reader accepts approximated values.
    #[must_use]
    pub const fn takes_loss(&self) -> bool {
        matches!(self, Self::Lossy(_) | Self::Late(Some(_)))
    }

    /// Returns the contract's bytes for key derivation, or `None` if values are exact. Values under equal terms are
    /// interchangeable. The codec level is not included, because any block that the contract's readers accept satisfies the
    /// contract.
    pub(crate) fn terms(&self) -> Option<[u8; 6]> {
        let (Self::Lossy(quality) | Self::Late(Some(quality))) = self else {
            return None;
        };
        let [a, b, c, d] = quality.error_ppm.to_le_bytes();
        let archive = u8::from(quality.contract().archive);
        Some([TERMS_VERSION, a, b, c, d, archive])
    }
}

const fn codec(level: CodecLevel) -> Codec {
    match level {
        CodecLevel::Exponent => Codec::Exponent,
        CodecLevel::Planes => Codec::Planes,
        CodecLevel::Int8 => Codec::Int8,
        CodecLevel::Int4 => Codec::Int4,
        CodecLevel::Entropy => Codec::Entropy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn travels_in_six_bytes_and_nothing_else_is_read() {
        let quality = Quality {
            error_ppm: 20_000,
            coarsest: Codec::Int4,
        };
        let exact = Encoding::Exact {
            coarsest: Codec::Exponent,
        };
        for encoding in [
            Encoding::Raw,
            exact,
            Encoding::Lossy(quality),
            Encoding::Late(None),
            Encoding::Late(Some(quality)),
        ] {
            assert_eq!(Encoding::unpack(encoding.pack()), Some(encoding));
        }
        for bytes in [[5, 0, 0, 0, 0, 0], [2, 0, 0, 0, 0, 99], [0, 1, 0, 0, 0, 0]] {
            assert_eq!(Encoding::unpack(bytes), None);
        }
    }
}
