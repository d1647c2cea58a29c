//! The frame of an encoded payload: a header that describes the decoded block, and a table that locates each layer's body.
//!
//! ```text
//!   header 40 bytes │ layer row 20 bytes × layers │ body of layer 0 │ body of layer 1 │ …
//! ```
//!
//! A raw payload has no frame. Bodies are contiguous, so a reader that has the header, the table and the first bodies can decode
//! the first layers.

#![warn(clippy::indexing_slicing)]

use std::ops::Range;

use thiserror::Error;
use ultrakv_base::DebugUnwrap as _;
use xxhash_rust::xxh3::xxh3_64;

use super::Codec;
use super::shape::{Shape, TENSOR_BYTES_MAX};
use crate::layout::{BlockKind, BlockLayout};

/// Bytes of a frame's header.
pub(crate) const FRAME_HEADER_BYTES: usize = 40;

/// Bytes of one row of the table of layers.
pub(crate) const LAYER_ROW_BYTES: usize = 20;

/// Bytes of the frame's header that its checksum covers, besides the rows of the layer table.
const COVERED_BYTES: usize = 32;

/// The format version, which is the first byte of every frame.
const FRAME_VERSION: u8 = 1;

/// How the values of a key tile share scales.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScaleLayout {
    /// No scales: the codec is exact.
    None,
    /// One scale per channel, over the tokens of a segment.
    Channel,
    /// Centred per channel, with one scale per token. Used for small blocks and by codecs that scale by token.
    Token,
}

impl ScaleLayout {
    const fn code(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Channel => 1,
            Self::Token => 2,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::None),
            1 => Some(Self::Channel),
            2 => Some(Self::Token),
            _ => None,
        }
    }

    /// Returns the scale layout that `codec` uses for `shape`.
    pub(super) const fn of(codec: Codec, shape: &Shape) -> Self {
        match codec {
            Codec::Raw | Codec::Exponent | Codec::Planes => Self::None,
            Codec::Int8 | Codec::Int4 if shape.first.by_channel() => Self::Channel,
            Codec::Entropy | Codec::Archive => Self::Channel,
            Codec::Int8 | Codec::Int4 | Codec::Fp8 => Self::Token,
        }
    }
}

/// One layer's row in a frame's layer table: where its encoded body ends, and its checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LayerRow {
    /// Where the layer's body ends, counted from the end of the table.
    end: usize,
    /// The XXH3-64 checksum of the layer's encoded body.
    body_checksum: u64,
    /// XXH3-64 of the decoded layer; 0 for lossy codecs.
    plain_checksum: u64,
}

/// The header and layer table of an encoded payload.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The codec in which the layers' bodies are encoded; never raw.
    pub codec: Codec,
    /// Shape of the decoded block.
    pub layout: BlockLayout,
    /// The number of tokens that the block covers.
    pub tokens: u32,
    /// Leading tokens that are stored exactly.
    pub exact_tokens: u16,
    /// How the block's attention keys share quantization scales.
    pub scales: ScaleLayout,
    /// Number of lossy encodings applied to the data, including this one; 0 for exact data.
    pub generation: u8,
    /// Guaranteed bound of the absolute error of any element, earlier encodings included.
    pub error_max: f32,
    /// Bytes of the decoded payload.
    pub plain_bytes: u64,
    rows: Vec<LayerRow>,
}

impl Frame {
    /// Parses the frame at the start of `bytes`, which must hold the header and all rows. Bodies may still be missing.
    ///
    /// # Errors
    /// [`FrameError`] if the header or table is invalid. Treat the block as a miss.
    pub fn parse(bytes: &[u8]) -> Result<Self, FrameError> {
        let (header, rest) = bytes
            .split_first_chunk::<FRAME_HEADER_BYTES>()
            .ok_or(FrameError::Short)?;
        let mut frame = Self::parse_header(header)?;
        let layers = frame.layers();
        let table = rest
            .get(..layers * LAYER_ROW_BYTES)
            .ok_or(FrameError::Short)?;
        if checksum_of(header, table).to_le_bytes() != field(header, COVERED_BYTES) {
            return Err(FrameError::Checksum);
        }
        frame.rows.reserve_exact(layers);
        let mut end = 0_usize;
        for row in table.as_chunks::<LAYER_ROW_BYTES>().0 {
            let length = usize::try_from(u32::from_le_bytes(field(row, 0)));
            end = length
                .ok()
                .and_then(|length| end.checked_add(length))
                .ok_or(FrameError::Table)?;
            frame.rows.push(LayerRow {
                end,
                body_checksum: u64::from_le_bytes(field(row, 4)),
                plain_checksum: u64::from_le_bytes(field(row, 12)),
            });
        }
        Ok(frame)
    }

