//! The phases of a run: periods of faults alternate with calm ones, in which the cluster must recover within a deadline and
//! then stay quiet.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cluster::NodeId;
use ultrakv_cluster::metadata::MemberState;

use super::client::{EXPIRY_CLIENT, is_timed, slot_of};
use super::clock::now_ms;
use super::messages::{Msg, index_of};
use super::oracle::InvariantFailure;
use super::scheduler::SCHEDULER_TICK_US;
use super::world::{Host, World};
use crate::history::{Op, Outcome};
use crate::linear;
use crate::network::Us;

/// The shortest duration of a period of faults.
const FAULTS_US_MIN: u64 = 4_000_000;
const FAULTS_US_MAX: u64 = 10_000_000;
/// The deadline after the last fault for all slots to match the plan and be served.
const CALM_US: u64 = 15_000_000;
/// The deadline for every request to complete or be abandoned.
const RESPONSE_US: u64 = 12_000_000;
/// The maximum number of read rounds that may fail because of stale routes before failures count against the cluster.
const FINDS_MAX: usize = 5;
/// A period that is longer than any message delay, in microseconds.
const QUIET_US: u64 = 2_000_000;
/// The interval between two checks of a condition.
const SLICE_US: u64 = 50_000;
/// How long an entry may outlive its TTL once there are no faults.
const OVERDUE_MS: u64 = 1_000;

impl World {
    /// Runs until the time is over or something is wrong.
    pub(super) fn run(&mut self, until: Us) {
        self.net
            .timer(self.scheduler_index, SCHEDULER_TICK_US, Msg::SchedulerTick);
        while self.net.now() < until && self.is_running() {
            self.is_calm = false;
            let faults_us = self.rng.between(FAULTS_US_MIN, FAULTS_US_MAX);
            self.run_for(faults_us);
            if self.is_running() {
                self.recover();
            }
        }
        if self.failure.is_none()
            && self.ended_early_at.is_some()
            && let Err(failure) = self.check_history()
        {
            self.fail(failure);
        }
    }

    const fn is_running(&self) -> bool {
        self.failure.is_none() && self.ended_early_at.is_none()
    }

    fn run_for(&mut self, us: u64) {
        let until = self.net.now().plus(us);
        while self.is_running()
            && let Some(arrival) = self.net.next_before(until)
        {
            if self.step(arrival) {
                self.net
                    .timer(self.scheduler_index, SCHEDULER_TICK_US, Msg::SchedulerTick);
                self.run_scheduler();
            }
        }
    }

    /// Runs until `missing` returns `None`; on timeout, returns its last result as a liveness violation.
    fn wait(
        &mut self,
        timeout_us: u64,
        missing: impl Fn(&Self) -> Option<InvariantFailure>,
    ) -> Result<(), InvariantFailure> {
        let deadline = self.net.now().plus(timeout_us);
        loop {
            self.run_for(SLICE_US);
            let Some(mut failure) = missing(self) else {
                return Ok(());
            };
            if !self.is_running() {
                return Ok(());
            }
            if self.net.now() >= deadline {
                failure.is_missing = true;
                return Err(failure);
            }
            self.undrain();
            self.force_first_plan();
        }
    }

    fn recover(&mut self) {
        self.end_faults();
        if let Err(failure) = self.check_recovery() {
            self.fail(failure);
        }
        for client in &mut self.clients {
            client.set_quiet(false);
        }
    }

    fn check_recovery(&mut self) -> Result<(), InvariantFailure> {
        self.wait(CALM_US, Self::not_settled)?;
        for client in &mut self.clients {
            client.set_quiet(true);
        }
        let is_busy = |world: &Self| {
            let is_busy = world.clients.iter().any(|client| !client.is_idle());
            is_busy.then(|| {
                InvariantFailure::anywhere("a client's request never completed".to_owned())
            })
        };
        self.wait(RESPONSE_US, is_busy)?;
        // Lets all messages in flight arrive, so that no write with an unknown outcome can take effect later.
        self.run_for(QUIET_US / 2);
        let settled = self.roles();
        self.run_for(QUIET_US / 2);
        // The first reads only refresh the routes: a write to a departed node would have an unknown outcome.
        for _ in 0..FINDS_MAX {
            let first_call = self.history.calls().len();
            for slot in 0..self.setup.slots {
                self.with_client(0, |client, context| client.read_all(slot, context));
            }
            self.wait(RESPONSE_US, is_busy)?;
            let mut calls = self.history.calls().iter().skip(first_call);
            if calls.all(|call| call.outcome != Outcome::Refused) {
                break;
            }
        }
        let first_call = self.history.calls().len();
        for slot in 0..self.setup.slots {
            self.with_client(0, |client, context| client.write_one(slot, context));
        }
        self.wait(RESPONSE_US, is_busy)?;
        for slot in 0..self.setup.slots {
            self.with_client(0, |client, context| client.read_all(slot, context));
        }
        self.wait(RESPONSE_US, is_busy)?;
        if !self.is_running() {
            return Ok(());
        }
        let mut calls = self.history.calls().iter().skip(first_call);
        let is_served = |outcome| matches!(outcome, Outcome::Value(_) | Outcome::Done);
        let unserved = calls.find(|call| !is_served(call.outcome) && call.op != Op::Delete);
        if let Some(call) = unserved {
            let slot = slot_of(call.key);
            let what = format!(
                "not served although no fault is active: key {}, {call}",
                call.key
            );
            let mut failure = InvariantFailure::of(slot, what);
            failure.is_missing = true;
            return Err(failure);
        }
        if self.roles() != settled {
            let what = "the leader or a member's state changed although no fault is active";
            let mut failure = InvariantFailure::anywhere(what.to_owned());
            failure.is_missing = true;
            return Err(failure);
        }
        self.check_expiry()?;
        self.check_history()
    }

