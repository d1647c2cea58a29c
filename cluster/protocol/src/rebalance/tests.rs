//! Tests of the rebalancer on the real metadata: members join, fail and leave, slots settle one by one, and jobs finish.

use std::assert_matches;

use ultrakv_wire::BootId;

mod leaders;
mod restarts;
mod stops;
mod upkeep;

use ultrakv_cache::SLOT_COUNT;

use super::*;
use crate::metadata::{
    Addresses, ClusterId, Done, Found, Job, JobCreate, MemberCapacity, MemberJoin, MemberStart,
    Outcome, SlotChange, SlotClaim, State, VersionRange,
};

/// The metadata, a leader's rebalancer, and slots that settle on request.
struct Rig {
    state: State,
    rebalancer: Rebalancer,
    index: u64,
    now: Now,
    jobs: u128,
    /// The number of rebalancer decisions after which the leader is replaced; 0 for never.
    decisions_max: u32,
    decisions: u32,
}

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn incarnation(number: u128, boot: u128) -> Incarnation {
    Incarnation {
        node: node(number),
        boot: BootId::from_u128(boot),
    }
}

fn join_request(number: u128, boot: u128) -> MemberJoin {
    MemberJoin {
        node: node(number),
        disk: 1,
        boot: BootId::from_u128(boot),
        name: format!("node-{number}"),
        binary: "1.0.0".to_owned(),
        versions: VersionRange { min: 1, max: 1 },
        addresses: Addresses::default(),
        capacity: MemberCapacity {
            shards: 1,
            bytes_max: 1 << 30,
            tokens_max: None,
        },
        zone: String::new(),
        at_unix_ms: 1,
    }
}