    fn parse_header(header: &[u8; FRAME_HEADER_BYTES]) -> Result<Self, FrameError> {
        let [version, codec, scales, generation, ..] = *header;
        if version != FRAME_VERSION {
            return Err(FrameError::Version { version });
        }
        let codec = Codec::from_code(codec)
            .filter(|codec| *codec != Codec::Raw)
            .ok_or(FrameError::Codec { codec })?;
        let layout = BlockLayout::decode(field(header, 4)).ok_or(FrameError::Layout)?;
        let tokens = u32::from_le_bytes(field(header, 12));
        let plain_bytes = u64::from_le_bytes(field(header, 24));
        let agrees = match layout.payload_bytes(tokens) {
            Some(bytes) => bytes == plain_bytes && bytes > 0,
            None => {
                layout == BlockLayout::OPAQUE
                    && codec == Codec::Planes
                    && usize::try_from(plain_bytes).is_ok_and(|bytes| bytes <= TENSOR_BYTES_MAX)
            }
        };
        let error_max = f32::from_bits(u32::from_le_bytes(field(header, 20)));
        let bounded = error_max.is_finite() && error_max.is_sign_positive();
        let exact_agrees = (generation == 0) == codec.is_exact();
        if !agrees || !bounded || !exact_agrees || field::<2>(header, 18) != [0; 2] {
            return Err(FrameError::Header);
        }
        Ok(Self {
            codec,
            layout,
            tokens,
            exact_tokens: u16::from_le_bytes(field(header, 16)),
            scales: ScaleLayout::from_code(scales).ok_or(FrameError::Header)?,
            generation,
            error_max,
            plain_bytes,
            rows: Vec::new(),
        })
    }

    /// Writes header and table to the front of the payload `out`.
    ///
    /// # Shape
    /// `version, codec, scales, generation, layout 8, tokens LE32, exact_tokens LE16, 2 zero, error_max LE f32, plain_bytes LE64,
    /// checksum LE64`, then one row per layer: `body_bytes LE32, body checksum LE64, decoded checksum LE64`.
    pub(super) fn write(&self, out: &mut [u8]) {
        let head = out.get_mut(..self.head_bytes()).debug_unwrap_or_default();
        let Some((header, table)) = head.split_first_chunk_mut::<FRAME_HEADER_BYTES>() else {
            return;
        };
        let mut begin = 0;
        for (row, dest) in self
            .rows
            .iter()
            .zip(table.as_chunks_mut::<LAYER_ROW_BYTES>().0)
        {
            let length = u32::try_from(row.end - begin).unwrap_or(u32::MAX);
            begin = row.end;
            put(dest, 0, &length.to_le_bytes());
            put(dest, 4, &row.body_checksum.to_le_bytes());
            put(dest, 12, &row.plain_checksum.to_le_bytes());
        }
        *header = [0; FRAME_HEADER_BYTES];
        let start = [
            FRAME_VERSION,
            self.codec.code(),
            self.scales.code(),
            self.generation,
        ];
        put(header, 0, &start);
        put(header, 4, &self.layout.encode());
        put(header, 12, &self.tokens.to_le_bytes());
        put(header, 16, &self.exact_tokens.to_le_bytes());
        put(header, 20, &self.error_max.to_bits().to_le_bytes());
        put(header, 24, &self.plain_bytes.to_le_bytes());
        let sum = checksum_of(header, table);
        put(header, COVERED_BYTES, &sum.to_le_bytes());
    }

    /// Creates a frame whose layer rows are still to be pushed.
    pub(super) fn begin(codec: Codec, layout: BlockLayout, tokens: u32, plain_bytes: u64) -> Self {
        Self {
            codec,
            layout,
            tokens,
            exact_tokens: 0,
            scales: ScaleLayout::None,
            generation: 0,
            error_max: 0.0,
            plain_bytes,
            rows: Vec::new(),
        }
    }