    /// The leader, and the log index of each member's last change of state. Neither changes in a cluster that has become quiet.
    fn roles(&self) -> impl PartialEq + use<> {
        let members = self.reference.members();
        let changes: Vec<u64> = members.map(|(_, member)| member.changed_index).collect();
        (self.leader(), changes)
    }

    /// Checks that the history since the last fault-free period is linearizable. The next history begins with the last values read.
    fn check_history(&mut self) -> Result<(), InvariantFailure> {
        let history = std::mem::take(&mut self.history);
        self.calls += history.calls().len();
        // A write can be read before it is on disk. Across a power cut, only the acknowledged ones are checked.
        if !std::mem::take(&mut self.is_power_cut)
            && let Err(violation) = linear::check(&history)
        {
            if violation.kind == linear::ViolationKind::Undecided {
                // Inconclusive: the run ends here and is counted separately.
                self.is_undecided = true;
                self.ended_early_at.get_or_insert(self.net.now());
                return Ok(());
            }
            let mut failure = InvariantFailure::of(slot_of(violation.key), violation.to_string());
            failure.at = violation.culprit.and_then(|call| call.completed);
            return Err(failure);
        }
        let now = self.net.now();
        let mut last = BTreeMap::new();
        for call in history.calls() {
            if let Outcome::Value(value) = call.outcome {
                last.insert(call.key, value);
            }
        }
        for (key, value) in last {
            let op = value.map_or(Op::Delete, Op::Write);
            let call = self.history.invoke(EXPIRY_CLIENT, key, op, now);
            self.history.complete(call, Outcome::Done, now);
            if is_timed(key) && value.is_some() {
                self.history.invoke(EXPIRY_CLIENT, key, Op::Delete, now);
            }
        }
        Ok(())
    }

    fn check_expiry(&self) -> Result<(), InvariantFailure> {
        for host in &self.hosts {
            let Some(process) = &host.process else {
                continue;
            };
            let now = now_ms(host.clock.us(self.net.now()));
            for (slot, hosted) in &process.replicas {
                let entries = hosted.store.entries().values();
                let mut times = entries.filter_map(|stored| stored.expires);
                if hosted.replica.is_open() && times.any(|end| now.since_ms(end) > OVERDUE_MS) {
                    let what = format!("node {} keeps an expired entry", process.node_index);
                    return Err(InvariantFailure::of(*slot, what));
                }
            }
        }
        Ok(())
    }

    /// Returns the first deviation from the plan, or `None` if the cluster has settled.
    fn not_settled(&self) -> Option<InvariantFailure> {
        // A suspension within a request ends by itself, and can outlast its period of faults.
        if self.hosts.iter().any(Host::is_suspended) {
            return Some(InvariantFailure::anywhere("a node is suspended".to_owned()));
        }
        let Some(leader) = self.leader() else {
            return Some(InvariantFailure::anywhere("there is no leader".to_owned()));
        };
        for process in self.processes() {
            if process.consensus.applied_index() < self.reference_index
                || !process.table.is_same(&self.reference, self.setup.slots)
            {
                let what = format!("node {} lags behind leader {leader}", process.node_index);
                return Some(InvariantFailure::anywhere(what));
            }
        }
        for (node, member) in self.reference.members() {
            let is_settled = matches!(member.state, MemberState::Up | MemberState::Left);
            if !is_settled {
                let what = format!("node {:?} is {}", index_of(node), member.state);
                return Some(InvariantFailure::anywhere(what));
            }
        }
        if self.reference.planned().is_empty() {
            return Some(InvariantFailure::anywhere("there is no plan".to_owned()));
        }
        (0..self.setup.slots).find_map(|slot| self.slot_not_settled(slot))
    }

    fn slot_not_settled(&self, slot: u16) -> Option<InvariantFailure> {
        let record = self.reference.ownership(slot)?;
        let targets: BTreeSet<NodeId> = self.reference.targets(slot).iter().copied().collect();
        let members: BTreeSet<NodeId> = record.in_sync.iter().map(|it| it.node).collect();
        let owner = record.owner().map(|owner| owner.node);
        let first = self.reference.targets(slot).first().copied();
        if targets != members || owner != first {
            let what = format!("wanted {:?}, is {record:?}", self.reference.targets(slot));
            return Some(InvariantFailure::of(slot, what));
        }
        let serving = self.serving(slot);
        (serving.len() != 1).then(|| InvariantFailure::of(slot, format!("served by {serving:?}")))
    }
}
