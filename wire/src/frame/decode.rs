//! Incremental frame decoder for untrusted input. It never panics, and never allocates for more than one frame within the limits.

use std::fmt;

use bytes::{Buf as _, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use ultrakv_base::{to_u64, to_usize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{
    CHECKED_PRELUDE_BYTES, Cover, Envelope, Kind, Limits, MAGIC, OVERHEAD_BYTES, PRELUDE_BYTES,
    TRAILER_BYTES, VERSION, WireError,
};
use crate::NodeId;

/// Buffer space reserved while the next frame's length is unknown. Small frames fit whole.
const READ_AHEAD_BYTES: usize = 16 * 1024;
/// Longer frames are hashed incrementally as they arrive. Shorter ones mostly arrive at once.
const LONG_BYTES: usize = 64 * 1024;

/// A whole, undamaged frame.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The frame's kind, sender and request id.
    pub envelope: Envelope,
    /// The frame's payload: a view of the bytes that were read, not a copy.
    pub payload: Bytes,
    header: Bytes,
}

impl Frame {
    /// Deserializes the header.
    ///
    /// # Errors
    /// If it is not a valid `T`. The stream remains usable.
    pub fn header<T: DeserializeOwned>(&self) -> Result<T, WireError> {
        rmp_serde::from_slice(&self.header).map_err(|error| WireError::Header {
            kind: self.envelope.kind,
            reason: error.to_string(),
        })
    }

    /// Returns the envelope, the encoded header and the payload.
    #[must_use]
    pub fn into_parts(self) -> (Envelope, Bytes, Bytes) {
        (self.envelope, self.header, self.payload)
    }
}

/// The validated prelude of the frame being read.
#[derive(Clone, Copy, Debug)]
struct Prelude {
    kind_number: u16,
    header_bytes: usize,
    payload_bytes: usize,
    node: NodeId,
    request: u64,
}

impl Prelude {
    /// Length of the whole frame. Both lengths are within the limits, so the sum is too.
    const fn frame_bytes(&self) -> usize {
        OVERHEAD_BYTES
            .saturating_add(self.header_bytes)
            .saturating_add(self.payload_bytes)
    }
}

/// Reads frames from a stream of bytes, however it is split into reads.
///
/// Read into [`Decoder::buffer_mut`], then take frames with [`Decoder::next_frame`] until there is none.
#[derive(Debug)]
pub struct Decoder {
    limits: Limits,
    buffer: BytesMut,
    prelude: Option<Prelude>,
    /// For a long frame, the checksum of the bytes received so far.
    check: Option<RunningChecksum>,
    fatal_error: Option<WireError>,
}

/// The incremental checksum of a long frame. Hashing bytes as they arrive finds them in the processor's cache, and adds no latency
/// at the end of the frame.
struct RunningChecksum {
    hasher: Xxh3,
    hashed: usize,
}

impl fmt::Debug for RunningChecksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Check({} bytes)", self.hashed)
    }
}

impl RunningChecksum {
    /// Hashes the part of `received` that was not hashed yet.
    fn update(&mut self, received: &[u8]) {
        if let Some(new) = received.get(self.hashed..) {
            self.hasher.update(new);
            self.hashed = received.len();
        }
    }
}

