//! The requests with which a backup reads each member's entries and blocks, a restore drops its cached entries, and a member asks
//! which services the others use.
//!
//! They travel over the bulk transport as [`Kind::BlockRead`], with the request as the payload. Their header is not that of a block
//! read, so a node without backups refuses them.

use std::fmt::Display;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{Deadline, DomainTag};
use ultrakv_cache::{BlockAddress, BlockKey, Pin};
use ultrakv_cluster_protocol::replica::Key;
use ultrakv_cluster_transport::peer::{Caller as _, PeerMessage, Refused};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::Archives;
use super::archive::PinKind;
use super::{BackupError, REQUEST_TIMEOUT, RETRY_FOR};
use crate::block::domain_of;
use crate::entry::{CutId, CutStep, SlotCursor};
use crate::local::LocalNode;

const LIST_BLOCKS_MAX: u32 = 1_024;

/// The header of a message whose content is its payload.
#[derive(Serialize)]
struct Marker {
    backup: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Reads entries of these slots. The response's payload is a [`crate::entry::SlotPage`].
    Entries(Vec<SlotCursor>),
    /// Lists the blocks of a shard (or the disk, after the last shard) from a position. The response's payload is a [`Listing`].
    List(usize, u32),
    /// Reads blocks, each given by its key and run. The response's header is a [`Found`], and its payload the blocks' bytes.
    Read(DomainTag, Vec<([u8; 32], [u8; 32])>),
    /// Drops a domain's cached entries, also those of which the member has only a copy. The response has no content.
    DropCached(DomainTag),
    /// Takes a step of a cut. The response's payload is the slots that it adds.
    Cut(CutId, CutStep),
    /// As `Entries`, from a cut.
    CutEntries(CutId, Vec<SlotCursor>),
    /// Reads one entry of a cut, which is the response's payload.
    CutEntry(CutId, Key),
    /// Asks for the services that the member neither declares nor has data of. The response's payload is their names.
    UnusedServices,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) blocks: Vec<ListedBlock>,
    /// The shard and position at which the listing continues.
    pub(super) next: Option<(usize, u32)>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ListedBlock {
    pub(super) tag: DomainTag,
    pub(super) key: [u8; 32],
    pub(super) run: Option<[u8; 32]>,
    pub(super) parent: Option<[u8; 32]>,
    pub(super) depth: u16,
    pub(super) pin: PinKind,
    pub(super) bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Found {
    /// The encoded header and the TTL of each requested block that the member still holds.
    pub(super) blocks: Vec<Option<(Vec<u8>, Option<u64>)>>,
}

fn refused(error: impl Display) -> Refused {
    Refused {
        code: "backup_read".to_owned(),
        message: error.to_string(),
        hint: "repeat the request".to_owned(),
    }
}

fn pack(kind: Kind, content: &impl Serialize) -> Result<PeerMessage, Refused> {
    let payload = rmp_serde::to_vec(content).map_err(refused)?;
    PeerMessage::new(kind, &Marker { backup: true }, payload.into()).map_err(refused)
}

/// The error for a member that gave no usable response.
pub(super) fn failed(node: NodeId, error: impl Display) -> BackupError {
    BackupError::Unavailable(format!("member {node} could not be read: {error}"))
}

/// Serves a request of this node or another.
pub(crate) async fn serve(node: &LocalNode, request: &PeerMessage) -> Result<PeerMessage, Refused> {
    let deadline = node.clock.deadline(REQUEST_TIMEOUT);
    let request: Request = rmp_serde::from_slice(&request.payload).map_err(refused)?;
    match request {
        Request::Entries(slots) => respond(node.host.export(None, slots, deadline).await),
        Request::Cut(cut, step) => respond(node.host.step_cut(cut, step, deadline).await),
        Request::CutEntries(cut, slots) => {
            respond(node.host.export(Some(cut), slots, deadline).await)
        }
        Request::CutEntry(cut, key) => respond(node.host.read_in_cut(cut, key, deadline).await),
        Request::UnusedServices => respond(node.unused_services(deadline).await),
        Request::List(..) | Request::Read(..)
            if node.copies.is_catching_up(&node.consensus.view(), node.me) =>
        {
            Err(refused("it has yet to apply deletions that it has missed"))
        }
        Request::List(shard, from) => list(node, shard, from, deadline).await,
        Request::Read(tag, blocks) => read(node, tag, blocks, deadline).await,
        Request::DropCached(tag) => respond(node.host.drop_cached(tag, deadline).await.map(drop)),
    }
}

fn respond(result: Result<impl Serialize, impl Display>) -> Result<PeerMessage, Refused> {
    pack(Kind::Answer, &result.map_err(refused)?)
}

async fn list(
    node: &LocalNode,
    shard: usize,
    from: u32,
    deadline: Deadline,
) -> Result<PeerMessage, Refused> {
    let page = node
        .cache
        .list_blocks(shard, from, LIST_BLOCKS_MAX, deadline);
    let page = page.await.map_err(refused)?;
    let tags = node.domains.load().tags();
    let blocks = page.blocks.iter().filter_map(|listed| {
        Some(ListedBlock {
            tag: *tags.get(&listed.arena)?,
            key: *listed.key.as_bytes(),
            run: listed.run.map(|run| *run.as_bytes()),
            parent: listed.parent.map(|parent| *parent.as_bytes()),
            depth: listed.depth,
            pin: match node.cache.pin_of_copy(listed) {
                Pin::None => PinKind::None,
                Pin::Soft => PinKind::Soft,
                Pin::Hard => PinKind::Hard,
            },
            bytes: listed.payload_bytes,
        })
    });
    // The disk comes last, so a block that is demoted meanwhile is still listed.
    let next_part = node.cache.next_part(shard, true).map(|part| (part, 0));
    let listing = Listing {
        blocks: blocks.collect(),
        next: page.next.map(|from| (shard, from)).or(next_part),
    };
    pack(Kind::Answer, &listing)
}

async fn read(
    node: &LocalNode,
    tag: DomainTag,
    blocks: Vec<([u8; 32], [u8; 32])>,
    deadline: Deadline,
) -> Result<PeerMessage, Refused> {
    let addresses: Vec<BlockAddress> = blocks
        .into_iter()
        .map(|(key, run)| BlockAddress {
            key: BlockKey::from_bytes(key),
            run: BlockKey::from_bytes(run),
        })
        .collect();
    let arena = node.domains.load().arena(tag);
    let leased = match arena {
        Some(arena) => {
            let domain = domain_of(tag, arena);
            node.cache
                .peek(&domain, &addresses, deadline)
                .await
                .map_err(refused)?
        }
        None => vec![None; addresses.len()],
    };
    let headers = leased.iter().map(|block| {
        let block = block.as_ref()?;
        Some((block.header.encode().to_vec(), block.ttl_ms))
    });
    let found = Found {
        blocks: headers.collect(),
    };
    let payloads: Vec<Bytes> = leased
        .into_iter()
        .flatten()
        .map(|block| block.payload)
        .collect();
    let payload = match payloads.as_slice() {
        [one] => one.clone(),
        several => Bytes::from(several.concat()),
    };
    PeerMessage::response(&found, payload).map_err(refused)
}

impl LocalNode {
    /// Sends a request to a member, which may be this node.
    pub(crate) async fn ask_member(
        &self,
        node: NodeId,
        request: &Request,
        deadline: Deadline,
    ) -> Result<PeerMessage, BackupError> {
        let request = pack(Kind::BlockRead, request).map_err(|error| failed(node, error))?;
        match &self.transports {
            Some(transports) if node != self.me => {
                let call = transports.call(node, request, deadline);
                call.await.map_err(|error| failed(node, error))
            }
            _ => serve(self, &request)
                .await
                .map_err(|error| failed(node, error)),
        }
    }
}

impl Archives {
    /// As [`LocalNode::ask_member`], but repeats the request for a while if it fails.
    pub(super) async fn call_member(
        &self,
        node: NodeId,
        request: &Request,
    ) -> Result<PeerMessage, BackupError> {
        let until = self.local.clock.deadline(RETRY_FOR);
        loop {
            let response = self
                .local
                .ask_member(node, request, self.request_deadline())
                .await;
            if response.is_ok() || !self.may_retry(until).await {
                return response;
            }
        }
    }
}

/// Decodes the payload of a member's response.
pub(crate) fn unpack<T: DeserializeOwned>(
    node: NodeId,
    response: &PeerMessage,
) -> Result<T, BackupError> {
    rmp_serde::from_slice(&response.payload).map_err(|error| failed(node, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<Found>("backup.found", rmp_serde::to_vec_named);
        crate::golden::check::<Request>("backup", rmp_serde::to_vec);
        crate::golden::check::<crate::entry::SlotPage>("backup.entries", rmp_serde::to_vec);
        crate::golden::check::<Listing>("backup.listing", rmp_serde::to_vec);
        crate::golden::check_bytes("backup.head", &pack(Kind::Answer, &()).unwrap().header);
    }
}
