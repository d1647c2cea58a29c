//! The body framing of `POST /v1/kv/get` and `POST /v1/kv/put`.
//!
//! A body is a sequence of length-prefixed frames, with no delimiters or escaping. All numbers are little-endian.
//!
//! ```text
//! found (get response):    status u8 · 0 u8 · 0 u16 · tokens u32 · length u64 · checksum u64 · payload
//! offered (put request):   flags u16 · name u16 · parent u16 · 0 u16 · tokens u32 · depth u32 · length u64 · checksum u64
//!                          · name · parent · payload
//! ```
//!
//! `status` is 1 for a found block and 0 for a missing one, which has no tokens or payload. Flag 1 marks a checksum to verify,
//! and flag 2 a parent. `depth` is 0 if unknown. Checksums are XXH3-64 of the payload.

#![warn(clippy::indexing_slicing)]

use bytes::{Buf, Bytes};
use thiserror::Error;
use ultrakv_base::{to_u64, to_usize};

/// The media type of an HTTP body that holds several blocks, each in a frame.
pub(crate) const FRAMES: &str = "application/vnd.ultrakv.blocks";

/// The length of the header before the payload, in the response frame of a block that was found.
pub(crate) const FOUND_HEAD_BYTES: usize = 24;

/// The length of the header before the block's name, in a frame that a client uploads.
pub(crate) const OFFERED_HEAD_BYTES: usize = 32;

const FLAG_CHECKSUM: u16 = 1;
const FLAG_PARENT: u16 = 2;

/// The fixed-size header of a frame in which a client uploads one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) name_bytes: usize,
    /// The length of the parent's name; `None` without a parent.
    pub(crate) parent_bytes: Option<usize>,
    pub(crate) tokens: u32,
    /// The number of blocks before the uploaded block in its chain.
    pub(crate) depth: u32,
    pub(crate) checksum: Option<u64>,
    /// The length of the block's payload, in bytes.
    pub(crate) length: u64,
    /// Bytes of the whole frame.
    pub(crate) frame_bytes: u64,
}

/// Why a body is not a valid sequence of frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum FrameError {
    /// The body ends inside a frame.
    #[error("the body ends inside frame {frame}")]
    Truncated {
        /// The zero-based index of the truncated frame.
        frame: usize,
    },
    /// A reserved bit is set in a frame's header.
    #[error("frame {frame} sets reserved bits")]
    Reserved {
        /// The zero-based index of the frame that has a reserved bit set.
        frame: usize,
    },
    /// There are more frames than one body may have.
    #[error("the body has more than {frames_max} frames")]
    TooMany {
        /// The maximum number of frames in one request body.
        frames_max: usize,
    },
}

/// Checks that a whole body consists of valid frames.
pub(crate) fn check(mut body: &[u8], frames_max: usize) -> Result<(), FrameError> {
    let mut frame = 0;
    while !body.is_empty() {
        let left_bytes = to_u64(body.len());
        let head = Head::parse(body, left_bytes, frame, frames_max)?;
        body.advance(to_usize(head.frame_bytes));
        frame += 1;
    }
    Ok(())
}

impl Head {
    /// Parses the header at the start of `bytes`. `frame` is the frame's index, and `left_bytes` bounds its length.
    pub(crate) fn parse(
        mut bytes: &[u8],
        left_bytes: u64,
        frame: usize,
        frames_max: usize,
    ) -> Result<Self, FrameError> {
        if frame == frames_max {
            return Err(FrameError::TooMany { frames_max });
        }
        if bytes.len() < OFFERED_HEAD_BYTES {
            return Err(FrameError::Truncated { frame });
        }
        let flags = bytes.get_u16_le();
        let name_bytes = usize::from(bytes.get_u16_le());
        let parent_bytes = usize::from(bytes.get_u16_le());
        let zero = bytes.get_u16_le();
        let tokens = bytes.get_u32_le();
        let depth = bytes.get_u32_le();
        let length = bytes.get_u64_le();
        let checksum = bytes.get_u64_le();
        let has = |flag: u16| flags & flag != 0;
        let unknown = flags & !(FLAG_CHECKSUM | FLAG_PARENT) != 0;
        let contradicts = !has(FLAG_PARENT) && parent_bytes != 0;
        if unknown || contradicts || zero != 0 {
            return Err(FrameError::Reserved { frame });
        }
        let before = u64::try_from(OFFERED_HEAD_BYTES + name_bytes + parent_bytes).ok();
        let frame_bytes = before.and_then(|before| before.checked_add(length));
        let frame_bytes = frame_bytes.filter(|bytes| *bytes <= left_bytes);
        Ok(Self {
            name_bytes,
            parent_bytes: has(FLAG_PARENT).then_some(parent_bytes),
            tokens,
            depth,
            checksum: has(FLAG_CHECKSUM).then_some(checksum),
            length,
            frame_bytes: frame_bytes.ok_or(FrameError::Truncated { frame })?,
        })
    }
}

/// Encodes the frame header of a found block.
pub(crate) fn found_head(tokens: u32, length: u64, checksum: u64) -> Bytes {
    let mut head = Vec::with_capacity(FOUND_HEAD_BYTES);
    head.extend_from_slice(&[1, 0, 0, 0]);
    head.extend_from_slice(&tokens.to_le_bytes());
    head.extend_from_slice(&length.to_le_bytes());
    head.extend_from_slice(&checksum.to_le_bytes());
    head.into()
}