impl Rig {
    fn new() -> Self {
        let mut rig = Self {
            state: State::new(),
            rebalancer: Rebalancer::new(RebalancerRules::default()),
            index: 0,
            now: Now(0),
            jobs: 0,
            decisions_max: 0,
            decisions: 0,
        };
        rig.assert_applied(Command::Found(Found {
            cluster: ClusterId(1),
            version: 1,
            directory_bytes_max: 0,
            at_unix_ms: 1,
        }));
        rig
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, command)
    }

    fn assert_applied(&mut self, command: Command) {
        let outcome = self.apply(&command);
        assert!(outcome.is_applied(), "{command:?}: {outcome:?}");
    }

    /// Adds a member with one registered shard and marks it up.
    fn join(&mut self, number: u128) {
        self.assert_applied(Command::MemberJoin(join_request(number, number)));
        self.come_up(number, number);
    }

    fn come_up(&mut self, number: u128, boot: u128) {
        let incarnation = incarnation(number, boot);
        self.assert_applied(Command::shard_start(incarnation, 0, incarnation.boot));
        self.assert_applied(Command::member_state(
            incarnation,
            MemberState::Joining,
            MemberState::Up,
        ));
    }

    fn mark_down(&mut self, number: u128, boot: u128) {
        let view = self.state.view();
        let changed_index = view.members().get(node(number)).unwrap().changed_index;
        self.assert_applied(Command::node_down(incarnation(number, boot), changed_index));
    }

    /// Runs one decision and applies its commands. Returns their number.
    fn step(&mut self) -> usize {
        let commands = self.decide();
        for command in &commands {
            self.assert_applied(command.clone());
        }
        commands.len()
    }

    /// Returns the commands of the current leader's rebalancer.
    fn decide(&mut self) -> Vec<Command> {
        self.decisions += 1;
        if self.decisions == self.decisions_max {
            (self.rebalancer, self.decisions) = (Rebalancer::new(RebalancerRules::default()), 0);
        }
        let mut jobs = self.jobs;
        let mut new_job_id = || {
            jobs += 1;
            JobId(jobs)
        };
        let mut context = RebalancerContext {
            now: self.now,
            unix_ms: self.now.0 + 2,
            draw: &mut new_job_id,
        };
        let commands = self.rebalancer.decide(&self.state.view(), &mut context);
        self.jobs = jobs;
        commands
    }

    fn advance_time(&mut self, ms: u64) {
        self.now = self.now.add_ms(ms);
    }

    /// Runs decisions until one yields no command. Fails if that takes too long.
    fn run_until_idle(&mut self) {
        for _ in 0..20 {
            self.advance_time(1_000);
            if self.step() == 0 {
                return;
            }
        }
        panic!("the steward never comes to rest");
    }

    /// Simulates the nodes' own work for every slot: claim, join, hand over and dismiss.
    fn settle(&mut self) {
        self.settle_some(0..SLOT_COUNT);
    }

    /// Settles only the given slots.
    fn settle_some(&mut self, slots: std::ops::Range<u16>) {
        let view = self.state.view();
        for slot in slots {
            let record = view.slots().get(slot).unwrap();
            let boot = |node: NodeId| Incarnation {
                node,
                boot: *view.members().get(node).unwrap().shards.get(&0).unwrap(),
            };
            let targets = record.target(view.members()).ready;
            if record.ownership.in_sync.is_empty() {
                let member = boot(targets[0]);
                self.assert_applied(Command::SlotClaim(SlotClaim {
                    slot,
                    epoch: record.ownership.epoch,
                    member,
                }));
            }
            let view = self.state.view();
            let members = view.slots().get(slot).unwrap().ownership.in_sync.clone();
            let wanted: Vec<Incarnation> = targets.iter().map(|node| boot(*node)).collect();
            // First all targets join behind the current owner, then the target owner takes over.
            let mut all = members.clone();
            all.extend(wanted.iter().filter(|member| !members.contains(member)));
            for in_sync in [all.clone(), reordered(&all, wanted[0]), wanted.clone()] {
                let record = self
                    .state
                    .view()
                    .slots()
                    .get(slot)
                    .unwrap()
                    .ownership
                    .clone();
                if record.in_sync != in_sync {
                    self.assert_applied(Command::SlotChange(SlotChange {
                        slot,
                        epoch: record.epoch,
                        in_sync,
                    }));
                }
            }
        }
    }

    /// Requests a job, dated after all earlier ones.
    fn request_job(&mut self, kind: JobKind) -> JobId {
        let id = JobId(u128::MAX / 2 + u128::from(self.index));
        self.advance_time(1);
        self.assert_applied(Command::JobCreate(JobCreate {
            id,
            kind,
            throttle_bytes_s: None,
            at_unix_ms: self.now.0 + 2,
        }));
        id
    }

    /// Completes a drain as the drained node does once its blocks have moved.
    fn finish_drain(&mut self, drain: JobId) {
        let job = self.state.view().jobs().get(drain).unwrap().clone();
        assert_eq!(job.reason, DRAIN_BLOCKS);
        self.assert_applied(Command::JobUpdate(crate::metadata::JobUpdate {
            id: drain,
            changed_index: job.changed_index,
            state: JobState::Done,
            reason: String::new(),
            done: job.total,
            total: job.total,
        }));
    }

    fn state_of(&self, job: JobId) -> JobState {
        self.state.view().jobs().get(job).unwrap().state
    }

    fn counts(&self, number: u128) -> (u32, u32) {
        let view = self.state.view();
        let counts = view.slots().counts().get(&node(number));
        let counts = counts.copied().unwrap_or_default();
        (counts.owned, counts.following)
    }

    fn job(&self) -> Job {
        let view = self.state.view();
        let last = view.jobs().iter().max_by_key(|job| job.id);
        last.unwrap().clone()
    }
}

fn reordered(members: &[Incarnation], first: Incarnation) -> Vec<Incarnation> {
    let run_until_idle = members.iter().copied().filter(|member| *member != first);
    std::iter::once(first).chain(run_until_idle).collect()
}

