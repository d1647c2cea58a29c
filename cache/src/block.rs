//! The block header: its fixed binary layout, and the checksum that binds payload, header and key together.

#![warn(clippy::indexing_slicing)]

use thiserror::Error;
use ultrakv_base::to_u64;

use crate::checksum::Checksum;
use crate::codec::{Codec, Encoded};
use crate::key::BlockKey;
use crate::layout::BlockLayout;

/// Bytes of an encoded [`BlockHeader`].
pub const HEADER_BYTES: usize = 40;

/// Bytes of the header that the checksum covers: everything before the checksum itself.
const HEADER_COVERED_BYTES: usize = 32;

/// The format version, which is the first byte of every encoded block header.
const HEADER_VERSION: u8 = 1;

/// A block's metadata, apart from its key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BlockHeader {
    /// The shape of the block's decoded payload.
    pub layout: BlockLayout,
    /// Tokens the block covers; counted against the token budget. An attachment covers none.
    pub tokens: u32,
    /// The codec in which the block's payload is encoded.
    pub codec: Codec,
    /// Guaranteed bound of the absolute error of any element of the block's payload; 0 means exact.
    pub error_max: f32,
    /// The length of the block's encoded payload, in bytes.
    pub payload_bytes: u64,
    /// The block's checksum: XXH3-64 over key, header and payload; see [`BlockHeader::verify`].
    pub checksum: u64,
}

impl BlockHeader {
    /// Header for an exact, raw payload that has not been written yet. Its checksum is 0.
    pub const fn unsealed(layout: BlockLayout, tokens: u32, payload_bytes: u64) -> Self {
        Self {
            layout,
            tokens,
            codec: Codec::Raw,
            error_max: 0.0,
            payload_bytes,
            checksum: 0,
        }
    }

    /// The header of an exact, raw `payload` stored under `key`.
    pub fn seal(layout: BlockLayout, tokens: u32, key: &BlockKey, payload: &[u8]) -> Self {
        let payload_bytes = to_u64(payload.len());
        let mut header = Self::unsealed(layout, tokens, payload_bytes);
        header.checksum = header.checksum_of(key, payload);
        header
    }

    /// The header of a `payload` that [`crate::codec::Encoder`] made, stored under `key`.
    pub fn seal_encoded(
        layout: BlockLayout,
        tokens: u32,
        encoded: &Encoded,
        key: &BlockKey,
        payload: &[u8],
    ) -> Self {
        let mut header = Self {
            codec: encoded.codec,
            error_max: encoded.error_max,
            ..Self::seal(layout, tokens, key, &[])
        };
        header.payload_bytes = to_u64(payload.len());
        header.checksum = header.checksum_of(key, payload);
        header
    }

    /// Header for `plain`, the decoded payload of `stored`, under the same `key`. Keeps the error bound.
    pub fn seal_decoded(stored: &Self, key: &BlockKey, plain: &[u8]) -> Self {
        let mut header = Self {
            error_max: stored.error_max,
            ..Self::seal(stored.layout, stored.tokens, key, &[])
        };
        header.payload_bytes = to_u64(plain.len());
        header.checksum = header.checksum_of(key, plain);
        header
    }

    /// Whether the block is an attachment of its parent, such as a recurrent state, and continues no chain.
    pub const fn is_attachment(&self) -> bool {
        self.tokens == 0
    }

    /// Whether the block's values are bit-exact: neither this encoding nor an earlier one was lossy.
    pub fn is_exact(&self) -> bool {
        self.codec.is_exact() && self.error_max == 0.0
    }

    /// Verifies the length and checksum of `payload`. The correct bytes under a wrong `key` fail too.
    pub fn verify(&self, key: &BlockKey, payload: &[u8]) -> bool {
        u64::try_from(payload.len()) == Ok(self.payload_bytes)
            && self.checksum == self.checksum_of(key, payload)
    }

    /// Whether the header's length, tokens, layout and codec agree. A raw payload has exactly the size that its layout requires, a
    /// losslessly compressed one is smaller, and no payload is empty. An error bound is allowed only with a lossy codec, or on raw values
    /// that were decoded from one.
    pub fn is_consistent(&self) -> bool {
        let bytes_agree = match self.layout.payload_bytes(self.tokens) {
            Some(bytes) if self.codec == Codec::Raw => bytes == self.payload_bytes,
            Some(bytes) => self.payload_bytes < bytes || !self.codec.is_exact(),
            None => self.layout == BlockLayout::OPAQUE && self.codec.is_exact(),
        };
        let error_agrees =
            !self.codec.is_exact() || self.codec == Codec::Raw || self.error_max == 0.0;
        bytes_agree && error_agrees && self.payload_bytes > 0 && is_error_bound(self.error_max)
    }

