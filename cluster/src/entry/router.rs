//! The entry router: sends a request for a key to the owner of its slot, on this node or another.
//!
//! A request ends with a response, with an error that guarantees that nothing was applied, or with "outcome unknown". Reads, and
//! writes that were certainly not applied, are retried: at once if a response names another owner, otherwise when the slot's
//! record changes or after a short delay. A write that may have been applied is never resent.

mod batch;
mod commit;
mod forward;
mod query;
mod queue;
mod remote;
mod request;
mod wire;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_recursion::async_recursion as boxed;
pub use batch::{EntryCall, EntryReply};
use bytes::Bytes;
pub use commit::{EntryChange, EntryStep};
pub use forward::{ForwardHandler, NextOwner};
use metrics::{Histogram, counter, histogram};
pub use query::{EntrySlots, SlotOwner};
pub use queue::EntryPermit;
pub use request::{EntryAck, EntryError, EntryFound, EntryOptions, EntryRefusal};
use ultrakv_actors::clock::{Clock, Deadline, Now};
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_actors::{Domain, RequestError, telemetry};
use ultrakv_base::errors;
use ultrakv_cache::{EntryClass, entry_slot};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{
    Delay, Found, Key, OnlyIf, Op, Ownership, Refusal, Request, SlotResponse, Version,
};
use ultrakv_cluster_transport::peer::{PeerMessage, Refused};
use ultrakv_wire::{Incarnation, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use super::host::{EntryHost, Receipt, Shared, SubmitError, Terms};

/// Counter: entry requests that were retried. Labels: `cause`.
const RETRIES: &str = "ultrakv_entry_retries_total";

/// The shortest and the longest delay before a retry.
const WAIT_MS_MIN: u64 = 2;
const WAIT_MS_MAX: u64 = 50;

/// Redirects that are followed at once. Each further one is preceded by a delay.
const REDIRECTS_MAX: u32 = 4;

/// Refusal codes which guarantee that nothing was applied.
const BUSY: &str = "busy";
const MALFORMED: &str = "entry_malformed";
const STARTING: &str = "node_starting";
const NOT_SERVED: [&str; 3] = [MALFORMED, "lane_stopping", STARTING];

/// Routes requests to every entry of the cluster. Clones share the same state.
#[derive(Clone)]
pub struct EntryRouter {
    inner: Arc<Inner>,
    ack: EntryAck,
    ttls_from: Option<Now>,
    receipt: Option<Arc<Receipt>>,
}

struct Inner {
    shared: Arc<Shared>,
    clock: Clock,
    me: NodeId,
    seconds: Latencies,
    jitter: AtomicU64,
    queues: Arc<queue::Queues>,
    forward_handler: OnceLock<Box<ForwardHandler>>,
}

/// Request latency, by operation.
struct Latencies {
    get: Histogram,
    put: Histogram,
    delete: Histogram,
    touch: Histogram,
}

/// The owner of a slot, as far as this node knows.
#[derive(Clone, Copy)]
enum Target {
    Local,
    Remote(Incarnation),
    Unowned,
}

/// How one attempt to send an entry request to its owner ended.
enum Attempt {
    Responded(SlotResponse),
    /// The request was certainly not applied; a retry may succeed.
    Retry(Cause),
    /// The request was not applied, and the error is final.
    Failed(EntryError),
    /// The request may have been applied.
    InDoubt(RequestError),
}

/// Why a request is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The response redirected the request to another owner.
    Moved,
    /// No node serves the slot.
    Unserved,
    /// The slot's owner is unreachable.
    Unreachable,
    /// The slot's owner is at its limit of concurrent requests.
    Busy,
}

impl Cause {
    const fn label(self) -> &'static str {
        match self {
            Self::Moved => "moved",
            Self::Unserved => "unserved",
            Self::Unreachable => "unreached",
            Self::Busy => "busy",
        }
    }

    const fn error(self) -> EntryError {
        match self {
            Self::Moved | Self::Unserved | Self::Unreachable => EntryError::Unavailable,
            Self::Busy => EntryError::Request(RequestError::Busy),
        }
    }
}

impl EntryRouter {
    /// Creates a router over a node's own replicas and its connections to other nodes.
    #[must_use]
    pub fn new(host: &EntryHost) -> Self {
        let seconds = |operation: &'static str| histogram!(telemetry::REQUEST_SECONDS, "operation" => operation);
        let shared = Arc::clone(host.shared());
        Self {
            inner: Arc::new(Inner {
                clock: shared.links.clock.clone(),
                me: shared.plan.me,
                shared,
                seconds: Latencies {
                    get: seconds("entry_get"),
                    put: seconds("entry_put"),
                    delete: seconds("entry_delete"),
                    touch: seconds("entry_touch"),
                },
                jitter: AtomicU64::new(0),
                queues: Arc::default(),
                forward_handler: OnceLock::new(),
            }),
            ack: EntryAck::All,
            ttls_from: None,
            receipt: None,
        }
    }

