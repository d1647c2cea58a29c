//! Admission control: how a request obtains one of the node's few generation slots.
//!
//! ```text
//!   queue permit (none free: Busy) ──► cost estimate ──► GatewayActor: in time? ── queue ── slot free ──► generation permit
//! ```
//!
//! A request holds a **queue permit** while it waits or generates. There are as many as slots and queue positions together, which
//! bounds the actor's mailbox and queue, and some are reserved for each service. A **generation permit** is a slot; it keeps the
//! queue permit until the generation's thread finishes. Outstanding permits are counted outside the actor, so a restarted actor
//! never admits more generations than there are slots. Running generations survive the restart; queued requests fail at once.
//!
//! Services are scheduled by weight and cost (see `queue`). A new request's wait is estimated from the requests ahead of it, the
//! running generations and the node's recent speed. If it would miss its deadline or exceed its service's wait limit, it is
//! rejected at once, with a retry time. A request that is already queued is rejected only if others have overtaken it for so long
//! that it cannot meet its deadline at any speed. A request that gives up drops its `Waiting`, which frees its queue position.

mod pace;
mod permits;
mod queue;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
pub(crate) use pace::{Spent, Work};
use parking_lot::Mutex;
pub(crate) use queue::{Queue, Ticket};
use ractor::ActorRef;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use ultrakv_actors::clock::{Clock, Deadline, Stopwatch};
use ultrakv_config::{Settings, WEIGHT_DEFAULT};

use self::pace::SpeedEstimate;
use self::permits::QueuePermits;
use self::slots::Slots;
use crate::gateway_actor::GatewayMessage;
use crate::process::{Priority, ProcessError};

/// Counter: requests that were not let in to generate. Labels: `service`, and `code`, which is what they were told.
const REFUSED: &str = "ultrakv_generations_refused_total";

/// Histogram: how long those who were let in waited for their slot.
const WAITED: &str = "ultrakv_generation_wait_seconds";

/// Histogram: how long the same were thought to wait when they came.
const FORESEEN: &str = "ultrakv_generation_wait_foreseen_seconds";

/// Gauge: what one slot did lately. Labels: `phase`.
const SPEED: &str = "ultrakv_generation_tokens_per_second";

/// How much faster than lately the next generations may be. Who waits and would be late even so, is.
const HASTE: u32 = 2;

/// What admission is set up with.
#[derive(Debug, Clone)]
pub struct AdmissionPlan {
    /// Generations at the same time; at least one.
    pub slots_max: usize,
    /// Requests that may wait.
    pub queue_max: usize,
    /// The services' parts beside each other.
    pub weights: BTreeMap<String, u32>,
    /// The time, for deadlines and for how long generations take.
    pub clock: Clock,
}

impl AdmissionPlan {
    /// As the settings ask for it.
    #[must_use]
    pub fn from_settings(settings: &Settings, clock: Clock) -> Self {
        let size = |limit: u32| usize::try_from(limit).unwrap_or(usize::MAX);
        let weights = settings.services.iter().map(|(name, service)| {
            // Each step of urgency doubles it.
            let priority = service.priority.as_deref().and_then(Priority::from_name);
            let by_priority =
                (WEIGHT_DEFAULT << Priority::Normal.step()) >> priority.unwrap_or_default().step();
            let weight = service.weight.unwrap_or(by_priority);
            (name.clone(), weight)
        });
        Self {
            slots_max: size(settings.process.generations_concurrent_max),
            queue_max: size(settings.process.queue_max),
            weights: weights.collect(),
            clock,
        }
    }
}

/// The way to permits. Cheap to clone; clones share.
#[derive(Debug, Clone)]
pub struct Admission {
    shared: Arc<Shared>,
}

/// What outlives each life of the gateway actor.
#[derive(Debug)]
struct Shared {
    slots_max: usize,
    weights: BTreeMap<String, u32>,
    clock: Clock,
    seats: QueuePermits,
    pace: Mutex<SpeedEstimate>,
    /// Permits out.
    slots: Mutex<Slots>,
    /// The actor's present life.
    actor: ArcSwapOption<ActorRef<GatewayMessage>>,
}

