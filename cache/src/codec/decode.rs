//! Decodes a payload, layer by layer, into the caller's buffer. The input is untrusted: arbitrary bytes must not cause a panic.

#![warn(clippy::indexing_slicing)]

use thiserror::Error;

use super::cursor::Cursor;
use super::element::{Bf16, Element, F16, F32};
use super::fp8::Fp8;
use super::frame::Frame;
use super::isa::Isa;
use super::planes::Unpack;
use super::scratch::Scratch;
use super::shape::Tensor;
use super::steps::Steps;
use super::tiles;
use super::{Codec, entropy, exponent};
use crate::layout::Dtype;

/// Decodes payloads. Reuses its buffers between calls.
pub struct Decoder {
    isa: Isa,
    scratch: Scratch,
    unpack: Unpack,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new(Isa::detect())
    }
}

impl Decoder {
    /// A decoder that uses the instruction set `isa`.
    pub fn new(isa: Isa) -> Self {
        Self {
            isa,
            scratch: Scratch::default(),
            unpack: Unpack::new(),
        }
    }

    /// Decodes a whole framed payload into `plain`, which must have [`Frame::plain_bytes`]. Checksums are not verified: a caller
    /// that received the bytes from outside must do that ([`Frame::verify_body`], [`Frame::verify_plain`]).
    ///
    /// # Errors
    /// [`DecodeError`] when the payload is damaged; the contents of `plain` are then unspecified.
    pub fn decode(
        &mut self,
        frame: &Frame,
        payload: &[u8],
        plain: &mut [u8],
    ) -> Result<(), DecodeError> {
        if payload.len() != frame.payload_bytes() {
            return Err(if payload.len() < frame.payload_bytes() {
                DecodeError::Short
            } else {
                DecodeError::Long
            });
        }
        if u64::try_from(plain.len()) != Ok(frame.plain_bytes) {
            return Err(DecodeError::Output);
        }
        for layer in 0..frame.layers() {
            let body = frame
                .body(layer)
                .and_then(|range| payload.get(range))
                .ok_or(DecodeError::Short)?;
            let dest = frame
                .plain(layer)
                .and_then(|range| plain.get_mut(range))
                .ok_or(DecodeError::Output)?;
            self.decode_layer(frame, body, dest)?;
        }
        Ok(())
    }

    /// Decodes one layer's `body` into `plain`, which must have the length of [`Frame::plain`].
    ///
    /// # Errors
    /// [`DecodeError`] when the body is damaged; the contents of `plain` are then unspecified.
    pub(crate) fn decode_layer(
        &mut self,
        frame: &Frame,
        body: &[u8],
        plain: &mut [u8],
    ) -> Result<(), DecodeError> {
        let mut body = Cursor::new(body);
        let Some(shape) = frame.shape() else {
            let length = body.length()?;
            let bytes = body.take(length)?;
            if length == plain.len() {
                plain.copy_from_slice(bytes);
            } else {
                self.unpack.plane(bytes, plain)?;
            }
            return body.finish();
        };
        if plain.len() != shape.layer_bytes {
            return Err(DecodeError::Output);
        }
        if !frame.codec.is_exact() && !shape.suits_lossy() {
            return Err(DecodeError::Shape);
        }
        for (tensor, plain) in shape
            .tensors()
            .zip(plain.chunks_exact_mut(shape.tensor_bytes()))
        {
            match frame.layout.dtype {
                Dtype::Bf16 => self.tensor::<Bf16>(frame.codec, &tensor, &mut body, plain),
                Dtype::F16 => self.tensor::<F16>(frame.codec, &tensor, &mut body, plain),
                Dtype::F32 => self.tensor::<F32>(frame.codec, &tensor, &mut body, plain),
            }?;
        }
        body.finish()
    }

    fn tensor<E: Element>(
        &mut self,
        codec: Codec,
        tensor: &Tensor,
        body: &mut Cursor<'_>,
        plain: &mut [u8],
    ) -> Result<(), DecodeError> {
        let isa = self.isa;
        let scratch = &mut self.scratch;
        let unpack = &mut self.unpack;
        match codec {
            Codec::Raw => plain.copy_from_slice(body.take(plain.len())?),
            Codec::Exponent => exponent::decode::<E>(isa, body, plain)?,
            Codec::Planes => unpack.decode::<E>(isa, body, scratch, plain)?,
            Codec::Int8 => tiles::decode::<E, Steps<8>>(isa, tensor, body, scratch, unpack, plain)?,
            Codec::Fp8 => tiles::decode::<E, Fp8>(isa, tensor, body, scratch, unpack, plain)?,
            Codec::Int4 => tiles::decode::<E, Steps<4>>(isa, tensor, body, scratch, unpack, plain)?,
            Codec::Entropy | Codec::Archive => {
                entropy::decode::<E>(isa, tensor, body, scratch, unpack, plain)?
            }
        }
        Ok(())
    }
}

/// Why an encoded payload cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The payload is truncated.
    #[error("the encoded payload is truncated")]
    Short,
    /// The payload has trailing bytes.
    #[error("the encoded payload has trailing bytes")]
    Long,
    /// The output buffer's length differs from the frame's decoded length.
    #[error("the buffer's length differs from the frame's decoded length")]
    Output,
    /// The payload's codec does not support the block's shape.
    #[error("the frame's codec does not support the frame's shape")]
    Shape,
    /// A tile's tag is not known.
    #[error("a tile has an unknown tag")]
    Tag,
    /// A tile's scale unit is invalid.
    #[error("a tile has an invalid scale unit")]
    Scale,
    /// An escaped exponent's position is outside the tensor.
    #[error("an escaped exponent lies outside its tensor")]
    Escape,
    /// A compressed byte plane of the payload is damaged.
    #[error("a compressed plane is corrupt")]
    Plane,
    /// A symbol frequency table of the entropy coder is invalid.
    #[error("a frequency table is invalid")]
    Table,
    /// An entropy-coded stream of the payload is damaged.
    #[error("an entropy-coded stream is corrupt")]
    Stream,
}

impl DecodeError {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Short => "decode_short",
            Self::Long => "decode_long",
            Self::Output => "decode_output",
            Self::Shape => "decode_shape",
            Self::Tag => "decode_tag",
            Self::Scale => "decode_scale",
            Self::Escape => "decode_escape",
            Self::Plane => "decode_plane",
            Self::Table => "decode_table",
            Self::Stream => "decode_stream",
        }
    }
}
