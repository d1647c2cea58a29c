//! The transfer queue of one direction: a stream, its ring of staging slots, and the jobs that wait for them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};

use crate::Gpu;
use crate::driver::{Context, Failure, Kernel, Slot, Stream};
use crate::host::{self, Pin, Span};
use crate::memory::Piece;
use crate::rectangle::{self, Direction, Row, SMALL_BYTES};
use crate::step::{Copies, MOVES_MAX, Move, STEP_BYTES, Step, Tiles};
use crate::worker::Track;

/// Steps in flight on a stream: the host prepares one while the GPU works on the other.
const SLOTS: usize = 2;
/// A kernel copies this many or more small pieces within the device, where the limit of [`SMALL_BYTES`] has not been measured.
/// Copies over the bus never use a kernel, because it would interrupt the engine's.
const SMALL_PIECES_MIN: usize = 16;
/// The size in bytes of one `Move` descriptor in the gather and scatter kernel's table.
const MOVE_BYTES: usize = 24;
/// The bytes at the start of a staging buffer that hold the copy kernel's table of moves; the data follows.
const TABLE_BYTES: usize = MOVES_MAX * MOVE_BYTES;
const THREADS: u32 = 128;
/// About how many of a tile's numbers one CUDA thread block of the decoding kernel handles.
const DECODE_NUMBERS: u64 = 2048;

/// A transfer of at least one step.
pub(crate) struct Job {
    /// Keeps the GPU's thread running.
    pub(crate) _gpu: Gpu,
    pub(crate) steps: VecDeque<Step>,
    /// Owns the memory of the steps, and is called when the last has finished.
    pub(crate) finish: Box<dyn FnOnce() + Send>,
}

/// Resources that a step holds until the GPU has finished it.
#[derive(Default)]
struct Queued {
    /// Host memory that receives the staging buffer's data when the step has finished.
    staged_for: Vec<Span>,
    staged_bytes: u64,
    pins: Vec<Arc<Pin>>,
}

struct InFlightStep {
    slot: Slot,
    queued: Queued,
    is_last: bool,
}

pub(crate) struct TransferQueue {
    stream: Stream,
    /// The address of the device scratch buffer for the copy kernel's table. The stream runs steps in order, so they all share it.
    table: u64,
    plain: u64,
    packed: u64,
    may_pin: bool,
    idle: Vec<Slot>,
    in_flight: VecDeque<InFlightStep>,
    jobs: VecDeque<Job>,
}

impl TransferQueue {
    pub(crate) fn new(context: &mut Context, track: Track, pin: bool) -> Result<Self, Failure> {
        let (staged, decoded) = match track {
            Track::Up => (STEP_BYTES, STEP_BYTES),
            Track::Down => (STEP_BYTES, 0),
            Track::Within | Track::Calls => (0, 0),
        };
        let stream = context.stream()?;
        let table = context.allocate(to_u64(TABLE_BYTES) + 2 * decoded)?;
        let slots = (0..SLOTS).map(|_| context.slot(stream, TABLE_BYTES + to_usize(staged), pin));
        Ok(Self {
            stream,
            table,
            plain: table + to_u64(TABLE_BYTES),
            packed: table + to_u64(TABLE_BYTES) + decoded,
            may_pin: pin,
            idle: slots.collect::<Result<_, _>>()?,
            in_flight: VecDeque::new(),
            jobs: VecDeque::new(),
        })
    }

