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
//!
//! With model servers, each model has slots and a queue of its own too, which a request passes before the node's.

mod pace;
mod permits;
mod queue;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
pub(crate) use pace::{Spent, Work};
use parking_lot::Mutex;
pub(crate) use queue::{Queue, Ticket};
use ractor::ActorRef;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use ultrakv_actors::clock::{Clock, Deadline, Stopwatch};
use ultrakv_base::{to_micros, to_usize};
use ultrakv_config::{Settings, WEIGHT_DEFAULT};

use self::pace::SpeedEstimate;
use self::permits::QueuePermits;
use self::slots::Slots;
use crate::gateway_actor::GatewayMessage;
use crate::process::{Priority, ProcessError};

/// Counter: generation requests that were refused. Labels: `service`, and `code`, the error code returned.
const REFUSED: &str = "ultrakv_generations_refused_total";

/// Histogram: how long admitted requests waited for a generation slot.
const WAITED: &str = "ultrakv_generation_wait_seconds";

/// Histogram: the wait for a generation slot that was estimated for admitted requests on arrival.
const ESTIMATED_WAIT: &str = "ultrakv_generation_wait_foreseen_seconds";

/// Gauge: the recent speed of one generation slot, in tokens per second. Labels: `phase` (`prefill` or `decode`).
const SPEED: &str = "ultrakv_generation_tokens_per_second";

/// Beyond this many models, the queues of idle ones are dropped.
const MODELS_KEPT_MAX: usize = 1_024;

/// The assumed maximum speedup over recent generations. A queued request is rejected only if it would be late even at that speed.
const SPEEDUP_MAX: u32 = 2;

/// The configuration of admission control.
#[derive(Debug, Clone)]
pub struct AdmissionPlan {
    /// The most generations that run at the same time; at least one.
    pub slots_max: usize,
    /// The most requests that may wait for a generation slot.
    pub queue_max: usize,
    /// The scheduling weight of each service.
    pub weights: BTreeMap<String, u32>,
    /// The clock for deadlines and for the duration of generations.
    pub clock: Clock,
}

impl AdmissionPlan {
    /// Builds the configuration from the settings.
    #[must_use]
    pub fn from_settings(settings: &Settings, clock: Clock) -> Self {
        let weights = settings.services.iter().map(|(name, service)| {
            // Each priority level doubles the weight.
            let priority = service.priority.as_deref().and_then(Priority::from_name);
            let by_priority =
                (WEIGHT_DEFAULT << Priority::Normal.step()) >> priority.unwrap_or_default().step();
            let weight = service.weight.unwrap_or(by_priority);
            (name.clone(), weight)
        });
        Self {
            slots_max: to_usize(settings.process.generations_concurrent_max),
            queue_max: to_usize(settings.process.queue_max),
            weights: weights.collect(),
            clock,
        }
    }
}

/// The handle through which requests obtain permits. Cheap to clone; clones share state.
#[derive(Debug, Clone)]
pub struct Admission {
    shared: Arc<Shared>,
}

/// The state that survives restarts of the gateway actor.
#[derive(Debug)]
struct Shared {
    /// The model whose slots these are; `None` for the node's.
    model: Option<Arc<str>>,
    /// The admission control of each model, in that of the node.
    models: Mutex<BTreeMap<Arc<str>, Admission>>,
    queue_max: usize,
    /// The requests that were sent to the actor and have no reply yet.
    waiting: AtomicUsize,
    /// The histograms of the real and the estimated wait.
    waits: std::sync::OnceLock<[metrics::Histogram; 2]>,
    /// The gauges of the prefill and the decoding speed.
    speeds: std::sync::OnceLock<[metrics::Gauge; 2]>,
    weights: BTreeMap<String, u32>,
    clock: Clock,
    queue_permits: QueuePermits,
    pace: Mutex<SpeedEstimate>,
    /// The outstanding generation permits.
    slots: Mutex<Slots>,
    /// The current incarnation of the gateway actor.
    actor: Arc<ArcSwapOption<ActorRef<GatewayMessage>>>,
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
    /// The priority among the requests of the same service.
    pub(crate) priority: Priority,
    /// The numbers of prompt and output tokens that the request will compute.
    pub(crate) work: Work,
    /// The deadline for the complete response.
    pub(crate) deadline: Deadline,
    /// The longest estimated wait at which the request is still queued; `None` if only the deadline limits it.
    pub(crate) wait_max: Option<Duration>,
    /// Whether the request belongs to a task or a batch. These are many and long, so if there are several slots, they leave one to
    /// interactive requests.
    pub(crate) is_background: bool,
}

