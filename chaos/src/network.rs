//! A seeded discrete-event network: delay, loss, duplication, partitions, pauses and restarts, in simulated microseconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rng::Rng;

pub use ultrakv_checker::history::Us;

/// The index of a simulated node or client.
pub type NodeIndex = u8;

/// The maximum number of pending messages and timers; any excess is dropped and counted.
pub const WAITING_MAX: usize = 1 << 17;

/// The delay, loss and duplication of a simulated link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkShape {
    /// The shortest delay of a message on the link, in microseconds.
    pub delay_us_min: u64,
    /// The longest ordinary delay of a message on the link, in microseconds.
    pub delay_us_max: u64,
    /// The share of messages that the link loses, per million.
    pub loss_ppm: u32,
    /// The share of messages that arrive twice, per million; each copy has its own delay.
    pub duplicate_ppm: u32,
    /// Messages with a long tail delay, per million.
    pub tail_ppm: u32,
    /// The maximum delay of a message with a long tail delay, in microseconds.
    pub tail_us_max: u64,
}

impl LinkShape {
    /// A calm local network: 100 to 500 microseconds, nothing lost.
    #[must_use]
    pub const fn calm() -> Self {
        Self {
            delay_us_min: 100,
            delay_us_max: 500,
            loss_ppm: 0,
            duplicate_ppm: 0,
            tail_ppm: 0,
            tail_us_max: 0,
        }
    }
}

/// A delivered message or an expired timer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival<M> {
    /// The simulated time at which the message arrives or the timer fires.
    pub at: Us,
    /// The node or client that receives the message or timer.
    pub to: NodeIndex,
    /// The message's sender; `None` for a timer.
    pub from: Option<NodeIndex>,
    /// The delivered message, or the timer's payload.
    pub message: M,
}

/// The network's message counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NetworkCounts {
    /// The number of messages and timers that arrived.
    pub delivered: u64,
    /// The number of messages that their simulated link lost.
    pub lost: u64,
    /// Messages that were given a second copy.
    pub duplicated: u64,
    /// Messages dropped by a partition.
    pub cut: u64,
    /// Messages and timers dropped by a restart of their receiver.
    pub forgotten: u64,
    /// Messages that arrived before an older one of the same link.
    pub overtaken: u64,
    /// Messages and timers dropped because too many were pending; a run in which this is not 0 is unreliable.
    pub overflowed: u64,
}

struct InFlight<M> {
    to: NodeIndex,
    from: Option<NodeIndex>,
    /// The receiver's incarnation when the message was sent.
    incarnation: u64,
    sent: u64,
    message: M,
}

#[derive(Default)]
struct NodeState {
    incarnation: u64,
    paused: bool,
}

/// The network between all nodes and clients of one run.
pub struct Network<M> {
    now: Us,
    serial: u64,
    shape: LinkShape,
    rng: Rng,
    nodes: BTreeMap<NodeIndex, NodeState>,
    cuts: BTreeSet<(NodeIndex, NodeIndex)>,
    waiting: BTreeMap<(Us, u64), InFlight<M>>,
    held: VecDeque<InFlight<M>>,
    latest: BTreeMap<(NodeIndex, NodeIndex), u64>,
    digest: u64,
    counts: NetworkCounts,
}

impl<M: Clone> Network<M> {
    /// Creates an idle network of `nodes` nodes, numbered from 0.
    #[must_use]
    pub fn new(nodes: u8, shape: LinkShape, rng: Rng) -> Self {
        Self {
            now: Us(0),
            serial: 0,
            shape,
            rng,
            nodes: (0..nodes)
                .map(|node| (node, NodeState::default()))
                .collect(),
            cuts: BTreeSet::new(),
            waiting: BTreeMap::new(),
            held: VecDeque::new(),
            latest: BTreeMap::new(),
            digest: 0,
            counts: NetworkCounts::default(),
        }
    }

    /// Sends a message. One to the sender itself arrives at once and is never lost; one to an unknown node is dropped.
    pub fn send(&mut self, from: NodeIndex, to: NodeIndex, message: M) {
        if from == to {
            self.enqueue(self.now, to, Some(from), message);
            return;
        }
        // All random values are always drawn, so that the sequence depends only on how often `send` was called.
        let lost = self.rng.bernoulli_ppm(self.shape.loss_ppm);
        let twice = self.rng.bernoulli_ppm(self.shape.duplicate_ppm);
        let first = self.delay_us();
        let second = self.delay_us();
        if self.cuts.contains(&(from, to)) {
            self.counts.cut += 1;
            return;
        }
        if lost {
            self.counts.lost += 1;
            return;
        }
        if twice {
            self.counts.duplicated += 1;
            self.enqueue(self.now.plus(second), to, Some(from), message.clone());
        }
        self.enqueue(self.now.plus(first), to, Some(from), message);
    }

    /// Sets a node's timer. For a paused node it fires on resume; a restart cancels it.
    pub fn timer(&mut self, at: NodeIndex, after_us: u64, message: M) {
        self.enqueue(self.now.plus(after_us), at, None, message);
    }

    /// The next arrival up to and including `limit`; if there is none, time moves to `limit`
    /// (except to the end of time, where it stays).
    pub(crate) fn next_before(&mut self, limit: Us) -> Option<Arrival<M>> {
        while let Some(first) = self.waiting.first_entry() {
            let (at, _) = *first.key();
            if at > limit {
                break;
            }
            let flight = first.remove();
            self.now = self.now.max(at);
            if let Some(arrival) = self.arrive(flight) {
                return Some(arrival);
            }
        }
        if limit != Us(u64::MAX) {
            self.now = self.now.max(limit);
        }
        None
    }