/// A permit to queue and then generate, for a request whose cost is not known yet.
#[derive(Debug)]
pub(crate) struct QueuePermit {
    service: Arc<str>,
    permit: OwnedSemaphorePermit,
}

/// A request for a generation slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlotRequest {
    /// Its place among its service's requests.
    pub(crate) priority: Priority,
    /// What is to be computed.
    pub(crate) work: Work,
    /// When its answer must be out.
    pub(crate) deadline: Deadline,
    /// The longest foreseen wait with which it comes in; none for whoever waits as long as its deadline lets it.
    pub(crate) wait_max: Option<Duration>,
    /// Whether it is a task's or a batch's. These are many and long, so together they leave one of several slots to who waits at a door.
    pub(crate) is_unhurried: bool,
}

/// A waiter, as the actor sees it.
#[derive(Debug)]
pub(crate) struct Waiter {
    claim: SlotRequest,
    /// The wait that it was let in with.
    foreseen: Duration,
    waiting_for: Stopwatch,
    seat: OwnedSemaphorePermit,
    reply: oneshot::Sender<Result<GenerationPermit, ProcessError>>,
}

/// The right to run one generation. Dropping it lets the next one in.
#[derive(Debug)]
pub(crate) struct GenerationPermit {
    admission: Admission,
    slot: u64,
    work: Work,
    waited: Duration,
    running_for: Stopwatch,
    seat: Option<OwnedSemaphorePermit>,
}

impl GenerationPermit {
    /// How long it was waited for.
    pub(crate) const fn waited(&self) -> Duration {
        self.waited
    }

    /// Gives the slot back after a generation, of which the next waits are foreseen.
    pub(crate) fn done(self, spent: &Spent) {
        let held = self.running_for.elapsed();
        let mut pace = self.admission.shared.pace.lock();
        pace.observe(self.work, spent, held);
        let speeds = pace.tokens_per_second();
        drop(pace);
        for (phase, speed) in ["prefill", "decode"].into_iter().zip(speeds) {
            metrics::gauge!(SPEED, "phase" => phase).set(speed);
        }
    }
}

