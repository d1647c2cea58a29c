//! A domain's encoding settings: how its blocks are encoded on write, and which codecs its readers accept.

use ultrakv_cache::codec::Contract;
use ultrakv_cache::{BlockHeader, Codec};
use ultrakv_config::{BlockEncoding, Rung};

/// The first version of how a contract is spelled in keys.
const TERMS_VERSION: u8 = 1;

/// How blocks are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encoding {
    /// As they came.
    #[default]
    Raw,
    /// Smaller where that pays, with every bit kept.
    Exact {
        /// The rung furthest down that is wanted: [`Codec::Exponent`] or [`Codec::Planes`].
        coarsest: Codec,
    },
    /// With as much error as a contract accepts.
    Lossy(Quality),
    /// As they came while there is room, and then in fewer bytes before they would go: with as much error as a contract accepts, or
    /// with every bit kept.
    Late(Option<Quality>),
}

/// What a service accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Quality {
    /// Largest relative error of a layer's attention output, in millionths: 10 000 for one percent.
    pub error_ppm: u32,
    /// The rung furthest down that is wanted: nothing is lost for more than the size that was asked for.
    pub coarsest: Codec,
}

impl Quality {
    /// The contract as the ladder knows it.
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
    /// What the settings ask for.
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

    /// What becomes of a block that was stored as it came, once there is no room for it as it is.
    #[must_use]
    pub(crate) const fn pressed(self) -> Self {
        match self {
            Self::Late(Some(quality)) => Self::Lossy(quality),
            Self::Late(None) => Self::Exact {
                coarsest: Codec::Planes,
            },
            now => now,
        }
    }

    /// In six bytes, for other nodes.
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

    /// What was packed; none of any other bytes.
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

    /// The same without loss: for bytes of which nobody knows what an error would do.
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

    /// Whether a reader takes this block. Who accepts no error takes only what never lost a bit.
    #[must_use]
    pub fn takes(&self, header: &BlockHeader) -> bool {
        self.takes_loss() || header.is_exact()
    }

    /// Whether a reader takes numbers that are not those that were computed.
    #[must_use]
    pub const fn takes_loss(&self) -> bool {
        matches!(self, Self::Lossy(_) | Self::Late(Some(_)))
    }

    /// On what terms values are interchangeable; none where they are exact. The rung is no part of it: whatever a contract's
    /// readers take keeps the contract.
    pub(crate) fn terms(&self) -> Option<[u8; 6]> {
        let (Self::Lossy(quality) | Self::Late(Some(quality))) = self else {
            return None;
        };
        let [a, b, c, d] = quality.error_ppm.to_le_bytes();
        let archive = u8::from(quality.contract().archive);
        Some([TERMS_VERSION, a, b, c, d, archive])
    }
}

const fn codec(rung: Rung) -> Codec {
    match rung {
        Rung::Exponent => Codec::Exponent,
        Rung::Planes => Codec::Planes,
        Rung::Int8 => Codec::Int8,
        Rung::Int4 => Codec::Int4,
        Rung::Entropy => Codec::Entropy,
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