impl Decoder {
    /// A decoder at the beginning of a stream.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            buffer: BytesMut::new(),
            prelude: None,
            check: None,
            fatal_error: None,
        }
    }

    /// Returns the buffer to append the stream's next bytes to, with spare capacity for the expected frame.
    pub fn buffer_mut(&mut self) -> &mut BytesMut {
        let wanted = self
            .prelude
            .map_or(READ_AHEAD_BYTES, |prelude| prelude.frame_bytes());
        // Always reserve at least one byte, so that `read_buf` does not return 0, which would look like the end of the stream.
        let missing = wanted.saturating_sub(self.buffer.len()).max(1);
        self.buffer.reserve(missing);
        &mut self.buffer
    }

    /// Copies `bytes` into the buffer, unless the stream has failed.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.fatal_error.is_none() {
            self.buffer.extend_from_slice(bytes);
        }
    }

    /// Number of buffered bytes that have not been returned as a frame.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The length of the frame being read, once [`Decoder::next_frame`] has seen its prelude.
    #[must_use]
    pub fn expected_bytes(&self) -> Option<usize> {
        self.prelude.map(|prelude| prelude.frame_bytes())
    }

    /// Returns the start of the frame being read. The caller reads the rest of it, and the decoder goes on with the next frame.
    pub fn take_pending(&mut self) -> BytesMut {
        self.prelude = None;
        self.check = None;
        self.buffer.split()
    }

    /// Returns the next frame before its payload has arrived, and the payload's length, if its request id
    /// [vouches for its header](super::request_for) and `accepts` takes its envelope and that length. Its `payload` has the bytes that
    /// have followed the header so far. The caller reads the rest of the frame, and the decoder goes on with the next.
    pub fn take_head(
        &mut self,
        accepts: impl FnOnce(Envelope, usize) -> bool,
    ) -> Option<(Frame, usize)> {
        let prelude = read_prelude(&self.buffer, self.limits).ok()??;
        let Prelude { node, request, .. } = prelude;
        let header = self
            .buffer
            .get(PRELUDE_BYTES..)?
            .get(..prelude.header_bytes)?;
        let kind = Kind::of(prelude.kind_number)?;
        let envelope = Envelope {
            kind,
            node,
            request,
        };
        if self.buffer.len() >= prelude.frame_bytes()
            || request != super::request_for(request, header)
            || !accepts(envelope, prelude.payload_bytes)
        {
            return None;
        }
        let mut payload = self.take_pending().freeze().split_off(PRELUDE_BYTES);
        let frame = Frame {
            envelope,
            header: payload.split_to(prelude.header_bytes),
            payload,
        };
        Some((frame, prelude.payload_bytes))
    }

    /// The buffer's capacity in bytes.
    #[must_use]
    pub fn capacity_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Checks that the stream may end here.
    ///
    /// # Errors
    /// If it ends inside a frame, or has already failed.
    pub fn finish(&self) -> Result<(), WireError> {
        if let Some(error) = &self.fatal_error {
            return Err(error.clone());
        }
        if self.buffer.is_empty() {
            return Ok(());
        }
        Err(WireError::Truncated {
            bytes: to_u64(self.buffer.len()),
        })
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// If the bytes are not a valid frame. If [`WireError::ends_stream`], every later call returns the same error; otherwise the
    /// frame was skipped and the next call continues.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, WireError> {
        if let Some(error) = &self.fatal_error {
            return Err(error.clone());
        }
        let taken = self.take();
        if let Err(error) = &taken
            && error.ends_stream()
        {
            self.fatal_error = Some(error.clone());
            self.buffer = BytesMut::new();
            self.prelude = None;
            self.check = None;
        }
        taken
    }

    fn take(&mut self) -> Result<Option<Frame>, WireError> {
        let prelude = match self.prelude {
            Some(prelude) => prelude,
            None => match read_prelude(&self.buffer, self.limits)? {
                Some(prelude) => *self.prelude.insert(prelude),
                None => return Ok(None),
            },
        };
        let checked_bytes = prelude.frame_bytes().saturating_sub(TRAILER_BYTES);
        if checked_bytes > LONG_BYTES && self.limits.cover == Cover::Whole {
            let received = self.buffer.get(..checked_bytes).unwrap_or(&self.buffer);
            let check = self.check.get_or_insert_with(|| RunningChecksum {
                hasher: Xxh3::new(),
                hashed: 0,
            });
            check.update(received);
        }
        if self.buffer.len() < prelude.frame_bytes() {
            return Ok(None);
        }
        let frame = self.buffer.split_to(prelude.frame_bytes()).freeze();
        self.prelude = None;
        let check = self.check.take().map(|check| check.hasher.digest());
        Frame::open(frame, prelude, self.limits, check).map(Some)
    }
}

impl Frame {
    /// Decodes a frame that was read into memory of the caller's; see [`Decoder::take_pending`].
    ///
    /// # Errors
    /// If the bytes are not exactly one valid frame.
    pub fn decode(bytes: Bytes, limits: Limits) -> Result<Self, WireError> {
        match read_prelude(&bytes, limits)? {
            Some(prelude) if prelude.frame_bytes() == bytes.len() => {
                Self::open(bytes, prelude, limits, None)
            }
            _ => Err(WireError::Truncated {
                bytes: to_u64(bytes.len()),
            }),
        }
    }

