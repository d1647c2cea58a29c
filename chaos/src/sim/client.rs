//! A simulated client with a routing table: it sends each request to the slot's last known owner and follows redirects.
//!
//! It records only what a real client can know. A write without a response that may have arrived has an unknown outcome and is never
//! retried.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::Epoch;
use ultrakv_cluster::entry::{
    Delay, Found, Key, OnlyIf, Op, Ownership, Refusal, Request, SlotResponse, Version,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::coverage::{Coverage, CoverageEvent};
use super::messages::{Msg, index_of};
use super::twins;
use crate::history::{CallId, History, Op as HistoryOp, Outcome};
use crate::network::{Network, NodeIndex};
use crate::rng::Rng;

/// The number of keys per slot. The last key of each slot uses TTLs.
pub(super) const SLOT_KEYS: u32 = 4;
/// The usual timeout of one attempt of a client's request.
const ATTEMPT_US: u64 = 400_000;
/// The long timeout of some reads, as long as a node may be suspended, and their share per million.
const LONG_TIMEOUT_US: u64 = 4_000_000;
const LONG_TIMEOUT_PPM: u32 = 300_000;
/// The overall deadline of a request, including retries.
const DEADLINE_US: u64 = 2_000_000;
/// The delay before a retry.
const RETRY_US: u64 = 15_000;
/// The client id under which expiry and carried-over values are recorded in the history.
pub(super) const EXPIRY_CLIENT: u32 = 255;

/// A client's behaviour; a run may tune it to a planted bug.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientProfile {
    /// The longest time between two batches of requests.
    pub(super) pause_us_max: u64,
    /// The share of reads, per million requests.
    pub(super) read_ppm: u32,
    /// The probability, per million, that a client keeps using a node after a timeout.
    pub(super) sticky_ppm: u32,
    /// Whether each write of a key without a TTL is an atomic commit that also writes a second key, its twin.
    pub(super) commits: bool,
}

struct Pending {
    call: Option<CallId>,
    key: u32,
    op: Op,
    history_op: HistoryOp,
    ends_us: u64,
}

/// The state that all clients share.
pub(super) struct ClientContext<'a> {
    pub(super) net: &'a mut Network<Msg>,
    pub(super) history: &'a mut History,
    pub(super) coverage: &'a mut Coverage,
    pub(super) digest: &'a mut u64,
    /// The last value that any client wrote.
    pub(super) values: &'a mut u64,
    /// The nodes that a client may query for a slot's owner.
    pub(super) nodes: &'a [NodeIndex],
}

/// One simulated client, which sends entry requests and records their outcomes.
pub(super) struct Client {
    node_index: NodeIndex,
    slots: u16,
    profile: ClientProfile,
    rng: Rng,
    records: BTreeMap<u16, Ownership>,
    pending: BTreeMap<u64, Pending>,
    /// The last known value and version of each key.
    known: BTreeMap<u32, Option<(u64, Version)>>,
    tickets: u64,
    is_quiet: bool,
}

pub(super) fn slot_of(key: u32) -> u16 {
    u16::try_from(key / SLOT_KEYS).unwrap_or(u16::MAX)
}

pub(super) fn name_of(key: u32) -> Key {
    Key {
        domain: [7; 32],
        name: key.to_be_bytes().as_slice().into(),
    }
}

pub(super) const fn is_timed(key: u32) -> bool {
    key % SLOT_KEYS == SLOT_KEYS - 1
}

fn value_of(found: &Found) -> u64 {
    <[u8; 8]>::try_from(&*found.value).map_or(u64::MAX, u64::from_le_bytes)
}

impl Client {
    pub(super) fn new(node_index: NodeIndex, slots: u16, profile: ClientProfile, rng: Rng) -> Self {
        Self {
            node_index,
            slots,
            profile,
            rng,
            records: BTreeMap::new(),
            pending: BTreeMap::new(),
            known: BTreeMap::new(),
            tickets: 0,
            is_quiet: false,
        }
    }