    /// Serializes the header.
    ///
    /// # Shape
    /// `version, codec, 2 zero, layout 8, tokens LE32, error_max LE f32, 4 zero, payload_bytes LE64, checksum LE64`.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let fields: [(usize, &[u8]); 7] = [
            (0, &[HEADER_VERSION, self.codec.code()]),
            (4, &self.layout.encode()),
            (12, &self.tokens.to_le_bytes()),
            (16, &self.error_max.to_bits().to_le_bytes()),
            (20, &[0; 4]),
            (24, &self.payload_bytes.to_le_bytes()),
            (32, &self.checksum.to_le_bytes()),
        ];
        for (at, field) in fields {
            if let Some(dest) = bytes.get_mut(at..at + field.len()) {
                dest.copy_from_slice(field);
            }
        }
        bytes
    }

    /// Parses a header.
    ///
    /// # Errors
    /// [`HeaderError`] for anything [`BlockHeader::encode`] cannot have written; the block is then to be treated as a miss.
    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let bytes: &[u8; HEADER_BYTES] = bytes
            .try_into()
            .map_err(|_| HeaderError::Length { bytes: bytes.len() })?;
        let [version, codec, zero0, zero1, ..] = *bytes;
        if version != HEADER_VERSION {
            return Err(HeaderError::Version { version });
        }
        if [zero0, zero1] != [0; 2] || field::<4>(bytes, 20) != [0; 4] {
            return Err(HeaderError::Reserved);
        }
        let error_max = f32::from_bits(u32::from_le_bytes(field(bytes, 16)));
        if !is_error_bound(error_max) {
            return Err(HeaderError::ErrorBound);
        }
        Ok(Self {
            layout: BlockLayout::decode(field(bytes, 4)).ok_or(HeaderError::Layout)?,
            tokens: u32::from_le_bytes(field(bytes, 12)),
            codec: Codec::from_code(codec).ok_or(HeaderError::Codec { codec })?,
            error_max,
            payload_bytes: u64::from_le_bytes(field(bytes, 24)),
            checksum: u64::from_le_bytes(field(bytes, 32)),
        })
    }

    /// The seed of the checksum under `key`, and the bytes that it covers before the payload.
    pub fn checksum_preamble(&self, key: &BlockKey) -> (u64, [u8; 64]) {
        // The seed covers only eight bytes of the key. Hashing the whole key also distinguishes keys that share them.
        let mut preamble = [0; 64];
        let (first, second) = preamble.split_at_mut(32);
        first.copy_from_slice(key.as_bytes());
        second.copy_from_slice(&field::<HEADER_COVERED_BYTES>(&self.encode(), 0));
        (u64::from_le_bytes(field(key.as_bytes(), 16)), preamble)
    }

    /// Starts the checksum for `key`. The caller adds the payload.
    pub fn begin_checksum(&self, key: &BlockKey) -> Checksum {
        let (seed, preamble) = self.checksum_preamble(key);
        let mut checksum = Checksum::with_seed(seed);
        checksum.update(&preamble);
        checksum
    }

    fn checksum_of(&self, key: &BlockKey, payload: &[u8]) -> u64 {
        let mut checksum = self.begin_checksum(key);
        checksum.update(payload);
        checksum.finish()
    }
}

/// Whether `bound` is a valid error bound: finite and not negative. `-0.0` is refused so that equal headers have equal bytes.
fn is_error_bound(bound: f32) -> bool {
    bound.is_finite() && bound.is_sign_positive()
}

/// `N` bytes at `at`, zeros where `bytes` is too short (never, for the constants above).
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    if let Some(found) = bytes.get(at..at + N) {
        out.copy_from_slice(found);
    }
    out
}

/// Why bytes are not a valid block header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum HeaderError {
    /// The input does not have the fixed length of a header.
    #[error("a block header has {HEADER_BYTES} bytes, not {bytes}")]
    Length {
        /// The length of the input that was given as a block header, in bytes.
        bytes: usize,
    },
    /// The block header was written in another version of the format.
    #[error("unknown block header version {version}")]
    Version {
        /// The unsupported format version found in the block header.
        version: u8,
    },
    /// The block header names an unknown codec.
    #[error("unknown block codec {codec}")]
    Codec {
        /// The unknown codec number found in the block header.
        codec: u8,
    },
    /// The block header names an unknown tensor kind or element type.
    #[error("the block's kind or element type is unknown")]
    Layout,
    /// Reserved bytes of the block header, which must be zero, are not.
    #[error("reserved bytes of the block header are not zero")]
    Reserved,
    /// The block header's error bound is negative, infinite or not a number.
    #[error("the block's error bound is negative or not finite")]
    ErrorBound,
}

impl HeaderError {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Length { .. } => "header_length",
            Self::Version { .. } => "header_version",
            Self::Codec { .. } => "header_codec",
            Self::Layout => "header_layout",
            Self::Reserved => "header_reserved",
            Self::ErrorBound => "header_error_bound",
        }
    }
}

#[cfg(test)]
mod tests;