    pub(crate) fn push(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Completes the oldest step, if the GPU has finished it, and counts the bytes that it staged.
    pub(crate) fn finish_step(&mut self, staged_bytes: &AtomicU64) -> Result<bool, Failure> {
        let Some(step) = self.in_flight.front_mut() else {
            return Ok(false);
        };
        if !step.slot.is_done()? {
            return Ok(false);
        }
        let mut at = 0;
        for span in &step.queued.staged_for {
            span.write(step.slot.bytes(data(at, span.len))?);
            at += span.len;
        }
        staged_bytes.fetch_add(step.queued.staged_bytes, Relaxed);
        let is_last = step.is_last;
        let freed = self.in_flight.pop_front();
        self.idle.extend(freed.map(|step| step.slot));
        if is_last && let Some(job) = self.jobs.pop_front() {
            (job.finish)();
        }
        Ok(true)
    }

    /// Queues the next step of a transfer, if there is one and a staging buffer is free.
    pub(crate) fn start_step(&mut self, context: &Context) -> Result<bool, Failure> {
        if let Some(job) = self.jobs.iter_mut().find(|job| !job.steps.is_empty())
            && let Some(mut slot) = self.idle.pop()
            && let Some(step) = job.steps.pop_front()
        {
            let is_last = job.steps.is_empty();
            let queued = self.queue(context, &mut slot, step)?;
            let recorded = slot.record();
            self.in_flight.push_back(InFlightStep {
                slot,
                queued,
                is_last,
            });
            return recorded.map(|()| true);
        }
        Ok(false)
    }

    fn queue(&self, context: &Context, slot: &mut Slot, step: Step) -> Result<Queued, Failure> {
        match step {
            Step::Upload(copies) => {
                return self.cross_bus(context, slot, copies, Direction::Upload);
            }
            Step::Download(copies) => {
                return self.cross_bus(context, slot, copies, Direction::Download);
            }
            Step::Copy(moves) => {
                let moves = Moves::stage(slot, moves)?;
                context.copy(self.stream, self.table_move(slot, &moves)?.as_slice())?;
                self.run(context, &moves)?;
            }
            Step::Decode(tiles) => self.decode(context, slot, &tiles)?,
        }
        Ok(Queued::default())
    }

    /// Queues copies between the host and the device. Only those whose memory is not pinned go through the staging buffer.
    fn cross_bus(
        &self,
        context: &Context,
        slot: &mut Slot,
        mut copies: Copies,
        direction: Direction,
    ) -> Result<Queued, Failure> {
        let mut queued = Queued::default();
        let mut rows = Vec::new();
        if self.may_pin {
            rows = host::take_pinned(&mut copies, &mut queued.pins);
        }
        let unpinned = copies.iter().map(|(span, _)| *span);
        queued.staged_bytes = unpinned.clone().map(|span| to_u64(span.len)).sum();
        match direction {
            Direction::Upload => _ = stage(slot, unpinned)?,
            Direction::Download => queued.staged_for.extend(unpinned),
        }
        rows.extend(staged(slot, &copies)?);
        context.copy_rectangles(self.stream, &rectangle::join(rows), direction)?;
        Ok(queued)
    }

    fn decode(&self, context: &Context, slot: &mut Slot, tiles: &Tiles) -> Result<(), Failure> {
        let rows = tiles.rows();
        let encoded = tiles.encoded.iter().map(|(_, span)| *span);
        let len = stage(slot, std::iter::once(Span::of(&rows)).chain(encoded))?;
        let moves = Moves::stage(slot, self.scatter(&tiles.plain))?;
        let mut uploads = vec![Move {
            from: slot.lend(&data(0, len))?,
            to: self.packed,
            len: to_u64(len),
        }];
        uploads.extend(self.table_move(slot, &moves)?);
        context.copy(self.stream, &uploads)?;
        let [dtype, tokens, exact, dims] = tiles.shape;
        let slices = (tokens * dims).div_ceil(DECODE_NUMBERS);
        let [columns, slices] =
            [to_u64(tiles.encoded.len()), slices].map(|it| u32::try_from(it).debug_unwrap_or(1));
        let kernel = Kernel::Decode([self.packed, self.plain, dtype, tokens, exact, dims]);
        context.launch(self.stream, kernel, [columns, slices, THREADS])?;
        self.run(context, &moves)
    }

    fn scatter(&self, to: &[Piece]) -> Vec<Move> {
        let moves = to.iter().scan(self.plain, |end, piece| {
            *end += piece.len;
            Some(Move {
                from: *end - piece.len,
                to: piece.address,
                len: piece.len,
            })
        });
        moves.collect()
    }

    /// Returns the host-to-device copy that uploads the copy kernel's table of moves; `None` if the table is empty.
    fn table_move(&self, slot: &mut Slot, moves: &Moves) -> Result<Option<Move>, Failure> {
        let len = moves.in_table * MOVE_BYTES;
        let from = slot.lend(&(0..len))?;
        let to = self.table;
        Ok((len > 0).then(|| Move {
            from,
            to,
            len: to_u64(len),
        }))
    }

    fn run(&self, context: &Context, moves: &Moves) -> Result<(), Failure> {
        if moves.in_table > 0 {
            let grid = [u32::try_from(moves.in_table).debug_unwrap_or(0), 1, THREADS];
            context.launch(self.stream, Kernel::MovePieces([self.table]), grid)?;
        }
        context.copy(self.stream, &moves.others)
    }
}

/// Copies within the device, divided between the kernel and the copy engines.
struct Moves {
    in_table: usize,
    others: Vec<Move>,
}

impl Moves {
    /// Divides the moves between the copy kernel and the copy engines, and writes the kernel's to the table in the staging buffer.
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

/// Converts an offset and a length in a staging buffer's data area, which follows its table, to a range in the buffer.
const fn data(at: usize, len: usize) -> Range<usize> {
    TABLE_BYTES + at..TABLE_BYTES + at + len
}

/// Copies the host spans back to back into a staging buffer's data area, and returns their total length.
fn stage(slot: &mut Slot, spans: impl Iterator<Item = Span>) -> Result<usize, Failure> {
    let mut at = 0;
    for span in spans {
        span.read(slot.bytes(data(at, span.len))?);
        at += span.len;
    }
    Ok(at)
}

/// Returns the copies between the device and a staging buffer that has the spans back to back.
fn staged(slot: &mut Slot, copies: &Copies) -> Result<Vec<Row>, Failure> {
    let mut rows = Vec::with_capacity(copies.len());
    let mut at = 0;
    for (span, device) in copies {
        rows.push(Row {
            host: slot.lend(&data(at, span.len))?,
            // No chunk has this address.
            host_range: 0,
            device: *device,
        });
        at += span.len;
    }
    Ok(rows)
}