    /// Stops or resumes the client's own requests.
    pub(super) const fn set_quiet(&mut self, is_quiet: bool) {
        self.is_quiet = is_quiet;
    }

    /// Whether all the client's requests have completed or been abandoned.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn handle(&mut self, message: Msg, context: &mut ClientContext<'_>) {
        match message {
            Msg::Next => {
                let pause_us = self.rng.between(1_000, self.profile.pause_us_max);
                context.net.timer(self.node_index, pause_us, Msg::Next);
                if !self.is_quiet {
                    self.send_batch(context);
                }
            }
            Msg::Response { ticket, response } => self.handle_response(ticket, response, context),
            Msg::Retry { ticket } => self.again(ticket, context),
            Msg::Timeout { ticket } => self.handle_timeout(ticket, context),
            Msg::Owner { slot, record } => self.learn(slot, record),
            Msg::MayExpire { key } => {
                context
                    .history
                    .invoke(EXPIRY_CLIENT, key, HistoryOp::Delete, context.net.now());
                context.coverage.record(CoverageEvent::Expiry);
            }
            _ => {}
        }
    }

    /// Writes one key of a slot, to check recovery after a period of faults.
    pub(super) fn write_one(&mut self, slot: u16, context: &mut ClientContext<'_>) {
        let key = u32::from(slot) * SLOT_KEYS;
        let (op, history_op) = self.put(key, OnlyIf::Always, None, context);
        self.begin(key, op, history_op, context);
    }

    /// Reads every key of a slot.
    pub(super) fn read_all(&mut self, slot: u16, context: &mut ClientContext<'_>) {
        let first = u32::from(slot) * SLOT_KEYS;
        for key in first..first + SLOT_KEYS {
            self.begin(key, Op::Get, HistoryOp::Read, context);
        }
    }

    fn send_batch(&mut self, context: &mut ClientContext<'_>) {
        let slot = u16::try_from(self.rng.below(u64::from(self.slots))).debug_unwrap_or(0);
        for _ in 0..self.rng.between(1, 3) {
            let offset = u32::try_from(self.rng.below(u64::from(SLOT_KEYS))).debug_unwrap_or(0);
            let key = u32::from(slot) * SLOT_KEYS + offset;
            let (op, history_op) = self.choose(key, context);
            if history_op.is_none() {
                // A TTL change is not recorded in the history.
                self.begin_unrecorded(key, op, context);
            } else if let Some(history_op) = history_op {
                self.begin(key, op, history_op, context);
            }
        }
    }

    fn choose(&mut self, key: u32, context: &mut ClientContext<'_>) -> (Op, Option<HistoryOp>) {
        let is_read = self.rng.bernoulli_ppm(self.profile.read_ppm);
        let draw = self.rng.below(100);
        if is_read {
            return (Op::Get, Some(HistoryOp::Read));
        }
        let only_if = OnlyIf::Always;
        let (op, history_op) = match draw {
            0..=14 => (Op::Delete { only_if }, HistoryOp::Delete),
            15..=24 if is_timed(key) => {
                let ttl_ms = Some(self.rng.between(2_000, 3_000));
                return (Op::Touch { ttl_ms, only_if }, None);
            }
            25..=54 if !is_timed(key) => {
                let (expected, only_if) = match self.known.get(&key) {
                    Some(Some((value, version))) => (Some(*value), OnlyIf::Version(version.0)),
                    _ => (None, OnlyIf::Absent),
                };
                self.put(key, only_if, expected, context)
            }
            _ => self.put(key, only_if, None, context),
        };
        (op, Some(history_op))
    }

    fn put(
        &mut self,
        key: u32,
        only_if: OnlyIf,
        expected: Option<u64>,
        context: &mut ClientContext<'_>,
    ) -> (Op, HistoryOp) {
        *context.values += 1;
        let value = *context.values;
        let ttl_ms = is_timed(key).then(|| self.rng.between(100, 2_000));
        if let Some(ttl_ms) = ttl_ms {
            // The owner's clock may be a twentieth fast, and counts in whole milliseconds.
            let least_us = (ttl_ms * 940).saturating_sub(5_000);
            context
                .net
                .timer(self.node_index, least_us, Msg::MayExpire { key });
        }
        let op = Op::Put {
            value: Arc::from(value.to_le_bytes().as_slice()),
            class: EntryClass::Kept,
            ttl_ms,
            only_if,
        };
        let history_op = match only_if {
            OnlyIf::Always | OnlyIf::Present => HistoryOp::Write(value),
            OnlyIf::Absent | OnlyIf::Version(_) => HistoryOp::CompareAndSet { expected, value },
        };
        (op, history_op)
    }

    fn begin(&mut self, key: u32, op: Op, history_op: HistoryOp, context: &mut ClientContext<'_>) {
        let now = context.net.now();
        let call = context
            .history
            .invoke(u32::from(self.node_index), key, history_op, now);
        self.attempt(
            Pending {
                call: Some(call),
                key,
                op,
                history_op,
                ends_us: now.0 + DEADLINE_US,
            },
            context,
        );
    }

    fn begin_unrecorded(&mut self, key: u32, op: Op, context: &mut ClientContext<'_>) {
        let ends_us = context.net.now().0 + DEADLINE_US;
        let pending = Pending {
            call: None,
            key,
            op,
            history_op: HistoryOp::Delete,
            ends_us,
        };
        self.attempt(pending, context);
    }

    /// Sends a request to the slot's last known owner.
    fn attempt(&mut self, pending: Pending, context: &mut ClientContext<'_>) {
        self.tickets += 1;
        let ticket = self.tickets;
        let slot = slot_of(pending.key);
        let record = self.records.get(&slot);
        let owner = record.and_then(Ownership::owner);
        let to = owner.and_then(|owner| index_of(owner.node));
        if let (Some(to), Some(record)) = (to, record) {
            let mut request = Request {
                ticket,
                epoch: record.epoch,
                key: name_of(pending.key),
                op: pending.op.clone(),
            };
            if self.profile.commits && !is_timed(pending.key) {
                twins::pair(&mut request);
            }
            let requests = vec![request];
            context
                .net
                .send(self.node_index, to, Msg::Ops { slot, requests });
            let has_long_timeout =
                self.rng.bernoulli_ppm(LONG_TIMEOUT_PPM) && pending.op == Op::Get;
            let wait_us = if has_long_timeout {
                LONG_TIMEOUT_US
            } else {
                ATTEMPT_US
            };
            context
                .net
                .timer(self.node_index, wait_us, Msg::Timeout { ticket });
        } else {
            self.look_up(slot, context);
            context
                .net
                .timer(self.node_index, RETRY_US, Msg::Retry { ticket });
        }
        self.pending.insert(ticket, pending);
    }

    fn look_up(&mut self, slot: u16, context: &mut ClientContext<'_>) {
        if let Some(to) = self.rng.pick(context.nodes) {
            context
                .net
                .send(self.node_index, *to, Msg::FindOwner { slot });
        }
    }

    fn learn(&mut self, slot: u16, record: Ownership) {
        let known = self.records.get(&slot).map(|known| known.epoch);
        if known.unwrap_or(Epoch(0)) < record.epoch {
            self.records.insert(slot, record);
        }
    }

    fn handle_response(
        &mut self,
        ticket: u64,
        response: SlotResponse,
        context: &mut ClientContext<'_>,
    ) {
        let Some(pending) = self.pending.remove(&ticket) else {
            return;
        };
        let slot = slot_of(pending.key);
        match response {
            SlotResponse::Moved(record) => {
                context.coverage.record(CoverageEvent::Moved);
                self.learn(slot, record);
                self.attempt_again(pending, context);
            }
            SlotResponse::Retry(delay) => {
                if matches!(delay, Delay::Ownerless | Delay::NoTenure | Delay::Behind) {
                    self.look_up(slot, context);
                }
                if context.net.now().0 >= pending.ends_us {
                    self.end(&pending, Outcome::Refused, context);
                } else {
                    self.pending.insert(ticket, pending);
                    context
                        .net
                        .timer(self.node_index, RETRY_US, Msg::Retry { ticket });
                }
            }
            SlotResponse::Unknown => self.end(&pending, Outcome::Unknown, context),
            SlotResponse::Refused(Refusal::Condition { .. }) => {
                self.known.remove(&pending.key);
                let outcome = match pending.history_op {
                    HistoryOp::CompareAndSet { .. } => Outcome::Conflict,
                    _ => Outcome::Refused,
                };
                self.end(&pending, outcome, context);
            }
            SlotResponse::Refused(_) => self.end(&pending, Outcome::Refused, context),
            SlotResponse::Found(found) => {
                let known = found.as_ref().map(|found| (value_of(found), found.version));
                self.known.insert(pending.key, known);
                let value = known.map(|(value, _)| value);
                self.end(&pending, Outcome::Value(value), context);
            }
            SlotResponse::Done { version, .. } | SlotResponse::Replicated { version, .. } => {
                let known = match pending.history_op {
                    HistoryOp::Write(value) | HistoryOp::CompareAndSet { value, .. } => {
                        Some((value, version))
                    }
                    HistoryOp::Read | HistoryOp::Delete => None,
                };
                if pending.call.is_some() {
                    self.known.insert(pending.key, known);
                }
                self.end(&pending, Outcome::Done, context);
            }
        }
    }

    fn attempt_again(&mut self, pending: Pending, context: &mut ClientContext<'_>) {
        if context.net.now().0 >= pending.ends_us {
            self.end(&pending, Outcome::Refused, context);
        } else {
            self.attempt(pending, context);
        }
    }

    fn again(&mut self, ticket: u64, context: &mut ClientContext<'_>) {
        if let Some(pending) = self.pending.remove(&ticket) {
            self.attempt_again(pending, context);
        }
    }

    /// Handles a timeout. A read is retried; a write may have been applied.
    fn handle_timeout(&mut self, ticket: u64, context: &mut ClientContext<'_>) {
        let Some(pending) = self.pending.remove(&ticket) else {
            return;
        };
        let slot = slot_of(pending.key);
        if pending.op != Op::Get {
            self.end(&pending, Outcome::Unknown, context);
        } else if context.net.now().0 >= pending.ends_us {
            self.end(&pending, Outcome::Refused, context);
        } else {
            let again = Msg::Retry { ticket };
            self.pending.insert(ticket, pending);
            context.net.timer(self.node_index, RETRY_US, again);
        }
        // Some clients keep their stale route, so that a deposed owner still receives requests.
        if !self.rng.bernoulli_ppm(self.profile.sticky_ppm) {
            self.look_up(slot, context);
        }
    }

    fn end(&mut self, pending: &Pending, outcome: Outcome, context: &mut ClientContext<'_>) {
        let Some(call) = pending.call else {
            return;
        };
        let is_write = pending.history_op != HistoryOp::Read;
        match outcome {
            Outcome::Unknown if is_write => context.coverage.record(CoverageEvent::UnknownWrite),
            Outcome::Conflict => context.coverage.record(CoverageEvent::Conflict),
            _ => {}
        }
        let code = match outcome {
            Outcome::Value(Some(value)) => value,
            Outcome::Value(None) => 1 << 60,
            Outcome::Done => 2 << 60,
            Outcome::Conflict => 3 << 60,
            Outcome::Refused => 4 << 60,
            Outcome::Unknown => 5 << 60,
        };
        *context.digest = xxh3_64_with_seed(&code.to_le_bytes(), *context.digest);
        context.history.complete(call, outcome, context.net.now());
    }
}
