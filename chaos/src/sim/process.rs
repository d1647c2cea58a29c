//! One incarnation of a simulated node: its consensus, member and slot metadata, tenure, and shard replicas.
//!
//! It passes messages between these state machines as a real node does, and cannot see other nodes' state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ultrakv_cluster::entry::{
    Delay, Effect, Event, Key, Op, PeerCapacities, Replica, Request, SlotResponse, Version, World,
};
use ultrakv_cluster::metadata::{Command, SlotChange};
use ultrakv_cluster::tenure::{Grantor, GrantorTiming, Holder, Round};
use ultrakv_cluster::{Epoch, Incarnation, NodeId};

use super::bug::{self, Bug};
use super::clock::now_ms;
use super::disk::SimulatedLog;
use super::messages::{Msg, Shared, index_of, node_at};
use super::store::{MapStore, Sleep, SuspendingStore, SuspendingTenure};
use super::table::{Table, incarnation_of, shard_boot};
use crate::consensus::{Consensus, Input, Output, Persisted, Role};
use crate::network::NodeIndex;
use crate::rng::Rng;

/// The interval between a node's tenure requests, on its own clock.
const TENURE_REQUEST_US: u64 = 100_000;
/// The interval between two passes of background work.
pub(super) const BACKGROUND_US: u64 = 50_000;

/// The configuration that all node incarnations of a simulation run share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) slots: u16,
    pub(super) voters: u8,
    /// The number of nodes that must be up before slots are assigned.
    pub(super) founders: u8,
    pub(super) copies: usize,
    pub(super) election_us_max: u64,
    pub(super) bug: Option<Bug>,
    /// Whether nodes have entry logs.
    pub(super) has_logs: bool,
    /// Whether those logs lose nothing when a node ends, and no write waits for a sync.
    pub(super) is_only_killed: bool,
}

impl Setup {
    pub(super) const fn tenure(&self) -> GrantorTiming {
        GrantorTiming::of_election_timeout(self.election_us_max)
    }

    pub(super) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }
}

/// Something that the simulation observes in a process's step, other than a sent message.
#[derive(Debug)]
pub(super) enum Observation {
    Committed {
        index: u64,
        command: Shared,
    },
    Led,
    /// A write was acknowledged to a client.
    Acknowledged {
        slot: u16,
        seq: u64,
    },
    /// A write was acknowledged as being on disk.
    OnDisk {
        slot: u16,
        key: Key,
        version: Version,
    },
    /// A value was returned without a tenure check after the read.
    Unguarded {
        slot: u16,
    },
    /// A response that matches no request.
    Stray {
        slot: u16,
    },
    ParkedRead,
}

/// One step of a process: its time and its outputs.
pub(super) struct StepContext {
    pub(super) now_us: u64,
    pub(super) rate_ppm: u64,
    pub(super) sleep: Sleep,
    pub(super) sends: Vec<(NodeIndex, Msg)>,
    pub(super) observations: Vec<Observation>,
    pub(super) touched: BTreeSet<u16>,
}

/// A replica, its store, and the latest ownership epoch that it has been given.
pub(super) struct HostedReplica {
    pub(super) replica: Replica,
    pub(super) store: MapStore,
    given_epoch: Option<Epoch>,
}

/// A leader's tenure state.
pub(super) struct GrantState {
    pub(super) grantor: Grantor,
    round: Option<(u64, Round)>,
    /// The time of each incarnation's last tenure request; used only by a planted bug.
    pub(super) last_requests: BTreeMap<Incarnation, u64>,
}

enum Work {
    Raft(Input<Shared>),
    Replica(u16, Event),
}

/// One incarnation of a node.
pub(super) struct Process {
    pub(super) setup: Setup,
    pub(super) node_index: NodeIndex,
    pub(super) incarnation: Incarnation,
    pub(super) shard: Incarnation,
    pub(super) consensus: Consensus<Shared>,
    pub(super) table: Table,
    pub(super) holder: Holder,
    pub(super) granting: Option<GrantState>,
    /// The last leader other than this node.
    former: Option<NodeIndex>,
    pub(super) replicas: BTreeMap<u16, HostedReplica>,
    capacities: PeerCapacities,
    /// Maps each local ticket to the client, its ticket and its key.
    tickets: BTreeMap<u64, (NodeIndex, u64, Key)>,
    numbers: u64,
    seen: BTreeSet<(NodeIndex, u64)>,
    work: VecDeque<Work>,
    tenure_requested_us: Option<u64>,
    background_us: Option<u64>,
    pub(super) rng: Rng,
    pub(super) log: Option<SimulatedLog>,
}

