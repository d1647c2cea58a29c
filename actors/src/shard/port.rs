//! The state that survives a shard's restarts: its admission gate, its device, and the address of its current incarnation.
//!
//! Handles and the eviction actor reach a shard only through its port. Each restart installs a new [`Incarnation`] in it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::{Notify, oneshot, watch};
use tracing::{Level, Span};
use ultrakv_cache::{Budget, LeaseId, PolicyKind};

use super::message::{ShardMsg, ShardRequest};
use super::meters::NotAdmitted;
use super::share::EntryShare;
use super::state::ShardState;
use crate::clock::{Clock, Deadline};
use crate::device::{Device, Region, TierError};
use crate::extension::{ExtensionContext, ExtensionMessage, ShardExtension};
use crate::handle::{Gate, Permit};
use crate::plan::ShardPlan;
use crate::telemetry;
use crate::telemetry::ROUTE;
use crate::{BootId, RequestError};

/// Attempts to lock a busy shard before a caller falls back to the mailbox. They take a few microseconds, as does a window of requests.
const TRIES_MAX: u32 = 256;

/// Shard settings that an operator may change at run time. Every incarnation starts with the current values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardSettings {
    pub(crate) budget: Budget,
    pub(crate) policy: PolicyKind,
}

/// The stable address of one shard, and the state that survives its restarts.
#[derive(Debug)]
pub(crate) struct ShardPort {
    pub(crate) index: usize,
    pub(crate) plan: ShardPlan,
    pub(crate) device: Arc<dyn Device>,
    pub(crate) gate: Gate,
    /// The gate for replication messages from other nodes' shard extensions.
    pub(crate) replication_gate: Gate,
    pub(crate) clock: Clock,
    /// The lock on the shard's memory. A new incarnation waits until the previous one has released its arenas, so that two incarnations
    /// never fill the same budget.
    pub(crate) memory: Arc<tokio::sync::Mutex<()>>,
    /// Counts writes that were not admitted, or that the device failed.
    pub(crate) not_admitted: NotAdmitted,
    /// Set from a pressure notification until the eviction actor handles it.
    pub(crate) is_pressure_signaled: AtomicBool,
    /// Set while blocks are being shrunk, when the space that shrinking frees is not yet known.
    pub(crate) shrinking: AtomicBool,
    /// Notifies waiting writers when the disk tier has released pages.
    pub(super) released: Notify,
    /// Set when a writer timed out waiting for the disk tier, until the tier releases pages. Writers do not wait while it is set.
    pub(super) is_disk_stalled: AtomicBool,
    /// The memory used by this shard's entries.
    pub(super) entries: EntryShare,
    /// Set when a shard has published a change of its entries, which changes what is left of budgets and quotas.
    pub(super) are_shares_stale: AtomicBool,
    /// Set on the block shard while hard pins take bytes that other shards' entries need too.
    pub(super) is_pinned_over: AtomicBool,
    /// The number of eviction steps run.
    #[cfg(test)]
    pub(crate) eviction_steps: std::sync::atomic::AtomicU64,
    settings: Mutex<ShardSettings>,
    incarnation: ArcSwapOption<Incarnation>,
    retired: Mutex<Vec<Weak<Region>>>,
}

/// One incarnation of a shard, as its callers see it.
#[derive(Debug)]
pub(crate) struct Incarnation {
    pub(crate) boot_id: BootId,
    actor: ActorRef<ShardMsg>,
    pub(super) state: Weak<tokio::sync::Mutex<ShardState>>,
    /// A channel that closes when the shard incarnation's state is dropped.
    ended: watch::Receiver<()>,
    /// Leases whose readers are done. At most one `Released` message is pending for them, and the list is bounded by the number of
    /// leases granted.
    released: Mutex<Vec<LeaseId>>,
    /// Messages queued for the shard extension, bounded by permits. `None` once the incarnation has ended.
    inbox: Mutex<Option<Vec<ExtensionMessage>>>,
    /// Set while a wake-up of the shard extension is pending.
    is_woken: AtomicBool,
    /// The number of block read and write messages in the mailbox.
    pub(super) queued: AtomicUsize,
}

impl ShardPort {
    pub(crate) fn new(
        index: usize,
        plan: ShardPlan,
        device: Arc<dyn Device>,
        clock: Clock,
    ) -> Self {
        Self {
            index,
            gate: Gate::new(index, &plan.gate),
            replication_gate: Gate::for_replication(index),
            plan,
            device,
            clock,
            memory: Arc::default(),
            not_admitted: NotAdmitted::new(index),
            is_pressure_signaled: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            released: Notify::new(),
            is_disk_stalled: AtomicBool::new(false),
            entries: EntryShare::default(),
            are_shares_stale: AtomicBool::new(false),
            is_pinned_over: AtomicBool::new(false),
            #[cfg(test)]
            eviction_steps: std::sync::atomic::AtomicU64::new(0),
            settings: Mutex::new(ShardSettings {
                budget: plan.config.budget,
                policy: plan.config.policy,
            }),
            incarnation: ArcSwapOption::empty(),
            retired: Mutex::default(),
        }
    }

