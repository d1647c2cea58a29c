//! An in-memory test cluster: replicas, a register that stands in for Raft, a message queue, and an oracle of every write that
//! any replica has committed. The test decides every step.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use ultrakv_cache::{EntryClass, Now};
use ultrakv_wire::{BootId, Incarnation, NodeId};

use crate::Epoch;
use crate::replica::types::entry_bytes;
use crate::replica::*;

pub(super) const TIMING: Timing = Timing {
    resend_ms: 10,
    silence_ms_max: 60,
    propose_ms: 20,
};

/// A write without its TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Put(Vec<u8>),
    Append(Vec<u8>),
    Delete,
    Expire,
}

/// Every write that any replica has committed. All replicas must agree with it.
#[derive(Default)]
pub(super) struct Oracle {
    log: BTreeMap<Seq, (Version, BTreeMap<Key, Outcome>)>,
    /// The highest sequence number that a client knows to be committed.
    pub(super) floor: Seq,
    /// The number of reads and writes that got a response.
    pub(super) done: usize,
}

impl Oracle {
    fn committed(&mut self, key: &Key, change: &Change, version: Version) {
        let outcome = match change {
            _ if let Some(append) = Append::in_change(key, change) => {
                Outcome::Append(append.bytes.to_vec())
            }
            Change::Put { value, .. } => Outcome::Put(value.to_vec()),
            Change::Delete => Outcome::Delete,
            Change::Expire { .. } => Outcome::Expire,
        };
        let write = self.log.entry(version.seq());
        let (first, parts) = write.or_insert((version, BTreeMap::new()));
        let known = parts.entry(key.clone()).or_insert(outcome.clone());
        assert_eq!(
            (*first, &*known),
            (version, &outcome),
            "two writes were committed at {:?}",
            version.seq()
        );
    }

    /// A key's version and value after the write `at`.
    fn state(&self, key: &Key, at: Seq) -> Option<(Version, Vec<u8>)> {
        let writes = self.log.range(..=at).map(|(_, write)| write);
        writes.fold(None, |before, (version, parts)| match parts.get(key) {
            Some(Outcome::Put(value)) => Some((*version, value.clone())),
            Some(Outcome::Append(more)) => Some((*version, [before?.1, more.clone()].concat())),
            Some(Outcome::Delete) => None,
            Some(Outcome::Expire) | None => before,
        })
    }
}

#[derive(Default)]
pub(super) struct MapStore {
    pub(super) entries: BTreeMap<Key, Stored>,
    pub(super) entries_max: usize,
    applied: Vec<(Key, Change, Version)>,
    removals: u32,
}

impl Store for MapStore {
    fn get(&mut self, key: &Key) -> Option<Stored> {
        self.entries.get(key).cloned()
    }

    fn removals(&mut self, _: &Key) -> Option<u32> {
        Some(self.removals)
    }

    fn apply(
        &mut self,
        key: &Key,
        change: &Change,
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        match change {
            Change::Put { value, ttl_ms, .. } if let Some(append) = Append::of(key, value) => {
                if let Some(stored) = self
                    .entries
                    .get_mut(key)
                    .filter(|it| it.version == append.base)
                {
                    stored.value = [&*stored.value, append.bytes].concat().into();
                    (stored.version, stored.expires) = (version, ttl_ms.map(|ms| now.add_ms(ms)));
                }
            }
            Change::Put {
                value,
                class,
                ttl_ms,
            } => {
                if !self.entries.contains_key(key) && self.entries.len() >= self.entries_max {
                    return Err(Full);
                }
                let stored = Stored {
                    value: Arc::clone(value),
                    version,
                    class: *class,
                    expires: ttl_ms.map(|ms| now.add_ms(ms)),
                };
                self.entries.insert(key.clone(), stored);
            }
            Change::Delete => {
                self.removals += u32::from(self.entries.remove(key).is_some());
            }
            Change::Expire { ttl_ms } => {
                if let Some(stored) = self.entries.get_mut(key) {
                    stored.expires = ttl_ms.map(|ms| now.add_ms(ms));
                }
            }
        }
        self.applied.push((key.clone(), change.clone(), version));
        Ok(())
    }

    fn has_room(&mut self, key: &Key, _: usize, _: usize) -> bool {
        self.entries.contains_key(key) || self.entries.len() < self.entries_max
    }

