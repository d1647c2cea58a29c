//! The state that survives a shard's restarts: its admission gate, its device, and the address of its current incarnation.
//!
//! Handles and the eviction actor reach a shard only through its port. Each restart installs a new [`Life`] in it.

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

use super::message::{Ask, ShardMsg};
use super::meters::NotAdmitted;
use super::share::EntryShare;
use super::state::ShardState;
use crate::clock::{Clock, Deadline};
use crate::device::{Device, Region, TierError};
use crate::guest::{GuestMessage, GuestWorld, ShardGuest};
use crate::handle::{Gate, Permit};
use crate::plan::ShardPlan;
use crate::telemetry;
use crate::telemetry::ROUTE;
use crate::{BootId, RequestError};

/// How often a caller tries for a busy shard before it uses the mailbox. That takes a few microseconds, as does a window of requests.
const TRIES_MAX: u32 = 256;

/// What an operator may change while the node runs; every life begins with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Orders {
    pub(crate) budget: Budget,
    pub(crate) policy: PolicyKind,
}

/// The fixed place of one shard in the node.
#[derive(Debug)]
pub(crate) struct ShardPort {
    pub(crate) index: usize,
    pub(crate) plan: ShardPlan,
    pub(crate) device: Arc<dyn Device>,
    pub(crate) gate: Gate,
    /// The gate of what other nodes' guests say.
    pub(crate) notes: Gate,
    pub(crate) clock: Clock,
    /// Whoever holds this owns the shard's memory: a new life waits until the last one's arenas
    /// are given back, so that two lives never fill one budget.
    pub(crate) memory: Arc<tokio::sync::Mutex<()>>,
    /// Counts writes that were not wanted, or that the device failed.
    pub(crate) not_admitted: NotAdmitted,
    /// Set while the eviction actor was told of pressure and has not looked yet.
    pub(crate) pressed: AtomicBool,
    /// Set while blocks of it are made smaller: until then it is not known how much room that makes.
    pub(crate) shrinking: AtomicBool,
    /// Notified when the disk tier has released pages.
    pub(super) released: Notify,
    /// Set when a writer waited for that in vain, until it happens. Meanwhile writers do not wait.
    pub(super) is_disk_stalled: AtomicBool,
    /// What its entries take, unless it is the block shard.
    pub(super) entries: EntryShare,
    /// Set on the block shard when other shards' entries have changed what is left of a quota.
    pub(super) are_quotas_stale: AtomicBool,
    /// Set on the block shard while hard pins take bytes that other shards' entries need too.
    pub(super) is_pinned_over: AtomicBool,
    /// Turns of eviction it was given.
    #[cfg(test)]
    pub(crate) turns: std::sync::atomic::AtomicU64,
    orders: Mutex<Orders>,
    life: ArcSwapOption<Life>,
    retired: Mutex<Vec<Weak<Region>>>,
}

