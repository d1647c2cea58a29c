//! The server side of Raft RPCs.
//!
//! It accepts a message only if it is addressed to this member, and if the leader or candidate in it is the node that the
//! sender's certificate names.

use std::cmp::Ordering;
use std::mem::DropGuard;
use std::path::PathBuf;
use std::sync::atomic;

use bytes::Bytes;
use openraft::Snapshot;
use openraft::raft::AppendEntriesResponse;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;
use ultrakv_base::errors;
use ultrakv_base::to_u64;
use ultrakv_cluster_transport::peer::{MessageStream, PeerError, PeerMessage, Refused};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::handle::Inner;
use super::rpc::{
    AppendHead, PIECE_BYTES_MAX, PieceHead, SnapshotHead, VoteHead, encode_response, is_vote_of,
    refuse, unpack, unreadable,
};
use super::snapshot::SnapshotFile;
use super::types::{RaftId, Vote};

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
        if !is_vote_of(vote, peer) {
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
        let done = done.map_err(|error| stopped(&error))?;
        if !matches!(done, AppendEntriesResponse::HigherVote(_)) {
            self.leader_heard_us.store(
                self.client_context.clock.boot_us(),
                atomic::Ordering::SeqCst,
            );
        }
        encode_response(&done, Bytes::new())
    }

    /// Handles a candidate's vote request. While this member may not vote for it, the request is refused without reaching openraft.
    pub(super) async fn vote(
        &self,
        peer: NodeId,
        message: &PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let head: VoteHead = message.header().map_err(|error| unreadable(&error))?;
        self.admit(head.to, &head.request.vote, peer)?;
        let candidate = head.request.vote.leader_id().node_id;
        // Held until openraft has decided, so that the next round sees every vote cast.
        let mut votes = self.votes.lock().await;
        if self.raft.server_metrics().borrow().vote.is_committed() {
            votes.on_leader_established();
        }
        if !votes.may_grant(candidate, self.client_context.clock.boot_us()) {
            return Err(refuse(
                "raft_vote_bound",
                "this voter keeps to a leader that it knows, or gave the candidate its vote in vain",
                "stand again later",
            ));
        }
        let done = self.raft.vote(head.request).await;
        let done = done.map_err(|error| stopped(&error))?;
        if done.vote_granted {
            votes.record_grant(candidate, self.client_context.clock.boot_us());
        }
        drop(votes);
        encode_response(&done, Bytes::new())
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
        let own_vote = self.raft.metrics().borrow().vote;
        // Votes are only partially ordered. A sender whose vote is not at least ours is not our leader.
        if !matches!(
            head.vote.partial_cmp(&own_vote),
            Some(Ordering::Equal | Ordering::Greater)
        ) {
            return Ok(own_vote);
        }
        let _permit = self.receiving.try_acquire().map_err(|_| {
            refuse(
                "raft_snapshot_busy",
                "another snapshot is being received",
                "send it again later",
            )
        })?;
        let file = self.raft.begin_receiving_snapshot().await;
        let file = file.map_err(|error| stopped(&error))?;
        let temp_file = DropGuard::new(file.path().to_owned(), remove);
        receive(&file, head.file_bytes, stream).await?;
        let checked = SnapshotFile::clone(&file);
        let meta = head.meta.clone();
        tokio::task::spawn_blocking(move || check(&checked, &meta))
            .await
            .map_err(|error| stopped(&error))??;
        // Keep the file whatever happens now: the log may be purged behind it.
        let path = DropGuard::dismiss(temp_file);
        let snapshot = Snapshot {
            meta: head.meta,
            snapshot: file,
        };
        let done = self.raft.install_full_snapshot(head.vote, snapshot).await;
        let done = done.map_err(|error| stopped(&error))?;
        // The state machine has renamed the file, unless openraft ignored the snapshot.
        remove(path);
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

/// Verifies the whole file, because a corrupt one would make the state machine stop the node. Also flushes it, because openraft
/// purges the log without waiting for the state machine.
fn check(file: &SnapshotFile, meta: &super::types::SnapshotMeta) -> Result<(), Refused> {
    if file.verify().map_err(|error| damaged(&error))? != *meta {
        return Err(bad_piece(0));
    }
    file.sync().map_err(|error| disk_error(&error))
}
