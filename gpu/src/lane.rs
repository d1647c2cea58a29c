//! One direction of transfers: a stream, its ring of staging slots, and the jobs that wait for them.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::driver::{Context, Failure, Kernel, Slot, Stream, narrow, wide};
use crate::memory::{Piece, Place};
use crate::step::{MOVES_MAX, Move, Step, Tiles, total};

/// Steps in flight on a stream: the host fills or empties one slot while the GPU works on the others.
const SLOTS: usize = 3;
/// A kernel beats the copy engines only for at least [`SMALL_PIECES_MIN`] pieces below this size (measured by vLLM on an H100).
const SMALL_BYTES: u64 = 28 << 10;
const SMALL_PIECES_MIN: usize = 16;
/// The size of the kernel's `Move`.
const MOVE_BYTES: usize = 24;
/// A slot holds a table of moves, and then data.
const TABLE_BYTES: usize = MOVES_MAX * MOVE_BYTES;
const THREADS: u32 = 128;
/// A block of the decoding kernel takes about this many numbers of a tile.
const DECODE_NUMBERS: u64 = 2048;

/// A transfer of at least one step.
pub(crate) struct Job {
    pub(crate) steps: VecDeque<Step>,
    /// Receives what the steps download.
    pub(crate) output: Vec<u8>,
    pub(crate) reply: oneshot::Sender<Vec<u8>>,
    /// Held until the last step has finished.
    pub(crate) held: (Vec<Place>, OwnedSemaphorePermit),
}

struct Flight {
    slot: Slot,
    received: usize,
    is_last: bool,
}

pub(crate) struct Lane {
    stream: Stream,
    /// Device buffers. The stream runs steps in order, so they can all use the same ones.
    table: u64,
    plain: u64,
    packed: u64,
    idle: Vec<Slot>,
    flying: VecDeque<Flight>,
    jobs: VecDeque<Job>,
}

impl Lane {
    /// A lane that stages up to `bytes` a step.
    pub(crate) fn new(context: &mut Context, bytes: u64, pin: bool) -> Result<Self, Failure> {
        let stream = context.stream()?;
        let table = context.allocate(wide(TABLE_BYTES) + 2 * bytes)?;
        let slots = (0..SLOTS).map(|_| context.slot(stream, TABLE_BYTES + narrow(bytes), pin));
        Ok(Self {
            stream,
            table,
            plain: table + wide(TABLE_BYTES),
            packed: table + wide(TABLE_BYTES) + bytes,
            idle: slots.collect::<Result<_, _>>()?,
            flying: VecDeque::new(),
            jobs: VecDeque::new(),
        })
    }

