//! Frame encoder. It never copies a payload.

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::Serialize;
use ultrakv_base::{to_u64, to_usize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{CHECKED_PRELUDE_BYTES, Cover, Kind, Limits, MAGIC, PRELUDE_BYTES, VERSION, WireError};
use crate::NodeId;

/// A frame's kind, sender and request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The frame's kind.
    pub kind: Kind,
    /// The node that sends the frame. The reader compares it with the peer's certificate.
    pub node: NodeId,
    /// The id that pairs a request with its response, unique on its connection.
    pub request: u64,
}

/// A frame as three pieces, ready for a vectored write; the payload is the caller's own bytes.
#[derive(Clone, Debug)]
pub struct Encoded {
    head: Bytes,
    payload: Bytes,
    trailer: Bytes,
}

impl Encoded {
    /// Encodes a message.
    ///
    /// # Errors
    /// When a part is longer than the limits allow, or the header cannot be written as MessagePack.
    pub fn new(
        envelope: Envelope,
        header: &impl Serialize,
        payload: Bytes,
        limits: Limits,
    ) -> Result<Self, WireError> {
        let header = rmp_serde::to_vec_named(header).map_err(|error| WireError::Header {
            kind: envelope.kind,
            reason: error.to_string(),
        })?;
        Self::of_parts(envelope, &header, payload, limits)
    }

    /// Encodes a message whose header is encoded already.
    ///
    /// # Errors
    /// When a part is longer than the limits allow.
    pub fn of_parts(
        envelope: Envelope,
        header: &[u8],
        payload: Bytes,
        limits: Limits,
    ) -> Result<Self, WireError> {
        let head = head(envelope, header, payload.len(), limits)?;
        let mut hasher = Xxh3::new();
        hasher.update(&head);
        if limits.cover == Cover::Whole {
            hasher.update(&payload);
        }
        let trailer = Bytes::copy_from_slice(&hasher.digest().to_le_bytes());
        Ok(Self {
            head,
            payload,
            trailer,
        })
    }

    /// Returns what precedes and what follows a payload of this length on the bulk transport, for a payload that is in pieces.
    ///
    /// # Errors
    /// When a part is longer than [`Limits::BULK`] allows.
    pub fn around(
        envelope: Envelope,
        header: &[u8],
        payload_bytes: usize,
    ) -> Result<[Bytes; 2], WireError> {
        let head = head(envelope, header, payload_bytes, Limits::BULK)?;
        let trailer = Bytes::copy_from_slice(&xxh3_64(&head).to_le_bytes());
        Ok([head, trailer])
    }

    /// How many bytes the encoded frame takes on the stream.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.head.len() + self.payload.len() + self.trailer.len()
    }

    /// Returns the frame's pieces one after the other, for streams that take several buffers at once.
    #[must_use]
    pub fn into_pieces(self) -> [Bytes; 3] {
        [self.head, self.payload, self.trailer]
    }

    /// The frame as one contiguous buffer; it copies the payload.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        [&self.head[..], &self.payload[..], &self.trailer[..]].concat()
    }
}

/// Encodes a frame's prelude and header.
fn head(
    envelope: Envelope,
    header: &[u8],
    payload_bytes: usize,
    limits: Limits,
) -> Result<Bytes, WireError> {
    let header_bytes = bounded(header.len(), limits.header_bytes_max, |bytes, bytes_max| {
        WireError::HeaderTooLarge { bytes, bytes_max }
    })?;
    let payload_bytes = bounded(
        payload_bytes,
        limits.payload_bytes_max,
        |bytes, bytes_max| WireError::PayloadTooLarge { bytes, bytes_max },
    )?;

    let mut head = BytesMut::with_capacity(PRELUDE_BYTES + header.len());
    head.put_slice(&MAGIC);
    head.put_u16_le(VERSION);
    head.put_u16_le(envelope.kind.number());
    head.put_u32_le(header_bytes);
    head.put_u32_le(payload_bytes);
    head.put_u128_le(envelope.node.to_u128());
    head.put_u64_le(envelope.request);
    debug_assert_eq!(head.len(), CHECKED_PRELUDE_BYTES);
    let check = xxh3_64(&head);
    head.put_u64_le(check);
    head.put_slice(header);
    Ok(head.freeze())
}

/// Converts a length to its wire form, if it is within the limit.
fn bounded(
    bytes: usize,
    bytes_max: u32,
    too_large: impl FnOnce(u64, u64) -> WireError,
) -> Result<u32, WireError> {
    match u32::try_from(bytes) {
        Ok(fits) if bytes <= to_usize(bytes_max) => Ok(fits),
        _ => Err(too_large(to_u64(bytes), u64::from(bytes_max))),
    }
}