/// One life of a shard, as its callers see it.
#[derive(Debug)]
pub(crate) struct Life {
    pub(crate) boot_id: BootId,
    actor: ActorRef<ShardMsg>,
    state: Weak<tokio::sync::Mutex<ShardState>>,
    /// Closes when the life's state is dropped.
    over: watch::Receiver<()>,
    /// Leases whose readers are done. At most one message says that there are some, so the mailbox
    /// grows by one; the list is as long as the leases that were handed out, at most.
    released: Mutex<Vec<LeaseId>>,
    /// What waits for the guest, as much as permits allow; none once the life is over.
    inbox: Mutex<Option<Vec<GuestMessage>>>,
    /// A wake is on its way to the guest.
    is_woken: AtomicBool,
    /// Messages of the block path in the mailbox.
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
            notes: Gate::of_notes(index),
            plan,
            device,
            clock,
            memory: Arc::default(),
            not_admitted: NotAdmitted::new(index),
            pressed: AtomicBool::new(false),
            shrinking: AtomicBool::new(false),
            released: Notify::new(),
            is_disk_stalled: AtomicBool::new(false),
            entries: EntryShare::default(),
            are_quotas_stale: AtomicBool::new(false),
            is_pinned_over: AtomicBool::new(false),
            #[cfg(test)]
            turns: std::sync::atomic::AtomicU64::new(0),
            orders: Mutex::new(Orders {
                budget: plan.config.budget,
                policy: plan.config.policy,
            }),
            life: ArcSwapOption::empty(),
            retired: Mutex::default(),
        }
    }

    /// What holds now.
    pub(crate) fn orders(&self) -> Orders {
        *self.orders.lock()
    }

    /// Gives new orders, for the present life once it is told, and for all that follow.
    pub(crate) fn order(&self, change: impl FnOnce(&mut Orders)) {
        change(&mut self.orders.lock());
    }

    /// The present life; none before the first one, and after the node has stopped.
    pub(crate) fn life(&self) -> Result<Arc<Life>, RequestError> {
        self.life.load_full().ok_or(RequestError::Stopped)
    }

    /// Runs the shard extension on this thread, unless the shard is busy or has stopped.
    pub(crate) fn try_step(&self, step: impl FnOnce(&mut dyn ShardGuest, &mut GuestWorld<'_>)) {
        if let Some(life) = &*self.life.load() {
            life.try_step(|state| {
                state.visit(step);
            });
        }
    }

    /// Makes a life the present one.
    pub(crate) fn begin(&self, life: Arc<Life>) {
        self.pressed.store(false, Ordering::SeqCst);
        self.is_disk_stalled.store(false, Ordering::Relaxed);
        self.life.store(Some(life));
    }

    /// Refuses all further requests. A shard that was killed would serve them on the caller's thread until its task has noticed.
    pub(crate) fn close(&self) {
        self.life.store(None);
    }

    /// Remembers a region that ended while it may still be read.
    pub(crate) fn retire(&self, region: &Arc<Region>) {
        region.retire();
        if region.claimed_bytes() > 0 {
            self.retired.lock().push(Arc::downgrade(region));
        }
    }

    /// Bytes of ended regions that readers still hold: taken off the present life's budget.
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

    /// Notes a failure of the device: a miss to the caller, a line and a metric to the operator.
    pub(crate) fn tier_failed(&self, what: &str, error: &TierError) {
        tracing::warn!(shard = self.index, %error, "{what}");
        telemetry::tier_failed(self.index, error.code());
    }

    /// Asks the present life and waits for the answer.
    pub(crate) async fn ask<Q, A>(
        &self,
        permit: &Permit,
        question: Q,
        deadline: Deadline,
        message: impl FnOnce(Ask<Q, A>) -> ShardMsg,
    ) -> Result<A, RequestError> {
        let life = self.life()?;
        if deadline.passed(self.clock.now()) {
            return Err(RequestError::Deadline);
        }
        // What the node asks by itself is asked within no span.
        if tracing::enabled!(target: ROUTE, Level::DEBUG) && !Span::current().is_none() {
            tracing::debug!(target: ROUTE, shard = self.index, "a shard is asked");
        }
        let (reply, answer) = oneshot::channel();
        let ask = Ask {
            question,
            deadline,
            permit: permit.clone(),
            reply,
        };
        life.run_or_send(message(ask))?;
        self.answer(&life, answer, deadline).await?
    }

    /// Waits for an answer, the end of the life that owes it, or the deadline: whichever is first.
    pub(crate) async fn answer<A>(
        &self,
        life: &Life,
        mut answer: oneshot::Receiver<A>,
        deadline: Deadline,
    ) -> Result<A, RequestError> {
        match answer.try_recv() {
            Ok(answer) => {
                // A task that is always answered at once must still let others run.
                tokio::task::consume_budget().await;
                return Ok(answer);
            }
            Err(oneshot::error::TryRecvError::Closed) => return Err(RequestError::Stopped),
            Err(oneshot::error::TryRecvError::Empty) => {}
        }
        let mut over = life.over.clone();
        tokio::select! {
            // An answer that was given counts, even when the life ended right after.
            biased;
            answer = answer => answer.map_err(|_| RequestError::Stopped),
            // A message that is sent while the mailbox closes can be left in it for good, with its
            // reply port: the end of the life is an answer of its own.
            _ = over.changed() => Err(RequestError::Stopped),
            () = tokio::time::sleep(self.clock.remaining(deadline)) => Err(RequestError::Deadline),
        }
    }
}

