//! Golden tests of the metadata that nodes exchange: commands, outcomes, log entries and snapshots.

use std::sync::Arc;

use rmp_serde::to_vec;

use super::*;
use crate::Epoch;
use crate::directory::DirectoryIncarnation;
use crate::golden::{check, check_bytes};
use crate::metadata::state::Core;

#[test]
fn messages_keep_their_golden_bytes() {
    check::<Command>("metadata.command", to_vec);
    check::<Outcome>("metadata.outcome", to_vec);
    check::<Core>("metadata.snapshot.core", to_vec);
}

const LOCATION: RecordLocation = RecordLocation {
    slot: 3,
    key: DirectoryKey::from_u128(4),
};

fn batch(sections: &[Section]) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    assert!(sections.iter().all(|section| builder.push(section)));
    builder.finish()
}

/// The first report of a shard, with a block in each tier.
fn report(boot: BootId) -> Section {
    let tiers = [Tier::Device, Tier::Host, Tier::Disk, Tier::Archive];
    let adds = tiers.into_iter().zip(5..).map(|(tier, slot)| {
        Change::added(
            RecordLocation { slot, ..LOCATION },
            Form::new(tier, 2).unwrap(),
        )
    });
    Section::Report {
        boot,
        sequence: 1,
        changes: adds.chain([Change::removed(LOCATION)]).collect(),
    }
}

#[test]
fn a_log_entry_with_a_directory_batch_keeps_its_golden_bytes() {
    let (Incarnation { node, boot }, sequence, location) = (incarnation(1, 2), 7, LOCATION);
    let sections = [
        Section::Open(DirectoryIncarnation {
            node,
            shard: 6,
            boot,
        }),
        report(boot),
        Section::InventoryBegin { boot, sequence },
        Section::InventoryEnd { boot, sequence },
        Section::Correction {
            boot,
            sequence,
            place: location,
        },
        Section::Close(node),
    ];
    let batch = batch(&sections);
    assert_eq!(crate::directory::decode(&batch).unwrap(), sections);
    let commands = [found(), Command::Directory(DirectoryBatch(batch))];
    let mut builder = EntryBuilder::new();
    assert!(commands.iter().all(|command| builder.push(command)));
    let (bytes, _) = builder.finish();
    check_bytes("metadata.entry", &bytes);
    assert_eq!(Entry::decode(&bytes).unwrap().0, commands);
}

#[test]
fn the_move_of_an_empty_slot_keeps_its_golden_bytes_and_its_shards() {
    let mut builder = EntryBuilder::new();
    let (slot, epoch, in_sync) = (3, Epoch(4), Vec::new());
    assert!(builder.push(&Command::SlotChange(SlotChange {
        slot,
        epoch,
        in_sync
    })));
    check_bytes("metadata.entry.empty_move", &builder.finish().0);
    let shards = (0..32).map(|slot| u8::try_from(slot_shard(slot, 100).unwrap()).unwrap());
    check_bytes("metadata.slot_shards", &shards.collect::<Vec<_>>());
}

/// A snapshot has 300 kB, so its golden bytes are a digest.
#[test]
fn a_snapshot_keeps_its_golden_bytes() {
    let mut rig = Rig {
        state: State::new(),
        index: 0,
    };
    let (member, versions) = (incarnation(1, 2), VersionRange { min: 1, max: 4 });
    let targets: Arc<[NodeId]> = Arc::new([member.node]);
    for command in [
        found(),
        Command::MemberJoin(MemberJoin {
            versions,
            ..join_request(1, 1)
        }),
        transition(incarnation(1, 1), MemberState::Joining, MemberState::Up),
        Command::shard_start(incarnation(1, 1), 0, member.boot),
        Command::SlotsStage(SlotsStage::new(0, 0, &[targets])),
        Command::SlotClaim(SlotClaim {
            slot: 0,
            epoch: Epoch(0),
            member,
        }),
        Command::Directory(DirectoryBatch(batch(&[report(member.boot)]))),
    ] {
        let outcome = rig.apply(&command);
        assert!(outcome.is_applied(), "{command:?}: {outcome:?}");
    }
    assert_eq!(rig.state.view().directory().unwrap().stats().records, 4);
    let written = chunks(&rig.state);
    check_bytes(
        "metadata.snapshot",
        blake3::hash(&written.concat()).as_bytes(),
    );
    assert_eq!(chunks(&rebuilt(&written).unwrap()), written);
}
