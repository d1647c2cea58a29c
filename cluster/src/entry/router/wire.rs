//! The wire format of an entry request to a slot's owner, and of its response.
//!
//! # Shape
//! Kind `Entry`; header `{slot, wait_ms, disk, or_all}`; payload: the [`Request`] as MessagePack. The response has kind `Answer`; header
//! `{slot}`; payload: the [`SlotResponse`] as MessagePack.
//!
//! A group has the header `{group, wait_ms, disk, or_all}` in both directions. The payload of a group of requests is a list of `(slot, request)`,
//! and that of its response a list of responses, as MessagePack with fields by position.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ultrakv_cache::{SLOT_COUNT, entry_slot};
use ultrakv_cluster_protocol::replica::{Key, Request, SlotResponse};
use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::frame::{Kind, WireError};

use crate::entry::EntryAck;
use crate::entry::host::packed;

/// The limit on how long a request waits for its response, whatever the sender specifies: one minute.
const WAIT_MS_MAX: u64 = 60_000;

#[derive(Serialize, Deserialize)]
struct RequestHead {
    slot: u16,
    /// The sender's timeout, from when it sent the request.
    wait_ms: u64,
    /// Whether the write must be on disk before it is acknowledged (`ack=disk`). Sent only once every member understands it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    disk: bool,
    /// Whether replication is enough while a disk does not work. An owner of 0.3.0 ignores it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    or_all: bool,
}

#[derive(Serialize, Deserialize)]
struct ResponseHead {
    slot: u16,
}

/// What a group consists of.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Group {
    Requests,
    Commands,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct GroupHead {
    pub(super) group: Group,
    pub(super) wait_ms: u64,
    disk: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    or_all: bool,
}

impl GroupHead {
    pub(super) const fn ack(&self) -> EntryAck {
        ack_of(self.disk, self.or_all)
    }
}

const fn ack_of(disk: bool, or_all: bool) -> EntryAck {
    match (disk, or_all) {
        (false, _) => EntryAck::All,
        (true, false) => EntryAck::Disk,
        (true, true) => EntryAck::DiskIfWorking,
    }
}

pub(super) fn encode_group(
    group: Group,
    wait_ms: u64,
    ack: EntryAck,
    payload: Bytes,
) -> Result<PeerMessage, WireError> {
    PeerMessage::new(
        Kind::Entry,
        &GroupHead {
            group,
            wait_ms,
            disk: ack != EntryAck::All,
            or_all: ack == EntryAck::DiskIfWorking,
        },
        payload,
    )
}

pub(super) fn pack_list<T: Serialize>(items: &[T]) -> Result<Bytes, WireError> {
    let bytes = rmp_serde::to_vec(items).map(Bytes::from);
    bytes.map_err(|error| malformed(Kind::Entry, error.to_string()))
}

pub(super) fn unpack_list<T: DeserializeOwned>(payload: &[u8]) -> Result<Vec<T>, WireError> {
    rmp_serde::from_slice(payload).map_err(|error| malformed(Kind::Entry, error.to_string()))
}

/// Replicas on different nodes must never disagree about a key's slot.
pub(super) fn check_slot(slot: u16, request: &Request) -> Result<(), WireError> {
    let is_elsewhere = |key: &Key| entry_slot(&key.name) != slot;
    let steps = request.op.steps(&request.key).unwrap_or_default();
    let has_stray_step = steps.iter().any(|step| is_elsewhere(&step.key));
    if slot >= SLOT_COUNT || is_elsewhere(&request.key) || has_stray_step {
        return Err(malformed(
            Kind::Entry,
            format!("slot {slot} is not the key's"),
        ));
    }
    Ok(())
}

fn malformed(kind: Kind, reason: String) -> WireError {
    WireError::Header { kind, reason }
}

pub(super) fn encode_request(
    slot: u16,
    wait_ms: u64,
    request: &Request,
    ack: EntryAck,
) -> Result<PeerMessage, WireError> {
    PeerMessage::new(
        Kind::Entry,
        &RequestHead {
            slot,
            wait_ms,
            disk: ack != EntryAck::All,
            or_all: ack == EntryAck::DiskIfWorking,
        },
        packed(request)?,
    )
}

/// Decodes a request into its slot, its timeout in milliseconds, and the request with its acknowledgement mode.
pub(super) fn decode_request(
    message: &PeerMessage,
) -> Result<(u16, u64, (Request, EntryAck)), WireError> {
    let RequestHead {
        slot,
        wait_ms,
        disk,
        or_all,
    } = message.header()?;
    let request: Request = rmp_serde::from_slice(&message.payload)
        .map_err(|error| malformed(Kind::Entry, error.to_string()))?;
    check_slot(slot, &request)?;
    let ack = ack_of(disk, or_all);
    Ok((slot, wait_ms.min(WAIT_MS_MAX), (request, ack)))
}

