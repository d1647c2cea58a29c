//! The client side of Raft RPCs. Creating a client opens no connection.
//!
//! It limits each message's duration and size, sends a snapshot on one stream, and sends nothing while this member has to be
//! silent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt as _;
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2, StorageError};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use ultrakv_actors::Clock;
use ultrakv_base::to_u64;
use ultrakv_cluster_transport::peer::{Callers, MessageStream, PeerError, PeerMessage, Refused};
use ultrakv_wire::frame::Kind;

use super::delays::Delays;
use super::rpc::{
    APPEND_BYTES_MAX, APPEND_BYTES_MIN, AppendResponse, Candidacy, PIECE_BYTES_MAX, PieceHead,
    SnapshotHead, VoteHead, malformed, pack,
};
use super::snapshot::SnapshotFile;
use super::types::{Addresses, RaftId, RaftTypes, Snapshot, Vote};

/// Timeout for a peer to accept a stream.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(5);

type RpcError = RPCError<RaftTypes>;
type SnapshotFailure = StreamingError<RaftTypes>;

/// State shared by the Raft clients of all other members.
pub(super) struct ClientContext {
    pub(super) me: RaftId,
    pub(super) callers: Callers,
    pub(super) clock: Clock,
    pub(super) heartbeat: Duration,
    /// While set, this member sends nothing as leader, so that the members it can still reach may elect another.
    pub(super) is_muted: AtomicBool,
    pub(super) delays: Delays,
    /// The members that do not vote, in order. A change arrives here a moment later.
    pub(super) learners: Mutex<Vec<RaftId>>,
}

/// Creates the RPC clients for other members.
pub(super) struct Network(pub(super) Arc<ClientContext>);

/// The Raft RPC client for one member.
pub(super) struct RaftClient {
    target: RaftId,
    context: Arc<ClientContext>,
    /// Message size limit in bytes: halved after a timeout, doubled after a success.
    bytes_max: usize,
    /// In a client that sends only heartbeats, when a learner's next one is due.
    heartbeat_due: Option<Instant>,
}

impl RaftNetworkFactory<RaftTypes> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: RaftId, _node: &Addresses) -> RaftClient {
        RaftClient {
            target,
            context: Arc::clone(&self.0),
            bytes_max: APPEND_BYTES_MAX,
            heartbeat_due: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, node: &Addresses) -> RaftClient {
        RaftClient {
            heartbeat_due: Some(Instant::now()),
            ..self.new_client(target, node).await
        }
    }
}

fn unreachable(error: impl std::error::Error + 'static) -> Unreachable<RaftTypes> {
    Unreachable::new(&error)
}

fn unreadable_file(error: io::Error) -> SnapshotFailure {
    StorageError::read_snapshot(None, RaftTypes::err_from_error(&error)).into()
}

impl RaftClient {
    /// Sends a request, and decodes the header of its response. The deadline is nine tenths of openraft's timeout and a quarter of
    /// the slack, since the member gets no further heartbeat while one is in flight.
    async fn call<R: DeserializeOwned>(
        &self,
        action: RPCTypes,
        message: PeerMessage,
        option: &RPCOption,
    ) -> Result<R, RpcError> {
        let ClientContext {
            callers,
            clock,
            delays,
            ..
        } = &*self.context;
        let peer = self.target.node;
        let timeout = option.hard_ttl() * 9 / 10 + delays.slack_for(peer) / 4;
        let sent_us = clock.boot_us();
        let response = match callers.call(peer, message, clock.deadline(timeout)).await {
            Ok(response) => response,
            Err(PeerError::Deadline { .. }) => return Err(self.timed_out(action, timeout).into()),
            // All other errors are immediate and must not be retried without a backoff.
            Err(error) => return Err(unreachable(error).into()),
        };
        delays.record(peer, delays.since(sent_us));
        Ok(response.header().map_err(unreachable)?)
    }