/// A queued request, as held by the actor.
#[derive(Debug)]
pub(crate) struct Waiter {
    request: SlotRequest,
    /// The wait that was estimated when the request was queued.
    estimated_wait: Duration,
    waiting_for: Stopwatch,
    queue_permit: OwnedSemaphorePermit,
    reply: oneshot::Sender<Result<GenerationPermit, ProcessError>>,
}

/// The right to run one generation. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct GenerationPermit {
    admission: Admission,
    slot: u64,
    work: Work,
    waited: Duration,
    running_for: Stopwatch,
    queue_permit: Option<OwnedSemaphorePermit>,
}

impl GenerationPermit {
    /// Returns how long the request waited for this permit.
    pub(crate) const fn waited(&self) -> Duration {
        self.waited
    }

    /// Frees the generation slot and adds the generation's timings to the speed estimate.
    pub(crate) fn done(self, spent: &Spent) {
        let held = self.running_for.elapsed();
        let mut pace = self.admission.shared.pace.lock();
        pace.observe(self.work, spent, held);
        let speeds = pace.tokens_per_second();
        drop(pace);
        if self.admission.model().is_some() {
            return;
        }
        let gauges = || ["prefill", "decode"].map(|phase| metrics::gauge!(SPEED, "phase" => phase));
        for (gauge, speed) in self
            .admission
            .shared
            .speeds
            .get_or_init(gauges)
            .iter()
            .zip(speeds)
        {
            gauge.set(speed);
        }
    }
}

impl Admission {
    /// Creates admission control with no requests queued or running.
    #[must_use]
    pub fn new(plan: AdmissionPlan) -> Self {
        Self::with(plan, None, Arc::default())
    }

