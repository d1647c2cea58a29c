//! The simulated world: machines, clients and the network. It delivers messages step by step and has every step checked.

use std::sync::Arc;

use ultrakv_actors::BootId;
use ultrakv_cluster::Incarnation;
use ultrakv_cluster::entry::Ownership;
use ultrakv_cluster::metadata::{Command, MemberState};

use super::client::{Client, ClientContext};
use super::clock::Clock;
use super::coverage::{Coverage, CoverageEvent};
use super::disk::{SimulatedLog, Versions};
use super::messages::{Msg, Shared, index_of, node_at};
use super::oracle::{InvariantFailure, Oracle};
use super::process::{Observation, Process, Setup, StepContext};
use super::scheduler::{CutKind, FaultScheduler};
use super::store::Sleep;
use super::table::Table;
use super::trace::Trace;
use crate::consensus::{Consensus, Membership, Persisted, Timing};
use crate::history::History;
use crate::network::{Arrival, Network, NodeIndex, Us};
use crate::rng::Rng;

/// The interval between two ticks of a node.
const TICK_US: u64 = 10_000;
/// The shortest time for which a node is suspended in the middle of a request.
const SLEEP_US_MIN: u64 = 50_000;
const SLEEP_US_MAX: u64 = 2_500_000;

/// One simulated machine; it outlives its processes.
pub(super) struct Host {
    pub(super) clock: Clock,
    pub(super) disk: Option<Persisted<Shared>>,
    /// The entry log, while no process has it.
    log: Option<SimulatedLog>,
    pub(super) process: Option<Process>,
    /// Whether the host has left for good.
    pub(super) is_retired: bool,
    pub(super) was_started: bool,
    pub(super) is_stopped: bool,
    /// The id of the host's current suspension, if it is suspended in the middle of a request.
    asleep: Option<u64>,
    held: Vec<(NodeIndex, Msg)>,
    boots: Option<(BootId, BootId)>,
}

impl Host {
    /// Whether the host's process is paused or suspended.
    pub(super) const fn is_suspended(&self) -> bool {
        self.is_stopped || self.asleep.is_some()
    }
}

/// The whole state of one simulation run.
pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) timing: Timing,
    pub(super) membership: Membership,
    pub(super) net: Network<Msg>,
    pub(super) rng: Rng,
    pub(super) hosts: Vec<Host>,
    pub(super) clients: Vec<Client>,
    pub(super) scheduler: FaultScheduler,
    pub(super) scheduler_index: NodeIndex,
    pub(super) is_calm: bool,
    pub(super) cut: Option<(CutKind, u64)>,
    pub(super) oracle: Oracle,
    /// The reference metadata: the log, as far as any node has applied it.
    pub(super) reference: Table,
    pub(super) reference_index: u64,
    pub(super) coverage: Coverage,
    pub(super) history: History,
    pub(super) digest: u64,
    values: u64,
    boots: u128,
    sleeps: u64,
    /// The nodes that a client may know of.
    pub(super) nodes: Vec<NodeIndex>,
    pub(super) failure: Option<InvariantFailure>,
    pub(super) trace: Trace,
    pub(super) steps: u64,
    /// The time at which a slot's last copy was given up, because its node was unresponsive while the loss of the others was still
    /// undetected. That is a second fault before the first was repaired, for which there is no guarantee, so the run ends there.
    pub(super) ended_early_at: Option<Us>,
    /// Whether a history was too complex to check.
    pub(super) is_undecided: bool,
    /// The number of calls in the histories that were already checked.
    pub(super) calls: usize,
    /// The writes that were acknowledged as being on disk.
    pub(super) on_disk: Versions,
    /// Whether the power was cut since the history was last checked.
    pub(super) is_power_cut: bool,
}

