//! Encodes a block's payload with a given codec.

use thiserror::Error;
use ultrakv_base::{DebugUnwrap as _, to_u64};

use super::element::{Bf16, Element, F16, F32};
use super::fp8::Fp8;
use super::frame::{Frame, ScaleLayout};
use super::isa::Isa;
use super::planes::Pack;
use super::scratch::Scratch;
use super::shape::{Role, Shape, TENSOR_BYTES_MAX, Tensor};
use super::steps::Steps;
use super::tiles::{self, Outcome};
use super::writer::PayloadWriter;
use super::{Codec, entropy, exponent};
use crate::layout::{BlockKind, BlockLayout, Dtype};

/// Quantization step for keys, in standard deviations. Matches CacheGen's middle level.
const KEY_STEP: f32 = 0.5;
/// Quantization step for values under [`Codec::Entropy`]. Slightly larger than for keys, whose errors the softmax amplifies.
const VALUE_STEP: f32 = 0.57;
/// Quantization step for values under [`Codec::Archive`]. Values tolerate more error than keys.
const ARCHIVE_VALUE_STEP: f32 = 1.0;

/// An unencoded block: the encoder's input.
#[derive(Clone, Copy, Debug)]
pub struct RawBlock<'a> {
    /// The shape and element type of the block's data.
    pub layout: BlockLayout,
    /// The number of tokens that the block covers.
    pub tokens: u32,
    /// Leading tokens that a lossy codec stores exactly: the first four of a sequence, which are attention sinks.
    pub exact_tokens: u16,
    /// The block's unencoded values, in layout order.
    pub plain: &'a [u8],
    /// Number of earlier lossy encodings: [`Frame::generation`] of the source payload.
    pub generation: u8,
    /// Error bound of the block's earlier lossy encodings: [`Frame::error_max`].
    pub error_max: f32,
}

impl<'a> RawBlock<'a> {
    /// A block of exact values, with no leading tokens exempt from lossy encoding.
    pub const fn new(layout: BlockLayout, tokens: u32, plain: &'a [u8]) -> Self {
        Self {
            layout,
            tokens,
            exact_tokens: 0,
            plain,
            generation: 0,
            error_max: 0.0,
        }
    }
}

/// Result of encoding a block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Encoded {
    /// The codec used: the requested one, or an exact one if that does not suit the data.
    pub codec: Codec,
    /// Guaranteed bound of the absolute error of any element, earlier encodings included; 0 means exact.
    pub error_max: f32,
    /// Number of tiles that a lossy codec stored exactly.
    pub kept_tiles: usize,
}

/// Encodes blocks. Reuses its buffers between calls.
pub struct Encoder {
    isa: Isa,
    scratch: Scratch,
    pack: Pack,
}

impl Default for Encoder {
    fn default() -> Self {
        Self::new(Isa::detect())
    }
}

impl Encoder {
    /// An encoder that uses the instruction set `isa`.
    pub fn new(isa: Isa) -> Self {
        Self {
            isa,
            scratch: Scratch::default(),
            pack: Pack::new(),
        }
    }