    /// Returns a router whose writes are acknowledged as `ack` specifies.
    #[must_use]
    pub fn with_ack(&self, ack: EntryAck) -> Self {
        Self {
            ack,
            ..self.clone()
        }
    }

    /// As [`Self::with_ack`], unless this router waits for more already.
    #[must_use]
    pub fn at_least(&self, ack: EntryAck) -> Self {
        self.with_ack(ack.max(self.ack))
    }

    /// Returns a router whose TTLs, written and read, count from an earlier time, and not from when the owner gets the request. For this
    /// node's entries, that fixes the expiry time to the millisecond; for others, it is off by the request's time in transit.
    #[must_use]
    pub fn with_ttls_from(&self, time: Now) -> Self {
        Self {
            ttls_from: Some(time),
            ..self.clone()
        }
    }

    /// Returns a router whose writes do not wait for this node's entry log, so that many share one wait. Call [`Self::confirm`] before
    /// telling a client of them.
    #[must_use]
    pub fn deferred(self) -> Self {
        Self {
            receipt: Some(Arc::default()),
            ..self
        }
    }

    /// Waits until the entry log's file has the writes of a [deferred](Self::deferred) router and its clones.
    pub async fn confirm(&self) {
        if let Some(receipt) = &self.receipt {
            let position = receipt.log_position.load(Ordering::SeqCst);
            self.inner.shared.await_log(position).await;
        }
    }

