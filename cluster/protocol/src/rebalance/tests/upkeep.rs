//! Tests of what the leader does about vanished members and the directory's limit.

use super::*;
use crate::metadata::{
    BRANCHES_SINCE, COMMANDS_VERSION, EntryLogState, Rebuild, Secret, ServiceSet, Sharing,
};

const GRACE_MS: u64 = 30_000;
const FORGET_MS: u64 = 100_000;

impl Rig {
    /// Three members with settled slots, of which the third supports commands up to `third_version`.
    fn with_third_at(third_version: u16) -> Self {
        let mut rig = Self::new();
        rig.rebalancer = Rebalancer::new(RebalancerRules::default())
            .with_upkeep(Some(Upkeep::new(FORGET_MS, 1 << 10)));
        for (number, max) in (1..).zip([COMMANDS_VERSION, COMMANDS_VERSION, third_version]) {
            rig.assert_applied(Command::MemberJoin(MemberJoin {
                versions: VersionRange { min: 1, max },
                ..join_request(number, number)
            }));
            rig.come_up(number, number);
        }
        rig.wait(0);
        rig
    }

    /// Lets the leader see the present state, and act on it again after `ms`.
    fn wait(&mut self, ms: u64) {
        self.step();
        self.now = self.now.add_ms(ms);
        (0..COMMANDS_VERSION).for_each(|_| _ = self.step());
    }

    fn is_member(&self, number: u128) -> bool {
        let view = self.state.view();
        view.members().is_present(incarnation(number, number))
    }

    fn directory_bytes_max(&self) -> u64 {
        self.state.view().directory().unwrap().stats().bytes_max
    }
}

#[test]
fn a_vanished_member_stops_counting_and_is_forgotten_later() {
    let mut rig = Rig::with_third_at(BRANCHES_SINCE - 1);
    let sharing = Sharing::Alone("default".to_owned());
    rig.assert_applied(Command::ServiceSet(ServiceSet {
        service: "default".to_owned(),
        sharing: sharing.clone(),
        secret: Secret::from_bytes([1; 32]),
    }));
    rig.mark_down(3, 3);
    rig.assert_applied(Command::Purge {
        sharing: sharing.clone(),
        generation: 0,
    });
    let counted = |rig: &Rig| {
        let view = rig.state.view();
        let awaited = view.services().keyring(&sharing).unwrap().waiting_for(1);
        (view.quota_parts(), awaited.count(), view.version())
    };
    rig.wait(GRACE_MS - 1);
    assert_eq!(counted(&rig), (3, 3, BRANCHES_SINCE - 1));
    rig.wait(1);
    assert_eq!(counted(&rig), (2, 2, COMMANDS_VERSION));
    rig.wait(FORGET_MS - GRACE_MS - 1);
    assert!(rig.is_member(3));
    rig.wait(1);
    assert!(!rig.is_member(3));
    rig.assert_applied(Command::MemberJoin(MemberJoin {
        versions: VersionRange {
            min: 1,
            max: COMMANDS_VERSION,
        },
        ..join_request(3, 4)
    }));
    let position = rig.state.view().replay_after(node(3), None);
    assert!(position.is_some(), "deletions were logged for its stores");
}

#[test]
fn a_member_whose_disk_has_the_only_copy_is_not_forgotten() {
    for has_log in [true, false] {
        let mut rig = Rig::with_third_at(COMMANDS_VERSION);
        let log = has_log.then_some(EntryLogState {
            id: BootId::from_u128(9),
            is_failing: false,
        });
        rig.assert_applied(Command::entry_log_set(incarnation(3, 3), log));
        let view = rig.state.view();
        let mut slots = view.slots().iter();
        let (slot, record) = slots.find(|(_, it)| it.targets[0] == node(3)).unwrap();
        rig.assert_applied(Command::SlotClaim(SlotClaim {
            slot,
            epoch: record.ownership.epoch,
            member: incarnation(3, 3),
        }));
        rig.mark_down(3, 3);
        rig.wait(FORGET_MS);
        assert_eq!(rig.is_member(3), has_log);
    }
}

#[test]
fn the_directory_limit_follows_the_members_and_the_setting_also_in_snapshots() {
    let mut rig = Rig::with_third_at(COMMANDS_VERSION);
    assert_eq!(rig.directory_bytes_max(), (3 << 30) / 4_096);
    rig.mark_down(3, 3);
    rig.wait(FORGET_MS);
    assert_eq!(rig.directory_bytes_max(), (2 << 30) / 4_096);
    rig.rebalancer.upkeep = Some(Upkeep::new(FORGET_MS, 1 << 30));
    rig.wait(0);
    assert_eq!(rig.directory_bytes_max(), 1 << 30);
    let (mut freeze, mut rebuild) = (rig.state.freeze().unwrap(), Rebuild::new());
    while let Some(chunk) = freeze.next_chunk() {
        rebuild.push(&chunk).unwrap();
    }
    rig.state = rebuild.finish().unwrap();
    assert_eq!(rig.directory_bytes_max(), 1 << 30);
}

