//! The server side of Raft RPCs.
//!
//! It accepts a message only if it is addressed to this member, and if the leader or candidate in it is the node that the
//! sender's certificate names.

use std::mem::DropGuard;
use std::path::PathBuf;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use ultrakv_base::errors;
use ultrakv_base::to_u64;
use ultrakv_cluster_transport::peer::{MessageStream, PeerError, PeerMessage, Refused};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::handle::Inner;
use super::rpc::{
    AppendHead, AppendResponse, PIECE_BYTES_MAX, PieceHead, SnapshotHead, VoteHead,
    encode_response, refuse, unpack, unreadable,
};
use super::snapshot::{Header, SnapshotFile};
use super::types::{RaftId, Snapshot, Vote};

fn stopped(error: &dyn std::fmt::Display) -> Refused {
    refuse(
        "raft_stopped",
        &format!("consensus stopped on this node: {error}"),
        "read that node's log and restart it",
    )
}

fn broken(error: &PeerError) -> Refused {
    refuse(
        "raft_snapshot_broken",
        &error.to_string(),
        errors::hint(error.code()),
    )
}

fn disk_error(error: &std::io::Error) -> Refused {
    refuse(
        "raft_snapshot_disk",
        &format!("the snapshot cannot be kept: {error}"),
        "check that node's disk for free space and errors",
    )
}

/// Deletes a temporary file. One that remains is removed at the next start.
fn remove(path: PathBuf) {
    let _ = std::fs::remove_file(path);
}

impl Inner {
    /// Checks that a message is addressed to this member and that its vote belongs to the sending node.
    fn admit(&self, to: RaftId, vote: &Vote, peer: NodeId) -> Result<(), Refused> {
        if to != self.id {
            self.record_foreign_peer(to, peer);
            return Err(refuse(
                "raft_other_member",
                &format!("the message is for {to}, this member is {}", self.id),
                "wait until the member whose disk was lost is removed",
            ));
        }
        if vote.leader_id().node_id.node != peer {
            return Err(refuse(
                "raft_other_node",
                "the certificate names another node than the message",
                "give every node its own certificate",
            ));
        }
        Ok(())
    }

    /// Records a peer from outside this cluster that addresses a former disk of this node.
    fn record_foreign_peer(&self, to: RaftId, peer: NodeId) {
        let view = self.published.view();
        // A node that has left may belong to the cluster that this one was recovered from.
        let is_member = view.members().get(peer).is_some();
        if to.node != self.id.node || view.cluster().is_none() || is_member {
            return;
        }
        let now_us = self.client_context.clock.boot_us();
        if self.foreign_peer.lock().replace((peer, now_us)).is_none() {
            tracing::error!(
                code = "second_cluster", %peer,
                "this node founded a second cluster, but another one lists it: join that one instead"
            );
        }
    }

    /// Handles a leader's append-entries request.
    pub(super) async fn append(
        &self,
        peer: NodeId,
        message: PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let head: AppendHead = message.header().map_err(|error| unreadable(&error))?;
        let to = head.to;
        let rpc = unpack(head, message.payload).map_err(|error| unreadable(&error))?;
        self.admit(to, &rpc.vote, peer)?;
        let done = self.raft.append_entries(rpc).await;
        let response = AppendResponse::from(done.map_err(|error| stopped(&error))?);
        if !matches!(response, AppendResponse::HigherVote(_)) {
            self.promise.renew();
        }
        encode_response(&response, Bytes::new())
    }

    /// Handles a candidate's request for a vote or a pre-vote. While this member's promise holds, the request never reaches openraft.
    pub(super) async fn vote(
        &self,
        peer: NodeId,
        message: &PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let head: VoteHead = message.header().map_err(|error| unreadable(&error))?;
        self.admit(head.to, &head.request.vote, peer)?;
        let _permit = self.promise.permit_vote().await.ok_or_else(|| {
            refuse(
                "raft_vote_bound",
                "this voter has promised its last leader not to vote yet",
                "run for election again later",
            )
        })?;
        let request = VoteRequest::new(head.request.vote, head.request.last_log_id);
        let done = if head.is_pre_vote {
            self.raft.pre_vote(request).await
        } else {
            self.raft.vote(request).await
        };
        encode_response(&done.map_err(|error| stopped(&error))?, Bytes::new())
    }