impl Process {
    pub(super) fn new(
        setup: Setup,
        incarnation: Incarnation,
        shard: Incarnation,
        node_index: NodeIndex,
        disk: Persisted<Shared>,
        rng: Rng,
    ) -> Self {
        Self {
            setup,
            node_index,
            incarnation,
            shard,
            consensus: Consensus::recover(disk),
            table: Table::new(),
            holder: Holder::new(incarnation, setup.tenure().tenure_us),
            granting: None,
            former: None,
            replicas: BTreeMap::new(),
            capacities: PeerCapacities::default(),
            tickets: BTreeMap::new(),
            numbers: 0,
            seen: BTreeSet::new(),
            work: VecDeque::new(),
            tenure_requested_us: None,
            background_us: None,
            rng,
            log: None,
        }
    }

    /// Restarts only the shard, as a new and empty incarnation.
    pub(super) fn restart_shard(&mut self, shard: Incarnation) {
        self.shard = shard;
        self.replicas.clear();
        self.tickets.clear();
    }

    pub(super) fn leads(&self) -> bool {
        self.consensus.role() == Role::Leader
    }

    pub(super) fn handle(&mut self, from: Option<NodeIndex>, msg: Msg, context: &mut StepContext) {
        match (msg, from) {
            (Msg::Tick, _) => self.tick(context),
            (Msg::Raft(message), Some(from)) => {
                self.work
                    .push_back(Work::Raft(Input::Message(from, message)));
            }
            (Msg::Command(command), _) if self.leads() => self.propose(command, context),
            (Msg::TenureRequest(tenure_request), _) => {
                if let Some(granting) = &mut self.granting {
                    granting.grantor.receive(tenure_request);
                    granting
                        .last_requests
                        .insert(tenure_request.holder, context.now_us);
                }
            }
            (Msg::Grant(grant), _) => self.holder.granted(grant),
            (
                Msg::Entry {
                    slot,
                    from,
                    to,
                    message,
                },
                _,
            ) => {
                let event = Event::Message { from, to, message };
                self.work.push_back(Work::Replica(slot, event));
            }
            (Msg::Ops { slot, requests }, Some(from)) => {
                self.handle_requests(from, slot, requests, context)
            }
            (Msg::FindOwner { slot }, Some(from)) => {
                if let Some(record) = self.table.ownership(slot) {
                    let record = record.clone();
                    context.sends.push((from, Msg::Owner { slot, record }));
                }
            }
            _ => {}
        }
        self.drain_work(context);
    }

    fn drain_work(&mut self, context: &mut StepContext) {
        while let Some(work) = self.work.pop_front() {
            match work {
                Work::Raft(input) => self.raft(input, context),
                Work::Replica(slot, event) => self.replica(slot, event, context),
            }
        }
    }

    /// Proposes a command, locally or by forwarding it to the last known leader.
    pub(super) fn propose(&mut self, command: Shared, context: &mut StepContext) {
        if self.leads() {
            self.work.push_back(Work::Raft(Input::Propose(command, 0)));
        } else if let Some(leader) = self.consensus.leader_hint() {
            context.sends.push((leader, Msg::Command(command)));
        }
    }

    pub(super) fn queue_event(&mut self, slot: u16, event: Event) {
        self.work.push_back(Work::Replica(slot, event));
    }

    fn tick(&mut self, context: &mut StepContext) {
        self.raft(Input::Tick, context);
        self.tick_log();
        let now_us = context.now_us;
        let is_due = |last: Option<u64>, every| last.is_none_or(|last| now_us >= last + every);
        if is_due(self.tenure_requested_us, TENURE_REQUEST_US)
            && let Some(leader) = self.consensus.leader_hint()
        {
            self.tenure_requested_us = Some(now_us);
            let tenure_request = self.holder.request(now_us, self.consensus.applied_index());
            context
                .sends
                .push((leader, Msg::TenureRequest(tenure_request)));
        }
        self.begin_round(context);
        let is_background_due = is_due(self.background_us, BACKGROUND_US);
        if is_background_due {
            self.background_us = Some(now_us);
            self.lead(context);
            self.serve(context);
        }
        for (slot, hosted) in &self.replicas {
            if is_background_due || hosted.replica.is_restless() {
                self.work.push_back(Work::Replica(*slot, Event::Tick));
            }
        }
    }