impl World {
    pub(super) fn new(
        setup: Setup,
        timing: Timing,
        membership: Membership,
        net: Network<Msg>,
        scheduler: FaultScheduler,
        mut rng: Rng,
        trace: Trace,
    ) -> Self {
        let host_count = membership.voters.len() + membership.learners.len();
        let hosts = (0..host_count).map(|_| Host {
            clock: Clock::draw(&mut rng),
            disk: None,
            log: None,
            process: None,
            is_retired: false,
            was_started: false,
            is_stopped: false,
            asleep: None,
            held: Vec::new(),
            boots: None,
        });
        let hosts: Vec<Host> = hosts.collect();
        Self {
            reference: Table::new(),
            setup,
            timing,
            net,
            rng,
            hosts,
            clients: Vec::new(),
            scheduler,
            scheduler_index: 0,
            is_calm: false,
            cut: None,
            oracle: Oracle::default(),
            reference_index: 0,
            coverage: Coverage::default(),
            history: History::new(),
            digest: 0,
            values: 0,
            boots: 0,
            sleeps: 0,
            nodes: Vec::new(),
            membership,
            failure: None,
            trace,
            steps: 0,
            calls: 0,
            on_disk: Versions::default(),
            is_power_cut: false,
            ended_early_at: None,
            is_undecided: false,
        }
    }

    pub(super) fn host(&self, node_index: NodeIndex) -> Option<&Host> {
        self.hosts.get(usize::from(node_index))
    }

    pub(super) fn host_mut(&mut self, node_index: NodeIndex) -> Option<&mut Host> {
        self.hosts.get_mut(usize::from(node_index))
    }

    pub(super) fn process(&self, node_index: NodeIndex) -> Option<&Process> {
        self.host(node_index)?.process.as_ref()
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.hosts.iter().filter_map(|host| host.process.as_ref())
    }

    /// The nodes that have a process, even a paused one.
    pub(super) fn running(&self) -> Vec<NodeIndex> {
        self.processes().map(|process| process.node_index).collect()
    }

    /// The leader of the highest term, if it is running and not paused.
    pub(super) fn leader(&self) -> Option<NodeIndex> {
        let leaders = self.processes().filter(|process| process.leads());
        let leader = leaders
            .max_by_key(|process| process.consensus.term())?
            .node_index;
        let host = self.host(leader)?;
        (!host.is_suspended()).then_some(leader)
    }

    pub(super) fn fail(&mut self, failure: InvariantFailure) {
        self.failure.get_or_insert(failure);
    }

    fn draw_boot(&mut self) -> BootId {
        self.boots += 1;
        BootId::from_u128(self.boots)
    }

    /// Starts a node's process from the state on its disk.
    pub(super) fn start(&mut self, node_index: NodeIndex) {
        let boots = (self.draw_boot(), self.draw_boot());
        let rng = self.rng.fork();
        let delay_us = self.rng.below(TICK_US);
        let setup = self.setup;
        let timing = self.timing;
        let membership = self.membership.clone();
        let Some(host) = self.host_mut(node_index) else {
            return;
        };
        if host.process.is_some() || host.is_retired {
            return;
        }
        let keeps_boots = setup.has(super::bug::Bug::BootForgotten);
        let boots = host.boots.filter(|_| keeps_boots).unwrap_or(boots);
        host.boots = Some(boots);
        host.was_started = true;
        let node = node_at(node_index);
        let [incarnation, shard] = [boots.0, boots.1].map(|boot| Incarnation { node, boot });
        let disk = host.disk.take();
        let disk =
            disk.unwrap_or_else(|| Consensus::new(node_index, membership, timing).persisted());
        let mut process = Process::new(setup, incarnation, shard, node_index, disk, rng);
        process.log = setup.has_logs.then(|| {
            host.log
                .take()
                .unwrap_or_else(|| SimulatedLog::new(setup.is_only_killed))
        });
        host.process = Some(process);
        if !self.nodes.contains(&node_index) {
            self.nodes.push(node_index);
        }
        self.net.timer(node_index, delay_us, Msg::Tick);
        let at = self.net.now();
        self.trace.line(at, None, || {
            format!(
                "{node_index} starts as {incarnation:?}, shard {:?}",
                shard.boot
            )
        });
    }

