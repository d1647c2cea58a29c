//! Tests that slot changes need the current epoch and that ended incarnations leave their sets, including random tests of the
//! invariants.

use std::assert_matches;
use std::sync::Arc;

use proptest::prelude::*;
use ultrakv_cache::SLOT_COUNT;

use super::*;
use crate::Epoch;
use crate::replica::{Ownership, Proposal, ProposalReason};

fn node(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

/// The incarnation of shard `number` of a node whose boot id is `boot`.
fn shard(id: u128, boot: u128, number: u16) -> Incarnation {
    incarnation(id, 1_000 * boot + u128::from(number))
}

fn start_shard(id: u128, boot: u128, number: u16) -> Command {
    Command::shard_start(incarnation(id, boot), number, shard(id, boot, number).boot)
}

fn list(ids: &[u128]) -> Arc<[NodeId]> {
    ids.iter().map(|id| node(*id)).collect()
}

fn stage(plan: u64, first: u16, lists: &[&[u128]]) -> Command {
    let lists: Vec<_> = lists.iter().map(|ids| list(ids)).collect();
    Command::SlotsStage(SlotsStage::new(plan, first, &lists))
}

fn change(slot: u16, epoch: u64, in_sync: &[Incarnation]) -> Command {
    let proposal = Proposal {
        epoch: Epoch(epoch),
        in_sync: in_sync.to_vec(),
        why: ProposalReason::Renew,
    };
    Command::SlotChange(SlotChange::of(slot, &proposal))
}

fn claim(slot: u16, epoch: u64, member: Incarnation) -> Command {
    Command::SlotClaim(SlotClaim {
        slot,
        epoch: Epoch(epoch),
        member,
    })
}

impl Rig {
    /// Nodes with one shard each, number 0.
    fn with_shards(nodes: u128) -> Self {
        let mut rig = Self::of(nodes);
        for id in 1..=nodes {
            rig.assert_applied(&start_shard(id, 1, 0));
        }
        rig
    }

    fn slot(&self, slot: u16) -> Ownership {
        let view = self.state.view();
        view.slots().get(slot).unwrap().ownership.clone()
    }

    fn set(&mut self, command: &Command, epoch: u64, in_sync: &[Incarnation]) {
        let outcome = self.apply(command);
        assert!(outcome.is_applied(), "{command:?}: {outcome:?}");
        let ownership = outcome.ownership().unwrap();
        assert_eq!(
            (ownership.epoch, &*ownership.in_sync),
            (Epoch(epoch), in_sync)
        );
    }

    fn stale(&mut self, command: &Command, epoch: u64) {
        let outcome = self.apply(command);
        assert_matches!(outcome, Outcome::Stale(_));
        assert_eq!(outcome.ownership().unwrap().epoch, Epoch(epoch));
    }
}

#[test]
fn an_empty_slot_starts_on_all_its_targets_once_they_are_ready() {
    let mut rig = Rig::with_shards(3);
    rig.assert_applied(&stage(0, 7, &[&[1, 2]]));
    let shards = rig
        .state
        .view()
        .members()
        .get(node(1))
        .unwrap()
        .capacity
        .shards;
    for (id, number) in (1..=3).flat_map(|id| (1..shards).map(move |number| (id, number))) {
        rig.assert_applied(&start_shard(id, 1, number));
    }
    let [one, two, three] = [1, 2, 3].map(|id| shard(id, 1, slot_shard(7, shards).unwrap()));
    rig.set(&claim(7, 0, one), 1, &[one]);
    assert_eq!(
        rig.refused(&change(7, 1, &[])),
        "cluster_version_not_reached"
    );
    for from in 1..EMPTY_MOVES_SINCE {
        rig.assert_applied(&Command::VersionRaise { from, to: from + 1 });
    }
    rig.assert_applied(&stage(1, 7, &[&[3, 2], &[1, 3]]));
    rig.stale(&change(7, 0, &[]), 1);
    rig.set(&change(7, 1, &[]), 2, &[three, two]);
    assert_eq!(rig.slot(7).founded, Epoch(2));
    let [owner, follower] = [1, 3].map(|id| shard(id, 1, slot_shard(8, shards).unwrap()));
    assert_eq!(rig.refused(&change(8, 0, &[])), "metadata_field");
    rig.set(&claim(8, 0, owner), 1, &[owner, follower]);
    // With a target down, the owner only gets a new epoch, in which it serves again.
    rig.assert_applied(&stage(2, 7, &[&[1, 2]]));
    rig.mark_down(incarnation(1, 1));
    rig.set(&change(7, 2, &[]), 3, &[three, two]);
    assert_eq!(rig.slot(7).founded, Epoch(2));
}

#[test]
fn slot_is_claimed_by_the_first_live_target_and_changes_need_its_epoch() {
    let mut rig = Rig::with_shards(3);
    let [one, two, three] = [1, 2, 3].map(|id| shard(id, 1, 0));
    rig.stale(&claim(7, 0, one), 0);
    rig.assert_applied(&stage(0, 7, &[&[1, 2], &[2]]));
    rig.stale(&claim(7, 0, two), 0);
    rig.stale(&claim(7, 1, one), 0);
    // A node's incarnation is not a shard incarnation.
    rig.stale(&claim(7, 0, incarnation(1, 1)), 0);
    rig.set(&claim(7, 0, one), 1, &[one]);
    rig.stale(&claim(7, 1, one), 1);
    // The first target is down, so the next one is the first.
    rig.mark_down(incarnation(2, 1));
    rig.assert_applied(&stage(1, 8, &[&[2, 3]]));
    rig.set(&claim(8, 0, three), 1, &[three]);
    rig.assert_applied(&transition(
        incarnation(2, 1),
        MemberState::Down,
        MemberState::Up,
    ));

    rig.set(&change(7, 1, &[one, two]), 2, &[one, two]);
    rig.stale(&change(7, 1, &[one]), 2);
    rig.set(&change(7, 2, &[two, one]), 3, &[two, one]);
    assert_eq!(rig.slot(7).founded, Epoch(1));
    // The owner must already be in sync, and no node may be named twice.
    for wrong in [&[three, two][..], &[two, shard(2, 1, 1)]] {
        assert_eq!(rig.refused(&change(7, 3, wrong)), "metadata_field");
    }
    assert_eq!(
        rig.refused(&change(SLOT_COUNT, 0, &[two])),
        "metadata_field"
    );
    assert_eq!(rig.refused(&claim(SLOT_COUNT, 0, two)), "metadata_field");
    // A candidate whose incarnation has ended, or that is down, is not added.
    rig.stale(&change(7, 3, &[two, one, shard(3, 2, 0)]), 3);
    rig.mark_down(incarnation(3, 1));
    rig.stale(&change(7, 3, &[two, one, three]), 3);
}

#[test]
fn a_node_that_is_down_leaves_the_sets_of_others_and_keeps_what_it_alone_holds() {
    let mut rig = Rig::with_shards(3);
    let [one, two, three] = [1, 2, 3].map(|id| shard(id, 1, 0));
    rig.assert_applied(&stage(0, 0, &[&[1, 2], &[1]]));
    rig.set(&claim(0, 0, one), 1, &[one]);
    rig.set(&claim(1, 0, one), 1, &[one]);
    rig.set(&change(0, 1, &[one, two, three]), 2, &[one, two, three]);
    let before = rig.state.view();
    let changed_index = before.members().get(node(1)).unwrap().changed_index;
    let down = Command::node_down(incarnation(1, 1), changed_index);
    rig.assert_applied(&down);
    assert_eq!(rig.apply(&down), Outcome::Applied(Done::Already));
    assert_eq!(rig.slot(0).in_sync, [two, three]);
    assert_eq!(
        (rig.slot(1).epoch, rig.slot(1).in_sync),
        (Epoch(1), vec![one])
    );
    // It comes back as the same incarnation and continues. A late command does not mark it down again.
    rig.assert_applied(&transition(
        incarnation(1, 1),
        MemberState::Down,
        MemberState::Up,
    ));
    assert_matches!(rig.apply(&down), Outcome::Stale(Present::Member(_)));
    rig.set(&change(1, 1, &[one]), 2, &[one]);
    // A change that it proposed before going down again is applied, and it then leaves the set.
    rig.mark_down(incarnation(1, 1));
    rig.set(&change(1, 2, &[one, two]), 3, &[two]);
    // A node's next incarnation holds nothing, even where it had the only copy.
    rig.assert_applied(&transition(
        incarnation(1, 1),
        MemberState::Down,
        MemberState::Up,
    ));
    rig.set(&change(0, 3, &[two, three, one]), 4, &[two, three, one]);
    rig.assert_applied(&start(2, 2, 1));
    assert_eq!(rig.slot(0).in_sync, [three, one]);
    assert_eq!(
        (rig.slot(1).epoch, rig.slot(1).founded),
        (Epoch(4), Epoch(1))
    );
    assert!(rig.slot(1).in_sync.is_empty());
    rig.set(&claim(1, 4, one), 5, &[one]);
    assert_eq!(rig.slot(1).founded, Epoch(5), "it begins empty again");
}

#[test]
fn a_shard_that_restarts_and_a_member_that_leaves_take_what_they_held_with_them() {
    let mut rig = Rig::with_shards(2);
    let [one, two] = [1, 2].map(|id| shard(id, 1, 0));
    rig.assert_applied(&stage(0, 0, &[&[1, 2], &[2]]));
    rig.set(&claim(0, 0, one), 1, &[one]);
    rig.set(&change(0, 1, &[one, two]), 2, &[one, two]);
    rig.set(&claim(1, 0, two), 1, &[two]);
    // Another shard of the node is a separate incarnation.
    rig.assert_applied(&start_shard(1, 1, 1));
    assert_eq!(rig.slot(0).epoch, Epoch(2));
    let again = Command::shard_start(incarnation(1, 1), 0, BootId::from_u128(5));
    rig.assert_applied(&again);
    assert_eq!(rig.apply(&again), Outcome::Applied(Done::Already));
    assert_eq!(
        (rig.slot(0).epoch, rig.slot(0).in_sync),
        (Epoch(3), vec![two])
    );
    rig.assert_applied(&transition(
        incarnation(2, 1),
        MemberState::Up,
        MemberState::Draining,
    ));
    rig.assert_applied(&Command::member_leave(incarnation(2, 1)));
    let view = rig.state.view();
    assert!(view.slots().ownerless() == u32::from(SLOT_COUNT));
    // The first target left: the next one is the first that is alive.
    rig.set(&claim(0, 4, incarnation(1, 5)), 5, &[incarnation(1, 5)]);
    assert!(rebuilt(&chunks(&rig.state)).is_ok());
}

#[test]
fn staging_needs_the_current_plan_and_touches_only_changed_slots() {
    let mut rig = Rig::of(3);
    let before = rig.state.view();
    rig.assert_applied(&stage(0, 0, &[&[1, 2][..]; 200]));
    let after = rig.state.view();
    let changed: Vec<_> = Slots::changed_chunks(before.slots(), after.slots()).collect();
    assert_eq!(changed, [0..64, 64..128, 128..192, 192..256]);
    let mut lists: Vec<&[u128]> = vec![&[1, 2]; 200];
    lists[70] = &[2, 1, 3];
    rig.assert_applied(&stage(1, 0, &lists));
    let later = rig.state.view();
    let changed: Vec<_> = Slots::changed_chunks(after.slots(), later.slots()).collect();
    assert_eq!(changed, std::slice::from_ref(&(64..128)));
    let changed: Vec<_> = Slots::changed(after.slots(), later.slots()).collect();
    assert_eq!(changed, [(70, later.slots().get(70).unwrap())]);
    assert_eq!(later.slots().get(70).unwrap().targets, list(&[2, 1, 3]));
    assert!(later.slots().revision() > after.slots().revision());

    let stale = rig.apply(&stage(1, 0, &[&[1]]));
    assert_eq!(stale, Outcome::Stale(Present::Plan(2)));
    assert_eq!(rig.refused(&stage(2, 0, &[&[1, 9]])), "unknown_member");
    let end = SLOT_COUNT - 1;
    assert_eq!(rig.refused(&stage(2, end, &[&[1], &[1]])), "metadata_field");
    rig.assert_applied(&stage(2, end, &[&[3]]));
    // Several parts of a plan in one entry follow each other.
    let entry = Entry(vec![stage(3, 0, &[&[1]]), stage(4, 1, &[&[2]])]);
    rig.index += 1;
    let outcomes = rig.state.apply_entry(rig.index, &entry);
    assert!(outcomes.iter().all(Outcome::is_applied), "{outcomes:?}");
}

#[test]
fn invalid_stage_is_refused() {
    let good = SlotsStage::new(0, 0, &[list(&[1, 2]), list(&[2])]);
    assert_eq!(good.map, [0, 1, 1, 0xff]);
    let with = |change: &dyn Fn(&mut SlotsStage)| {
        let mut stage = good.clone();
        change(&mut stage);
        stage
    };
    let wrong = [
        with(&|stage| stage.width = 0),
        with(&|stage| stage.width = 9),
        with(&|stage| stage.map.clear()),
        with(&|stage| stage.map.push(0)),
        with(&|stage| stage.map[1] = 2),
        with(&|stage| stage.map[1] = 0),
        with(&|stage| stage.map[2] = 0xff),
        with(&|stage| stage.nodes[1] = stage.nodes[0]),
        SlotsStage::new(0, 0, &[list(&[1, 2, 3, 4, 5, 6, 7, 8, 9])]),
    ];
    let mut rig = Rig::of(9);
    for stage in wrong {
        let command = Command::SlotsStage(stage);
        assert_eq!(rig.refused(&command), "metadata_field", "{command:?}");
    }
    rig.assert_applied(&Command::SlotsStage(good));
}

#[test]
fn many_nodes_are_numbered_by_two_bytes_and_many_changes_fit_an_entry() {
    let ids: Vec<u128> = (1..=300).collect();
    let lists: Vec<Arc<[NodeId]>> = ids.chunks(3).map(list).collect();
    let wide = SlotsStage::new(0, 5, &lists);
    assert_eq!(wide.map.len(), 300 * 2);
    let mut rig = Rig::of(300);
    rig.assert_applied(&Command::SlotsStage(wide));
    let view = rig.state.view();
    for (slot, targets) in (5..).zip(&lists) {
        assert_eq!(view.slots().get(slot).unwrap().targets, *targets);
    }
    assert!(rebuilt(&chunks(&rig.state)).is_ok());

    let [one, two, three] = [1, 2, 3].map(|id| shard(id, 1, 0));
    let mut builder = EntryBuilder::new();
    let changes = (0..SLOT_COUNT).map(|slot| change(slot, 70_000, &[one, two, three]));
    let taken = changes.take_while(|change| builder.push(change)).count();
    assert!(taken >= 500, "{taken}");
    let (bytes, _) = builder.finish();
    assert!(bytes.len() <= ENTRY_BYTES_MAX);
    assert_eq!(Entry::decode(&bytes).unwrap().0.len(), taken);
}

#[test]
fn counts_report_current_and_target_slots_per_node() {
    let mut rig = Rig::with_shards(2);
    let [one, two] = [1, 2].map(|id| shard(id, 1, 0));
    rig.assert_applied(&stage(0, 0, &[&[1, 2], &[2], &[1]]));
    rig.set(&claim(0, 0, one), 1, &[one]);
    rig.set(&claim(2, 0, one), 1, &[one]);
    rig.set(&change(2, 1, &[one, two]), 2, &[one, two]);
    let view = rig.state.view();
    let counts = view.slots().counts();
    let of_one = SlotCounts {
        owned: 2,
        target_owned: 2,
        ..SlotCounts::default()
    };
    let of_two = SlotCounts {
        following: 1,
        target_owned: 1,
        target_following: 1,
        arriving: 2,
        leaving: 1,
        ..SlotCounts::default()
    };
    assert_eq!(*counts, [(node(1), of_one), (node(2), of_two)].into());
    assert_eq!(view.slots().unsettled(), 3, "no slot is as planned yet");
    rig.set(&change(2, 2, &[one]), 3, &[one]);
    assert_eq!(rig.state.view().slots().unsettled(), 2);
}

/// A random event. It is turned into a command using the current state, so that most commands take effect.
#[derive(Clone, Debug)]
enum Step {
    Start(u128),
    Shard(u128, u16),
    Transition(u128, MemberState),
    Down(u128, bool),
    Leave(u128),
    Join(u128),
    Stage(u16, Vec<Vec<u128>>),
    Claim(u16),
    Change {
        slot: u16,
        add: Option<(u128, bool)>,
        remove: Option<usize>,
        rotation: usize,
        is_late: bool,
    },
}

const SLOTS: [u16; 4] = [0, 63, 64, SLOT_COUNT - 1];
const NODES: u128 = 4;

fn any_step() -> impl Strategy<Value = Step> {
    let id = || 1..=NODES;
    let slot = || prop::sample::select(SLOTS.to_vec());
    let state = prop::sample::select(vec![MemberState::Up, MemberState::Draining]);
    let lists = prop::collection::vec(prop::collection::vec(id(), 1..4), 1..66);
    let add = (id(), 0..6_u8).prop_map(|(id, dead)| (id, dead == 0));
    let members = (prop::option::of(add), prop::option::of(0..3_usize));
    prop_oneof![
        2 => id().prop_map(Step::Start),
        6 => (id(), 0..2_u16).prop_map(|(id, shard)| Step::Shard(id, shard)),
        4 => (id(), state).prop_map(|(id, to)| Step::Transition(id, to)),
        3 => (id(), any::<bool>()).prop_map(|(id, is_late)| Step::Down(id, is_late)),
        1 => id().prop_map(Step::Leave),
        3 => id().prop_map(Step::Join),
        2 => (slot(), lists).prop_map(|(slot, lists)| Step::Stage(slot, lists)),
        12 => slot().prop_map(Step::Claim),
        20 => (slot(), members, 0..3_usize, 0..8_u8).prop_map(|(slot, (add, remove), rotation, late)| {
            Step::Change { slot, add, remove, rotation, is_late: late == 0 }
        }),
    ]
}

fn shard_of(view: &View, id: u128) -> Option<Incarnation> {
    let record = view.members().get(node(id))?;
    let boot = *record.shards.values().next()?;
    Some(Incarnation {
        node: node(id),
        boot,
    })
}

/// The current incarnation of a node's shard, or one that never existed.
fn added(view: &View, (id, is_dead): (u128, bool), fresh_boot: u128) -> Option<Incarnation> {
    let dead = is_dead.then(|| incarnation(id, fresh_boot));
    dead.or_else(|| shard_of(view, id))
}

/// The command for a step, or `None` if the step does not apply to the current state.
fn command_of(step: &Step, view: &View, fresh_boot: u128) -> Option<Command> {
    let record = |id: &u128| view.members().get(node(*id));
    let present =
        |id: &u128| record(id).map(|record| (incarnation(*id, record.boot.to_u128()), record));
    Some(match step {
        Step::Start(id) => {
            let (_, record) = present(id)?;
            start(*id, fresh_boot, record.boot.to_u128())
        }
        Step::Shard(id, shard) => {
            Command::shard_start(present(id)?.0, *shard, BootId::from_u128(fresh_boot))
        }
        Step::Transition(id, to) => {
            let (incarnation, record) = present(id)?;
            transition(incarnation, record.state, *to)
        }
        Step::Down(id, is_late) => {
            let (incarnation, record) = present(id)?;
            let changed_index = record.changed_index - u64::from(*is_late);
            Command::node_down(incarnation, changed_index)
        }
        Step::Leave(id) => Command::member_leave(present(id)?.0),
        Step::Join(id) => Command::MemberJoin(join_request(*id, fresh_boot)),
        Step::Stage(first, lists) => {
            let mut lists = lists.clone();
            for list in &mut lists {
                list.sort_unstable();
                list.dedup();
            }
            let lists: Vec<&[u128]> = lists.iter().map(Vec::as_slice).collect();
            stage(view.slots().plan(), *first, &lists)
        }
        Step::Claim(slot) => {
            let record = view.slots().get(*slot)?;
            let mut targets = record.targets.iter().map(|node| node.to_u128());
            let member = targets.find_map(|id| shard_of(view, id))?;
            claim(*slot, record.ownership.epoch.0, member)
        }
        Step::Change {
            slot,
            add,
            remove,
            rotation,
            is_late,
        } => {
            let ownership = &view.slots().get(*slot)?.ownership;
            let mut in_sync = ownership.in_sync.clone();
            if !in_sync.is_empty() {
                let rotation = rotation % in_sync.len();
                in_sync.rotate_left(rotation);
            }
            if let Some(at) = remove.filter(|at| *at < in_sync.len()) {
                in_sync.remove(at);
            }
            in_sync.extend(add.and_then(|add| added(view, add, fresh_boot)));
            change(
                *slot,
                ownership.epoch.0.wrapping_sub(u64::from(*is_late)),
                &in_sync,
            )
        }
    })
}

/// Checks the invariants of one command's effect on the slots, by comparing views.
fn check(before: &View, after: &View, command: &Command, outcome: &Outcome) {
    let is_down = |node| {
        let record = after.members().get(node);
        record.is_some_and(|record| record.state == MemberState::Down)
    };
    let mut differ = BTreeSet::new();
    for ((slot, old), (_, new)) in before.slots().iter().zip(after.slots().iter()) {
        let (was, is) = (&old.ownership, &new.ownership);
        if old != new {
            differ.insert(slot / 64);
        }
        if was == is {
            continue;
        }
        assert_eq!(is.epoch.0, was.epoch.0 + 1, "slot {slot}");
        let is_claim = matches!(command, Command::SlotClaim(_));
        let founded = if is_claim { is.epoch } else { was.founded };
        assert_eq!(is.founded, founded);
        let removed: Vec<_> = was
            .in_sync
            .iter()
            .filter(|m| !is.in_sync.contains(m))
            .collect();
        match command {
            Command::SlotChange(_) => {
                // The slot had a replica before the change and still has one.
                assert!(!was.in_sync.is_empty() && !is.in_sync.is_empty());
            }
            Command::SlotClaim(claim) => {
                assert!(was.in_sync.is_empty() && is.in_sync == [claim.member]);
            }
            Command::NodeDown { incarnation, .. } => {
                assert!(removed.iter().all(|member| member.node == incarnation.node));
                assert!(!is.in_sync.is_empty());
            }
            Command::MemberStart(_) | Command::ShardStart { .. } | Command::MemberLeave { .. } => {
                assert!(
                    !removed.is_empty() && is.in_sync.len() + removed.len() == was.in_sync.len()
                );
            }
            other => panic!("{other:?} changed slot {slot}"),
        }
        let nodes: BTreeSet<_> = is.in_sync.iter().map(|member| member.node).collect();
        assert_eq!(nodes.len(), is.in_sync.len());
        assert!(nodes.len() == 1 || !nodes.into_iter().any(is_down));
    }
    for (_, record) in after.slots().iter() {
        let members = &record.ownership.in_sync;
        assert!(members.iter().all(|member| {
            let record = after.members().get(member.node).unwrap();
            record.shards.values().any(|boot| *boot == member.boot)
        }));
    }
    let reported = Slots::changed_chunks(before.slots(), after.slots());
    let reported: BTreeSet<_> = reported.map(|range| range.start / 64).collect();
    assert!(reported.is_superset(&differ), "{reported:?} {differ:?}");
    for (slot, record) in Slots::changed(before.slots(), after.slots()) {
        assert_ne!(before.slots().get(slot), Some(record));
    }
    let reported: BTreeSet<_> = Slots::changed(before.slots(), after.slots())
        .map(|(slot, _)| slot)
        .collect();
    for (slot, record) in after.slots().iter() {
        let is_same = before.slots().get(slot) == Some(record);
        assert!(is_same || reported.contains(&slot), "{slot}");
    }
    let is_changed = after.slots().revision() > before.slots().revision();
    assert!(is_changed || differ.is_empty());
    if !outcome.is_applied() {
        assert!(differ.is_empty() && !is_changed);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn slot_invariants_hold_and_survive_a_snapshot(
        steps in prop::collection::vec(any_step(), 1..80),
    ) {
        let mut rig = Rig::with_shards(NODES);
        rig.assert_applied(&stage(0, 0, &[&[1, 2, 3][..]; 65]));
        rig.assert_applied(&stage(1, SLOT_COUNT - 1, &[&[4, 2]]));
        for (step, fresh_boot) in steps.iter().zip(2_000..) {
            let before = rig.state.view();
            if let Some(command) = command_of(step, &before, fresh_boot) {
                let outcome = rig.apply(&command);
                check(&before, &rig.state.view(), &command, &outcome);
            }
        }
        let again = rebuilt(&chunks(&rig.state)).unwrap();
        prop_assert!(again.view().slots() == rig.state.view().slots());
    }
}
