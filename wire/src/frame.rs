//! The frame format of all byte streams between nodes: layout, limits and checksums.
//!
//! It encodes messages, and decodes untrusted bytes into a message or a typed error, without I/O. Headers are opaque here.
//!
//! # Shape
//! Little endian; 48 bytes, then the header, then the payload, then 8 bytes:
//!
//! ```text
//! 0    magic "UKVf"           4 B
//! 4    version                2 B   checked before any later field is used
//! 6    kind                   2 B
//! 8    header_bytes           4 B   MessagePack, named fields
//! 12   payload_bytes          4 B   raw
//! 16   node id of the sender 16 B
//! 32   request id             8 B
//! 40   XXH3-64 of 0..40       8 B   so that a corrupt length is rejected before memory is allocated
//! 48   header, payload
//! ..   XXH3-64 of all before  8 B   on the bulk transport: of all before the payload
//! ```
//!
//! The checksums detect corruption, not attacks; TLS authenticates the peer and the data.

mod decode;
mod encode;
mod error;
mod kind;

#[cfg(test)]
mod tests;

use ultrakv_base::to_usize;

pub use decode::{Decoder, Frame};
pub use encode::{Encoded, Envelope};
pub use error::WireError;
pub use kind::Kind;

/// The version of the frame that this build writes, and the only one it reads.
pub const VERSION: u16 = 1;

/// The magic bytes with which every frame begins.
const MAGIC: [u8; 4] = *b"UKVf";
/// Length of a frame's fixed prelude before its own checksum.
const CHECKED_PRELUDE_BYTES: usize = 40;
/// Length of a frame's fixed prelude: everything before the header.
const PRELUDE_BYTES: usize = 48;
/// Length of a frame's trailing checksum.
const TRAILER_BYTES: usize = 8;

/// Bytes of a frame besides its header and payload.
pub const OVERHEAD_BYTES: usize = PRELUDE_BYTES + TRAILER_BYTES;

/// Returns a request id with the lower half of `number` and the upper half of the header's XXH3-64. The prelude's checksum then covers
/// the header, so that a receiver can act on it before the frame's end. Any other id is valid too.
#[must_use]
pub fn request_for(number: u64, header: &[u8]) -> u64 {
    let lower = u64::from(u32::MAX);
    (xxhash_rust::xxh3::xxh3_64(header) & !lower) | (number & lower)
}

/// The part of a frame that its trailing checksum covers. It is fixed per transport, so both ends know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cover {
    /// The frame's trailing checksum covers everything before it.
    Whole,
    /// The frame's trailing checksum covers everything before the payload. This is for block bytes, which TLS protects on the way and whose
    /// own checksum is compared on arrival. A second hash over them at each end would cost as much as moving them.
    Head,
}

/// A reader's size limits for frames, and the checksum's coverage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The longest header that a frame may have, in bytes.
    pub header_bytes_max: u32,
    /// The longest payload that a frame may have, in bytes.
    pub payload_bytes_max: u32,
    /// The part of a frame that the trailing checksum covers.
    pub cover: Cover,
}

impl Limits {
    /// Limits for transports of small messages. A Raft entry is at most 64 KiB, and an append carries several.
    pub const SMALL: Self = Self {
        header_bytes_max: 256 * 1024,
        payload_bytes_max: 4 * 1024 * 1024,
        cover: Cover::Whole,
    };
    /// Limits for block transfers, with the largest block in one payload. Nodes of the first release accept at most 64 MiB.
    pub const BULK: Self = Self {
        header_bytes_max: 256 * 1024,
        payload_bytes_max: 256 * 1024 * 1024,
        cover: Cover::Head,
    };

    /// The longest whole frame.
    #[must_use]
    pub fn frame_bytes_max(self) -> usize {
        to_usize(self.header_bytes_max)
            .saturating_add(to_usize(self.payload_bytes_max))
            .saturating_add(OVERHEAD_BYTES)
    }
}