    /// Ends a node's process at once; its disk stays.
    pub(super) fn end(&mut self, node_index: NodeIndex) {
        let mut process = self.host_mut(node_index).and_then(|it| it.process.take());
        if let Some(process) = &mut process
            && let Some(log) = &mut process.log
        {
            log.crash(&mut process.rng, &mut self.oracle.deleted);
        }
        let Some(host) = self.host_mut(node_index) else {
            return;
        };
        if let Some(process) = process {
            host.disk = Some(process.consensus.persisted());
            host.log = process.log;
        }
        host.is_stopped = false;
        host.asleep = None;
        host.held.clear();
        self.net.restart(node_index);
        let at = self.net.now();
        self.trace.line(at, None, || format!("{node_index} ends"));
    }

    /// Restarts only the shard, as a new incarnation.
    pub(super) fn restart_shard(&mut self, node_index: NodeIndex) {
        let boot = self.draw_boot();
        let Some(host) = self.host_mut(node_index) else {
            return;
        };
        if let Some(process) = &mut host.process {
            let node = node_at(node_index);
            process.restart_shard(Incarnation { node, boot });
            host.boots = host.boots.map(|(incarnation, _)| (incarnation, boot));
        }
        let at = self.net.now();
        self.trace.line(at, None, || {
            format!("shard of {node_index} restarts as {boot:?}")
        });
    }

    pub(super) fn stop(&mut self, node_index: NodeIndex) {
        if let Some(host) = self.host_mut(node_index)
            && host.process.is_some()
        {
            host.is_stopped = true;
            self.net.pause(node_index);
        }
    }

    pub(super) fn resume(&mut self, node_index: NodeIndex) {
        if let Some(host) = self.host_mut(node_index)
            && host.is_stopped
        {
            host.is_stopped = false;
            if host.asleep.is_none() {
                self.net.resume(node_index);
            }
        }
    }

    fn awake(&mut self, node_index: NodeIndex, sleep: u64) {
        let Some(host) = self.host_mut(node_index) else {
            return;
        };
        if host.asleep != Some(sleep) {
            return;
        }
        host.asleep = None;
        let held = std::mem::take(&mut host.held);
        if !host.is_stopped {
            self.net.resume(node_index);
        }
        self.send_all(node_index, held);
    }

    fn send_all(&mut self, from: NodeIndex, sends: Vec<(NodeIndex, Msg)>) {
        for (to, message) in sends {
            self.net.send(from, to, message);
        }
    }

    /// Handles one message or timer, and returns whether it is a scheduler tick.
    pub(super) fn step(&mut self, arrival: Arrival<Msg>) -> bool {
        self.steps += 1;
        let Arrival {
            to, from, message, ..
        } = arrival;
        if usize::from(to) < self.hosts.len() {
            if matches!(message, Msg::Tick) {
                self.net.timer(to, TICK_US, Msg::Tick);
            }
            self.deliver(to, from, message);
            return false;
        }
        if to == self.scheduler_index {
            if let Msg::Awake { node_index, sleep } = message {
                self.awake(node_index, sleep);
                return false;
            }
            return true;
        }
        let at = usize::from(to) - self.hosts.len();
        self.with_client(at, |client, context| client.handle(message, context));
        false
    }