    fn begin_round(&mut self, context: &mut StepContext) {
        let Some(granting) = &mut self.granting else {
            return;
        };
        let Some(round) = granting.grantor.begin(context.now_us) else {
            return;
        };
        self.numbers += 1;
        granting.round = Some((self.numbers, round));
        if self.setup.has(Bug::GrantUnconfirmed) {
            self.confirmed(self.numbers, Some(context.now_us), context);
        } else {
            let input = Input::ConfirmLeadership(self.numbers);
            self.work.push_back(Work::Raft(input));
        }
    }

    fn confirmed(&mut self, ticket: u64, t0_us: Option<u64>, context: &mut StepContext) {
        let Some(granting) = &mut self.granting else {
            return;
        };
        let Some((_, round)) = granting
            .round
            .take_if(|(round_ticket, _)| *round_ticket == ticket)
        else {
            return;
        };
        if t0_us.is_none() {
            granting.grantor.unconfirmed(round);
            return;
        }
        let table = &self.table;
        let ignores_index = self.setup.has(Bug::GrantUnheard);
        let alive_since = |incarnation| {
            let since_index = table.alive_since(incarnation);
            since_index.map(|index| if ignores_index { 0 } else { index })
        };
        for grant in granting.grantor.confirmed(round, alive_since) {
            if let Some(node_index) = index_of(grant.holder.node) {
                context.sends.push((node_index, Msg::Grant(grant)));
            }
        }
    }

    fn raft(&mut self, input: Input<Shared>, context: &mut StepContext) {
        let mut out = Vec::new();
        let leader = self.consensus.leader_hint();
        self.former = leader
            .filter(|leader| *leader != self.node_index)
            .or(self.former);
        self.consensus
            .handle(input, context.now_us, &mut self.rng, &mut out);
        for output in out {
            match output {
                Output::Send(to, message) => context.sends.push((to, Msg::Raft(message))),
                Output::Committed { index, command } => {
                    self.apply(index, &command);
                    context
                        .observations
                        .push(Observation::Committed { index, command });
                }
                Output::LeadershipConfirmed(ticket, t0_us) => {
                    self.confirmed(ticket, t0_us, context)
                }
                Output::RoleChanged(Role::Leader) => {
                    let former = self.former.and_then(|node_index| {
                        let node = node_at(node_index);
                        Some(incarnation_of(node, self.table.member(node)?))
                    });
                    let grantor = Grantor::new(self.setup.tenure()).after(former);
                    self.granting = Some(GrantState {
                        grantor,
                        round: None,
                        last_requests: BTreeMap::new(),
                    });
                    context.observations.push(Observation::Led);
                }
                Output::RoleChanged(_) => self.granting = None,
                Output::Proposed(..) => {}
            }
        }
    }

    fn apply(&mut self, index: u64, command: &Command) {
        let is_done = self.table.apply(index, command);
        if let (Some(granting), Command::NodeDown { incarnation, .. }) =
            (&mut self.granting, command)
        {
            // The command has taken effect or never will, since the index that it compares with has changed.
            granting.grantor.decided(*incarnation);
        }
        if !is_done {
            return;
        }
        if let Some(granting) = &mut self.granting {
            // Done at once: an incarnation that goes down and up again before the next pass must not keep its old state.
            let table = &self.table;
            granting
                .grantor
                .forget(|incarnation| table.is_alive(incarnation));
        }
        if !self.is_known() {
            return;
        }
        let shard = self.shard;
        let bug = self.setup.bug;
        for slot in 0..self.setup.slots {
            let Some(ownership) = self.table.ownership(slot) else {
                continue;
            };
            let hosted = self.replicas.entry(slot).or_insert_with(|| HostedReplica {
                replica: bug::replica(shard, bug),
                store: MapStore::default(),
                given_epoch: None,
            });
            if hosted
                .given_epoch
                .is_none_or(|given_epoch| given_epoch < ownership.epoch)
            {
                hosted.given_epoch = Some(ownership.epoch);
                let event = Event::Ownership(ownership.clone());
                self.work.push_back(Work::Replica(slot, event));
            }
        }
    }

    /// Whether this incarnation and its shard's are registered in the metadata; it serves nothing before that.
    pub(super) fn is_known(&self) -> bool {
        let member = self.table.member(self.incarnation.node);
        member.is_some_and(|member| {
            member.boot == self.incarnation.boot && shard_boot(member) == Some(self.shard.boot)
        })
    }