    /// Receives and installs a snapshot, and responds on its stream.
    pub(super) async fn receive_snapshot(
        &self,
        peer: NodeId,
        first: PeerMessage,
        mut stream: Box<dyn MessageStream>,
    ) {
        let installed = self.install(peer, &first, &mut *stream).await;
        let last = match installed {
            Ok(vote) => PeerMessage::response(&vote, Bytes::new()),
            Err(refused) => {
                tracing::warn!(code = "snapshot_rejected", %peer, %refused, "a received snapshot was rejected");
                PeerMessage::new(Kind::Refusal, &refused, Bytes::new())
            }
        };
        if let Ok(last) = last {
            // If the response is lost, the leader sends the snapshot again.
            let _ = stream.send(last).await;
        }
    }

    async fn install(
        &self,
        peer: NodeId,
        first: &PeerMessage,
        stream: &mut dyn MessageStream,
    ) -> Result<Vote, Refused> {
        let head: SnapshotHead = first.header().map_err(|error| unreadable(&error))?;
        self.admit(head.to, &head.vote, peer)?;
        let own_vote = self.raft.metrics().borrow_watched().vote;
        // The sender is a former leader.
        if head.vote < own_vote {
            return Ok(own_vote);
        }
        let _permit = self.receiving.try_acquire().map_err(|_| {
            refuse(
                "raft_snapshot_busy",
                "another snapshot is being received",
                "send it again later",
            )
        })?;
        let file = self.temp_files.next();
        let temp_file = DropGuard::new(file.path().to_owned(), remove);
        receive(&file, head.file_bytes, stream).await?;
        let checked = file.clone();
        let header = head.meta.clone();
        tokio::task::spawn_blocking(move || check(&checked, &header))
            .await
            .map_err(|error| stopped(&error))??;
        // Keep the file even if this call is cancelled, since the state machine may still read it.
        let path = DropGuard::dismiss(temp_file);
        let snapshot = Snapshot {
            meta: head.meta.into_meta(),
            snapshot: file,
        };
        let done = self.raft.install_full_snapshot(head.vote, snapshot).await;
        let done = done.map_err(|error| stopped(&error))?;
        // The state machine has renamed the file, unless openraft ignored the snapshot.
        remove(path);
        // The leader takes the response for an acknowledgement, as it does that of a heartbeat.
        self.promise.renew();
        Ok(done.vote)
    }
}

/// Writes incoming pieces to a file. Receiving no faster than the disk writes applies backpressure to the sender.
async fn receive(
    file: &SnapshotFile,
    bytes: u64,
    stream: &mut dyn MessageStream,
) -> Result<(), Refused> {
    let mut out = File::create(file.path())
        .await
        .map_err(|error| disk_error(&error))?;
    let mut at = 0_u64;
    while at < bytes {
        let piece = stream.receive().await.map_err(|error| broken(&error))?;
        let piece = piece.ok_or_else(|| bad_piece(at))?;
        let head: PieceHead = piece.header().map_err(|error| unreadable(&error))?;
        let len = piece.payload.len();
        if head.at != at || len == 0 || len > PIECE_BYTES_MAX {
            return Err(bad_piece(at));
        }
        at = at.saturating_add(to_u64(len));
        if at > bytes {
            return Err(bad_piece(bytes));
        }
        out.write_all(&piece.payload)
            .await
            .map_err(|error| disk_error(&error))?;
    }
    out.flush().await.map_err(|error| disk_error(&error))
}

fn bad_piece(at: u64) -> Refused {
    refuse(
        "raft_snapshot_damaged",
        &format!("the snapshot's pieces do not fit together at byte {at}"),
        "send it again",
    )
}

fn damaged(error: &std::io::Error) -> Refused {
    refuse("raft_snapshot_damaged", &error.to_string(), "send it again")
}

/// Verifies the whole file, because a corrupt one would make the state machine stop the node. Also flushes it, because the log
/// is purged behind it once it is installed.
fn check(file: &SnapshotFile, header: &Header) -> Result<(), Refused> {
    if file.verify().map_err(|error| damaged(&error))? != *header {
        return Err(bad_piece(0));
    }
    file.sync().map_err(|error| disk_error(&error))
}