    /// Whether all writes of a [deferred](Self::deferred) router are on the disks of all their copies.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        let has_skipped = |it: &Arc<Receipt>| it.has_skipped_disk.load(Ordering::SeqCst);
        self.ack != EntryAck::All && !self.receipt.as_ref().is_none_or(has_skipped)
    }

    /// A write that should be on disk before the next must at least be in the file by then.
    fn log_receipt(&self) -> Option<&Receipt> {
        self.receipt
            .as_deref()
            .filter(|_| self.ack == EntryAck::All)
    }

    fn note_skipped_disk(&self) {
        if let Some(receipt) = &self.receipt {
            receipt.has_skipped_disk.store(true, Ordering::SeqCst);
        }
    }

    fn classify(&self, response: SlotResponse) -> Disposition {
        if let SlotResponse::Replicated { .. } = response {
            self.note_skipped_disk();
        }
        classify(response)
    }

    const fn terms(&self, deadline: Deadline) -> Terms {
        Terms {
            ack: self.ack,
            deadline,
            ttls_from: self.ttls_from,
        }
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// If no response arrived. This never means that the entry is absent.
    pub async fn get(
        &self,
        domain: &Domain,
        name: &[u8],
        deadline: Deadline,
    ) -> Result<Option<EntryFound>, EntryError> {
        let watch = self.inner.clock.stopwatch();
        let found = match self
            .send_to_owner(Key::of(domain, name), Op::Get, deadline)
            .await?
        {
            Outcome::Found(found) => found.map(EntryFound::from),
            Outcome::Done { .. } => return Err(EntryError::Unavailable), // No replica responds to a read with `Done`.
        };
        self.inner.seconds.get.record(watch.elapsed());
        Ok(found)
    }

    /// Writes an entry, and returns its version.
    ///
    /// # Errors
    /// If the write was refused, or its outcome is unknown.
    pub async fn put(
        &self,
        domain: &Domain,
        name: &[u8],
        value: Bytes,
        options: EntryOptions,
        deadline: Deadline,
    ) -> Result<u64, EntryError> {
        let op = Op::Put {
            // The value's only copy, made because the caller's buffer may be part of a larger one.
            value: Arc::from(&*value),
            class: options.class,
            ttl_ms: options.ttl_ms,
            only_if: options.only_if,
        };
        let watch = self.inner.clock.stopwatch();
        let (version, _) = self.write(Key::of(domain, name), op, deadline).await?;
        self.inner.seconds.put.record(watch.elapsed());
        Ok(version.0)
    }

    /// Deletes an entry, and returns whether it existed.
    ///
    /// # Errors
    /// If its condition does not hold, or the outcome is unknown.
    pub async fn delete(
        &self,
        domain: &Domain,
        name: &[u8],
        only_if: OnlyIf,
        deadline: Deadline,
    ) -> Result<bool, EntryError> {
        self.delete_key(Key::of(domain, name), only_if, deadline)
            .await
    }

    /// As [`Self::delete`], for a key in any namespace.
    pub(crate) async fn delete_key(
        &self,
        key: Key,
        only_if: OnlyIf,
        deadline: Deadline,
    ) -> Result<bool, EntryError> {
        let watch = self.inner.clock.stopwatch();
        let op = Op::Delete { only_if };
        let (_, existed) = self.write(key, op, deadline).await?;
        self.inner.seconds.delete.record(watch.elapsed());
        Ok(existed)
    }

    /// Changes an entry's TTL, and returns its version, which is unchanged.
    ///
    /// # Errors
    /// If the entry is absent, its condition does not hold, or the outcome is unknown.
    pub async fn touch(
        &self,
        domain: &Domain,
        name: &[u8],
        ttl_ms: Option<u64>,
        only_if: OnlyIf,
        deadline: Deadline,
    ) -> Result<u64, EntryError> {
        let watch = self.inner.clock.stopwatch();
        let op = Op::Touch { ttl_ms, only_if };
        let (version, _) = match self.write(Key::of(domain, name), op, deadline).await {
            Err(EntryError::Conflict { version: Some(it) }) if Version(it).is_absent() => {
                return Err(EntryError::Conflict { version: None });
            }
            result => result?,
        };
        self.inner.seconds.touch.record(watch.elapsed());
        Ok(version.0)
    }

    /// Serves a peer's request from this node's replicas, or passes it to the [`ForwardHandler`].
    ///
    /// # Errors
    /// If the request is malformed, or this node is at its request limit. Nothing was applied then.
    pub(crate) async fn serve_entry(
        &self,
        peer: NodeId,
        peer_message: PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let result = wire::decode_request(&peer_message);
        if result.is_err() {
            if let Ok(head) = peer_message.header::<wire::GroupHead>() {
                return Box::pin(self.serve_group(head, peer_message.payload)).await;
            }
            if let Some(response) = self.serve_query(&peer_message).await {
                return Ok(response);
            }
        }
        let (slot, wait_ms, request) = result.map_err(|error| {
            tracing::warn!(code = "peer_message_invalid", %peer, %error, "refused a malformed entry request from a peer");
            malformed(&error)
        })?;
        let (request, ack) = request;
        let is_read = request.op.is_read();
        let deadline = self.inner.clock.deadline(Duration::from_millis(wait_ms));
        self.inner
            .queues
            .pass(&request, &self.inner.clock, deadline)
            .await;
        let response = match self
            .inner
            .shared
            .submit_one(slot, request, Terms::new(ack, deadline), None)
            .await
        {
            Ok(response) => response,
            Err(SubmitError::Unsent(RequestError::Busy)) => {
                let message = RequestError::Busy.to_string();
                return Err(refused(
                    BUSY,
                    message,
                    errors::hint(RequestError::Busy.code()),
                ));
            }
            Err(SubmitError::InDoubt(_)) if !is_read => SlotResponse::Unknown,
            Err(_) => SlotResponse::Retry(Delay::Ownerless),
        };
        wire::encode_response(slot, &response).map_err(unencodable)
    }

    /// Writes an entry of a backup, unless its key has one.
    pub(crate) async fn restore(
        &self,
        key: Key,
        value: &[u8],
        class: EntryClass,
        ttl_ms: Option<u64>,
        deadline: Deadline,
    ) -> Result<(), EntryError> {
        let op = Op::Put {
            value: Arc::from(value),
            class,
            ttl_ms,
            only_if: OnlyIf::Absent,
        };
        match self.write(key, op, deadline).await {
            Ok(_) | Err(EntryError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn write(
        &self,
        key: Key,
        op: Op,
        deadline: Deadline,
    ) -> Result<(Version, bool), EntryError> {
        match self.send_to_owner(key, op, deadline).await? {
            Outcome::Done { version, existed } => Ok((version, existed)),
            // No replica responds to a write with `Found`. If one did, the outcome would be unknown.
            Outcome::Found(_) => Err(EntryError::OutcomeUnknown(RequestError::Stopped)),
        }
    }

    /// Sends a request to the slot's owner, and retries until it gets a final response or time runs out.
    #[boxed]
    async fn send_to_owner(
        &self,
        key: Key,
        op: Op,
        deadline: Deadline,
    ) -> Result<Outcome, EntryError> {
        let inner = &self.inner;
        let slot = entry_slot(&key.name);
        let is_read = op.is_read();
        let began = inner.clock.now();
        let mut terms = self.terms(deadline);
        if is_read {
            terms.ack = EntryAck::All;
        }
        for attempt in 0_u32.. {
            if inner.skips_disk(slot, &key, &op, terms.ack) {
                terms.ack = EntryAck::All;
                self.note_skipped_disk();
            }
            if inner.lacks_disk(slot, &key, &op, terms.ack) {
                return Err(EntryRefusal::DiskUnavailable.into());
            }
            let (epoch, target) = inner.target(slot);
            let request = Request {
                ticket: 0,
                epoch: epoch.unwrap_or_default(),
                key: key.clone(),
                op: op.clone(),
            };
            let receipt = self.log_receipt();
            let cause = match inner.attempt(slot, target, request, terms, receipt).await {
                Attempt::Responded(response) => match self.classify(response) {
                    Disposition::Final(outcome) => return outcome,
                    Disposition::Moved(ownership) => {
                        inner.shared.learn_ownerships([(slot, ownership)]);
                        Cause::Moved
                    }
                    Disposition::Retry(cause) => cause,
                },
                Attempt::Retry(cause) => cause,
                Attempt::Failed(error) => return Err(error),
                Attempt::InDoubt(RequestError::Deadline) if is_read => {
                    return Err(RequestError::Deadline.into());
                }
                Attempt::InDoubt(_) if is_read => Cause::Unreachable,
                Attempt::InDoubt(error) => return Err(EntryError::OutcomeUnknown(error)),
            };
            counter!(RETRIES, "cause" => cause.label()).increment(1);
            let give_up = deadline.min(inner.failover_deadline(began));
            inner.wait(slot, epoch, cause, attempt, give_up).await;
            if give_up.passed(inner.clock.now()) {
                return Err(cause.error());
            }
        }
        Err(EntryError::Unavailable)
    }
}

impl Inner {
    /// Until when a request waits for its slot to be served. Slack lengthens a failover, and so this too.
    fn failover_deadline(&self, began: Now) -> Deadline {
        let wait_ms = self.shared.plan.unserved_ms_max + self.shared.links.tenure.slack_ms();
        let left_ms = wait_ms.saturating_sub(self.clock.now().since_ms(began));
        self.clock.deadline(Duration::from_millis(left_ms))
    }

    /// Whether a write that may do without the disks must do so.
    fn skips_disk(&self, slot: u16, key: &Key, op: &Op, ack: EntryAck) -> bool {
        // A member publishes that its log lags only if others can take over.
        let is_own_lagging = || {
            let view = self.shared.view.load();
            let mut in_sync = view
                .slots()
                .get(slot)
                .into_iter()
                .flat_map(|it| &it.ownership.in_sync);
            self.shared.is_log_lagging() && in_sync.any(|member| member.node == self.me)
        };
        matches!(ack, EntryAck::DiskIfWorking | EntryAck::DiskUnlessFailed)
            && (self.lacks_disk(slot, key, op, ack) || is_own_lagging())
    }

    /// Whether a write would wait for an entry log that is missing or failing.
    fn lacks_disk(&self, slot: u16, key: &Key, op: &Op, ack: EntryAck) -> bool {
        let is_required = ack != EntryAck::All && !op.is_read();
        if !is_required && !op.deletes(key) {
            return false;
        }
        let view = self.shared.view.load();
        let lacks = |member: &Incarnation| {
            let log = view.entry_log(member.node);
            log.map_or(is_required, |log| log.is_failing)
        };
        // Without any log the write cannot reach a disk, even if its slot has no replica yet.
        let is_unknown = is_required && !view.has_entry_logs();
        let record = view.slots().get(slot);
        is_unknown || record.is_some_and(|record| record.ownership.in_sync.iter().any(lacks))
    }

    /// Returns a slot's latest known epoch, and where its requests go.
    fn target(&self, slot: u16) -> (Option<Epoch>, Target) {
        let states = &self.shared.slot_states;
        if let Some(epoch) = states.owned_epoch(slot) {
            return (Some(epoch), Target::Local);
        }
        let state = states.get(slot);
        let target = match state.as_ref().and_then(|it| it.ownership.owner()) {
            Some(owner) if owner.node == self.me => Target::Local,
            Some(owner) => Target::Remote(owner),
            None => Target::Unowned,
        };
        (state.map(|it| it.ownership.epoch), target)
    }

    async fn attempt(
        &self,
        slot: u16,
        target: Target,
        request: Request,
        terms: Terms,
        receipt: Option<&Receipt>,
    ) -> Attempt {
        let node = match target {
            Target::Local => Some(self.me),
            Target::Remote(owner) => Some(owner.node),
            Target::Unowned => None,
        };
        let owner = node.map(tracing::field::display);
        tracing::debug!(target: ROUTE, slot, owner, "sending the request to the slot's owner");
        match target {
            Target::Local => self.attempt_local(slot, request, terms, receipt).await,
            Target::Remote(owner) => {
                Box::pin(self.attempt_remote(slot, owner, request, terms)).await
            }
            Target::Unowned => Attempt::Retry(Cause::Unserved),
        }
    }

    async fn attempt_local(
        &self,
        slot: u16,
        request: Request,
        terms: Terms,
        receipt: Option<&Receipt>,
    ) -> Attempt {
        self.queues
            .pass(&request, &self.clock, terms.deadline)
            .await;
        match self.shared.submit_one(slot, request, terms, receipt).await {
            Ok(response) => Attempt::Responded(response),
            Err(SubmitError::Unsent(RequestError::Stopped)) => Attempt::Retry(Cause::Unserved),
            Err(SubmitError::Unsent(error)) => Attempt::Failed(error.into()),
            Err(SubmitError::InDoubt(error)) => Attempt::InDoubt(error),
        }
    }

    /// Waits before a retry, until the slot's epoch changes or an exponential backoff has passed.
    async fn wait(
        &self,
        slot: u16,
        known: Option<Epoch>,
        cause: Cause,
        attempt: u32,
        give_up: Deadline,
    ) {
        let has_changed = || self.target(slot).0 != known;
        if cause == Cause::Moved && attempt < REDIRECTS_MAX && has_changed() {
            return;
        }
        let longest_ms = (WAIT_MS_MIN << attempt.min(8)).min(WAIT_MS_MAX);
        let counter = self.jitter.fetch_add(1, Ordering::Relaxed);
        let wait_ms = WAIT_MS_MIN / 2 + xxh3_64(&counter.to_le_bytes()) % longest_ms;
        let wait = Duration::from_millis(wait_ms).min(self.clock.remaining(give_up));
        let mut changes = self.shared.slot_states.changes();
        let change = async {
            while !has_changed() || attempt >= REDIRECTS_MAX {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        // The request is retried either way.
        let _ = tokio::time::timeout(wait, change).await;
    }
}

fn refused(code: &str, message: String, hint: &str) -> Refused {
    Refused {
        code: code.to_owned(),
        message,
        hint: hint.to_owned(),
    }
}

fn malformed(error: &impl ToString) -> Refused {
    refused(
        MALFORMED,
        error.to_string(),
        "compare the versions of both nodes",
    )
}

fn unencodable(error: impl ToString) -> Refused {
    refused("entry_answer", error.to_string(), "report this as a fault")
}

impl std::fmt::Debug for EntryRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EntryRouter")
    }
}

/// The result of an applied request.
enum Outcome {
    Found(Option<Found>),
    Done { version: Version, existed: bool },
}

/// Whether a response is final, a redirect or a reason to retry.
enum Disposition {
    Final(Result<Outcome, EntryError>),
    Moved(Ownership),
    Retry(Cause),
}

fn classify(response: SlotResponse) -> Disposition {
    let error = match response {
        SlotResponse::Found(found) => return Disposition::Final(Ok(Outcome::Found(found))),
        SlotResponse::Done { version, existed } | SlotResponse::Replicated { version, existed } => {
            return Disposition::Final(Ok(Outcome::Done { version, existed }));
        }
        SlotResponse::Moved(ownership) => return Disposition::Moved(ownership),
        SlotResponse::Retry(Delay::Busy) => return Disposition::Retry(Cause::Busy),
        SlotResponse::Retry(
            Delay::NoTenure
            | Delay::Reconciling
            | Delay::HandingOver
            | Delay::Behind
            | Delay::Ownerless,
        ) => return Disposition::Retry(Cause::Unserved),
        SlotResponse::Unknown => EntryError::OutcomeUnknown(RequestError::Stopped),
        SlotResponse::Refused(refusal) => match refusal {
            Refusal::Condition { version } => EntryError::Conflict {
                version: version.map(|version| version.0),
            },
            Refusal::Full => EntryRefusal::Full.into(),
            Refusal::TooLarge => EntryRefusal::TooLarge.into(),
            Refusal::Exhausted => EntryRefusal::Exhausted.into(),
            Refusal::Purged => EntryError::DomainPurged,
        },
    };
    Disposition::Final(Err(error))
}