#[test]
fn a_minority_with_failing_logs_gives_up_its_entries_and_is_replaced_later() {
    let mut rig = Rig::with_third_at(COMMANDS_VERSION);
    let set_failing = |rig: &mut Rig, number, is_failing| {
        let id = BootId::from_u128(number);
        let state = Some(EntryLogState { id, is_failing });
        rig.assert_applied(Command::entry_log_set(incarnation(number, number), state));
    };
    // Whether the third member is planned for slot 0, and whether it should hold it now.
    let third = |rig: &Rig| {
        let view = rig.state.view();
        let target = view.entry_target(0, &view.sick_members()).unwrap();
        [target.plan, target.ready].map(|nodes| nodes.contains(&node(3)))
    };
    set_failing(&mut rig, 3, true);
    assert_eq!(third(&rig), [true, true], "it may have to claim the slot");
    let record = rig.state.view().slots().get(0).unwrap().clone();
    let first = record.targets[0].to_u128();
    rig.assert_applied(Command::SlotClaim(SlotClaim {
        slot: 0,
        epoch: record.ownership.epoch,
        member: incarnation(first, first),
    }));
    assert_eq!(third(&rig), [true, false]);
    set_failing(&mut rig, 2, true);
    assert_eq!(third(&rig), [true, true]);
    set_failing(&mut rig, 2, false);
    rig.wait(GRACE_MS);
    assert_eq!(third(&rig), [false, false]);
    set_failing(&mut rig, 3, false);
    rig.wait(0);
    assert_eq!(third(&rig), [true, true]);
}

impl Rig {
    fn join_block_members(&mut self, numbers: std::ops::Range<u128>) {
        for number in numbers {
            self.assert_applied(Command::MemberJoin(block_member(number, number)));
            self.come_up(number, number);
        }
    }

    fn block_targets(&self) -> Vec<Vec<NodeId>> {
        let view = self.state.view();
        (0..4_096)
            .map(|slot| placement::block_targets(&view, slot))
            .collect()
    }
}

fn block_member(number: u128, boot: u128) -> MemberJoin {
    let mut join = join_request(number, boot);
    join.versions.max = COMMANDS_VERSION;
    join.capacity.shards = 0;
    join.capacity.bytes_max = 3 << 30;
    join.zone = format!("zone-{}", number % 3);
    join
}

#[test]
fn block_members_come_and_go_without_a_plan_or_a_job() {
    let mut rig = Rig::with_third_at(COMMANDS_VERSION);
    rig.rebalancer = Rebalancer::new(RebalancerRules::default())
        .with_upkeep(Some(Upkeep::new(u64::MAX, 1 << 10)));
    rig.join_block_members(10..138);
    assert_eq!(rig.step(), 0);
    let view = rig.state.view();
    assert_eq!(
        [1, 10].map(|number| view.quota_parts_at(node(number))),
        [3, 128]
    );
    (10..138).for_each(|number| rig.mark_down(number, number));
    assert!(rig.state.view().may_give_up_entries(node(1)));
    assert!(
        rig.block_targets()
            .iter()
            .all(|targets| targets.contains(&node(1)))
    );
    rig.wait(299_000);
    assert!(rig.is_member(10));
    rig.wait(1_000);
    assert_eq!(rig.state.view().members().present().count(), 3);
    assert_eq!(rig.state.view().slots().plan(), view.slots().plan());
}

#[test]
fn blocks_go_by_capacity_and_zone_and_move_only_to_a_new_member() {
    let mut rig = Rig::with_third_at(COMMANDS_VERSION);
    rig.join_block_members(10..16);
    let before = rig.block_targets();
    rig.join_block_members(16..17);
    let mut first_counts = BTreeMap::<u128, u32>::new();
    for (before, after) in before.iter().zip(rig.block_targets()) {
        assert!([before[0], node(16)].contains(&after[0]));
        let [first, second] = [after[0], after[1]].map(NodeId::to_u128);
        assert!(first < 10 || first % 3 != second % 3);
        // The three full members together are as large as one block member.
        *first_counts.entry(first.max(3)).or_default() += 1;
    }
    assert_eq!(first_counts.len(), 8);
    assert!(
        first_counts
            .values()
            .all(|count| (440..590).contains(count)),
        "{first_counts:?}"
    );
}

#[test]
fn the_role_is_refused_before_its_version_and_to_a_full_member() {
    let mut old = Rig::with_third_at(9);
    assert!(
        !old.apply(&Command::MemberJoin(block_member(10, 10)))
            .is_applied()
    );
    let mut rig = Rig::with_third_at(COMMANDS_VERSION);
    let restart = MemberStart {
        about: block_member(3, 4),
        replaces: BootId::from_u128(3),
    };
    assert!(!rig.apply(&Command::MemberStart(restart)).is_applied());
}

#[test]
fn a_block_member_of_version_10_joins_from_its_golden_command() {
    let golden = include_bytes!("../../../golden/block-member-v10");
    let mut rig = Rig::with_third_at(10);
    rig.assert_applied(rmp_serde::from_slice(golden).unwrap());
    assert!(rig.state.view().members().is_blocks_only(node(10)));
}