/// Returns the whole frame for a missing block.
pub(crate) const fn missing() -> Bytes {
    Bytes::from_static(&[0; FOUND_HEAD_BYTES])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Eq)]
    struct Offered {
        name: Bytes,
        parent: Option<Bytes>,
        tokens: u32,
        depth: u32,
        checksum: Option<u64>,
        payload: Bytes,
    }

    /// Decodes a body as the route does: validates all of it, then parses frame by frame.
    fn decode(mut body: Bytes, frames_max: usize) -> Result<Vec<Offered>, FrameError> {
        check(&body, frames_max)?;
        let mut frames = Vec::new();
        while !body.is_empty() {
            let head = Head::parse(&body, u64::MAX, frames.len(), frames_max)?;
            body.advance(OFFERED_HEAD_BYTES);
            frames.push(Offered {
                name: body.split_to(head.name_bytes),
                parent: head.parent_bytes.map(|bytes| body.split_to(bytes)),
                tokens: head.tokens,
                depth: head.depth,
                checksum: head.checksum,
                payload: body.split_to(usize::try_from(head.length).expect("checked")),
            });
        }
        Ok(frames)
    }

    /// Encodes a frame as a client would.
    fn encode(offered: &Offered) -> Vec<u8> {
        let parent = offered.parent.clone().unwrap_or_default();
        let short = |length: usize| {
            u16::try_from(length)
                .expect("names are short")
                .to_le_bytes()
        };
        let flags = u16::from(offered.checksum.is_some()) * FLAG_CHECKSUM
            + u16::from(offered.parent.is_some()) * FLAG_PARENT;
        let mut bytes = flags.to_le_bytes().to_vec();
        bytes.extend_from_slice(&short(offered.name.len()));
        bytes.extend_from_slice(&short(parent.len()));
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&offered.tokens.to_le_bytes());
        bytes.extend_from_slice(&offered.depth.to_le_bytes());
        bytes.extend_from_slice(
            &u64::try_from(offered.payload.len())
                .expect("small")
                .to_le_bytes(),
        );
        bytes.extend_from_slice(&offered.checksum.unwrap_or(0).to_le_bytes());
        assert_eq!(bytes.len(), OFFERED_HEAD_BYTES);
        for part in [&offered.name, &parent, &offered.payload] {
            bytes.extend_from_slice(part);
        }
        bytes
    }

    fn any_bytes(length_max: usize) -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..=length_max).prop_map(Bytes::from)
    }

    fn any_offered() -> impl Strategy<Value = Offered> {
        let names = (any_bytes(40), prop::option::of(any_bytes(40)));
        let numbers = (any::<u32>(), any::<u32>(), any::<Option<u64>>());
        (names, numbers, any_bytes(200)).prop_map(
            |((name, parent), (tokens, depth, checksum), payload)| Offered {
                name,
                parent,
                tokens,
                depth,
                checksum,
                payload,
            },
        )
    }

    proptest! {
        #[test]
        fn offered_frames_round_trip(
            offered in prop::collection::vec(any_offered(), 0..8),
        ) {
            let body: Vec<u8> = offered.iter().flat_map(encode).collect();
            prop_assert_eq!(decode(body.into(), 8), Ok(offered));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in any_bytes(300)) {
            let _ = decode(bytes, 8);
        }

        #[test]
        fn truncated_body_is_refused(offered in any_offered(), cut in 1_usize..500) {
            let body = encode(&offered);
            let kept = body.len().saturating_sub(cut).max(1);
            let cut = Bytes::from(body).slice(..kept);
            prop_assert_eq!(decode(cut, 8), Err(FrameError::Truncated { frame: 0 }));
        }
    }

    #[test]
    fn unknown_bits_and_too_many_frames_are_refused() {
        let offered = Offered {
            name: Bytes::from_static(b"a"),
            parent: None,
            tokens: 1,
            depth: 0,
            checksum: None,
            payload: Bytes::from_static(b"x"),
        };
        let mut odd = encode(&offered);
        odd[0] = 4;
        assert_eq!(
            decode(odd.into(), 8),
            Err(FrameError::Reserved { frame: 0 })
        );
        let many: Vec<u8> = (0..3).flat_map(|_| encode(&offered)).collect();
        assert_eq!(
            decode(many.into(), 2),
            Err(FrameError::TooMany { frames_max: 2 })
        );
    }

    #[test]
    fn huge_length_is_a_truncated_body() {
        let mut head = vec![0; OFFERED_HEAD_BYTES];
        head[16..24].copy_from_slice(&u64::MAX.to_le_bytes());
        assert_eq!(
            decode(head.into(), 8),
            Err(FrameError::Truncated { frame: 0 })
        );
    }

    #[test]
    fn response_headers_have_the_documented_bytes() {
        let head = found_head(16, 3, 0x0102_0304_0506_0708);
        let expected = [
            1, 0, 0, 0, 16, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 8, 7, 6, 5, 4, 3, 2, 1,
        ];
        assert_eq!(head.as_ref(), expected);
        assert_eq!(missing().as_ref(), [0; FOUND_HEAD_BYTES]);
    }
}