    /// Replaces the contents of `out` with `block` encoded as `codec`.
    ///
    /// A lossy codec that does not suit the block's shape or values falls back to [`Codec::Planes`]. An exact codec that does not
    /// shrink the block falls back to [`Codec::Raw`], as does already lossy data that no lossy codec supports. Equal inputs give
    /// equal bytes on every machine.
    ///
    /// # Errors
    /// [`EncodeError`] if the data does not match the layout, or the codec would label lossy data as exact.
    pub fn encode(
        &mut self,
        codec: Codec,
        block: &RawBlock<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Encoded, EncodeError> {
        check(codec, block)?;
        if codec == Codec::Raw {
            return Ok(raw(block, out));
        }
        let shape = Shape::of(&block.layout, block.tokens, block.exact_tokens);
        if block.generation > 0 && !shape.is_some_and(|shape| shape.suits_lossy()) {
            // An exact codec would wrongly mark the data as lossless.
            return Ok(raw(block, out));
        }
        let encoded = match shape {
            None => self.opaque(block, out),
            Some(shape) if codec.is_exact() || !shape.suits_lossy() => {
                let codec = if codec.is_exact() {
                    codec
                } else {
                    Codec::Planes
                };
                self.framed(codec, block, &shape, out)
            }
            Some(shape) => {
                let encoded = self.framed(codec, block, &shape, out);
                let tiles =
                    shape.layers * shape.tensors().map(|tensor| tensor.heads).sum::<usize>();
                let no_gain = encoded.kept_tiles == tiles || out.len() >= block.plain.len();
                if no_gain && block.generation == 0 {
                    self.framed(Codec::Planes, block, &shape, out)
                } else {
                    encoded
                }
            }
        };
        if encoded.codec.is_exact() && out.len() >= block.plain.len() {
            return Ok(raw(block, out));
        }
        Ok(encoded)
    }

    fn opaque(&mut self, block: &RawBlock<'_>, out: &mut Vec<u8>) -> Encoded {
        let plain_bytes = to_u64(block.plain.len());
        let mut frame = Frame::begin(Codec::Planes, block.layout, block.tokens, plain_bytes);
        let head = frame.head_bytes();
        let mut writer = PayloadWriter::new(out);
        writer.take(head);
        self.pack
            .plane(block.plain, &mut self.scratch.packed, &mut writer);
        seal(&mut frame, head, block.plain, &writer);
        frame.write(writer.written_mut());
        Encoded {
            codec: Codec::Planes,
            error_max: 0.0,
            kept_tiles: 0,
        }
    }

    fn framed(
        &mut self,
        codec: Codec,
        block: &RawBlock<'_>,
        shape: &Shape,
        out: &mut Vec<u8>,
    ) -> Encoded {
        // The exponent of binary16 has five bits, so a four-bit code would save only one bit in sixteen. Use planes instead.
        let codec = match (codec, block.layout.dtype) {
            (Codec::Exponent, Dtype::F16) => Codec::Planes,
            _ => codec,
        };
        let plain_bytes = to_u64(block.plain.len());
        let mut frame = Frame::begin(codec, block.layout, block.tokens, plain_bytes);
        let head = frame.head_bytes();
        let mut writer = PayloadWriter::new(out);
        writer.take(head);
        let mut total = Outcome::default();
        for plain in block.plain.chunks_exact(shape.layer_bytes) {
            let at = writer.len();
            for (tensor, plain) in shape
                .tensors()
                .zip(plain.chunks_exact(shape.tensor_bytes()))
            {
                let outcome = match block.layout.dtype {
                    Dtype::Bf16 => self.tensor::<Bf16>(codec, &tensor, plain, &mut writer),
                    Dtype::F16 => self.tensor::<F16>(codec, &tensor, plain, &mut writer),
                    Dtype::F32 => self.tensor::<F32>(codec, &tensor, plain, &mut writer),
                };
                total.error_max = total.error_max.max(outcome.error_max);
                total.kept += outcome.kept;
            }
            seal(&mut frame, at, plain, &writer);
        }
        frame.scales = ScaleLayout::of(codec, shape);
        frame.error_max = total.error_max + block.error_max;
        frame.exact_tokens = block.exact_tokens;
        if !codec.is_exact() {
            frame.generation = block.generation.saturating_add(1);
        }
        frame.write(writer.written_mut());
        Encoded {
            codec,
            error_max: frame.error_max,
            kept_tiles: total.kept,
        }
    }

    fn tensor<E: Element>(
        &mut self,
        codec: Codec,
        tensor: &Tensor,
        plain: &[u8],
        out: &mut PayloadWriter<'_>,
    ) -> Outcome {
        let isa = self.isa;
        let scratch = &mut self.scratch;
        let pack = &mut self.pack;
        let step = match (codec, tensor.role) {
            (_, Role::Key) => KEY_STEP,
            (Codec::Archive, Role::Value) => ARCHIVE_VALUE_STEP,
            (_, Role::Value) => VALUE_STEP,
        };
        match codec {
            Codec::Raw => out.extend(plain),
            Codec::Exponent => exponent::encode::<E>(isa, plain, &mut scratch.escapes, out),
            Codec::Planes => pack.encode::<E>(isa, plain, scratch, out),
            Codec::Int8 => {
                return tiles::encode::<E, Steps<8>>(isa, tensor, plain, scratch, pack, out);
            }
            Codec::Fp8 => return tiles::encode::<E, Fp8>(isa, tensor, plain, scratch, pack, out),
            Codec::Int4 => {
                return tiles::encode::<E, Steps<4>>(isa, tensor, plain, scratch, pack, out);
            }
            Codec::Entropy | Codec::Archive => {
                return entropy::encode::<E>(isa, tensor, step, plain, scratch, pack, out);
            }
        }
        Outcome::default()
    }
}

/// Copies the values unchanged, without a frame.
fn raw(block: &RawBlock<'_>, out: &mut Vec<u8>) -> Encoded {
    out.clear();
    out.extend_from_slice(block.plain);
    Encoded {
        codec: Codec::Raw,
        error_max: block.error_max,
        kept_tiles: 0,
    }
}

/// Adds the layer table row for the body that begins at `at`.
fn seal(frame: &mut Frame, at: usize, plain: &[u8], out: &PayloadWriter<'_>) {
    let body = out.written().get(at..).debug_unwrap_or_default();
    frame.push(body, frame.codec.is_exact().then_some(plain));
}

fn check(codec: Codec, block: &RawBlock<'_>) -> Result<(), EncodeError> {
    let bytes = block.plain.len();
    match block.layout.payload_bytes(block.tokens) {
        Some(wanted) if u64::try_from(bytes) != Ok(wanted) || bytes == 0 => {
            return Err(EncodeError::Length { bytes, wanted });
        }
        None if block.layout.kind != BlockKind::Opaque || block.layout != BlockLayout::OPAQUE => {
            return Err(EncodeError::Layout);
        }
        Some(_) | None => {}
    }
    let pieces = usize::from(block.layout.layers).max(1);
    if bytes / pieces > TENSOR_BYTES_MAX {
        return Err(EncodeError::Large { bytes });
    }
    if codec.is_exact() && codec != Codec::Raw && block.generation > 0 {
        return Err(EncodeError::Upwards { codec });
    }
    if !block.error_max.is_finite() || block.error_max.is_sign_negative() {
        return Err(EncodeError::Layout);
    }
    Ok(())
}

/// Why a block cannot be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum EncodeError {
    /// The length of the block's data does not match its layout.
    #[error("the layout requires {wanted} bytes, not {bytes}")]
    Length {
        /// The length of the data that was given to the encoder, in bytes.
        bytes: usize,
        /// Bytes that the layout and token count require.
        wanted: u64,
    },
    /// The block's layout is invalid.
    #[error("the block layout is invalid")]
    Layout,
    /// The block is too large for an encoded frame.
    #[error("{bytes} bytes exceed the maximum frame size")]
    Large {
        /// The length of the block that is too large to encode, in bytes.
        bytes: usize,
    },
    /// The requested codec would label an already lossy block as exact, or as more precise than it is.
    #[error("a lossy block must not be encoded as {codec}")]
    Upwards {
        /// The requested codec, which is more precise than the block's lossy data.
        codec: Codec,
    },
}

impl EncodeError {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Length { .. } => "encode_length",
            Self::Layout => "encode_layout",
            Self::Large { .. } => "encode_large",
            Self::Upwards { .. } => "encode_upwards",
        }
    }
}