impl Admission {
    /// Admission without anybody in it.
    #[must_use]
    pub fn new(plan: AdmissionPlan) -> Self {
        let slots_max = plan.slots_max.max(1);
        let shared = Shared {
            slots_max,
            seats: QueuePermits::new(slots_max, plan.queue_max, &plan.weights),
            weights: plan.weights,
            clock: plan.clock,
            pace: Mutex::default(),
            slots: Mutex::new(Slots::new(slots_max)),
            actor: ArcSwapOption::empty(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// A place for a request of a service.
    ///
    /// # Errors
    /// [`ProcessError::Busy`] when there is none that this service may take.
    pub(crate) fn seat(&self, service: &str) -> Result<QueuePermit, ProcessError> {
        let Some(permit) = self.shared.seats.take(service) else {
            let (running, queued) = (self.running(), self.queued());
            let now = self.shared.clock.now();
            // A place is free with the next slot.
            let room_in = self.shared.slots.lock().wait(Duration::ZERO, now);
            let refusal = ProcessError::Busy {
                running,
                queued,
                room_in,
            };
            return Err(refused(service, refusal));
        };
        Ok(QueuePermit {
            service: service.into(),
            permit,
        })
    }

    /// Waits for a slot. Dropping the future gives the place up.
    ///
    /// # Errors
    /// [`ProcessError::TooLate`] when its answer would come after the deadline, [`ProcessError::QueueTooLong`] when it would wait longer
    /// than it may, both at once as far as it can be foreseen; [`ProcessError::Stopped`] when the gateway actor is not running or died
    /// while we waited.
    pub(crate) async fn admit(
        &self,
        seat: QueuePermit,
        claim: SlotRequest,
    ) -> Result<GenerationPermit, ProcessError> {
        let weight = self.shared.weights.get(&*seat.service);
        let ticket = Ticket {
            weight: weight.copied().unwrap_or(WEIGHT_DEFAULT),
            service: seat.service,
            priority: claim.priority,
            tokens: claim.work.tokens(),
        };
        let (reply, permit) = oneshot::channel();
        let waiter = Waiter {
            claim,
            foreseen: Duration::ZERO,
            waiting_for: self.shared.clock.stopwatch(),
            seat: seat.permit,
            reply,
        };
        self.send(GatewayMessage::Admit(ticket, waiter))?;
        let mut waiting = Waiting {
            admission: self,
            permit: Some(permit),
        };
        let permit = match waiting.permit.as_mut() {
            Some(permit) => permit.await.map_err(|_closed| ProcessError::Stopped)?,
            None => return Err(ProcessError::Stopped),
        };
        waiting.permit = None;
        permit
    }

    /// Generations running now.
    pub(crate) fn running(&self) -> usize {
        self.shared.slots.lock().running()
    }

    /// Requests waiting for a slot now.
    pub(crate) fn queued(&self) -> usize {
        self.shared.seats.taken().saturating_sub(self.running())
    }

    /// Puts a new life of the actor in the place of the last.
    pub(crate) fn opened_by(&self, actor: ActorRef<GatewayMessage>) {
        self.shared.actor.store(Some(Arc::new(actor)));
    }

    /// Notes that this life of the actor ended in good order.
    pub(crate) fn closed(&self, actor: &ActorRef<GatewayMessage>) {
        let current = self.shared.actor.load();
        if current
            .as_ref()
            .is_some_and(|current| current.get_id() == actor.get_id())
        {
            self.shared.actor.store(None);
        }
    }

    /// Lets a newcomer into the queue, or tells it why not. Called by the actor only.
    pub(crate) fn receive(&self, queue: &mut Queue<Waiter>, ticket: Ticket, mut waiter: Waiter) {
        match self.foresee(queue, &ticket, &waiter.claim) {
            Ok(wait) => {
                waiter.foreseen = wait;
                queue.push(ticket, waiter);
            }
            Err(refusal) => {
                let refusal = refused(&ticket.service, refusal);
                drop(waiter.seat);
                // A newcomer that left in this instant knows already.
                let _left = waiter.reply.send(Err(refusal));
            }
        }
    }

    /// How long a newcomer will wait, where that is in time.
    fn foresee(
        &self,
        queue: &Queue<Waiter>,
        ticket: &Ticket,
        claim: &SlotRequest,
    ) -> Result<Duration, ProcessError> {
        let now = self.shared.clock.now();
        let pace = self.shared.pace.lock();
        let own = pace.forecast(claim.work);
        let mut before = Duration::ZERO;
        let passes_unhurried = !claim.is_unhurried
            && !self.shared.slots.lock().takes_unhurried()
            && self.shared.slots_max > 1;
        queue.before(ticket, |waiter| {
            if !(passes_unhurried && waiter.claim.is_unhurried) {
                before = before.saturating_add(pace.forecast(waiter.claim.work));
            }
        });
        drop(pace);
        let wait = self.shared.slots.lock().wait(before, now);
        // Who need not wait may try: otherwise a node that was slow would never notice that it is not any more.
        if wait.is_zero() {
            return Ok(wait);
        }
        let late = wait.saturating_add(own);
        let late = late.saturating_sub(claim.deadline.remaining(now));
        if !late.is_zero() {
            return Err(ProcessError::TooLate { room_in: late });
        }
        match claim.wait_max {
            Some(wait_max) if wait > wait_max => Err(ProcessError::QueueTooLong { wait, wait_max }),
            _ => Ok(wait),
        }
    }

    /// Tells whoever is too late, and gives free slots to whoever is next. Called by the actor only.
    pub(crate) fn grant(&self, queue: &mut Queue<Waiter>) {
        queue.retain(|waiter| !waiter.reply.is_closed());
        // While there is a slot for everybody nobody is late, see `foresee`.
        if queue.len() > self.shared.slots_max.saturating_sub(self.running()) {
            for (ticket, late) in self.late(queue) {
                // A newcomer would wait about as long as this one was to.
                let room_in = late.foreseen;
                let refusal = refused(&ticket.service, ProcessError::TooLate { room_in });
                drop(late.seat);
                // A waiter that left in this instant knows already.
                let _left = late.reply.send(Err(refusal));
            }
        }
        while self.running() < self.shared.slots_max {
            let takes_unhurried = self.shared.slots.lock().takes_unhurried();
            let next = queue.pop(|waiter| takes_unhurried || !waiter.claim.is_unhurried);
            let Some((_, waiter)) = next else {
                return;
            };
            let waited = waiter.waiting_for.elapsed();
            metrics::histogram!(WAITED).record(waited.as_secs_f64());
            metrics::histogram!(FORESEEN).record(waiter.foreseen.as_secs_f64());
            let permit = self.permit(waiter.claim, waited, waiter.seat);
            // A waiter that left in this instant gives the permit back by dropping it.
            let _left = waiter.reply.send(Ok(permit));
        }
    }

    fn permit(
        &self,
        claim: SlotRequest,
        waited: Duration,
        seat: OwnedSemaphorePermit,
    ) -> GenerationPermit {
        let work = claim.work;
        let held = self.shared.pace.lock().forecast(work);
        let ends = self.shared.clock.deadline(held);
        GenerationPermit {
            admission: self.clone(),
            slot: self.shared.slots.lock().take(ends, claim.is_unhurried),
            work,
            waited,
            running_for: self.shared.clock.stopwatch(),
            seat: Some(seat),
        }
    }

    /// Those who would be late even if their service had every slot from now on.
    fn late(&self, queue: &mut Queue<Waiter>) -> Vec<(Ticket, Waiter)> {
        let slots = u32::try_from(self.shared.slots_max).unwrap_or(u32::MAX);
        let now = self.shared.clock.now();
        let pace = self.shared.pace.lock();
        let least = |waiter: &Waiter| pace.forecast(waiter.claim.work) / HASTE;
        let cost = |waiter: &Waiter| u64::try_from(least(waiter).as_micros()).unwrap_or(u64::MAX);
        queue.take_late(cost, |before, waiter| {
            let wait = Duration::from_micros(before) / slots;
            waiter.claim.deadline.remaining(now) < wait.saturating_add(least(waiter))
        })
    }

    fn send(&self, message: GatewayMessage) -> Result<(), ProcessError> {
        let actor = self.shared.actor.load();
        let Some(actor) = actor.as_ref() else {
            return Err(ProcessError::Stopped);
        };
        actor.cast(message).map_err(|_dead| ProcessError::Stopped)
    }

    /// Has the actor look at its queue again; without an actor there is no queue to look at.
    fn poke(&self) {
        let _no_actor = self.send(GatewayMessage::Recheck);
    }
}

impl Drop for GenerationPermit {
    fn drop(&mut self) {
        // The queue permit goes first, so that a slot that is reported free can be requested.
        drop(self.seat.take());
        self.admission.shared.slots.lock().free(self.slot);
        self.admission.poke();
    }
}

/// Counts a refusal.
fn refused(service: &str, refusal: ProcessError) -> ProcessError {
    let labels = [
        ("service", service.to_owned()),
        ("code", refusal.code().to_owned()),
    ];
    metrics::counter!(REFUSED, &labels).increment(1);
    refusal
}

/// A place in the queue, given up when dropped.
struct Waiting<'a> {
    admission: &'a Admission,
    permit: Option<oneshot::Receiver<Result<GenerationPermit, ProcessError>>>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        // Close first: the actor must see that nobody waits when it looks.
        if self.permit.take().is_some() {
            self.admission.poke();
        }
    }
}