    /// The current simulated time.
    #[must_use]
    pub const fn now(&self) -> Us {
        self.now
    }

    /// Cuts one direction of the link between two nodes. Messages that are sent or would arrive meanwhile are lost; an earlier message that
    /// is slow enough arrives after the healing.
    pub fn cut(&mut self, from: NodeIndex, to: NodeIndex) {
        if from != to {
            self.cuts.insert((from, to));
        }
    }

    /// Heals one direction of the link between two nodes.
    pub fn heal(&mut self, from: NodeIndex, to: NodeIndex) {
        self.cuts.remove(&(from, to));
    }

    /// Heals every cut link.
    pub(crate) fn heal_all(&mut self) {
        self.cuts.clear();
    }

    /// Pauses a node; its arrivals are held.
    pub fn pause(&mut self, node: NodeIndex) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.paused = true;
        }
    }

    /// Resumes a node; held messages arrive now, in their original order.
    pub fn resume(&mut self, node: NodeIndex) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.paused = false;
        }
        let (released, kept) = self
            .held
            .drain(..)
            .partition::<VecDeque<_>, _>(|flight| flight.to == node);
        self.held = kept;
        for flight in released {
            self.serial += 1;
            self.waiting.insert((self.now, self.serial), flight);
        }
    }

    /// Restarts a node: its timers and all messages in flight to it are dropped. A paused node runs again.
    pub fn restart(&mut self, node: NodeIndex) {
        let Some(state) = self.nodes.get_mut(&node) else {
            return;
        };
        state.incarnation += 1;
        state.paused = false;
        let before = self.held.len();
        self.held.retain(|flight| flight.to != node);
        let dropped = before.saturating_sub(self.held.len());
        self.counts.forgotten += u64::try_from(dropped).unwrap_or(u64::MAX);
    }

    /// Changes how links behave from now on; messages in flight are unaffected.
    pub(crate) fn set_shape(&mut self, shape: LinkShape) {
        self.shape = shape;
    }

    /// A running hash over every (time, from, to) delivered: the same seed gives the same trace.
    #[must_use]
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// The message counters so far.
    #[must_use]
    pub const fn counts(&self) -> NetworkCounts {
        self.counts
    }

    fn delay_us(&mut self) -> u64 {
        let LinkShape {
            delay_us_min,
            delay_us_max,
            tail_us_max,
            ..
        } = self.shape;
        let ordinary = self.rng.between(delay_us_min, delay_us_max);
        let long = self
            .rng
            .between(delay_us_max, tail_us_max.max(delay_us_max));
        if self.rng.bernoulli_ppm(self.shape.tail_ppm) {
            long
        } else {
            ordinary
        }
    }

    fn enqueue(&mut self, at: Us, to: NodeIndex, from: Option<NodeIndex>, message: M) {
        let Some(state) = self.nodes.get(&to) else {
            return;
        };
        if self.waiting.len() + self.held.len() >= WAITING_MAX {
            self.counts.overflowed += 1;
            return;
        }
        self.serial += 1;
        let flight = InFlight {
            to,
            from,
            incarnation: state.incarnation,
            sent: self.serial,
            message,
        };
        self.waiting.insert((at, self.serial), flight);
    }

    fn arrive(&mut self, flight: InFlight<M>) -> Option<Arrival<M>> {
        let state = self.nodes.get(&flight.to)?;
        if state.incarnation != flight.incarnation {
            self.counts.forgotten += 1;
            return None;
        }
        if state.paused {
            // The partition is checked at the original arrival time, before the message is held.
            if !self.is_cut(&flight) {
                self.held.push_back(flight);
            }
            return None;
        }
        if self.is_cut(&flight) {
            return None;
        }
        self.record_delivery(&flight);
        Some(Arrival {
            at: self.now,
            to: flight.to,
            from: flight.from,
            message: flight.message,
        })
    }

    fn is_cut(&mut self, flight: &InFlight<M>) -> bool {
        let cut = flight
            .from
            .is_some_and(|from| self.cuts.contains(&(from, flight.to)));
        self.counts.cut += u64::from(cut);
        cut
    }

    fn record_delivery(&mut self, flight: &InFlight<M>) {
        self.counts.delivered += 1;
        if let Some(from) = flight.from {
            let latest = self.latest.entry((from, flight.to)).or_default();
            self.counts.overtaken += u64::from(flight.sent < *latest);
            *latest = flight.sent.max(*latest);
        }
        // 255 stands for a timer: a network has at most 255 nodes, 0 to 254.
        let ends = [flight.from.unwrap_or(u8::MAX), flight.to];
        let timed = xxh3_64_with_seed(&self.now.0.to_le_bytes(), self.digest);
        self.digest = xxh3_64_with_seed(&ends, timed);
    }
}

impl<M: Clone> Iterator for Network<M> {
    type Item = Arrival<M>;

    /// Advances time to the next arrival and returns it, or `None` if nothing is in flight.
    fn next(&mut self) -> Option<Arrival<M>> {
        self.next_before(Us(u64::MAX))
    }
}

#[cfg(test)]
mod tests;
