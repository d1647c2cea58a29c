//! The encoding of Raft RPCs as message headers and payloads. Batches are sent as payload.
//!
//! A message names the member that it is for, so that a node that lost its disk never responds as its former self.

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::{Deserialize, Serialize};
use ultrakv_base::{DebugUnwrap as _, to_usize};
use ultrakv_cluster_transport::peer::{PeerMessage, Refused};
use ultrakv_wire::frame::{Kind, WireError};

use super::snapshot::Header;
use super::types::{Batch, Entry, LogId, Membership, RaftId, RaftTypes, Vote};

/// Maximum bytes of log entries per message, well below the frame limit. A message always holds at least one entry.
pub(super) const APPEND_BYTES_MAX: usize = 2 << 20;
/// Lower bound when a slow link shrinks messages: the bytes that 1.2 Mbit/s carries in one heartbeat interval.
pub(super) const APPEND_BYTES_MIN: usize = 8 << 10;
/// Maximum size of one piece of a snapshot file.
pub(super) const PIECE_BYTES_MAX: usize = 512 << 10;

/// Header of an append-entries request. A heartbeat has no entries.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AppendHead {
    pub(super) to: RaftId,
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
    entries: Vec<EntryHead>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EntryHead {
    log_id: LogId,
    what: EntryKind,
}

/// The kind of a log entry, and how many bytes of the payload belong to it.
#[derive(Debug, Serialize, Deserialize)]
enum EntryKind {
    Blank,
    Batch(u32),
    Members(u32),
}

/// The response to an append-entries request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    /// The member has all entries of the message.
    Success,
    /// The member lacks the entry before those of the message.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<RaftTypes>> for AppendResponse {
    fn from(result: AppendResult<RaftTypes>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Header of a vote request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteHead {
    pub(super) to: RaftId,
    #[serde(rename = "ask")]
    pub(super) request: Candidacy,
    /// Whether the sender only asks if it would get the vote, which changes nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_pre_vote: bool,
}

/// A candidate and the end of its log. Unlike openraft's request, it cannot claim a transfer of leadership.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Candidacy {
    pub(super) vote: Vote,
    pub(super) last_log_id: Option<LogId>,
}

/// Header of the first message of a snapshot stream. The file follows in pieces.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotHead {
    pub(super) to: RaftId,
    pub(super) vote: Vote,
    pub(super) meta: Header,
    pub(super) file_bytes: u64,
}

/// Header of one piece of a snapshot file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PieceHead {
    pub(super) at: u64,
}

/// An encoded append-entries message, which may hold only a prefix of the entries.
pub(super) struct Packed {
    pub(super) message: PeerMessage,
    /// The last entry included, or the one before the request if it has none.
    pub(super) last: Option<LogId>,
}

/// Encodes as many entries as fit in about `bytes_max` bytes, and always at least one.
pub(super) fn pack(
    to: RaftId,
    rpc: AppendEntriesRequest<RaftTypes>,
    bytes_max: usize,
) -> Result<Packed, WireError> {
    let mut payload = BytesMut::new();
    let mut entries = Vec::with_capacity(rpc.entries.len());
    let mut last = rpc.prev_log_id;
    for entry in rpc.entries {
        let bytes = match &entry.payload {
            EntryPayload::Blank => Bytes::new(),
            EntryPayload::Normal(batch) => batch.bytes().clone(),
            EntryPayload::Membership(members) => encode(members)?,
        };
        if !entries.is_empty() && payload.len() + bytes.len() > bytes_max {
            break;
        }
        let len = u32::try_from(bytes.len()).debug_unwrap_or(u32::MAX);
        let kind = match &entry.payload {
            EntryPayload::Blank => EntryKind::Blank,
            EntryPayload::Normal(_) => EntryKind::Batch(len),
            EntryPayload::Membership(_) => EntryKind::Members(len),
        };
        payload.extend_from_slice(&bytes);
        last = Some(entry.log_id);
        entries.push(EntryHead {
            log_id: entry.log_id,
            what: kind,
        });
    }
    let head = AppendHead {
        to,
        vote: rpc.vote,
        prev: rpc.prev_log_id,
        commit: rpc.leader_commit,
        entries,
    };
    Ok(Packed {
        message: PeerMessage::new(Kind::RaftAppend, &head, payload.freeze())?,
        last,
    })
}

/// Decodes an append-entries request. Batches are slices of the payload.
pub(super) fn unpack(
    head: AppendHead,
    mut payload: Bytes,
) -> Result<AppendEntriesRequest<RaftTypes>, WireError> {
    let mut take_payload = |len: u32| {
        let len = to_usize(len);
        (len <= payload.len())
            .then(|| payload.split_to(len))
            .ok_or_else(|| malformed("an item is cut off"))
    };
    let mut entries = Vec::with_capacity(head.entries.len());
    for EntryHead { log_id, what: kind } in head.entries {
        let payload = match kind {
            EntryKind::Blank => EntryPayload::Blank,
            EntryKind::Batch(len) => {
                let batch =
                    Batch::new(take_payload(len)?).map_err(|error| malformed(error.code()))?;
                EntryPayload::Normal(batch)
            }
            EntryKind::Members(len) => {
                let members: Membership = rmp_serde::from_slice(&take_payload(len)?)
                    .map_err(|_| malformed("members that cannot be read"))?;
                EntryPayload::Membership(members)
            }
        };
        entries.push(Entry { log_id, payload });
    }
    if !payload.is_empty() {
        return Err(malformed("bytes that no item owns"));
    }
    Ok(AppendEntriesRequest {
        vote: head.vote,
        prev_log_id: head.prev,
        entries,
        leader_commit: head.commit,
    })
}

fn encode(members: &Membership) -> Result<Bytes, WireError> {
    let bytes = rmp_serde::to_vec_named(members);
    let bytes = bytes.map_err(|error| malformed(&error.to_string()))?;
    Ok(bytes.into())
}

pub(super) fn malformed(reason: &str) -> WireError {
    WireError::Header {
        kind: Kind::RaftAppend,
        reason: reason.to_owned(),
    }
}

/// Encodes a response.
pub(super) fn encode_response(
    header: &impl Serialize,
    payload: Bytes,
) -> Result<PeerMessage, Refused> {
    PeerMessage::response(header, payload).map_err(|error| unreadable(&error))
}

/// Builds the refusal of a Raft request from an error code, a message and a hint.
pub(super) fn refuse(code: &str, message: &str, hint: &str) -> Refused {
    Refused {
        code: code.to_owned(),
        message: message.to_owned(),
        hint: hint.to_owned(),
    }
}

/// The refusal for a message that cannot be decoded.
pub(super) fn unreadable(error: &WireError) -> Refused {
    refuse(
        "raft_unreadable",
        &error.to_string(),
        "compare the versions of both nodes",
    )
}

#[cfg(test)]
mod tests;
