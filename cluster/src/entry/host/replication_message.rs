//! The wire format of replication messages, which are batched into frames. A peer may send them only in its own name.
//!
//! # Shape
//! Kind `EntryNote`. The payload is the messages as MessagePack, concatenated; each is at most as large as a replica's whole write
//! list (2 MiB) plus a few numbers.
//!
//! The header is fixed: `0xc1`, 2, the number of messages (4 bytes), and the sender's and the recipient's boot id (16 bytes each),
//! little endian. A message is `(slot, message)` with fields by position.

use std::io::Cursor;

use bytes::Buf as _;
use serde::Deserialize;
use ultrakv_actors::BootId;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::replica::Message;
use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::frame::{Kind, Limits, WireError};
use ultrakv_wire::{Incarnation, NodeId};

/// The limit on replication messages per frame.
const MESSAGES_MAX: u32 = 16_384;

/// The first bytes of a frame's header: one with which no MessagePack value begins, and the format's version.
const MAGIC: [u8; 2] = [0xc1, 2];

/// A message from one replica to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicationMessage {
    /// The slot whose replicas exchange the message.
    pub(super) slot: u16,
    /// The shard incarnation that sends the message.
    pub(super) from: Incarnation,
    /// The shard incarnation that the message is for. Any other incarnation must ignore it.
    pub(super) to: Incarnation,
    /// The replication protocol's message.
    pub(super) message: Message,
}

impl ReplicationMessage {
    /// Whether the message only reports progress. Unlike writes, such messages may overtake each other without causing a resend.
    pub(super) const fn is_progress(&self) -> bool {
        match &self.message {
            Message::Append { records, .. } => records.is_empty(),
            message => matches!(message, Message::Ack { .. }),
        }
    }

    pub(super) const fn is_append_or_ack(&self) -> bool {
        matches!(self.message, Message::Append { .. } | Message::Ack { .. })
    }
}

fn header_error(reason: String) -> WireError {
    WireError::Header {
        kind: Kind::EntryNote,
        reason,
    }
}

/// Packs messages of one sender for one recipient into as few frames as hold them.
pub(super) fn pack(messages: &[ReplicationMessage]) -> Result<Vec<PeerMessage>, WireError> {
    let payload_max = to_usize(Limits::SMALL.payload_bytes_max);
    let Some(ReplicationMessage { from, to, .. }) = messages.first() else {
        return Ok(Vec::new());
    };
    let mut frames = Vec::new();
    let mut payload = Vec::with_capacity(256);
    let mut count = 0_u32;
    let seal = |payload: Vec<u8>, messages: u32| {
        let [from, to] = [from, to].map(|it| it.boot.to_u128().to_le_bytes());
        let header = [&MAGIC[..], &messages.to_le_bytes(), &from, &to].concat();
        PeerMessage {
            kind: Kind::EntryNote,
            header: header.into(),
            payload: payload.into(),
        }
    };
    for message in messages {
        let start = payload.len();
        let encoded = rmp_serde::encode::write(&mut payload, &(message.slot, &message.message));
        encoded.map_err(|error| header_error(error.to_string()))?;
        if count > 0 && (payload.len() > payload_max || count == MESSAGES_MAX) {
            let next = payload.split_off(start);
            frames.push(seal(std::mem::replace(&mut payload, next), count));
            count = 0;
        }
        count += 1;
    }
    frames.push(seal(payload, count));
    Ok(frames)
}

/// Reads a header: the number of messages, and the sender's and the recipient's boot id.
fn read_header(header: &[u8]) -> Option<(u32, [BootId; 2])> {
    let mut header = header.strip_prefix(&MAGIC)?;
    let messages = header.try_get_u32_le().ok()?;
    let mut boot = || header.try_get_u128_le().ok().map(BootId::from_u128);
    Some((messages, [boot()?, boot()?]))
}