    fn room_bytes(&self) -> u64 {
        let left = self.entries_max.saturating_sub(self.entries.len());
        let each = entry_bytes(&key(0), 1);
        u64::try_from(left.saturating_mul(each)).unwrap()
    }

    /// Returns pages of one entry each, so that copies take many steps.
    fn page(&mut self, after: Option<&Key>, _: usize, now: Now) -> Page {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut range = self.entries.range((from, Bound::Unbounded));
        let entries: Vec<CopyEntry> = range
            .by_ref()
            .take(1)
            .map(|(key, stored)| CopyEntry {
                key: key.clone(),
                value: Arc::clone(&stored.value),
                version: stored.version,
                class: stored.class,
                ttl_ms: stored.expires.map(|expires| expires.since_ms(now)),
            })
            .collect();
        Page {
            is_last: range.next().is_none(),
            entries,
        }
    }

    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key> {
        let over = self
            .entries
            .iter()
            .filter(|(_, stored)| stored.is_over(now));
        over.map(|(key, _)| key.clone()).take(keys_max).collect()
    }

    fn clear(&mut self) {
        self.entries.clear();
    }
}

pub(super) struct FixedTenure(pub(super) bool);

impl Tenure for FixedTenure {
    fn is_held(&mut self) -> bool {
        self.0
    }
}

pub(super) struct Node {
    pub(super) me: Incarnation,
    pub(super) replica: Replica,
    pub(super) store: MapStore,
    pub(super) capacities: PeerCapacities,
    /// Whether the tenure holds. Cleared before Raft marks the node down.
    pub(super) is_held: bool,
    /// The number of ownership records delivered to this node.
    delivered: usize,
}

pub(super) struct TestCluster {
    pub(super) nodes: Vec<Node>,
    pub(super) raft: Vec<Ownership>,
    pub(super) wire: Vec<(Incarnation, Incarnation, Message)>,
    pub(super) proposals: Vec<Proposal>,
    pub(super) responses: BTreeMap<u64, SlotResponse>,
    pub(super) oracle: Oracle,
    pub(super) now: Now,
    /// The slot's target, visible to all nodes at once.
    pub(super) target: SlotTarget,
    /// The current target and all earlier ones.
    targets: Vec<SlotTarget>,
    requests: BTreeMap<u64, Key>,
    boots: u128,
    make: fn(Incarnation) -> Replica,
}

pub(super) fn key(number: u8) -> Key {
    Key {
        domain: [7; 32],
        name: [number].as_slice().into(),
    }
}

pub(super) fn put(value: u8, only_if: OnlyIf, ttl_ms: Option<u64>) -> Op {
    Op::Put {
        value: [value].as_slice().into(),
        class: EntryClass::Kept,
        ttl_ms,
        only_if,
    }
}

impl TestCluster {
    /// Creates a test cluster of `all` replicas, of which the first `members` found the slot.
    pub(super) fn new(all: usize, members: usize) -> Self {
        Self::of(all, members, |me| Replica::new(me, TIMING))
    }

