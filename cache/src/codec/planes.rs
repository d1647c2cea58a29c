//! The lossless `planes` codec (L1b): one plane per byte of the element, each compressed with zstd if that makes it smaller.
//!
//! Values are first rotated left by one bit. The last plane of bf16 and f32 then holds whole exponents, which compress well, and
//! the sign joins the mantissa, which does not.
//!
//! # Shape
//! For each plane, lowest byte first: `length LE32`, then that many bytes. They are the plane itself if the length equals the
//! plane's size, and a zstd frame otherwise.
//!
//! # Source
//! Hershcovitch et al., ZipNN (arXiv 2411.05239): exponents of bf16 take 2.6 bits, mantissas do not compress.

use zstd_safe::{CCtx, DCtx};

use super::cursor::Cursor;
use super::decode::DecodeError;
use super::element::Element;
use super::isa::{Isa, Kernel, Simd};
use super::scratch::{Scratch, sized};
use super::writer::PayloadWriter;

/// A fast zstd level. Exponents compress through their skewed frequencies, not through long matches.
const LEVEL: i32 = 1;
/// Bytes sampled to decide whether to compress a plane, in `PROBE_PIECES` pieces.
const PROBE_BYTES: usize = 4096;
const PROBE_PIECES: usize = 8;
/// A plane is compressed if two of its bytes are equal this many times as often as two random bytes. At 1.15, zstd saves about 2 %.
const COLLISION_RATIO_MIN: f64 = 1.15;

/// Kernel that extracts one byte plane from elements.
struct ExtractPlane<'a, E: Element> {
    numbers: &'a [E::Bytes],
    plane: usize,
    out: &'a mut [u8],
}

impl<E: Element> Kernel for ExtractPlane<'_, E> {
    type Output = ();

    #[inline(always)]
    fn run<S: Simd>(self) {
        let shift = self.plane * 8;
        for (number, dest) in self.numbers.iter().zip(self.out) {
            let [low, ..] = (E::rotated_bits(*number) >> shift).to_le_bytes();
            *dest = low;
        }
    }
}

/// Kernel that reassembles elements from two or four planes.
struct JoinPlanes<'a, E: Element> {
    planes: [&'a [u8]; 4],
    numbers: &'a mut [E::Bytes],
}

impl<E: Element> Kernel for JoinPlanes<'_, E> {
    type Output = ();

    #[inline(always)]
    fn run<S: Simd>(self) {
        let [a, b, c, d] = self.planes;
        if E::BYTES == 2 {
            for ((dest, a), b) in self.numbers.iter_mut().zip(a).zip(b) {
                *dest = E::from_rotated_bits(u32::from(*a) | u32::from(*b) << 8);
            }
            return;
        }
        for ((((dest, a), b), c), d) in self.numbers.iter_mut().zip(a).zip(b).zip(c).zip(d) {
            *dest = E::from_rotated_bits(u32::from_le_bytes([*a, *b, *c, *d]));
        }
    }
}

/// Plane encoder. Reuses its zstd context between blocks.
pub(super) struct Pack(CCtx<'static>);

impl Pack {
    pub(super) fn new() -> Self {
        Self(CCtx::create())
    }

    /// Appends the planes of `plain`, whose length is a whole number of elements.
    pub(super) fn encode<E: Element>(
        &mut self,
        isa: Isa,
        plain: &[u8],
        scratch: &mut Scratch,
        out: &mut PayloadWriter<'_>,
    ) {
        let numbers = E::split(plain);
        for plane in 0..E::BYTES {
            let bytes = sized(&mut scratch.plane, numbers.len(), 0);
            isa.run(ExtractPlane::<E> {
                numbers,
                plane,
                out: bytes,
            });
            self.plane(bytes, &mut scratch.packed, out);
        }
    }

    /// Appends one plane of bytes.
    pub(super) fn plane(
        &mut self,
        bytes: &[u8],
        packed: &mut Vec<u8>,
        out: &mut PayloadWriter<'_>,
    ) {
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes();
        if is_compressible(bytes) {
            // Only a shorter result is useful, so the buffer need not be longer than the input.
            let buffer = sized(packed, bytes.len(), 0);
            if let Ok(count) = self.0.compress(buffer, bytes, LEVEL)
                && let Some(packed) = buffer.get(..count)
                && count < bytes.len()
            {
                out.extend(&length(packed));
                out.extend(packed);
                return;
            }
        }
        out.extend(&length(bytes));
        out.extend(bytes);
    }
}

/// Estimates from a sample whether zstd will help: bytes repeat more often than in random data.
fn is_compressible(bytes: &[u8]) -> bool {
    if bytes.len() < PROBE_BYTES {
        return bytes.len() > 16;
    }
    let mut counts = [0_u32; 256];
    let mut seen = 0_u32;
    let mut matches = 0_u32;
    for piece in bytes.chunks(bytes.len() / PROBE_PIECES) {
        let mut before = [0_u8; 8];
        for eight in piece
            .as_chunks::<8>()
            .0
            .iter()
            .take(PROBE_BYTES / PROBE_PIECES / 8)
        {
            matches += u32::from(*eight == before);
            before = *eight;
            for byte in eight {
                seen += 1;
                if let Some(count) = counts.get_mut(usize::from(*byte)) {
                    *count += 1;
                }
            }
        }
    }
    let pairs: f64 = counts
        .iter()
        .map(|count| f64::from(*count) * f64::from(count.saturating_sub(1)))
        .sum();
    let seen = f64::from(seen);
    pairs * 256.0 > COLLISION_RATIO_MIN * seen * (seen - 1.0) || f64::from(matches) * 64.0 > seen
}

/// Plane decoder. Reuses its zstd context between blocks.
pub(super) struct Unpack(DCtx<'static>);

impl Unpack {
    pub(super) fn new() -> Self {
        Self(DCtx::create())
    }

    /// Reads planes into `plain`, whose length is a whole number of elements.
    pub(super) fn decode<E: Element>(
        &mut self,
        isa: Isa,
        body: &mut Cursor<'_>,
        scratch: &mut Scratch,
        plain: &mut [u8],
    ) -> Result<(), DecodeError> {
        let numbers = E::split_mut(plain);
        let count = numbers.len();
        let mut buffers =
            sized(&mut scratch.plane, count * E::BYTES, 0).chunks_exact_mut(count.max(1));
        let mut planes: [&[u8]; 4] = [&[]; 4];
        for plane in planes.iter_mut().take(E::BYTES) {
            let length = body.length()?;
            let bytes = body.take(length)?;
            *plane = if length == count {
                bytes
            } else {
                let buffer = buffers.next().ok_or(DecodeError::Plane)?;
                self.plane(bytes, buffer)?;
                buffer
            };
        }
        isa.run(JoinPlanes::<E> { planes, numbers });
        Ok(())
    }

    /// Decompresses one plane, which must fill `buffer` exactly.
    pub(super) fn plane(&mut self, bytes: &[u8], buffer: &mut [u8]) -> Result<(), DecodeError> {
        match self.0.decompress(buffer, bytes) {
            Ok(count) if count == buffer.len() => Ok(()),
            _ => Err(DecodeError::Plane),
        }
    }
}
