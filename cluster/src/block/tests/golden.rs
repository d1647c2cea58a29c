//! Golden tests of the block messages, and of the lists that are packed inside them.

use bytes::Bytes;
use rmp_serde::to_vec_named;
use ultrakv_actors::BlockPut;
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey, Pin};

use super::LAYOUT;
use crate::block::message::*;
use crate::golden::{check, check_bytes};

#[test]
fn messages_keep_their_golden_bytes() {
    check::<BlockReadRequest>("block.read", to_vec_named);
    check::<BlockReadResponse>("block.read.response", to_vec_named);
    check::<BlockWriteRequest>("block.write", to_vec_named);
    check::<ActionRequest>("block.action", to_vec_named);
    check::<ProbeResponse>("block.probe.response", to_vec_named);
    check::<AncestorsResponse>("block.ancestors.response", to_vec_named);
    check::<CodesResponse>("block.codes", to_vec_named);
}

#[test]
fn packed_lists_keep_their_golden_bytes() {
    let [key, run, parent] = [1, 2, 3].map(|byte| BlockKey::from_bytes([byte; 32]));
    let (address, payload) = (BlockAddress { key, run }, Bytes::from(vec![4; 128]));
    let header = BlockHeader::seal(LAYOUT, 1, &key, &payload);
    let puts = [Pin::None, Pin::Soft, Pin::Hard].map(|pin| BlockPut {
        address,
        parent: (pin == Pin::Soft).then_some(parent),
        depth: 5,
        header,
        payload: payload.clone(),
        pin,
        ttl_ms: (pin == Pin::Soft).then_some(6),
    });
    let found = [
        Found::Absent,
        Found::Here(header, Some(6)),
        Found::Later,
        Found::Unsure,
    ];
    let codes = [
        Code::Absent,
        Code::Done,
        Code::Known,
        Code::NotAdmitted,
        Code::TooLarge,
        Code::NoCapacity,
        Code::PinQuota,
        Code::Malformed,
        Code::Unsure,
        Code::Quota,
    ];
    // The property tests in `message.rs` check that packed lists round-trip.
    check_bytes("block.packed.addresses", &pack_addresses([&address]).0);
    check_bytes("block.packed.puts", &pack_puts(&puts).0);
    check_bytes("block.packed.found", &pack_found(&found).0);
    check_bytes("block.packed.codes", &Code::pack(&codes).0);
}
