//! Tests that log entries round-trip, split over as many messages as needed, and that malformed messages are rejected.

use std::collections::{BTreeMap, BTreeSet};

use openraft::testing::log_id;
use proptest::prelude::*;

use super::*;
use crate::types::{Addresses, SnapshotMeta};

fn entry(index: u64, kind: u8, len: usize) -> Entry {
    let id = RaftId::from(3);
    let payload = match kind {
        0 => EntryPayload::Blank,
        1 => {
            let voters = BTreeSet::from([id, RaftId::from(index)]);
            let nodes = BTreeMap::from_iter(voters.iter().map(|id| (*id, Addresses::default())));
            EntryPayload::Membership(Membership::new(vec![voters], nodes).unwrap())
        }
        _ => {
            let byte = u8::try_from(index % 251).unwrap();
            EntryPayload::Normal(Batch::new(vec![byte; len].into()).unwrap())
        }
    };
    Entry {
        log_id: log_id::<RaftTypes>(2, id, index),
        payload,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn entries_round_trip(
        items in prop::collection::vec((0..4_u8, 0..3_000_usize), 0..40),
        bytes_max in 0..20_000_usize,
    ) {
        let all: Vec<Entry> = (1..).zip(&items).map(|(index, (kind, len))| entry(index, *kind, *len)).collect();
        let rpc = |entries: Vec<Entry>| AppendEntriesRequest {
            vote: Vote::new(2, 3.into()),
            prev_log_id: None,
            entries,
            leader_commit: None,
        };
        let mut left = all.clone();
        let mut received = Vec::new();
        loop {
            let packed = pack(9.into(), rpc(left.clone()), bytes_max).unwrap();
            let head: AppendHead = packed.message.header().unwrap();
            prop_assert_eq!(head.to, RaftId::from(9));
            let entries = unpack(head, packed.message.payload).unwrap().entries;
            prop_assert!(left.is_empty() || !entries.is_empty());
            left.drain(..entries.len());
            let last = entries.last().map(|entry| entry.log_id);
            prop_assert_eq!(packed.last, last);
            received.extend(entries);
            if left.is_empty() {
                break;
            }
        }
        prop_assert_eq!(received, all);
    }

    #[test]
    fn payloads_of_another_length_are_refused(
        items in prop::collection::vec((1..4_u8, 1..300_usize), 1..5),
        cut in any::<prop::sample::Index>(),
        longer in prop::collection::vec(any::<u8>(), 1..9),
    ) {
        let entries = (1..).zip(&items).map(|(index, (kind, len))| entry(index, *kind, *len)).collect();
        let rpc = AppendEntriesRequest {
            vote: Vote::new(2, 3.into()),
            prev_log_id: None,
            entries,
            leader_commit: None,
        };
        let message = pack(9.into(), rpc, usize::MAX).unwrap().message;
        let short = message.payload.slice(..cut.index(message.payload.len()));
        prop_assert!(unpack(message.header().unwrap(), short).is_err());
        let long = Bytes::from([&message.payload[..], &longer[..]].concat());
        prop_assert!(unpack(message.header().unwrap(), long).is_err());
    }

    #[test]
    fn random_bytes_are_rejected(header in prop::collection::vec(any::<u8>(), 0..200), payload in prop::collection::vec(any::<u8>(), 0..64)) {
        let message = PeerMessage { kind: Kind::RaftAppend, header: header.into(), payload: payload.into() };
        if let Ok(head) = message.header::<AppendHead>() {
            prop_assert!(unpack(head, message.payload).is_err());
        }
    }
}

#[test]
fn messages_keep_their_golden_bytes() {
    crate::golden::check::<AppendHead>("raft.append", rmp_serde::to_vec_named);
    crate::golden::check::<AppendResponse>("raft.append.response", rmp_serde::to_vec_named);
    crate::golden::check_decoding::<Membership>("raft.append.members", rmp_serde::to_vec_named);
    crate::golden::check::<VoteHead>("raft.vote", rmp_serde::to_vec_named);
    crate::golden::check::<openraft::raft::VoteResponse<RaftTypes>>(
        "raft.vote.response",
        rmp_serde::to_vec_named,
    );
    crate::golden::check_decoding::<SnapshotHead>("raft.snapshot", rmp_serde::to_vec_named);
    crate::golden::check::<PieceHead>("raft.snapshot.piece", rmp_serde::to_vec_named);
    crate::golden::check::<Vote>("raft.snapshot.response", rmp_serde::to_vec_named);
    crate::golden::check_decoding::<Header>("raft.snapshot.meta", rmp_serde::to_vec);
    let folder = tempfile::tempdir().unwrap();
    let file = crate::snapshot::SnapshotFile::current(folder.path());
    let chunks = ["one", "two"].map(Bytes::from).into_iter();
    file.write(&SnapshotMeta::default(), chunks).unwrap();
    crate::golden::check_bytes("raft.snapshot.file", &std::fs::read(file.path()).unwrap());
    file.verify().unwrap();
}