    /// Returns the shard's current settings.
    pub(crate) fn settings(&self) -> ShardSettings {
        *self.settings.lock()
    }

    /// Changes the shard's settings. They apply to the current incarnation once it is notified, and to all later ones.
    pub(crate) fn update_settings(&self, change: impl FnOnce(&mut ShardSettings)) {
        change(&mut self.settings.lock());
    }

    /// Returns the shard's current incarnation. Fails before the first one starts and after the node has stopped.
    pub(crate) fn incarnation(&self) -> Result<Arc<Incarnation>, RequestError> {
        self.incarnation.load_full().ok_or(RequestError::Stopped)
    }

    /// Runs the shard extension on this thread, unless the shard is busy, has stopped, or has earlier messages for it.
    pub(crate) fn try_step(
        &self,
        step: impl FnOnce(&mut dyn ShardExtension, &mut ExtensionContext<'_>),
    ) {
        if let Some(incarnation) = &*self.incarnation.load()
            && incarnation.is_inbox_empty()
        {
            incarnation.try_step(|state| {
                state.step_extension(step);
            });
        }
    }

    /// Installs the shard's new current incarnation.
    pub(crate) fn begin(&self, incarnation: Arc<Incarnation>) {
        self.is_pressure_signaled.store(false, Ordering::SeqCst);
        self.is_disk_stalled.store(false, Ordering::Relaxed);
        self.incarnation.store(Some(incarnation));
    }

    /// Refuses all further requests to the shard. A shard that was killed would serve them on the caller's thread until its task has
    /// noticed.
    pub(crate) fn close(&self) {
        self.incarnation.store(None);
    }

    /// Tracks a region that has ended, while readers still hold its pages.
    pub(crate) fn track_residue(&self, region: &Arc<Region>) {
        if region.claimed_bytes() > 0 {
            self.retired.lock().push(Arc::downgrade(region));
        }
    }

    /// Bytes of retired regions that readers still hold. They are deducted from the current incarnation's budget.
    pub(crate) fn residue_bytes(&self) -> u64 {
        let mut retired = self.retired.lock();
        let mut residue = 0;
        retired.retain(|region| {
            let claimed = region.upgrade().map_or(0, |region| region.claimed_bytes());
            residue += claimed;
            claimed > 0
        });
        residue
    }

    /// Logs and counts a device failure. The caller sees only a miss.
    pub(crate) fn tier_failed(&self, context: &str, error: &TierError) {
        tracing::warn!(code = "shard_request_failed", shard = self.index, %error, "{context}");
        telemetry::tier_failed(self.index, error.code());
    }

    /// Sends a request to the current incarnation and waits for the response.
    pub(crate) async fn call<Q, A>(
        &self,
        permit: &Permit,
        payload: Q,
        deadline: Deadline,
        message: impl FnOnce(ShardRequest<Q, A>) -> ShardMsg,
    ) -> Result<A, RequestError> {
        let incarnation = self.incarnation()?;
        if deadline.passed(self.clock.now()) {
            return Err(RequestError::Deadline);
        }
        // The node's internal requests have no span and are not traced.
        if tracing::enabled!(target: ROUTE, Level::DEBUG) && !Span::current().is_none() {
            tracing::debug!(target: ROUTE, shard = self.index, "a shard is asked");
        }
        let (reply, response) = oneshot::channel();
        let request = ShardRequest {
            payload,
            deadline,
            permit: permit.clone(),
            reply,
        };
        incarnation.run_or_send(message(request))?;
        self.wait_for_response(&incarnation, response, deadline)
            .await?
    }

    /// Waits for the response, the end of the incarnation, or the deadline, whichever comes first.
    pub(crate) async fn wait_for_response<A>(
        &self,
        incarnation: &Incarnation,
        mut response: oneshot::Receiver<A>,
        deadline: Deadline,
    ) -> Result<A, RequestError> {
        match response.try_recv() {
            Ok(response) => {
                // A task whose responses are always immediate must still yield to others.
                tokio::task::consume_budget().await;
                return Ok(response);
            }
            Err(oneshot::error::TryRecvError::Closed) => return Err(RequestError::Stopped),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        let mut ended = incarnation.ended.clone();
        tokio::select! {
            // Prefer a response that was sent, even if the incarnation ended right after.
            biased;
            response = response => response.map_err(|_| RequestError::Stopped),
            // A message sent while the mailbox closes can stay in it forever with its reply channel, so also watch for the end of
            // the incarnation.
            _ = ended.changed() => Err(RequestError::Stopped),
            () = tokio::time::sleep(self.clock.remaining(deadline)) => Err(RequestError::Deadline),
        }
    }
}

impl Incarnation {
    /// Creates an incarnation, and the sender whose drop signals its end.
    pub(crate) fn new(
        boot_id: BootId,
        actor: ActorRef<ShardMsg>,
        state: Weak<tokio::sync::Mutex<ShardState>>,
    ) -> (Arc<Self>, watch::Sender<()>) {
        let (end, ended) = watch::channel(());
        let incarnation = Self {
            boot_id,
            actor,
            state,
            ended,
            released: Mutex::default(),
            inbox: Mutex::new(Some(Vec::new())),
            is_woken: AtomicBool::new(false),
            queued: AtomicUsize::new(0),
        };
        (Arc::new(incarnation), end)
    }

    /// Runs a step on this thread, unless the shard is busy or has stopped.
    fn try_step(&self, step: impl FnOnce(&mut ShardState)) {
        let Some(shared) = self.state.upgrade() else {
            return;
        };
        let mut tries =
            (0..TRIES_MAX).map(|_| shared.try_lock().map_err(|_| std::hint::spin_loop()));
        let Some(mut state) = tries.find_map(Result::ok) else {
            return;
        };
        if std::mem::replace(&mut state.is_in_step, true) {
            return;
        }
        match catch_unwind(AssertUnwindSafe(|| step(&mut state))) {
            Ok(()) => state.is_in_step = false,
            // The actor fails at its next message, and is restarted.
            Err(_) => self.wake_extension(),
        }
    }

    /// Handles a message of the block path on this thread if the shard is idle, which saves two thread switches. Sends any other.
    pub(crate) fn run_or_send(&self, message: ShardMsg) -> Result<(), RequestError> {
        let may_run = message.is_on_block_path() && self.queued.load(Ordering::SeqCst) == 0;
        let mut unhandled = Some(message);
        if may_run {
            self.try_step(|state| {
                if let Some(message) = unhandled.take() {
                    super::actor::step_blocks(state, message);
                }
            });
        }
        unhandled.map_or(Ok(()), |message| self.send(message))
    }

    /// Sends a message, or fails if this incarnation has ended.
    pub(crate) fn send(&self, message: ShardMsg) -> Result<(), RequestError> {
        if message.is_on_block_path() {
            self.queued.fetch_add(1, Ordering::SeqCst);
        }
        self.actor
            .send_message(message)
            .map_err(|_| RequestError::Stopped)
    }

    /// Sends a message to this incarnation after a delay.
    pub(crate) fn send_after(&self, after: Duration, message: fn() -> ShardMsg) {
        // The timer ends by itself, at the latest when it finds the actor gone.
        drop(self.actor.send_after(after, message));
    }

    /// Queues a message for the shard extension, and wakes it.
    pub(crate) fn push_inbox(&self, message: ExtensionMessage) -> Result<(), RequestError> {
        match &mut *self.inbox.lock() {
            Some(inbox) => inbox.push(message),
            None => return Err(RequestError::Stopped),
        }
        self.wake_extension();
        Ok(())
    }

    fn is_inbox_empty(&self) -> bool {
        self.inbox.lock().as_ref().is_some_and(Vec::is_empty)
    }

    /// Has the extension handle a message on this thread if the shard is idle and no earlier message waits. Queues it otherwise.
    pub(crate) fn run_or_enqueue(&self, message: ExtensionMessage) -> Result<(), RequestError> {
        let mut unhandled = Some(message);
        if self.is_inbox_empty() {
            self.try_step(|state| {
                let messages = unhandled.take().into_iter().collect();
                state.step_extension(|extension, world| extension.handle(messages, world));
            });
        }
        unhandled.map_or(Ok(()), |message| self.push_inbox(message))
    }

    /// Schedules a step of the shard extension.
    pub(crate) fn wake_extension(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // An incarnation that has ended has no extension to wake.
            let _ = self.send(ShardMsg::WakeExtension);
        }
    }

    /// Takes the shard extension's queued messages, and allows the next wake-up.
    pub(crate) fn take_inbox(&self) -> Vec<ExtensionMessage> {
        self.is_woken.store(false, Ordering::SeqCst);
        let mut inbox = self.inbox.lock();
        inbox.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Closes the shard extension's inbox and drops its messages, so that their senders stop waiting for a response.
    pub(crate) fn close_inbox(&self) {
        // Drop the messages outside the lock, since their destructors may run arbitrary code.
        let left = self.inbox.lock().take();
        drop(left);
    }

    /// Queues the release of a reader's lease. It never waits and is never lost: the first lease in the list sends the message that
    /// drains it. The list is ignored once the incarnation has ended.
    pub(crate) fn release(&self, lease: LeaseId) {
        let first = {
            let mut released = self.released.lock();
            released.push(lease);
            released.len() == 1
        };
        if first {
            // An incarnation that has ended has nothing to release.
            let _ = self.send(ShardMsg::Released);
        }
    }

    /// Takes all leases whose readers are done.
    pub(crate) fn take_released(&self) -> Vec<LeaseId> {
        std::mem::take(&mut self.released.lock())
    }
}