    /// Like `new`, with replicas built by `make`.
    pub(super) fn of(all: usize, members: usize, make: fn(Incarnation) -> Replica) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            raft: Vec::new(),
            wire: Vec::new(),
            proposals: Vec::new(),
            responses: BTreeMap::new(),
            oracle: Oracle::default(),
            now: Now(1),
            target: SlotTarget::default(),
            targets: Vec::new(),
            requests: BTreeMap::new(),
            boots: 0,
            make,
        };
        for number in 0..all {
            let node = NodeId::from_u128(u128::try_from(number).unwrap());
            let instance = cluster.start_incarnation(node);
            cluster.nodes.push(instance);
        }
        cluster.raft.push(Ownership {
            epoch: Epoch(1),
            founded: Epoch(1),
            in_sync: cluster.nodes[..members]
                .iter()
                .map(|node| node.me)
                .collect(),
        });
        cluster
    }

    fn start_incarnation(&mut self, node: NodeId) -> Node {
        self.boots += 1;
        let boot = BootId::from_u128(self.boots);
        let me = Incarnation { node, boot };
        Node {
            me,
            replica: (self.make)(me),
            store: MapStore {
                entries_max: usize::MAX,
                ..MapStore::default()
            },
            capacities: PeerCapacities::default(),
            is_held: true,
            delivered: 0,
        }
    }

    pub(super) fn handle(&mut self, at: usize, event: Event) {
        let node = &mut self.nodes[at];
        let mut effects = Vec::new();
        let mut world = World {
            now: self.now,
            store: &mut node.store,
            tenure: &mut FixedTenure(node.is_held),
            wish: &self.target,
            rooms: &mut node.capacities,
        };
        node.replica.handle(event, &mut world, &mut effects);
        assert!(node.replica.committed() <= node.replica.last());
        for (key, change, version) in std::mem::take(&mut node.store.applied) {
            self.oracle.committed(&key, &change, version);
        }
        let (me, committed) = (node.me, node.replica.committed());
        for effect in effects {
            match effect {
                Effect::Answer {
                    ticket,
                    answer: response,
                } => self.check_response(ticket, response, committed),
                Effect::Send { to, message } => self.wire.push((me, to, message)),
                Effect::Propose(proposal) => self.proposals.push(proposal),
            }
        }
    }

    fn check_response(&mut self, ticket: u64, response: SlotResponse, committed: Seq) {
        let key = &self.requests[&ticket];
        match &response {
            SlotResponse::Found(found) => {
                assert!(
                    committed >= self.oracle.floor,
                    "a read at {committed:?} after an answer at {:?}",
                    self.oracle.floor
                );
                let found = found
                    .as_ref()
                    .map(|found| (found.version, found.value.to_vec()));
                assert_eq!(
                    found,
                    self.oracle.state(key, committed),
                    "what was committed"
                );
                self.oracle.floor = committed;
                self.oracle.done += 1;
            }
            SlotResponse::Done { version, .. } if *version != Version(0) => {
                let Some((_, parts)) = self.oracle.log.get(&version.seq()) else {
                    panic!("{version:?} was answered, and nobody has committed it");
                };
                assert!(parts.keys().any(|of| of == key || of.group() == *key));
                self.oracle.floor = self.oracle.floor.max(version.seq());
                self.oracle.done += 1;
            }
            _ => {}
        }
        let before = self.responses.insert(ticket, response);
        assert_eq!(before, None, "a question is answered once");
    }

    /// Sets the planned nodes, and which of them are up.
    pub(super) fn plan(
        &mut self,
        nodes: impl IntoIterator<Item = usize>,
        up: impl Fn(usize) -> bool,
    ) {
        let all: Vec<NodeId> = self.nodes.iter().map(|node| node.me.node).collect();
        let plan = nodes.into_iter().map(|at| all[at]).collect();
        self.target = SlotTarget::new(&plan, |node| {
            all.iter().position(|other| other == node).is_some_and(&up)
        });
        self.targets.push(self.target.clone());
    }

    /// Sends a request to a node, with the epoch that Raft has now.
    pub(super) fn request(&mut self, at: usize, key: Key, op: Op) -> u64 {
        let epoch = self.raft.last().unwrap().epoch;
        let ticket = u64::try_from(self.requests.len()).unwrap();
        self.requests.insert(ticket, key.clone());
        let message = Request {
            ticket,
            epoch,
            key,
            op,
        };
        self.handle(at, Event::Requests(vec![message]));
        ticket
    }

    /// Delivers the in-flight message at `index`. With `is_kept` it also stays in flight, to arrive again.
    pub(super) fn deliver(&mut self, index: usize, is_kept: bool) {
        let (from, to, message) = if is_kept {
            self.wire[index].clone()
        } else {
            self.wire.swap_remove(index)
        };
        let at = self.nodes.iter().position(|node| node.me.node == to.node);
        if let Some(at) = at {
            self.handle(at, Event::Message { from, to, message });
        }
    }

    /// Decides a proposal as Raft would: compare-and-set, and added members must be alive.
    pub(super) fn decide(&mut self, proposal: Proposal) {
        let now = self.raft.last().unwrap();
        let is_alive = |member: &Incarnation| {
            now.in_sync.contains(member)
                || self
                    .nodes
                    .iter()
                    .any(|node| node.me == *member && node.is_held)
        };
        if proposal.epoch == now.epoch && proposal.in_sync.iter().all(is_alive) {
            self.check_lost(&proposal);
            self.set(proposal.in_sync);
        }
    }

    /// Checks that an addition or hand-over removes no needed member: all planned members stay and hold every acknowledged write.
    fn check_lost(&self, proposal: &Proposal) {
        if !matches!(
            proposal.why,
            ProposalReason::Add(_) | ProposalReason::HandOver(_)
        ) {
            return;
        }
        let has = |set: &[Incarnation], node: NodeId| set.iter().any(|member| member.node == node);
        for removed in &self.raft.last().unwrap().in_sync {
            if has(&proposal.in_sync, removed.node) {
                continue;
            }
            let Some(target) = self.targets.iter().find(|target| {
                target.is_dispensable(removed.node, |node| has(&proposal.in_sync, node))
            }) else {
                panic!(
                    "{removed:?} goes by {proposal:?}, and no plan of {:?} does without",
                    self.targets
                );
            };
            for member in &proposal.in_sync {
                let node = self.nodes.iter().find(|node| node.me == *member);
                if target.plan.contains(&member.node)
                    && let Some(node) = node
                {
                    assert!(
                        node.replica.last() >= self.oracle.floor,
                        "{member:?} lacks what was answered"
                    );
                }
            }
        }
    }

    fn set(&mut self, in_sync: Vec<Incarnation>) {
        let now = self.raft.last().unwrap();
        self.raft.push(Ownership {
            epoch: Epoch(now.epoch.0 + 1),
            founded: now.founded,
            in_sync,
        });
    }

    /// Delivers the next ownership record to a node, or the latest one if `is_last`.
    pub(super) fn deliver_ownership(&mut self, at: usize, is_last: bool) {
        let delivered = &mut self.nodes[at].delivered;
        let next = if is_last {
            self.raft.len()
        } else {
            *delivered + 1
        };
        if next > *delivered && next <= self.raft.len() {
            *delivered = next;
            let ownership = self.raft[next - 1].clone();
            self.handle(at, Event::Ownership(ownership));
        }
    }

    /// Expires a node's tenure and then marks it down in Raft, without notifying it. Does nothing if it is the last member.
    pub(super) fn depose(&mut self, at: usize) {
        let me = self.nodes[at].me;
        let mut in_sync = self.raft.last().unwrap().in_sync.clone();
        let had = in_sync.len();
        in_sync.retain(|member| *member != me);
        if in_sync.is_empty() {
            return;
        }
        self.nodes[at].is_held = false;
        if in_sync.len() < had {
            self.set(in_sync);
        }
    }

    /// Marks a node down, and restarts it empty as a new incarnation.
    pub(super) fn restart(&mut self, at: usize) {
        self.depose(at);
        if !self.nodes[at].is_held {
            let node = self.nodes[at].me.node;
            self.nodes[at] = self.start_incarnation(node);
        }
    }

    pub(super) fn owner(&self) -> usize {
        let owner = self.raft.last().unwrap().owner();
        let mut nodes = self.nodes.iter();
        nodes.position(|node| Some(node.me) == owner).unwrap()
    }

    /// Runs without faults for `ms`: all messages and ownership records are delivered, and all proposals decided.
    pub(super) fn run_fault_free(&mut self, ms: u64) {
        for _ in 0..ms / 5 {
            for at in 0..self.nodes.len() {
                self.deliver_ownership(at, true);
            }
            for _ in 0..self.wire.len().min(200) {
                let (from, to, message) = self.wire.remove(0);
                let known = self.nodes.iter().position(|node| node.me.node == to.node);
                if let Some(at) = known {
                    self.handle(at, Event::Message { from, to, message });
                }
            }
            for proposal in std::mem::take(&mut self.proposals) {
                self.decide(proposal);
            }
            self.now = self.now.add_ms(5);
            for at in 0..self.nodes.len() {
                self.handle(at, Event::Tick);
            }
        }
    }

    /// Checks that, after a fault-free period, every member's store equals the owner's and the oracle.
    pub(super) fn check_agreement(&self) {
        let owner = &self.nodes[self.owner()];
        let (committed, last) = (owner.replica.committed(), owner.replica.last());
        assert_eq!(committed, last, "nothing is under way");
        assert!(committed >= self.oracle.floor);
        let shown = |store: &MapStore| {
            let entries = store.entries.iter();
            entries
                .map(|(key, stored)| (key.clone(), stored.version, Arc::clone(&stored.value)))
                .collect::<Vec<_>>()
        };
        for member in &self.raft.last().unwrap().in_sync {
            let node = self.nodes.iter().find(|node| node.me == *member).unwrap();
            assert_eq!(node.replica.committed(), committed);
            assert_eq!(shown(&node.store), shown(&owner.store));
        }
        for (key, version, value) in shown(&owner.store) {
            let state = self.oracle.state(&key, committed);
            assert_eq!(state, Some((version, value.to_vec())));
        }
    }
}
