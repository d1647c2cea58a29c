//! Cuts transfers into steps, each of which fits one staging slot.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::driver::narrow;
use crate::memory::{Piece, Place};

/// Most bytes that a step moves between host and device.
pub(crate) const STEP_BYTES: u64 = 2 << 20;
/// Most pieces that one launch of the gather and scatter kernel copies.
pub(crate) const MOVES_MAX: usize = 8192;

/// A copy within the device.
#[derive(Clone, Copy)]
pub(crate) struct Move {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) len: u64,
}

/// The tiles of one launch of a codec kernel.
pub(crate) struct Tiles {
    pub(crate) count: u32,
    /// The kernel's `dtype`, `tokens`, `exact` and `dims`.
    pub(crate) shape: [u64; 4],
    /// The table with which the packed buffer starts.
    pub(crate) rows: Bytes,
    /// Bytes of the table and the encoded tiles.
    pub(crate) packed_bytes: usize,
}

pub(crate) enum Step {
    Upload(Vec<Bytes>, Vec<Piece>),
    Download(Vec<Piece>),
    Copy(Vec<Move>),
    Decode(Tiles, Bytes, Vec<Piece>),
    Encode(Tiles, Vec<Piece>),
}

/// The pieces of a place that are still to be assigned to steps.
pub(crate) struct Remaining(VecDeque<Piece>);

impl Remaining {
    pub(crate) fn of(place: &Place) -> Self {
        Self(place.pieces.iter().copied().collect())
    }

    /// The next piece, cut to `bytes_max`.
    fn next(&mut self, bytes_max: u64) -> Option<Piece> {
        let front = self.0.front_mut().filter(|_| bytes_max > 0)?;
        let piece = front.split_front(bytes_max);
        if front.len == 0 {
            self.0.pop_front();
        }
        Some(piece)
    }

    /// The pieces of the next `bytes` bytes.
    pub(crate) fn take(&mut self, mut bytes: u64) -> impl Iterator<Item = Piece> {
        std::iter::from_fn(move || self.next(bytes).inspect(|piece| bytes -= piece.len))
    }

    fn steps(mut self) -> impl Iterator<Item = Vec<Piece>> {
        std::iter::repeat_with(move || self.take(STEP_BYTES).take(MOVES_MAX).collect())
            .take_while(|pieces: &Vec<_>| !pieces.is_empty())
    }
}

pub(crate) fn total(pieces: &[Piece]) -> usize {
    narrow(pieces.iter().map(|piece| piece.len).sum())
}

pub(crate) fn upload(from: Vec<Bytes>, to: &Place) -> Vec<Step> {
    let mut from = VecDeque::from(from);
    let step = |pieces: Vec<Piece>| {
        let (mut parts, mut wanted) = (Vec::new(), total(&pieces));
        while wanted > 0
            && let Some(mut part) = from.pop_front()
        {
            if part.len() > wanted {
                from.push_front(part.split_off(wanted));
            }
            wanted -= part.len();
            parts.push(part);
        }
        Step::Upload(parts, pieces)
    };
    Remaining::of(to).steps().map(step).collect()
}

pub(crate) fn download(from: &Place) -> Vec<Step> {
    Remaining::of(from).steps().map(Step::Download).collect()
}

pub(crate) fn copy(from: &Place, to: &Place) -> Vec<Step> {
    let (mut moves, mut targets) = (Vec::new(), Remaining::of(to));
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
