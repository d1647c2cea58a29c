//! The thread that makes the driver calls of one GPU, except those that pin memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use ultrakv_base::errors;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::Fallback;
use crate::driver::{Context, Failure};
use crate::pool::Pool;
use crate::transfer_queue::{Job, TransferQueue};
use crate::{GpuError, GpuInfo, Unavailable};

/// The pause between polls of unfinished work doubles from `POLL_MIN` to `POLL_MAX`.
const POLL_MIN: Duration = Duration::from_micros(20);
const POLL_MAX: Duration = Duration::from_millis(1);
/// How often the GPU's health and free memory are read.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the streams of a lost GPU are polled until they have stopped.
const SETTLE_INTERVAL: Duration = Duration::from_millis(50);

/// The node leaves this much of a GPU's memory free beyond what its engine asks for, or a 256th of a small GPU. vLLM keeps twice as much
/// for allocations outside torch.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The GPUs that have a context in this process.
static STARTED: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

/// The kinds of GPU work that make progress independently.
#[derive(Clone, Copy)]
pub(crate) enum Track {
    Up,
    Down,
    Within,
    Calls,
}

/// A call to run on the GPU's thread. Returning an error marks the GPU lost.
pub(crate) type Call = Box<dyn FnOnce(&mut Context) -> Result<(), Failure> + Send>;

pub(crate) enum Command {
    Call(Call),
    Transfer(Track, Job),
}

/// State shared by the GPU's thread and the handles.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) info: GpuInfo,
    pub(crate) pool: Mutex<Pool>,
    pub(crate) loss: watch::Sender<Option<GpuError>>,
    /// Set after the GPU is lost, once no queued work can run any more.
    pub(crate) is_settled: watch::Sender<bool>,
    pub(crate) is_pinned: AtomicBool,
    pub(crate) has_batches: AtomicBool,
    pub(crate) free_bytes: AtomicU64,
    /// The part of the free memory that the engine has yet to use.
    pub(crate) engine_bytes: AtomicU64,
    pub(crate) staged_bytes: AtomicU64,
    /// The features that the GPU does without, each with the first reason.
    pub(crate) fallbacks: Mutex<BTreeMap<Fallback, String>>,
    progress: [AtomicU64; 4],
}

impl Shared {
    pub(crate) fn new(info: GpuInfo, budget: u64) -> Self {
        Self {
            info,
            pool: Mutex::new(Pool::new(budget)),
            loss: watch::Sender::new(None),
            is_settled: watch::Sender::new(false),
            is_pinned: AtomicBool::new(false),
            has_batches: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            engine_bytes: AtomicU64::new(0),
            staged_bytes: AtomicU64::new(0),
            fallbacks: Mutex::default(),
            progress: Default::default(),
        }
    }

    /// Counts finished steps or calls.
    pub(crate) const fn progress(&self, track: Track) -> &AtomicU64 {
        let [up, down, within, calls] = &self.progress;
        match track {
            Track::Up => up,
            Track::Down => down,
            Track::Within => within,
            Track::Calls => calls,
        }
    }

    /// Whether the node may take `bytes` more of the GPU's memory without running an engine out of it.
    pub(crate) fn has_spare(&self, context: &Context, bytes: u64) -> Result<bool, Failure> {
        Ok(context.free_bytes()? >= self.free_bytes_min().saturating_add(bytes))
    }

    fn free_bytes_min(&self) -> u64 {
        let margin = FREE_BYTES_MIN.min(self.info.total_bytes / 256);
        margin.saturating_add(self.engine_bytes.load(Relaxed))
    }

    /// A GPU of this process that had no memory to spare when it was last probed.
    pub(crate) fn any_full() -> Option<Arc<Self>> {
        let is_full = |it: &Arc<Self>| {
            it.loss.borrow().is_none() && it.free_bytes.load(Relaxed) < it.free_bytes_min()
        };
        STARTED
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .find(is_full)
    }

    /// Records that the GPU does without a feature, and logs that once.
    pub(crate) fn fall_back(&self, feature: Fallback, detail: String) {
        let mut fallbacks = self.fallbacks.lock();
        if fallbacks.contains_key(&feature) {
            return;
        }
        let gpu = self.info.uuid;
        tracing::warn!(%gpu, code = feature.code(), detail, hint = errors::hint(feature.code()), "a GPU uses a slower path");
        fallbacks.insert(feature, detail);
    }

    /// Marks the GPU lost. The first reason stays.
    pub(crate) fn lose(&self, reason: String) {
        self.loss.send_modify(|loss| {
            loss.get_or_insert(GpuError::Lost(reason));
        });
    }
}

struct Worker<'a> {
    shared: &'a Shared,
    queues: [(Track, TransferQueue); 3],
    context: Context,
}