    fn handle_requests(
        &mut self,
        from: NodeIndex,
        slot: u16,
        requests: Vec<Request>,
        context: &mut StepContext,
    ) {
        let mut taken = Vec::with_capacity(requests.len());
        for mut request in requests {
            // The real transport delivers each message once; the simulated network may duplicate it.
            if !self.seen.insert((from, request.ticket)) {
                continue;
            }
            if !self.replicas.contains_key(&slot) {
                let response = SlotResponse::Retry(Delay::Behind);
                let ticket = request.ticket;
                context
                    .sends
                    .push((from, Msg::Response { ticket, response }));
                continue;
            }
            self.numbers += 1;
            // A commit is checked by its first key.
            let steps = request.op.steps(&request.key).unwrap_or_default();
            let key = steps.first().map_or(&request.key, |step| &step.key).clone();
            self.tickets
                .insert(self.numbers, (from, request.ticket, key));
            request.ticket = self.numbers;
            taken.push(request);
        }
        if !taken.is_empty() {
            self.queue_event(slot, Event::Requests(taken));
        }
    }

    fn replica(&mut self, slot: u16, event: Event, context: &mut StepContext) {
        let Some(hosted) = self.replicas.get_mut(&slot) else {
            return;
        };
        let reads: Vec<u64> = match &event {
            Event::Requests(requests) => {
                let reads = requests.iter().filter(|request| request.op == Op::Get);
                reads.map(|request| request.ticket).collect()
            }
            _ => Vec::new(),
        };
        let mut effects = Vec::new();
        let mut world = World {
            now: now_ms(context.now_us),
            store: &mut SuspendingStore {
                store: &mut hosted.store,
                sleep: &context.sleep,
            },
            tenure: &mut SuspendingTenure {
                until_us: self.holder.until_us(),
                began_us: context.now_us,
                rate_ppm: context.rate_ppm,
                sleep: &context.sleep,
            },
            wish: &self.table.target(slot),
            rooms: &mut self.capacities,
        };
        let replica = &mut hosted.replica;
        match &mut self.log {
            Some(log) => replica.handle_logged((slot, event), log, &mut world, &mut effects),
            None => replica.handle(event, &mut world, &mut effects),
        }
        context.touched.insert(slot);
        // Each event carries one request here, so the last check belongs to the last response.
        let is_found = |effect: &Effect| {
            matches!(
                effect,
                Effect::Answer {
                    answer: SlotResponse::Found(_),
                    ..
                }
            )
        };
        if context.sleep.is_unguarded() && effects.iter().any(is_found) {
            context.observations.push(Observation::Unguarded { slot });
        }
        for effect in effects {
            self.effect(slot, effect, context);
        }
        let parked = reads.iter().any(|read| self.tickets.contains_key(read));
        if parked {
            context.observations.push(Observation::ParkedRead);
        }
    }

    pub(super) fn move_if_empty(&mut self, slot: u16, context: &mut StepContext) {
        let mut effects = Vec::new();
        if let Some(HostedReplica { replica, store, .. }) = self.replicas.get_mut(&slot) {
            let sleep = &context.sleep;
            let now = now_ms(context.now_us);
            replica.move_if_empty(&mut SuspendingStore { store, sleep }, now, &mut effects);
        }
        for effect in effects {
            self.effect(slot, effect, context);
        }
    }

    fn effect(&mut self, slot: u16, effect: Effect, context: &mut StepContext) {
        match effect {
            Effect::Answer {
                ticket,
                answer: response,
            } => {
                let Some((to, ticket, key)) = self.tickets.remove(&ticket) else {
                    context.observations.push(Observation::Stray { slot });
                    return;
                };
                if let SlotResponse::Done { version, .. } = &response {
                    // For a touch this is the entry's version, which was acknowledged before.
                    let seq = version.seq().0;
                    context
                        .observations
                        .push(Observation::Acknowledged { slot, seq });
                    if self.log.is_some() {
                        let version = *version;
                        context
                            .observations
                            .push(Observation::OnDisk { slot, key, version });
                    }
                }
                context.sends.push((to, Msg::Response { ticket, response }));
            }
            Effect::Send { to, message } => {
                if let Some(node_index) = index_of(to.node) {
                    let from = self.shard;
                    let entry = Msg::Entry {
                        slot,
                        from,
                        to,
                        message,
                    };
                    context.sends.push((node_index, entry));
                }
            }
            Effect::Propose(proposal) => {
                let change = Command::SlotChange(SlotChange::of(slot, &proposal));
                self.propose(Arc::new(change), context);
            }
        }
    }

    /// Whether a node may leave permanently, which voters may not.
    pub(super) fn may_leave(&self, node: NodeId) -> bool {
        index_of(node).is_some_and(|node_index| node_index >= self.setup.voters)
    }
}