    /// Checks and splits a whole frame. `check` is its checksum, if that is computed already.
    fn open(
        mut frame: Bytes,
        prelude: Prelude,
        limits: Limits,
        check: Option<u64>,
    ) -> Result<Self, WireError> {
        let mut trailer = frame.split_off(frame.len().saturating_sub(TRAILER_BYTES));
        let check = check.unwrap_or_else(|| {
            let covered = match limits.cover {
                Cover::Whole => frame.len(),
                Cover::Head => PRELUDE_BYTES.saturating_add(prelude.header_bytes),
            };
            xxh3_64(frame.get(..covered).unwrap_or(&frame))
        });
        if trailer.try_get_u64_le().ok() != Some(check) {
            return Err(WireError::Checksum);
        }
        let Prelude { node, request, .. } = prelude;
        let kind = Kind::of(prelude.kind_number).ok_or(WireError::UnknownKind {
            number: prelude.kind_number,
            node,
            request,
        })?;
        frame.advance(PRELUDE_BYTES);
        let header = frame.split_to(prelude.header_bytes);
        Ok(Self {
            envelope: Envelope {
                kind,
                node,
                request,
            },
            payload: frame,
            header,
        })
    }
}

/// Parses and validates a frame's prelude, or returns `None` if it is incomplete. Rejects invalid input as early as possible.
fn read_prelude(bytes: &[u8], limits: Limits) -> Result<Option<Prelude>, WireError> {
    let mut reader = bytes;
    let Some(found) = reader.first_chunk::<4>().copied() else {
        // Reject another protocol by its first bytes, even if it waits for a response before it sends more.
        if MAGIC.starts_with(bytes) {
            return Ok(None);
        }
        let mut found = [0; 4];
        found
            .iter_mut()
            .zip(bytes)
            .for_each(|(to, from)| *to = *from);
        return Err(WireError::Magic { found });
    };
    if found != MAGIC {
        return Err(WireError::Magic { found });
    }
    reader.advance(MAGIC.len());
    let Ok(theirs) = reader.try_get_u16_le() else {
        return Ok(None);
    };
    if theirs != VERSION {
        return Err(WireError::Version {
            theirs,
            ours: VERSION,
        });
    }
    let Some(checked) = bytes.get(..CHECKED_PRELUDE_BYTES) else {
        return Ok(None);
    };
    match read_fields(reader) {
        None => Ok(None),
        Some((_, check)) if check != xxh3_64(checked) => Err(WireError::Prelude),
        Some((fields, _)) => fields.within(limits).map(Some),
    }
}

/// Reads the prelude's fields after the version, and its checksum.
fn read_fields(mut reader: &[u8]) -> Option<(Fields, u64)> {
    let fields = Fields {
        kind_number: reader.try_get_u16_le().ok()?,
        header_bytes: reader.try_get_u32_le().ok()?,
        payload_bytes: reader.try_get_u32_le().ok()?,
        node: NodeId::from_u128(reader.try_get_u128_le().ok()?),
        request: reader.try_get_u64_le().ok()?,
    };
    Some((fields, reader.try_get_u64_le().ok()?))
}

/// A prelude whose lengths are not validated yet.
struct Fields {
    kind_number: u16,
    header_bytes: u32,
    payload_bytes: u32,
    node: NodeId,
    request: u64,
}

impl Fields {
    fn within(self, limits: Limits) -> Result<Prelude, WireError> {
        if self.header_bytes > limits.header_bytes_max {
            return Err(WireError::HeaderTooLarge {
                bytes: u64::from(self.header_bytes),
                bytes_max: u64::from(limits.header_bytes_max),
            });
        }
        if self.payload_bytes > limits.payload_bytes_max {
            return Err(WireError::PayloadTooLarge {
                bytes: u64::from(self.payload_bytes),
                bytes_max: u64::from(limits.payload_bytes_max),
            });
        }
        Ok(Prelude {
            kind_number: self.kind_number,
            header_bytes: to_usize(self.header_bytes),
            payload_bytes: to_usize(self.payload_bytes),
            node: self.node,
            request: self.request,
        })
    }
}