#[test]
fn a_founder_gets_every_slot_and_the_second_and_third_their_share() {
    let mut rig = Rig::new();
    rig.join(1);
    rig.run_until_idle();
    rig.settle();
    assert_eq!(rig.counts(1), (16_384, 0));
    assert!(
        rig.state.view().jobs().iter().next().is_none(),
        "nobody joined"
    );

    rig.join(2);
    rig.join(3);
    rig.run_until_idle();
    assert_eq!(rig.job().kind, JobKind::Join { node: node(3) });
    assert_eq!(rig.job().state, JobState::Running);
    rig.settle();
    rig.run_until_idle();
    let jobs: Vec<_> = rig
        .state
        .view()
        .jobs()
        .iter()
        .map(|job| job.state)
        .collect();
    assert_eq!(jobs, [JobState::Done, JobState::Done]);
    for number in 1..=3 {
        let (owned, following) = rig.counts(number);
        assert!((5_461..=5_462).contains(&owned), "{owned}");
        assert_eq!(owned + following, 16_384, "three copies on three nodes");
    }
}

#[test]
fn a_plan_that_was_not_agreed_on_is_made_again() {
    let mut rig = Rig::new();
    rig.join(1);
    let lost = rig.decide();
    assert_matches!(lost[..], [Command::SlotsStage(_), ..], "{lost:?}");
    assert!(rig.decide().is_empty(), "it is on its way");
    rig.rebalancer.plan_again();
    assert_eq!(rig.decide(), lost);
}

#[test]
fn version_is_raised_once_every_member_supports_the_next() {
    let mut rig = Rig::new();
    let speaking = |number, boot| MemberJoin {
        versions: VersionRange { min: 1, max: 2 },
        ..join_request(number, boot)
    };
    rig.assert_applied(Command::MemberJoin(speaking(1, 1)));
    rig.come_up(1, 1);
    rig.join(2);
    rig.run_until_idle();
    assert_eq!(rig.state.view().version(), 1, "the second does not");
    rig.assert_applied(Command::MemberStart(MemberStart {
        about: speaking(2, 22),
        replaces: BootId::from_u128(2),
    }));
    rig.run_until_idle();
    assert_eq!(rig.state.view().version(), 2);
}

#[test]
fn a_member_that_is_away_for_a_moment_keeps_its_part_and_one_that_stays_away_does_not() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let plan = rig.state.view().slots().plan();

    rig.mark_down(4, 4);
    rig.step();
    rig.advance_time(20_000);
    rig.step();
    assert_eq!(rig.state.view().slots().plan(), plan, "it may come back");
    rig.assert_applied(Command::MemberStart(MemberStart {
        about: join_request(4, 44),
        replaces: BootId::from_u128(4),
    }));
    rig.come_up(4, 44);
    rig.run_until_idle();
    assert_eq!(rig.state.view().slots().plan(), plan);
    rig.settle();

    rig.mark_down(4, 44);
    rig.step();
    rig.advance_time(30_000);
    rig.step();
    assert!(rig.state.view().slots().plan() > plan);
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(4), (0, 0));
    assert_eq!(
        (1..=3).map(|number| rig.counts(number).0).sum::<u32>(),
        16_384
    );
}

