//! Block codecs: lossless compression and lossy quantization of K/V tensors.
//!
//! ```text
//!   codec      K                              V                          bits     exact
//!   raw        unchanged                      unchanged                  16       yes
//!   exponent   top 16 exponents in 4 bits, others escaped                12       yes
//!   planes     byte planes, zstd where it helps                          ~10.9    yes
//!   int8       min..max per channel           min..max per token         8.4      no
//!   fp8        e4m3, centred, per token       e4m3 per token             8.2      no
//!   int4       min..max per channel           Hadamard, min..max         4.4      no
//!   entropy    step of σ/2, rANS              step of σ/2, rANS          3.2      no
//!   archive    step of σ/2, rANS              step of σ, rANS            2.7      no
//! ```
//!
//! A lossy payload is a [`Frame`]: a header, a layer table and one body per layer, so a reader can decode layer 0 while layer 1
//! is still in transit. Data that a lossy codec cannot represent (NaN, infinities, extreme magnitudes, odd shapes) is stored
//! exactly, per tile or for the whole block. A *tile* is one head of one layer's K or V. Opaque bytes are only compressed
//! losslessly.
//!
//! Results are bit-identical on every machine. Each kernel is written once, with plain IEEE operations in a fixed order, and
//! compiled for several instruction sets ([`Isa`]), which differ only in speed.
//!
//! # Source
//! KIVI (arXiv 2402.02750) for K by channel and V by token; QuaRot (2404.00456) for rotation; CacheGen (2310.07240) for
//! entropy-coded uniform steps; SplitZip (2605.01708) for the exponent code; KVQuant (2401.18079) for exact first tokens.

use std::fmt;

mod channel;
pub mod contract;
mod cursor;
pub mod decode;
mod element;
pub mod encode;
mod entropy;
mod exponent;
mod fp8;
pub mod frame;
mod hadamard;
mod half;
mod isa;
pub mod offload;
mod planes;
mod probe;
mod range;
mod rans;
mod rotated;
mod scratch;
mod shape;
mod square;
mod steps;
mod tiles;
mod token;
mod writer;

pub use contract::{Chooser, Contract, Evidence};
pub use decode::{DecodeError, Decoder};
pub use encode::{EncodeError, Encoded, Encoder, RawBlock};
pub use frame::{Frame, FrameError, ScaleLayout};
pub use isa::Isa;

/// How a payload is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Codec {
    /// No codec: the values are stored unchanged in layout order, without a frame.
    Raw = 0,
    /// A lossless codec: the sixteen most frequent floating-point exponents take four bits, and the others are escaped.
    Exponent = 1,
    /// A lossless codec: one plane per byte of the element, each compressed if that saves space. The only codec besides raw for opaque
    /// bytes.
    Planes = 2,
    /// A lossy codec with eight bits per number: keys are scaled by channel, values by token.
    Int8 = 3,
    /// A lossy codec: eight-bit floating point (e4m3) with one scale per token, and keys centred.
    Fp8 = 4,
    /// A lossy codec with four bits per number: keys are scaled by channel, values are rotated and scaled by token.
    Int4 = 5,
    /// A lossy codec: numbers are quantized in steps of about half a standard deviation, then entropy-coded.
    Entropy = 6,
    /// As [`Codec::Entropy`], with values in steps of a whole standard deviation. Opt-in, for archives.
    Archive = 7,
}

impl Codec {
    /// All codecs, from the most precise to the coarsest.
    pub const ALL: [Self; 8] = [
        Self::Raw,
        Self::Exponent,
        Self::Planes,
        Self::Int8,
        Self::Fp8,
        Self::Int4,
        Self::Entropy,
        Self::Archive,
    ];

    /// The number that stands for this codec in headers. Never reused, never changed.
    pub const fn code(self) -> u8 {
        match self {
            Self::Raw => 0,
            Self::Exponent => 1,
            Self::Planes => 2,
            Self::Int8 => 3,
            Self::Fp8 => 4,
            Self::Int4 => 5,
            Self::Entropy => 6,
            Self::Archive => 7,
        }
    }

    /// The codec that `code` stands for.
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Raw),
            1 => Some(Self::Exponent),
            2 => Some(Self::Planes),
            3 => Some(Self::Int8),
            4 => Some(Self::Fp8),
            5 => Some(Self::Int4),
            6 => Some(Self::Entropy),
            7 => Some(Self::Archive),
            _ => None,
        }
    }

    /// Whether the codec is lossless.
    pub const fn is_exact(self) -> bool {
        matches!(self, Self::Raw | Self::Exponent | Self::Planes)
    }

    /// Whether a block in this codec may be re-encoded as `to`. An exact block may use any codec, a lossy one only a coarser codec:
    /// a finer one would take more space without undoing the loss.
    pub(crate) const fn may_become(self, to: Self) -> bool {
        self.is_exact() || (!to.is_exact() && to.code() > self.code())
    }

    /// The codec's name in settings and output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Exponent => "exponent",
            Self::Planes => "planes",
            Self::Int8 => "int8",
            Self::Fp8 => "fp8",
            Self::Int4 => "int4",
            Self::Entropy => "entropy",
            Self::Archive => "archive",
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests;