/// Unpacks a frame that `peer` sent to node `me`. The frame names no node, so every message is the peer's own.
pub(super) fn unpack(
    peer: NodeId,
    me: NodeId,
    frame: &PeerMessage,
) -> Result<Vec<ReplicationMessage>, WireError> {
    let Some((count, [sender, recipient])) = read_header(&frame.header) else {
        return Err(header_error("an unknown format".to_owned()));
    };
    if count > MESSAGES_MAX {
        return Err(header_error(format!(
            "{count} replication messages in one frame"
        )));
    }
    let mut from = rmp_serde::Deserializer::new(Cursor::new(&*frame.payload));
    let mut messages = Vec::new();
    for _ in 0..count {
        let (slot, message): (u16, Message) =
            Deserialize::deserialize(&mut from).map_err(|error| header_error(error.to_string()))?;
        if slot >= SLOT_COUNT {
            return Err(header_error(format!(
                "a replication message for slot {slot}"
            )));
        }
        messages.push(ReplicationMessage {
            slot,
            from: Incarnation {
                node: peer,
                boot: sender,
            },
            to: Incarnation {
                node: me,
                boot: recipient,
            },
            message,
        });
    }
    if from.get_ref().position() != to_u64(frame.payload.len()) {
        return Err(header_error(
            "trailing bytes after the last replication message".to_owned(),
        ));
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use ultrakv_cache::EntryClass;
    use ultrakv_cluster_protocol::Epoch;
    use ultrakv_cluster_protocol::replica::{CopyEntry, Key, Seq, Version};

    use super::*;

    const PEER: NodeId = NodeId::from_u128(7);
    const ME: NodeId = NodeId::from_u128(8);

    fn message(slot: u16, bytes: usize) -> ReplicationMessage {
        let incarnation = |node| Incarnation {
            node,
            boot: BootId::from_u128(9),
        };
        let entry = CopyEntry {
            key: Key {
                domain: [3; 32],
                name: Arc::from(&b"name"[..]),
            },
            value: vec![200; bytes].into(),
            version: Version(5),
            class: EntryClass::Kept,
            ttl_ms: Some(u64::MAX),
        };
        ReplicationMessage {
            slot,
            from: incarnation(PEER),
            to: incarnation(ME),
            message: Message::Chunk {
                epoch: Epoch(3),
                ask: 4,
                as_of: Seq(5),
                entries: vec![entry],
                is_last: false,
            },
        }
    }

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<Message>("entry.note.compact", rmp_serde::to_vec);
        let frame = pack(&[message(1, 2)]).unwrap().remove(0);
        crate::golden::check_bytes("entry.note.frame", &[frame.header, frame.payload].concat());
    }

    #[test]
    fn messages_round_trip_in_frames_that_fit_the_small_transport() {
        let messages: Vec<_> = (0..9).map(|slot| message(slot, 1 << 20)).collect();
        let frames = pack(&messages).unwrap();
        assert_eq!(frames.len(), 3);
        let frame_max = usize::try_from(Limits::SMALL.payload_bytes_max).unwrap();
        assert!(frames.iter().all(|frame| frame.payload.len() <= frame_max));
        let arrived = frames
            .iter()
            .flat_map(|frame| unpack(PEER, ME, frame).unwrap());
        assert_eq!(arrived.collect::<Vec<_>>(), messages);
        assert!(pack(&[]).unwrap().is_empty());
    }

    #[test]
    fn a_peer_cannot_send_in_the_name_of_another() {
        let other = NodeId::from_u128(9);
        let frame = pack(&[message(1, 1)]).unwrap().remove(0);
        assert_eq!(unpack(other, ME, &frame).unwrap()[0].from.node, other);
    }

    #[test]
    fn an_invalid_slot_or_an_unknown_format_is_refused() {
        let beyond = pack(&[message(SLOT_COUNT, 1)]).unwrap().remove(0);
        assert!(unpack(PEER, ME, &beyond).is_err());
        let mut frame = pack(&[message(1, 1)]).unwrap().remove(0);
        let mut header = frame.header.to_vec();
        header[1] += 1;
        frame.header = header.into();
        assert!(unpack(PEER, ME, &frame).is_err());
    }

    proptest! {
        #[test]
        fn damaged_frames_are_refused_or_decoded_without_panic(
            at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<bool>(),
        ) {
            let whole = pack(&[message(1, 30), message(2, 300)]).unwrap().remove(0);
            let mut payload = whole.payload.to_vec();
            let index = at.index(payload.len());
            if cut { payload.truncate(index) } else { payload[index] = byte }
            let damaged = PeerMessage { payload: payload.into(), ..whole };
            let read = unpack(PEER, ME, &damaged);
            prop_assert!(!(cut && read.is_ok()));
        }
    }
}