#[test]
fn a_drain_empties_a_member_waits_for_its_blocks_and_lets_it_leave() {
    let mut rig = Rig::new();
    (1..=4).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let id = JobId(u128::MAX);
    rig.assert_applied(Command::JobCreate(JobCreate {
        id,
        kind: JobKind::Drain {
            node: node(2),
            then_leave: true,
        },
        throttle_bytes_s: None,
        at_unix_ms: rig.now.0,
    }));
    rig.run_until_idle();
    let state = |rig: &Rig| rig.state.view().members().get(node(2)).unwrap().state;
    assert_eq!(state(&rig), MemberState::Draining);
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(2), (0, 0));
    assert_eq!(rig.job().state, JobState::Running);
    assert_eq!(rig.job().reason, DRAIN_BLOCKS);
    assert_eq!(rig.job().done, rig.job().total);

    // The node's own reason about its blocks stays until the node changes it.
    let job = rig.job();
    let why = format!("{}; no room elsewhere", DRAIN_BLOCKS);
    rig.assert_applied(Command::JobUpdate(crate::metadata::JobUpdate {
        id,
        changed_index: job.changed_index,
        state: JobState::Running,
        reason: why.clone(),
        done: job.done,
        total: job.total,
    }));
    rig.run_until_idle();
    assert_eq!(rig.job().reason, why);

    let job = rig.job();
    rig.assert_applied(Command::JobUpdate(crate::metadata::JobUpdate {
        id,
        changed_index: job.changed_index,
        state: JobState::Done,
        reason: String::new(),
        done: job.total,
        total: job.total,
    }));
    rig.run_until_idle();
    assert_eq!(state(&rig), MemberState::Left);
}

#[test]
fn a_cancelled_drain_gives_the_slots_back_and_a_cancelled_join_takes_none() {
    let mut rig = Rig::new();
    (1..=3).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let drain = JobId(u128::MAX);
    rig.assert_applied(Command::JobCreate(JobCreate {
        id: drain,
        kind: JobKind::Drain {
            node: node(3),
            then_leave: false,
        },
        throttle_bytes_s: None,
        at_unix_ms: rig.now.0,
    }));
    rig.run_until_idle();
    rig.assert_applied(Command::JobCancel { id: drain });
    rig.run_until_idle();
    assert_eq!(rig.job().state, JobState::Cancelled);
    rig.settle();
    rig.run_until_idle();
    assert!(rig.counts(3).0 >= 5_461);

    rig.join(4);
    rig.step();
    let view = rig.state.view();
    let join = view.jobs().running().next().unwrap().id;
    rig.assert_applied(Command::JobCancel { id: join });
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(4), (0, 0));
    assert_eq!(
        rig.state.view().jobs().get(join).unwrap().state,
        JobState::Cancelled
    );
    // A rebalance gives the node slots after all.
    let rebalance = rig.apply(&Command::JobCreate(JobCreate {
        id: JobId(u128::MAX - 1),
        kind: JobKind::Rebalance,
        throttle_bytes_s: None,
        at_unix_ms: rig.now.0 + 10,
    }));
    assert_eq!(rebalance, Outcome::Applied(Done::Set));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert_eq!(rig.counts(4).0, 4_096);
}

#[test]
fn a_member_that_was_emptied_and_stayed_takes_slots_again_when_they_are_spread() {
    let mut rig = Rig::new();
    (1..=3).for_each(|number| rig.join(number));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let drain = JobId(u128::MAX - 1);
    rig.assert_applied(Command::JobCreate(JobCreate {
        id: drain,
        kind: JobKind::Drain {
            node: node(3),
            then_leave: false,
        },
        throttle_bytes_s: None,
        at_unix_ms: rig.now.0 + 1,
    }));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    let job = rig.state.view().jobs().get(drain).unwrap().clone();
    rig.assert_applied(Command::JobUpdate(crate::metadata::JobUpdate {
        id: drain,
        changed_index: job.changed_index,
        state: JobState::Done,
        reason: String::new(),
        done: job.total,
        total: job.total,
    }));
    rig.run_until_idle();
    assert_eq!(rig.counts(3), (0, 0));
    rig.assert_applied(Command::JobCreate(JobCreate {
        id: JobId(u128::MAX),
        kind: JobKind::Rebalance,
        throttle_bytes_s: None,
        at_unix_ms: rig.now.0 + 2,
    }));
    rig.run_until_idle();
    rig.settle();
    rig.run_until_idle();
    assert!(rig.counts(3).0 >= 5_461);
    assert_eq!(rig.job().state, JobState::Done);
}