/// Serves commands until every handle is dropped or the GPU is lost.
pub(crate) fn run(
    shared: &Arc<Shared>,
    pin: bool,
    commands: &Receiver<Command>,
    started: oneshot::Sender<Result<(), Unavailable>>,
) {
    let mut worker = match Worker::new(shared, pin) {
        Ok(worker) => worker,
        Err(reason) => return drop(started.send(Err(reason))),
    };
    STARTED.lock().retain(|it| it.strong_count() > 0);
    STARTED.lock().push(Arc::downgrade(shared));
    drop(started.send(Ok(())));
    if let Err(failure) = worker.serve(commands) {
        shared.lose(failure.to_string());
    }
    if shared.loss.borrow().is_some() {
        settle(worker, commands);
    }
}

/// Waits for the copies that a lost GPU has queued: they cannot be cancelled, and a stalled GPU may still run them.
fn settle(worker: Worker<'_>, commands: &Receiver<Command>) {
    let Worker {
        shared,
        queues,
        mut context,
    } = worker;
    // Until then the jobs keep their memory.
    while context.is_busy() {
        std::thread::sleep(SETTLE_INTERVAL);
    }
    drop(queues);
    shared.is_settled.send_replace(true);
    // In a failed context, a driver call may hang.
    if context.probe().is_err() {
        return std::mem::forget(context);
    }
    // The context stays, because other GPUs use the chunks that it pinned. Calls still unmap engines' memory.
    for command in commands {
        if let Command::Call(call) = command {
            call(&mut context).ok();
        }
    }
}

impl<'a> Worker<'a> {
    fn new(shared: &'a Shared, pin: bool) -> Result<Self, Unavailable> {
        let mut context = Context::new(shared.info.ordinal)?;
        let queues = [
            (Track::Up, TransferQueue::new(&mut context, Track::Up, pin)?),
            (
                Track::Down,
                TransferQueue::new(&mut context, Track::Down, pin)?,
            ),
            (
                Track::Within,
                TransferQueue::new(&mut context, Track::Within, pin)?,
            ),
        ];
        if !shared.has_spare(&context, 0)? {
            return Err(Unavailable::InitFailed(
                "a context would leave too little memory to the engine".to_owned(),
            ));
        }
        shared.is_pinned.store(context.is_pinned(), Relaxed);
        shared.free_bytes.store(context.free_bytes()?, Relaxed);
        Ok(Self {
            shared,
            queues,
            context,
        })
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "paces the probes of a real device"
    )]
    fn serve(&mut self, commands: &Receiver<Command>) -> Result<(), Failure> {
        let mut pause = PROBE_INTERVAL;
        let mut probed = Instant::now();
        loop {
            let received = commands.recv_timeout(pause);
            if self.shared.loss.borrow().is_some() {
                return Ok(());
            }
            match received {
                Ok(command) => self.accept(command)?,
                Err(RecvTimeoutError::Timeout) => {}
                // A job holds a handle, so no work is left.
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            let has_advanced = self.advance()?;
            pause = if self.queues.iter().all(|(_, queue)| queue.is_idle()) {
                PROBE_INTERVAL
            } else if has_advanced {
                Duration::ZERO
            } else {
                (pause * 2).clamp(POLL_MIN, POLL_MAX)
            };
            if probed.elapsed() >= PROBE_INTERVAL {
                probed = Instant::now();
                self.context.probe()?;
                let free_bytes = self.context.free_bytes()?;
                self.shared.free_bytes.store(free_bytes, Relaxed);
            }
        }
    }

    fn accept(&mut self, command: Command) -> Result<(), Failure> {
        let [(_, up), (_, down), (_, within)] = &mut self.queues;
        match command {
            Command::Transfer(Track::Up, job) => up.push(job),
            Command::Transfer(Track::Down, job) => down.push(job),
            Command::Transfer(_, job) => within.push(job),
            Command::Call(call) => {
                call(&mut self.context)?;
                self.shared.progress(Track::Calls).fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }

    /// Finishes and starts at most one step per queue, so that no queue starves the others.
    fn advance(&mut self) -> Result<bool, Failure> {
        let mut has_advanced = false;
        for (track, queue) in &mut self.queues {
            if queue.finish_step(&self.shared.staged_bytes)? {
                self.shared.progress(*track).fetch_add(1, Relaxed);
                let has_batches = self.context.has_batches();
                self.shared.has_batches.store(has_batches, Relaxed);
                has_advanced = true;
            }
            has_advanced |= queue.start_step(&self.context)?;
        }
        for (feature, reason) in self.context.take_refusals() {
            self.shared.fall_back(feature, reason);
        }
        Ok(has_advanced)
    }
}