    fn check_not_muted(&self) -> Result<(), Unreachable<RaftTypes>> {
        if self.context.is_muted.load(Ordering::SeqCst) {
            return Err(Unreachable::from_string("this leader has lost its quorum"));
        }
        Ok(())
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<RaftTypes> {
        Timeout {
            action,
            id: self.context.me,
            target: self.target,
            timeout,
        }
    }

    /// Limits a learner to one heartbeat in each interval. openraft sends one to every member whenever leadership is confirmed,
    /// which each member's tenure needs, so the messages would grow with the square of the cluster's size.
    async fn pace_heartbeat(&mut self) {
        let Some(due) = &mut self.heartbeat_due else {
            return;
        };
        let found = self.context.learners.lock().binary_search(&self.target);
        if found.is_ok() {
            tokio::time::sleep_until(*due).await;
            *due = Instant::now() + self.context.heartbeat;
        }
    }

    async fn request_vote(
        &self,
        action: RPCTypes,
        rpc: VoteRequest<RaftTypes>,
        option: &RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RpcError> {
        let head = VoteHead {
            to: self.target,
            request: Candidacy {
                vote: rpc.vote,
                last_log_id: rpc.last_log_id,
            },
            is_pre_vote: action == RPCTypes::PreVote,
        };
        let message = PeerMessage::new(Kind::RaftVote, &head, Bytes::new());
        self.call(action, message.map_err(unreachable)?, option)
            .await
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: SnapshotFile,
    ) -> Result<SnapshotResponse<RaftTypes>, SnapshotFailure> {
        let mut file = File::open(snapshot.path()).await.map_err(unreadable_file)?;
        let metadata = file.metadata().await.map_err(unreadable_file)?;
        // If a newer file has replaced it meanwhile, the member refuses the mismatch, and the snapshot is sent again.
        let read = spawn_blocking(move || snapshot.read()).await;
        let (header, _) = read.map_err(unreachable)?.map_err(unreadable_file)?;
        let head = SnapshotHead {
            to: self.target,
            vote,
            meta: header,
            file_bytes: metadata.len(),
        };
        let mut stream = self.open(&head).await?;
        let mut at = 0;
        while at < head.file_bytes {
            let piece = read_piece(&mut file).await.map_err(unreadable_file)?;
            let len = to_u64(piece.len());
            if len == 0 {
                return Err(unreadable_file(io::ErrorKind::UnexpectedEof.into()));
            }
            let message = PeerMessage::new(Kind::RaftSnapshot, &PieceHead { at }, piece);
            let sent = stream.send(message.map_err(unreachable)?).await;
            sent.map_err(unreachable)?;
            at = at.saturating_add(len);
        }
        Ok(self.await_install(&mut *stream).await?)
    }

    async fn open(
        &self,
        head: &SnapshotHead,
    ) -> Result<Box<dyn MessageStream>, Unreachable<RaftTypes>> {
        let first = PeerMessage::new(Kind::RaftSnapshot, head, Bytes::new());
        let first = first.map_err(unreachable)?;
        let deadline = self.context.clock.deadline(STREAM_OPEN_TIMEOUT);
        let opened = self.context.callers.open(self.target.node, first, deadline);
        opened.await.map_err(unreachable)
    }

    async fn await_install(
        &self,
        stream: &mut dyn MessageStream,
    ) -> Result<SnapshotResponse<RaftTypes>, Unreachable<RaftTypes>> {
        let response = stream.receive().await.map_err(unreachable)?;
        let response = response
            .ok_or_else(|| Unreachable::from_string("the stream ended without a response"))?;
        if response.kind == Kind::Refusal {
            let refused: Refused = response.header().map_err(unreachable)?;
            return Err(unreachable(refused));
        }
        let vote = response.header().map_err(unreachable)?;
        Ok(SnapshotResponse::new(vote))
    }
}

async fn read_piece(file: &mut File) -> io::Result<Bytes> {
    let mut piece = BytesMut::with_capacity(PIECE_BYTES_MAX);
    while piece.len() < PIECE_BYTES_MAX {
        let remaining = PIECE_BYTES_MAX - piece.len();
        let remaining = u64::try_from(remaining).unwrap_or(u64::MAX);
        if (&mut *file).take(remaining).read_buf(&mut piece).await? == 0 {
            break;
        }
    }
    Ok(piece.freeze())
}

/// It has no transfer of leadership, which would break the members' promises not to vote.
impl RaftNetworkV2<RaftTypes> for RaftClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RpcError> {
        self.pace_heartbeat().await;
        self.check_not_muted()?;
        let previous = rpc.prev_log_id;
        let packed = pack(self.target, rpc, self.bytes_max).map_err(unreachable)?;
        let response = self.call(RPCTypes::AppendEntries, packed.message, &option);
        let response = response.await;
        match response {
            Ok(_) => self.bytes_max = (self.bytes_max * 2).min(APPEND_BYTES_MAX),
            Err(RPCError::Timeout(_)) => {
                self.bytes_max = (self.bytes_max / 2).max(APPEND_BYTES_MIN)
            }
            Err(_) => {}
        }
        match (response?, previous) {
            (AppendResponse::Success, _) => Ok(Ok(packed.last)),
            (AppendResponse::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendResponse::Conflict, Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (AppendResponse::Conflict, None) => {
                Err(unreachable(malformed("a conflict before the first entry")).into())
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RpcError> {
        self.request_vote(RPCTypes::Vote, rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RpcError> {
        self.request_vote(RPCTypes::PreVote, rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, SnapshotFailure> {
        self.check_not_muted()?;
        let timeout = option.hard_ttl();
        let sending = tokio::time::timeout(timeout, self.send_snapshot(vote, snapshot.snapshot));
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = sending => sent.map_err(|_| self.timed_out(RPCTypes::InstallSnapshot, timeout))?,
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.context.heartbeat)))
    }
}
