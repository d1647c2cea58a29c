//! Cuts transfers into steps, each of which fits one staging slot.

use std::collections::VecDeque;

use ultrakv_base::{to_u64, to_usize};

use crate::host::Span;
use crate::memory::{DeviceRanges, Piece};

/// The most bytes that one step of a transfer moves between host and device.
pub const STEP_BYTES: u64 = 16 << 20;
/// The size of the decoding kernel's `Row`.
const ROW_BYTES: usize = 8;
/// Most pieces that one batch, or one launch of the gather and scatter kernel, copies.
pub(crate) const MOVES_MAX: usize = 8192;

/// A copy between addresses on the device or the host.
#[derive(Clone, Copy)]
pub(crate) struct Move {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) len: u64,
}

impl Move {
    pub(crate) const fn reversed(self) -> Self {
        let Self { from, to, len } = self;
        Self {
            from: to,
            to: from,
            len,
        }
    }
}

/// The tiles (separately encoded parts of a block) of one launch of the decoding kernel.
#[derive(Default)]
pub(crate) struct Tiles {
    /// The kernel's `dtype`, `tokens`, `exact` and `dims`.
    pub(crate) shape: [u64; 4],
    /// The encoded tiles of blocks, each with the number of its quantization scheme.
    pub(crate) encoded: Vec<(u32, Span)>,
    pub(crate) plain: Vec<Piece>,
}

impl Tiles {
    /// Serializes the decoding kernel's table, which precedes the tiles in the packed buffer: each tile's offset and scheme.
    pub(crate) fn rows(&self) -> Vec<u8> {
        let mut end = self.encoded.len() * ROW_BYTES;
        let rows = self.encoded.iter().flat_map(|(scheme, span)| {
            end += span.len;
            [u32::try_from(end - span.len).unwrap_or(u32::MAX), *scheme]
        });
        rows.flat_map(u32::to_le_bytes).collect()
    }
}

/// Host memory, each part with its range on the device.
pub(crate) type Copies = Vec<(Span, Piece)>;

pub(crate) enum Step {
    Upload(Copies),
    Download(Copies),
    Copy(Vec<Move>),
    Decode(Tiles),
}

/// The pieces of a [`DeviceRanges`] that are not yet assigned to steps.
pub(crate) struct Remaining(VecDeque<Piece>);

impl Remaining {
    pub(crate) fn of(ranges: &DeviceRanges) -> Self {
        Self(ranges.pieces.iter().copied().collect())
    }

    /// Takes the next range of device memory, cut to `bytes_max`.
    fn next(&mut self, bytes_max: u64) -> Option<Piece> {
        let front = self.0.front_mut().filter(|_| bytes_max > 0)?;
        let piece = front.split_front(bytes_max);
        if front.len == 0 {
            self.0.pop_front();
        }
        Some(piece)
    }

    /// Takes the ranges of device memory that cover the next `bytes` bytes.
    pub(crate) fn take(&mut self, mut bytes: u64) -> impl Iterator<Item = Piece> {
        std::iter::from_fn(move || self.next(bytes).inspect(|piece| bytes -= piece.len))
    }
}

/// Splits a copy between host spans and device ranges into steps; `None` if their lengths differ.
pub(crate) fn pair(
    spans: Vec<Span>,
    ranges: &DeviceRanges,
    step: fn(Copies) -> Step,
) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    let mut remaining = Remaining::of(ranges);
    let mut copies = Vec::new();
    let mut free_bytes = STEP_BYTES;
    for mut span in spans {
        while span.len > 0 {
            let piece = remaining.next(free_bytes.min(to_u64(span.len)))?;
            copies.push((span.split_front(to_usize(piece.len)), piece));
            free_bytes -= piece.len;
            if free_bytes == 0 || copies.len() == MOVES_MAX {
                steps.push(step(std::mem::take(&mut copies)));
                free_bytes = STEP_BYTES;
            }
        }
    }
    steps.extend((!copies.is_empty()).then(|| step(copies)));
    remaining.0.is_empty().then_some(steps)
}

pub(crate) fn copy(from: &DeviceRanges, to: &DeviceRanges) -> Vec<Step> {
    let mut moves = Vec::new();
    let mut targets = Remaining::of(to);
    for mut source in from.pieces.iter().copied() {
        moves.extend(targets.take(source.len).map(|target| Move {
            from: source.split_front(target.len).address,
            to: target.address,
            len: target.len,
        }));
    }
    let steps = moves.chunks(MOVES_MAX);
    steps.map(|moves| Step::Copy(moves.to_vec())).collect()
}