    /// Adds the next layer's row; its body ends where the payload ends so far.
    pub(super) fn push(&mut self, body: &[u8], plain: Option<&[u8]>) {
        let begin = self.rows.last().map_or(0, |row| row.end);
        self.rows.push(LayerRow {
            end: begin + body.len(),
            body_checksum: xxh3_64(body),
            plain_checksum: plain.map_or(0, xxh3_64),
        });
    }

    /// The number of encoded bodies in the payload: one per layer, or one in all for opaque bytes.
    pub fn layers(&self) -> usize {
        match self.layout.kind {
            BlockKind::Opaque => 1,
            BlockKind::Kv | BlockKind::Latent => usize::from(self.layout.layers),
        }
    }

    /// The bytes of the frame's header and layer table, which is where the first layer's body begins.
    pub fn head_bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.layers() * LAYER_ROW_BYTES
    }

    /// The length of the whole encoded payload, in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.head_bytes() + self.rows.last().map_or(0, |row| row.end)
    }

    /// Byte range of a layer's body in the payload.
    pub fn body(&self, layer: usize) -> Option<Range<usize>> {
        let row = self.rows.get(layer)?;
        let begin = match layer.checked_sub(1) {
            Some(before) => self.rows.get(before)?.end,
            None => 0,
        };
        Some(self.head_bytes() + begin..self.head_bytes() + row.end)
    }

    /// Byte range of a layer in the decoded payload.
    pub fn plain(&self, layer: usize) -> Option<Range<usize>> {
        let bytes = usize::try_from(self.plain_bytes).ok()?;
        let each = bytes / self.layers();
        (layer < self.layers()).then(|| layer * each..(layer + 1) * each)
    }

    /// Whether `body` matches this layer's body checksum.
    pub fn verify_body(&self, layer: usize, body: &[u8]) -> bool {
        self.rows
            .get(layer)
            .is_some_and(|row| row.body_checksum == xxh3_64(body))
    }

    /// Whether `plain` matches the checksum of this layer's original data. Always false for lossy codecs, which store no such checksum.
    #[cfg(test)]
    pub(crate) fn verify_plain(&self, layer: usize, plain: &[u8]) -> bool {
        let row = self.rows.get(layer);
        self.codec.is_exact() && row.is_some_and(|row| row.plain_checksum == xxh3_64(plain))
    }

    /// The shape of the decoded payload; `None` for opaque bytes.
    pub(super) fn shape(&self) -> Option<Shape> {
        Shape::of(&self.layout, self.tokens, self.exact_tokens)
    }
}

fn checksum_of(header: &[u8; FRAME_HEADER_BYTES], table: &[u8]) -> u64 {
    let covered = &header[..COVERED_BYTES];
    xxh3_64(table) ^ xxh3_64(covered)
}

/// `N` bytes at `at`, zeros where `bytes` is too short (never, for the constants above).
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let found = bytes.get(at..).and_then(<[u8]>::first_chunk);
    found.copied().unwrap_or([0; N])
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    if let Some(dest) = bytes.get_mut(at..at + value.len()) {
        dest.copy_from_slice(value);
    }
}

/// Why a frame cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The bytes end before the frame's layer table does.
    #[error("the encoded payload ends inside its header or layer table")]
    Short,
    /// The frame was written in another version of the format.
    #[error("unknown frame version {version}")]
    Version {
        /// The unsupported format version found in the frame.
        version: u8,
    },
    /// The frame names an unknown codec, or raw, which has no frame.
    #[error("codec {codec} is not supported in a frame")]
    Codec {
        /// The invalid codec number found in the frame.
        codec: u8,
    },
    /// The frame names an unknown tensor kind or element type.
    #[error("the frame's layout is unknown")]
    Layout,
    /// Fields of the frame's header contradict each other.
    #[error("the frame's header is inconsistent")]
    Header,
    /// The lengths in the frame's layer table overflow.
    #[error("the frame's layer table is invalid")]
    Table,
    /// The frame's header or layer table fails its checksum.
    #[error("the frame's checksum does not match")]
    Checksum,
}

impl FrameError {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Short => "frame_short",
            Self::Version { .. } => "frame_version",
            Self::Codec { .. } => "frame_codec",
            Self::Layout => "frame_layout",
            Self::Header => "frame_header",
            Self::Table => "frame_table",
            Self::Checksum => "frame_checksum",
        }
    }
}