impl Life {
    /// A life and the thing whose drop ends it.
    pub(crate) fn new(
        boot_id: BootId,
        actor: ActorRef<ShardMsg>,
        state: Weak<tokio::sync::Mutex<ShardState>>,
    ) -> (Arc<Self>, watch::Sender<()>) {
        let (end, over) = watch::channel(());
        let life = Self {
            boot_id,
            actor,
            state,
            over,
            released: Mutex::default(),
            inbox: Mutex::new(Some(Vec::new())),
            is_woken: AtomicBool::new(false),
            queued: AtomicUsize::new(0),
        };
        (Arc::new(life), end)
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
            Err(_) => self.wake_guest(),
        }
    }

    /// Handles a message of the block path on this thread if the shard is idle, which saves two thread switches. Sends any other.
    pub(crate) fn run_or_send(&self, message: ShardMsg) -> Result<(), RequestError> {
        let may_run = message.is_on_block_path() && self.queued.load(Ordering::SeqCst) == 0;
        let mut unhandled = Some(message);
        if may_run {
            self.try_step(|state| {
                state.release_leases();
                if let Some(message) = unhandled.take() {
                    super::actor::step(state, message);
                }
            });
        }
        unhandled.map_or(Ok(()), |message| self.send(message))
    }

    /// Sends a message, or says that this life is over.
    pub(crate) fn send(&self, message: ShardMsg) -> Result<(), RequestError> {
        if message.is_on_block_path() {
            self.queued.fetch_add(1, Ordering::SeqCst);
        }
        self.actor
            .send_message(message)
            .map_err(|_| RequestError::Stopped)
    }

    /// Sends a message to itself after a while.
    pub(crate) fn send_after(&self, after: Duration, message: fn() -> ShardMsg) {
        // The timer ends by itself, at the latest when it finds the actor gone.
        drop(self.actor.send_after(after, message));
    }

    /// Puts a message into the guest's inbox, and wakes it.
    pub(crate) fn put_in(&self, message: GuestMessage) -> Result<(), RequestError> {
        match &mut *self.inbox.lock() {
            Some(inbox) => inbox.push(message),
            None => return Err(RequestError::Stopped),
        }
        self.wake_guest();
        Ok(())
    }

    /// Has the extension handle a message on this thread if the shard is idle and no earlier message waits. Queues it otherwise.
    pub(crate) fn run_or_put_in(&self, message: GuestMessage) -> Result<(), RequestError> {
        let mut unhandled = Some(message);
        if self.inbox.lock().as_ref().is_some_and(Vec::is_empty) {
            self.try_step(|state| {
                let messages = unhandled.take().into_iter().collect();
                state.visit(|guest, world| guest.handle(messages, world));
            });
        }
        unhandled.map_or(Ok(()), |message| self.put_in(message))
    }

    /// Has the guest take a turn.
    pub(crate) fn wake_guest(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // A life that is over has no guest to wake.
            let _ = self.send(ShardMsg::Guest);
        }
    }

    /// Takes what waits for the guest. From here on another wake may come.
    pub(crate) fn take_inbox(&self) -> Vec<GuestMessage> {
        self.is_woken.store(false, Ordering::SeqCst);
        let mut inbox = self.inbox.lock();
        inbox.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Ends the inbox, and drops what is in it: its senders learn that nobody will answer.
    pub(crate) fn close_inbox(&self) {
        // Taken out first: what is dropped may be anything, and must not find the lock held.
        let left = self.inbox.lock().take();
        drop(left);
    }

    /// Notes that a reader is done. Never waits and is never lost: the list is drained by the
    /// message that the first note sends. After the life's end nobody reads it, rightly so.
    pub(crate) fn release(&self, lease: LeaseId) {
        let first = {
            let mut released = self.released.lock();
            released.push(lease);
            released.len() == 1
        };
        if first {
            // A life that is over has nothing left to release.
            let _ = self.send(ShardMsg::Released);
        }
    }

    /// Takes all leases whose readers are done.
    pub(crate) fn take_released(&self) -> Vec<LeaseId> {
        std::mem::take(&mut self.released.lock())
    }
}