    pub(crate) fn push(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Completes the oldest step, if the GPU has finished it.
    pub(crate) fn finish_step(&mut self) -> Result<bool, Failure> {
        let (Some(flight), Some(job)) = (self.flying.front_mut(), self.jobs.front_mut()) else {
            return Ok(false);
        };
        if !flight.slot.is_done()? {
            return Ok(false);
        }
        let received = flight.slot.bytes(data(0, flight.received))?;
        job.output.extend_from_slice(received);
        if flight.is_last
            && let Some(job) = self.jobs.pop_front()
        {
            drop(job.held);
            // The caller may have stopped waiting.
            drop(job.reply.send(job.output));
        }
        let freed = self.flying.pop_front();
        self.idle.extend(freed.map(|flight| flight.slot));
        Ok(true)
    }

    /// Queues the next step, if there is one and a slot is free.
    pub(crate) fn start_step(&mut self, context: &Context) -> Result<bool, Failure> {
        if let Some(job) = self.jobs.iter_mut().find(|job| !job.steps.is_empty())
            && let Some(mut slot) = self.idle.pop()
            && let Some(step) = job.steps.pop_front()
        {
            let is_last = job.steps.is_empty();
            let received = self.queue(context, &mut slot, step)?;
            slot.record()?;
            self.flying.push_back(Flight {
                slot,
                received,
                is_last,
            });
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns how many bytes the slot will receive.
    fn queue(&self, context: &Context, slot: &mut Slot, step: Step) -> Result<usize, Failure> {
        match step {
            Step::Upload(parts, to) if is_scattered(&to) => {
                let staged = stage(slot, &parts)?;
                let moves = Moves::stage(slot, self.scatter(&to))?;
                slot.send(staged, self.plain)?;
                self.run(context, slot, &moves).map(|()| 0)
            }
            Step::Upload(parts, to) => {
                stage(slot, &parts)?;
                for (at, piece) in offsets(&to) {
                    slot.send(data(narrow(at), narrow(piece.len)), piece.address)?;
                }
                Ok(0)
            }
            Step::Download(from) if is_scattered(&from) => {
                let moves = Moves::stage(slot, self.gather(&from))?;
                self.run(context, slot, &moves)?;
                slot.receive(self.plain, data(0, total(&from)))?;
                Ok(total(&from))
            }
            Step::Download(from) => {
                for (at, piece) in offsets(&from) {
                    slot.receive(piece.address, data(narrow(at), narrow(piece.len)))?;
                }
                Ok(total(&from))
            }
            Step::Copy(moves) => {
                let moves = Moves::stage(slot, moves)?;
                self.run(context, slot, &moves).map(|()| 0)
            }
            Step::Decode(tiles, bytes, to) => {
                let staged = stage(slot, &[tiles.rows.clone(), bytes])?;
                let moves = Moves::stage(slot, self.scatter(&to))?;
                slot.send(staged, self.packed)?;
                let [_, tokens, _, dims] = tiles.shape;
                let slices = (tokens * dims).div_ceil(DECODE_NUMBERS);
                let grid = [tiles.count, u32::try_from(slices).unwrap_or(1), THREADS];
                context.launch(self.stream, Kernel::Decode(self.arguments(&tiles)), grid)?;
                self.run(context, slot, &moves).map(|()| 0)
            }
            Step::Encode(tiles, from) => {
                let staged = stage(slot, std::slice::from_ref(&tiles.rows))?;
                let moves = Moves::stage(slot, self.gather(&from))?;
                slot.send(staged, self.packed)?;
                self.run(context, slot, &moves)?;
                let grid = [tiles.count, 1, THREADS];
                context.launch(self.stream, Kernel::Encode(self.arguments(&tiles)), grid)?;
                slot.receive(self.packed, data(0, tiles.packed_bytes))?;
                Ok(tiles.packed_bytes)
            }
        }
    }

    const fn arguments(&self, tiles: &Tiles) -> [u64; 6] {
        let [dtype, tokens, exact, dims] = tiles.shape;
        [self.packed, self.plain, dtype, tokens, exact, dims]
    }

    fn scatter(&self, to: &[Piece]) -> Vec<Move> {
        let moves = offsets(to).map(|(at, piece)| Move {
            from: self.plain + at,
            to: piece.address,
            len: piece.len,
        });
        moves.collect()
    }

    fn gather(&self, from: &[Piece]) -> Vec<Move> {
        let mut moves = self.scatter(from);
        for each in &mut moves {
            std::mem::swap(&mut each.from, &mut each.to);
        }
        moves
    }

    fn run(&self, context: &Context, slot: &mut Slot, moves: &Moves) -> Result<(), Failure> {
        if moves.in_table > 0 {
            slot.send(0..moves.in_table * MOVE_BYTES, self.table)?;
            let grid = [u32::try_from(moves.in_table).unwrap_or(0), 1, THREADS];
            context.launch(self.stream, Kernel::MovePieces([self.table]), grid)?;
        }
        let mut others = moves.others.iter();
        others.try_for_each(|each| self.stream.copy(each.from, each.to, each.len))
    }
}

/// Copies within the device, divided between the kernel and the copy engines.
struct Moves {
    in_table: usize,
    others: Vec<Move>,
}

impl Moves {
    /// Writes the kernel's share to the slot's table.
    fn stage(slot: &mut Slot, mut moves: Vec<Move>) -> Result<Self, Failure> {
        let small = moves.iter().filter(|each| each.len < SMALL_BYTES).count();
        let in_table = match small {
            ..SMALL_PIECES_MIN => 0,
            _ => small.min(MOVES_MAX),
        };
        let table = slot.bytes(0..in_table * MOVE_BYTES)?.as_chunks_mut::<8>().0;
        let mut rows = table.as_chunks_mut::<3>().0.iter_mut();
        moves.retain(|each| {
            let row = (each.len < SMALL_BYTES).then(|| rows.next()).flatten();
            row.map(|row| *row = [each.from, each.to, each.len].map(u64::to_le_bytes))
                .is_none()
        });
        Ok(Self {
            in_table,
            others: moves,
        })
    }
}

fn is_scattered(pieces: &[Piece]) -> bool {
    let small = pieces.iter().filter(|piece| piece.len < SMALL_BYTES);
    small.count() >= SMALL_PIECES_MIN
}

/// Each piece with the bytes before it.
fn offsets(pieces: &[Piece]) -> impl Iterator<Item = (u64, &Piece)> {
    pieces.iter().scan(0, |end, piece| {
        *end += piece.len;
        Some((*end - piece.len, piece))
    })
}

/// A range of a slot's data.
const fn data(at: usize, len: usize) -> Range<usize> {
    TABLE_BYTES + at..TABLE_BYTES + at + len
}

fn stage(slot: &mut Slot, parts: &[Bytes]) -> Result<Range<usize>, Failure> {
    let mut at = 0;
    for part in parts {
        slot.bytes(data(at, part.len()))?.copy_from_slice(part);
        at += part.len();
    }
    Ok(data(0, at))
}