pub(super) fn encode_response(
    slot: u16,
    response: &SlotResponse,
) -> Result<PeerMessage, WireError> {
    PeerMessage::response(&ResponseHead { slot }, packed(response)?)
}

pub(super) fn decode_response(slot: u16, message: &PeerMessage) -> Result<SlotResponse, WireError> {
    let head: ResponseHead = message.header()?;
    if head.slot != slot {
        return Err(malformed(Kind::Answer, format!("about slot {}", head.slot)));
    }
    rmp_serde::from_slice(&message.payload)
        .map_err(|error| malformed(Kind::Answer, error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use ultrakv_cache::EntryClass;
    use ultrakv_cluster_protocol::Epoch;
    use ultrakv_cluster_protocol::replica::{Found, OnlyIf, Op, Refusal, Step, Version};

    use super::*;

    fn request(name: &[u8]) -> Request {
        Request {
            ticket: 0,
            epoch: Epoch(u64::MAX),
            key: Key {
                domain: [255; 32],
                name: Arc::from(name),
            },
            op: Op::Put {
                value: vec![128; 300].into(),
                class: EntryClass::Cached,
                ttl_ms: Some(7),
                only_if: OnlyIf::Version(9),
            },
        }
    }

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<RequestHead>("entry.head", rmp_serde::to_vec_named);
        crate::golden::check::<Request>("entry", rmp_serde::to_vec_named);
        crate::golden::check::<ResponseHead>("entry.response.head", rmp_serde::to_vec_named);
        crate::golden::check::<SlotResponse>("entry.response", rmp_serde::to_vec_named);
        crate::golden::check::<GroupHead>("entry.group.head", rmp_serde::to_vec_named);
        crate::golden::check::<Vec<(u16, Request)>>("entry.group", rmp_serde::to_vec);
        crate::golden::check::<Vec<SlotResponse>>("entry.group.response", rmp_serde::to_vec);
        crate::golden::check::<Vec<Step>>("entry.commit", rmp_serde::to_vec);
    }

    #[test]
    fn requests_and_responses_round_trip() {
        let slot = entry_slot(b"key");
        let sent = encode_request(slot, 99, &request(b"key"), EntryAck::Disk).unwrap();
        assert!(sent.payload.len() < 600, "{} bytes", sent.payload.len());
        assert_eq!(
            decode_request(&sent),
            Ok((slot, 99, (request(b"key"), EntryAck::Disk)))
        );
        let forever = encode_request(slot, u64::MAX, &request(b"key"), EntryAck::All).unwrap();
        assert_eq!(decode_request(&forever).unwrap().1, WAIT_MS_MAX);
        let responses = [
            SlotResponse::Found(None),
            SlotResponse::Found(Some(Found {
                value: vec![1, 200].into(),
                version: Version(1 << 50),
                class: EntryClass::Kept,
                ttl_ms: None,
            })),
            SlotResponse::Refused(Refusal::Purged),
            SlotResponse::Unknown,
        ];
        for response in responses {
            let sent = encode_response(slot, &response).unwrap();
            assert_eq!(decode_response(slot, &sent), Ok(response));
            assert!(decode_response(slot + 1, &sent).is_err());
        }
    }

    #[test]
    fn request_for_a_key_of_another_slot_is_refused() {
        let slot = entry_slot(b"key");
        for wrong in [slot ^ 1, SLOT_COUNT, u16::MAX] {
            assert!(
                decode_request(&encode_request(wrong, 1, &request(b"key"), EntryAck::All).unwrap())
                    .is_err()
            );
        }
    }

    #[test]
    fn a_commit_with_a_step_in_another_slot_is_refused() {
        for (name, is_taken) in [("{key}2", true), ("other", false)] {
            let steps = ["key", name].map(|name| Step {
                key: request(name.as_bytes()).key,
                only_if: OnlyIf::Absent,
                change: None,
            });
            let commit = Request {
                key: steps[0].key.group(),
                op: Op::commit(&steps),
                ..request(b"key")
            };
            let sent = encode_request(entry_slot(b"key"), 1, &commit, EntryAck::All).unwrap();
            assert_eq!(decode_request(&sent).is_ok(), is_taken);
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic_the_decoders(header in prop::collection::vec(any::<u8>(), 0..40), payload in prop::collection::vec(any::<u8>(), 0..60)) {
            let message = PeerMessage { kind: Kind::Entry, header: Bytes::from(header), payload: Bytes::from(payload) };
            let _ = decode_request(&message);
            let _ = decode_response(1, &message);
        }
    }
}