    pub(super) fn with_client(
        &mut self,
        at: usize,
        action: impl FnOnce(&mut Client, &mut ClientContext<'_>),
    ) {
        let Some(client) = self.clients.get_mut(at) else {
            return;
        };
        let mut context = ClientContext {
            net: &mut self.net,
            history: &mut self.history,
            coverage: &mut self.coverage,
            digest: &mut self.digest,
            values: &mut self.values,
            nodes: &self.nodes,
        };
        action(client, &mut context);
    }

    /// Has a process handle one message, and checks the result.
    pub(super) fn deliver(&mut self, node_index: NodeIndex, from: Option<NodeIndex>, message: Msg) {
        let sleep = self.draw_sleep(&message);
        let now = self.net.now();
        let Some(host) = self.hosts.get_mut(usize::from(node_index)) else {
            return;
        };
        let Some(process) = &mut host.process else {
            return;
        };
        self.trace.message(now, node_index, from, &message);
        let mut context = StepContext {
            now_us: host.clock.us(now),
            rate_ppm: host.clock.rate_ppm(),
            sleep,
            sends: Vec::new(),
            observations: Vec::new(),
            touched: std::collections::BTreeSet::new(),
        };
        if matches!(message, Msg::Grant(_)) {
            context.touched.extend(0..self.setup.slots);
        }
        if let Some(log) = &mut process.log {
            log.unix_ms = now.0 / 1_000;
        }
        process.handle(from, message, &mut context);
        let slept_us = context.sleep.slept_us();
        if let Err(failure) = self.check_step(node_index, &mut context) {
            self.fail(failure);
        }
        if slept_us == 0 {
            self.send_all(node_index, context.sends);
            return;
        }
        self.coverage.record(CoverageEvent::Stall);
        self.sleeps += 1;
        let sleep = self.sleeps;
        if let Some(host) = self.host_mut(node_index) {
            host.asleep = Some(sleep);
            host.held = context.sends;
        }
        self.net.pause(node_index);
        let awake = Msg::Awake { node_index, sleep };
        self.net.timer(self.scheduler_index, slept_us, awake);
        self.trace
            .line(now, None, || format!("{node_index} sleeps {slept_us} us"));
    }

    fn draw_sleep(&mut self, message: &Msg) -> Sleep {
        if self.is_calm || !matches!(message, Msg::Ops { .. }) {
            return Sleep::default();
        }
        let sleep_ppm = self.scheduler.rates().sleep_ppm;
        if !self.rng.bernoulli_ppm(sleep_ppm) {
            return Sleep::default();
        }
        let for_us = self.rng.between(SLEEP_US_MIN, SLEEP_US_MAX);
        Sleep::before(self.rng.between(1, 3), for_us)
    }

    fn check_step(
        &mut self,
        node_index: NodeIndex,
        context: &mut StepContext,
    ) -> Result<(), InvariantFailure> {
        for observation in std::mem::take(&mut context.observations) {
            self.check_observation(node_index, observation)?;
        }
        let slots = std::mem::take(&mut context.touched);
        for slot in &slots {
            let host = self.hosts.get_mut(usize::from(node_index));
            if let Some(process) = host.and_then(|host| host.process.as_mut()) {
                self.oracle.check_replica(process, *slot)?;
            }
            self.check_single_owner(node_index, *slot)?;
            self.check_no_lost_writes(node_index, *slot)?;
        }
        let process = self.process(node_index);
        if process.is_some_and(|process| process.consensus.is_contradicted()) {
            let what = format!("node {node_index} was told to roll back a committed log entry");
            return Err(InvariantFailure::anywhere(what));
        }
        Ok(())
    }

    fn check_observation(
        &mut self,
        node_index: NodeIndex,
        observation: Observation,
    ) -> Result<(), InvariantFailure> {
        match observation {
            Observation::Committed { index, command } => {
                if self.oracle.committed(index, &command)? {
                    self.apply(index, &command);
                }
                Ok(())
            }
            Observation::Led => self.check_leader(node_index),
            Observation::Acknowledged { slot, seq } => {
                self.check_acknowledged(node_index, slot, seq)
            }
            Observation::OnDisk { slot, key, version } => {
                self.on_disk.record(slot, key, version);
                Ok(())
            }
            Observation::Stray { slot } => Err(InvariantFailure::of(
                slot,
                format!("node {node_index} answered a request twice, or one that was never sent"),
            )),
            Observation::Unguarded { slot } => Err(InvariantFailure::of(
                slot,
                format!("node {node_index} answered a read without checking its tenure afterwards"),
            )),
            Observation::ParkedRead => {
                self.coverage.record(CoverageEvent::ParkedRead);
                Ok(())
            }
        }
    }

    /// Whether a host would serve a slot at this moment.
    fn would_serve(&self, host: &Host, slot: u16) -> bool {
        let Some(process) = &host.process else {
            return false;
        };
        let now_us = host.clock.us(self.net.now());
        let hosted = process.replicas.get(&slot);
        hosted.is_some_and(|hosted| hosted.replica.is_open()) && process.holder.is_held(now_us)
    }

    pub(super) fn serving(&self, slot: u16) -> Vec<NodeIndex> {
        let hosts = self
            .hosts
            .iter()
            .filter(|host| self.would_serve(host, slot));
        let processes = hosts.filter_map(|host| host.process.as_ref());
        processes.map(|process| process.node_index).collect()
    }

    fn check_single_owner(&self, node_index: NodeIndex, slot: u16) -> Result<(), InvariantFailure> {
        let host = self.host(node_index);
        if !host.is_some_and(|host| self.would_serve(host, slot)) {
            return Ok(());
        }
        let serving = self.serving(slot);
        if serving.len() > 1 {
            let what = format!("nodes {serving:?} all serve the slot, with tenures");
            return Err(InvariantFailure::of(slot, what));
        }
        Ok(())
    }

    /// Checks that all tenures from former leaders have expired when a new leader is elected.
    fn check_leader(&mut self, node_index: NodeIndex) -> Result<(), InvariantFailure> {
        self.coverage.record(CoverageEvent::LeaderChange);
        let now = self.net.now();
        let Some(process) = self.process(node_index) else {
            return Ok(());
        };
        let term = process.consensus.term();
        self.trace
            .line(now, None, || format!("{node_index} leads term {term}"));
        if !self.oracle.record_leader(term, node_index)? {
            return Ok(());
        }
        for host in &self.hosts {
            if let Some(process) = &host.process
                && process.holder.is_held(host.clock.us(now))
            {
                let what = format!(
                    "node {node_index} leads term {term} while node {} still holds a tenure",
                    process.node_index
                );
                return Err(InvariantFailure::anywhere(what));
            }
        }
        Ok(())
    }

    /// Checks that every live in-sync member has an acknowledged write.
    fn check_acknowledged(
        &self,
        node_index: NodeIndex,
        slot: u16,
        seq: u64,
    ) -> Result<(), InvariantFailure> {
        let members = self.reference.ownership(slot);
        for member in members.into_iter().flat_map(|record| &record.in_sync) {
            let process = index_of(member.node).and_then(|node_index| self.process(node_index));
            let Some(process) = process.filter(|process| process.shard == *member) else {
                continue;
            };
            let last = process
                .replicas
                .get(&slot)
                .map(|hosted| hosted.replica.last().0);
            if last.is_none_or(|last| last < seq) {
                let what = format!(
                    "node {node_index} acknowledged write {seq}; member {} has {last:?}",
                    process.node_index
                );
                return Err(InvariantFailure::of(slot, what));
            }
        }
        Ok(())
    }

    /// Applies one command to the reference metadata.
    fn apply(&mut self, index: u64, command: &Arc<Command>) {
        let slots = 0..self.setup.slots;
        let before: Vec<_> = slots
            .map(|slot| self.reference.ownership(slot).cloned())
            .collect();
        let was = member_state(&self.reference, command);
        self.reference_index = index;
        if !self.reference.apply(index, command) {
            return;
        }
        let now = self.net.now();
        self.trace
            .line(now, None, || format!("log {index}: {command:?}"));
        for (slot, before) in (0..).zip(before) {
            let Some((before, after)) = before.zip(self.reference.ownership(slot)) else {
                continue;
            };
            if before.epoch != after.epoch {
                self.trace
                    .line(now, Some(slot), || format!("log {index}: {after:?}"));
                let is_requested = matches!(&**command, Command::SlotChange(_));
                count_change(&before, after, is_requested, &mut self.coverage);
                let is_taken = matches!(&**command, Command::NodeDown { .. });
                let has_live_member =
                    |record: &Ownership| record.in_sync.iter().any(|it| self.is_shard_running(*it));
                if (is_requested || is_taken) && has_live_member(&before) && !has_live_member(after)
                {
                    self.ended_early_at.get_or_insert(now);
                }
            }
        }
        self.count(command, was);
    }

    /// Whether this incarnation of a shard is running.
    pub(super) fn is_shard_running(&self, shard: Incarnation) -> bool {
        let process = index_of(shard.node).and_then(|node_index| self.process(node_index));
        process.is_some_and(|process| process.shard == shard)
    }

    fn count(&mut self, command: &Command, was: Option<MemberState>) {
        let founders = self.setup.founders;
        let event = match command {
            Command::MemberJoin(join) => {
                let is_late = index_of(join.node).is_some_and(|node_index| node_index >= founders);
                is_late.then_some(CoverageEvent::Join)
            }
            Command::NodeDown { .. } => Some(CoverageEvent::NodeDown),
            Command::SlotRestore(_) => Some(CoverageEvent::Restore),
            Command::MemberState { to, .. } => match (was, to) {
                (Some(MemberState::Down), MemberState::Up) => Some(CoverageEvent::Comeback),
                (Some(MemberState::Draining), MemberState::Up) => Some(CoverageEvent::Undrain),
                (_, MemberState::Draining) => Some(CoverageEvent::Drain),
                _ => None,
            },
            Command::MemberLeave { .. } if was == Some(MemberState::Draining) => {
                Some(CoverageEvent::Leave)
            }
            _ => None,
        };
        if let Some(event) = event {
            self.coverage.record(event);
        }
    }

    /// Returns the states that the metadata may still reach: the reference state, and that state with the rest of each member's log
    /// applied.
    pub(super) fn possible_states(&self) -> Vec<Table> {
        let mut states = vec![self.reference.clone()];
        for host in &self.hosts {
            let disk = match (&host.process, &host.disk) {
                (Some(process), _) => Some(process.consensus.commands_after(self.reference_index)),
                (None, Some(disk)) => Some(disk.commands_after(self.reference_index)),
                (None, None) => None,
            };
            let Some(rest) = disk.filter(|rest| !rest.is_empty()) else {
                continue;
            };
            let mut reference = self.reference.clone();
            for (index, command) in rest {
                reference.apply(index, command);
            }
            states.push(reference);
        }
        states
    }
}

fn member_state(table: &Table, command: &Command) -> Option<MemberState> {
    let (Command::MemberState { incarnation, .. } | Command::MemberLeave { incarnation }) = command
    else {
        return None;
    };
    table.member(incarnation.node).map(|member| member.state)
}

/// Counts a change of a slot's members, which was either requested by them or caused by the end of an incarnation.
fn count_change(
    before: &Ownership,
    after: &Ownership,
    is_requested: bool,
    coverage: &mut Coverage,
) {
    let has = |record: &Ownership, member| record.in_sync.contains(member);
    let is_added = after.in_sync.iter().any(|member| !has(before, member));
    let is_removed = before.in_sync.iter().any(|member| !has(after, member));
    let is_moved = before.owner().is_some() && before.owner() != after.owner();
    match (is_requested, is_moved) {
        (true, _) => {
            coverage.add(CoverageEvent::JoinDone, u64::from(is_added));
            coverage.add(CoverageEvent::Removal, u64::from(is_removed));
            coverage.add(CoverageEvent::HandOver, u64::from(is_moved && !is_removed));
        }
        (false, true) => coverage.add(CoverageEvent::Promotion, u64::from(after.owner().is_some())),
        (false, false) => {}
    }
}