    fn with(
        plan: AdmissionPlan,
        model: Option<Arc<str>>,
        actor: Arc<ArcSwapOption<ActorRef<GatewayMessage>>>,
    ) -> Self {
        let slots_max = plan.slots_max.max(1);
        let shared = Shared {
            model,
            models: Mutex::default(),
            queue_max: plan.queue_max,
            waiting: AtomicUsize::new(0),
            waits: std::sync::OnceLock::new(),
            speeds: std::sync::OnceLock::new(),
            queue_permits: QueuePermits::new(slots_max, plan.queue_max, &plan.weights),
            weights: plan.weights,
            clock: plan.clock,
            pace: Mutex::default(),
            slots: Mutex::new(Slots::new(slots_max)),
            actor,
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    pub(crate) fn model(&self) -> Option<&Arc<str>> {
        self.shared.model.as_ref()
    }

    /// The admission control of one model, whose servers now take `slots_max` requests.
    pub(crate) fn of_model(&self, model: &str, slots_max: usize) -> Self {
        let shared = &self.shared;
        let mut models = self.shared.models.lock();
        if models.len() > MODELS_KEPT_MAX {
            models.retain(|_, it| Arc::strong_count(&it.shared) > 1);
        }
        let known = models.get(model).cloned();
        let admission = known.unwrap_or_else(|| {
            let weights = shared.weights.clone();
            let clock = shared.clock.clone();
            let plan = AdmissionPlan {
                slots_max,
                queue_max: shared.queue_max,
                weights,
                clock,
            };
            let admission = Self::with(plan, Some(model.into()), Arc::clone(&shared.actor));
            models.insert(model.into(), admission.clone());
            admission
        });
        drop(models);
        admission.shared.queue_permits.resize(slots_max);
        admission.shared.slots.lock().slots_max = slots_max;
        admission
    }

    /// Takes a free generation slot without a message to the actor if nobody waits, and otherwise does as [`Self::admit`].
    pub(crate) async fn enter(
        &self,
        service: &str,
        request: SlotRequest,
    ) -> Result<GenerationPermit, ProcessError> {
        let queue_permit = self.queue_permit(service)?;
        let ends = self.end_of(request.work);
        let slot = {
            let mut slots = self.shared.slots.lock();
            let is_free = slots.has_free()
                && !self.has_waiters()
                && (!request.is_background || slots.accepts_background());
            is_free.then(|| slots.take(ends, request.is_background))
        };
        let Some(slot) = slot else {
            return Box::pin(self.admit(queue_permit, request)).await;
        };
        if self.model().is_none() {
            let waits = || [WAITED, ESTIMATED_WAIT].map(|name| metrics::histogram!(name));
            for histogram in self.shared.waits.get_or_init(waits) {
                histogram.record(0);
            }
        }
        Ok(self.permit(slot, request.work, Duration::ZERO, queue_permit.permit))
    }

    fn has_waiters(&self) -> bool {
        self.shared.waiting.load(Ordering::SeqCst) > 0
    }

    fn slots_max(&self) -> usize {
        self.shared.slots.lock().slots_max
    }

    /// When a generation that begins now is expected to end.
    fn end_of(&self, work: Work) -> Deadline {
        self.shared
            .clock
            .deadline(self.shared.pace.lock().forecast(work))
    }

    /// Takes a queue permit for a request of a service.
    ///
    /// # Errors
    /// [`ProcessError::Busy`] if none is available to this service.
    pub(crate) fn queue_permit(&self, service: &str) -> Result<QueuePermit, ProcessError> {
        let Some(permit) = self.shared.queue_permits.take(service) else {
            let running = self.running();
            let queued = self.queued();
            let now = self.shared.clock.now();
            // A queue permit is released when the next slot becomes free.
            let retry_after = self.shared.slots.lock().wait(Duration::ZERO, now);
            let refusal = ProcessError::Busy {
                running,
                queued,
                room_in: retry_after,
            };
            return Err(refused(service, refusal));
        };
        Ok(QueuePermit {
            service: service.into(),
            permit,
        })
    }

    /// Waits for a generation slot. Dropping the future releases the queue permit.
    ///
    /// # Errors
    /// [`ProcessError::TooLate`] if the response would miss the deadline, and [`ProcessError::QueueTooLong`] if the wait would
    /// exceed the request's limit, both immediately if they can be predicted; [`ProcessError::Stopped`] if the gateway actor is not
    /// running or died during the wait.
    pub(crate) async fn admit(
        &self,
        queue_permit: QueuePermit,
        request: SlotRequest,
    ) -> Result<GenerationPermit, ProcessError> {
        let weight = self.shared.weights.get(&*queue_permit.service);
        let ticket = Ticket {
            weight: weight.copied().unwrap_or(WEIGHT_DEFAULT),
            service: queue_permit.service,
            priority: request.priority,
            tokens: request.work.tokens(),
        };
        let (reply, permit) = oneshot::channel();
        let waiter = Waiter {
            request,
            estimated_wait: Duration::ZERO,
            waiting_for: self.shared.clock.stopwatch(),
            queue_permit: queue_permit.permit,
            reply,
        };
        self.shared.waiting.fetch_add(1, Ordering::SeqCst);
        let mut waiting = Waiting {
            admission: self,
            permit: Some(permit),
        };
        self.send(GatewayMessage::Admit(self.clone(), ticket, waiter))?;
        let permit = match waiting.permit.as_mut() {
            Some(permit) => permit.await.map_err(|_closed| ProcessError::Stopped)?,
            None => return Err(ProcessError::Stopped),
        };
        waiting.permit = None;
        permit
    }

    /// The number of generations that are running.
    pub(crate) fn running(&self) -> usize {
        self.shared.slots.lock().running()
    }

    /// The number of requests that are waiting for a generation slot.
    pub(crate) fn queued(&self) -> usize {
        let of_models: usize = self.shared.models.lock().values().map(Self::queued).sum();
        of_models
            + self
                .shared
                .queue_permits
                .taken()
                .saturating_sub(self.running())
    }

    /// Registers a new incarnation of the gateway actor, replacing the previous one.
    pub(crate) fn register_actor(&self, actor: ActorRef<GatewayMessage>) {
        self.shared.actor.store(Some(Arc::new(actor)));
    }

    /// Unregisters this incarnation of the gateway actor after a clean stop.
    pub(crate) fn unregister_actor(&self, actor: &ActorRef<GatewayMessage>) {
        let current = self.shared.actor.load();
        if current
            .as_ref()
            .is_some_and(|current| current.get_id() == actor.get_id())
        {
            self.shared.actor.store(None);
        }
    }

    /// Queues a new request, or replies with the reason for refusing it. Called by the actor only.
    pub(crate) fn receive(&self, queue: &mut Queue<Waiter>, ticket: Ticket, mut waiter: Waiter) {
        match self.estimate_wait(queue, &ticket, &waiter.request) {
            Ok(wait) => {
                waiter.estimated_wait = wait;
                queue.push(ticket, waiter);
            }
            Err(refusal) => {
                let refusal = refused(&ticket.service, refusal);
                drop(waiter.queue_permit);
                // Sending fails only if the requester has just given up.
                let _left = waiter.reply.send(Err(refusal));
            }
        }
    }

    /// Estimates a new request's wait, and fails if it would exceed the deadline or the wait limit.
    fn estimate_wait(
        &self,
        queue: &Queue<Waiter>,
        ticket: &Ticket,
        request: &SlotRequest,
    ) -> Result<Duration, ProcessError> {
        let now = self.shared.clock.now();
        let pace = self.shared.pace.lock();
        let own = pace.forecast(request.work);
        let mut before = Duration::ZERO;
        let overtakes_background = !request.is_background
            && !self.shared.slots.lock().accepts_background()
            && self.slots_max() > 1;
        queue.before(ticket, |waiter| {
            if !(overtakes_background && waiter.request.is_background) {
                before = before.saturating_add(pace.forecast(waiter.request.work));
            }
        });
        drop(pace);
        let wait = self.shared.slots.lock().wait(before, now);
        // A request that need not wait is always admitted. Otherwise a node that was slow would never measure that it has recovered.
        if wait.is_zero() {
            return Ok(wait);
        }
        let late = wait.saturating_add(own);
        let late = late.saturating_sub(request.deadline.remaining(now));
        if !late.is_zero() {
            return Err(ProcessError::TooLate { room_in: late });
        }
        match request.wait_max {
            Some(wait_max) if wait > wait_max => Err(ProcessError::QueueTooLong { wait, wait_max }),
            _ => Ok(wait),
        }
    }

    /// Rejects the waiters that will miss their deadline, and grants free generation slots to the next ones. Called by the actor only.
    pub(crate) fn grant(&self, queue: &mut Queue<Waiter>) {
        queue.retain(|waiter| !waiter.reply.is_closed());
        // While there is a slot for every waiter, none is rejected as late; see `estimate_wait`.
        if queue.len() > self.slots_max().saturating_sub(self.running()) {
            for (ticket, late) in self.late(queue) {
                // A new request would wait about as long as was estimated for this one.
                let retry_after = late.estimated_wait;
                let refusal = refused(
                    &ticket.service,
                    ProcessError::TooLate {
                        room_in: retry_after,
                    },
                );
                drop(late.queue_permit);
                // Sending fails only if the waiter has just given up.
                let _left = late.reply.send(Err(refusal));
            }
        }
        while self.shared.slots.lock().has_free() {
            let accepts_background = self.shared.slots.lock().accepts_background();
            let next = queue.pop(|waiter| accepts_background || !waiter.request.is_background);
            let Some((_, waiter)) = next else {
                return;
            };
            let waited = waiter.waiting_for.elapsed();
            metrics::histogram!(WAITED).record(waited.as_secs_f64());
            metrics::histogram!(ESTIMATED_WAIT).record(waiter.estimated_wait.as_secs_f64());
            let SlotRequest {
                work,
                is_background,
                ..
            } = waiter.request;
            let ends = self.end_of(work);
            let slot = self.shared.slots.lock().take(ends, is_background);
            let permit = self.permit(slot, work, waited, waiter.queue_permit);
            // A waiter that left in this instant gives the permit back by dropping it.
            let _left = waiter.reply.send(Ok(permit));
        }
    }

    fn permit(
        &self,
        slot: u64,
        work: Work,
        waited: Duration,
        queue_permit: OwnedSemaphorePermit,
    ) -> GenerationPermit {
        GenerationPermit {
            admission: self.clone(),
            slot,
            work,
            waited,
            running_for: self.shared.clock.stopwatch(),
            queue_permit: Some(queue_permit),
        }
    }

    /// Removes and returns the waiters that would be late even if their service had every generation slot from now on.
    fn late(&self, queue: &mut Queue<Waiter>) -> Vec<(Ticket, Waiter)> {
        let slots = u32::try_from(self.slots_max()).unwrap_or(u32::MAX);
        let now = self.shared.clock.now();
        let pace = self.shared.pace.lock();
        let least = |waiter: &Waiter| pace.forecast(waiter.request.work) / SPEEDUP_MAX;
        let cost = |waiter: &Waiter| to_micros(least(waiter));
        queue.take_late(cost, |before, waiter| {
            let wait = Duration::from_micros(before) / slots;
            waiter.request.deadline.remaining(now) < wait.saturating_add(least(waiter))
        })
    }

    fn send(&self, message: GatewayMessage) -> Result<(), ProcessError> {
        let actor = self.shared.actor.load();
        let Some(actor) = actor.as_ref() else {
            return Err(ProcessError::Stopped);
        };
        actor.cast(message).map_err(|_dead| ProcessError::Stopped)
    }

    /// Makes the actor recheck its queue. Without an actor there is no queue, so a failure is ignored.
    fn request_recheck(&self) {
        let _no_actor = self.send(GatewayMessage::Recheck(self.clone()));
    }
}

impl Drop for GenerationPermit {
    fn drop(&mut self) {
        // The queue permit goes first, so that a slot that is reported free can be requested.
        drop(self.queue_permit.take());
        self.admission.shared.slots.lock().free(self.slot);
        if self.admission.has_waiters() {
            self.admission.request_recheck();
        }
    }
}

/// Counts a refused generation request in the metrics.
fn refused(service: &str, refusal: ProcessError) -> ProcessError {
    let labels = [
        ("service", service.to_owned()),
        ("code", refusal.code().to_owned()),
    ];
    metrics::counter!(REFUSED, &labels).increment(1);
    refusal
}

/// A guard for a queued request; cancels it when dropped.
struct Waiting<'a> {
    admission: &'a Admission,
    permit: Option<oneshot::Receiver<Result<GenerationPermit, ProcessError>>>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.admission.shared.waiting.fetch_sub(1, Ordering::SeqCst);
        // Close the channel first, so that the actor's recheck sees that the waiter is gone.
        if self.permit.take().is_some() {
            self.admission.request_recheck();
        }
    }
}
