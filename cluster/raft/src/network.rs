//! The client side of Raft RPCs. Creating a client opens no connection.
//!
//! It limits each message's duration and size, sends a snapshot on one stream, and sends nothing while this member has to be
//! silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::error::{
    Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetwork, RaftNetworkFactory, Snapshot, StorageIOError};
use parking_lot::Mutex;
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;
use ultrakv_actors::Clock;
use ultrakv_base::to_u64;
use ultrakv_cluster_transport::peer::{Callers, MessageStream, PeerError, PeerMessage, Refused};
use ultrakv_wire::frame::{Kind, WireError};

use super::delays::Delays;
use super::rpc::{
    APPEND_BYTES_MAX, APPEND_BYTES_MIN, PIECE_BYTES_MAX, PieceHead, SnapshotHead, VoteHead, pack,
};
use super::runtime::AdaptiveTypes;
use super::types::{Addresses, RaftId, Vote};

/// Timeout for a peer to accept a stream.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(5);

type RpcError = RPCError<RaftId, Addresses, RaftError<RaftId>>;
type SnapshotFailure = StreamingError<AdaptiveTypes, Fatal<RaftId>>;

/// When each member last responded to this node as its leader.
#[derive(Debug, Default)]
pub(super) struct LastResponses(Mutex<BTreeMap<RaftId, u64>>);

impl LastResponses {
    fn record(&self, member: RaftId, now_us: u64) {
        self.0.lock().insert(member, now_us);
    }

    pub(super) fn of(&self, member: &RaftId) -> Option<u64> {
        self.0.lock().get(member).copied()
    }

    pub(super) fn retain(&self, is_member: impl Fn(&RaftId) -> bool) {
        self.0.lock().retain(|member, _| is_member(member));
    }
}

/// State shared by the Raft clients of all other members.
pub(super) struct ClientContext {
    pub(super) me: RaftId,
    pub(super) callers: Callers,
    pub(super) clock: Clock,
    pub(super) heartbeat: Duration,
    /// While set, this member sends nothing as leader, so that the members it can still reach may elect another.
    pub(super) is_muted: AtomicBool,
    pub(super) last_responses: LastResponses,
    pub(super) delays: Delays,
    /// Each snapshot that is being sent holds a clone.
    pub(super) snapshot_token: Arc<()>,
}

impl ClientContext {
    pub(super) fn is_sending_snapshot(&self) -> bool {
        Arc::strong_count(&self.snapshot_token) > 1
    }
}

/// Creates the RPC clients for other members.
pub(super) struct Network(pub(super) Arc<ClientContext>);

/// The Raft RPC client for one member.
pub(super) struct RaftClient {
    target: RaftId,
    context: Arc<ClientContext>,
    /// Message size limit in bytes: halved after a timeout, doubled after a success.
    bytes_max: usize,
}

impl RaftNetworkFactory<AdaptiveTypes> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: RaftId, _node: &Addresses) -> RaftClient {
        RaftClient {
            target,
            context: Arc::clone(&self.0),
            bytes_max: APPEND_BYTES_MAX,
        }
    }
}

/// Error for a message that was not sent because this leader is muted.
#[derive(Debug, thiserror::Error)]
#[error("this leader lost its quorum and stopped sending, so that another leader can be elected")]
struct Muted;

fn wire_error(error: &WireError) -> RpcError {
    Unreachable::new(error).into()
}

impl RaftClient {
    /// Sends a request with a deadline of nine tenths of openraft's timeout. It gets only a quarter of the slack, because
    /// openraft sends no heartbeats while a change of members waits for the running requests.
    async fn call(
        &self,
        message: PeerMessage,
        option: &RPCOption,
    ) -> Result<PeerMessage, PeerError> {
        let context = &self.context;
        let slack = context.delays.slack_for(self.target.node);
        let deadline = context
            .clock
            .deadline(option.hard_ttl() * 9 / 10 + slack / 4);
        let sent_us = context.clock.boot_us();
        let response = context
            .callers
            .call(self.target.node, message, deadline)
            .await?;
        context
            .delays
            .record(self.target.node, context.delays.since(sent_us));
        context
            .last_responses
            .record(self.target, context.clock.boot_us());
        Ok(response)
    }

    fn failed(&self, error: &PeerError, action: RPCTypes, option: &RPCOption) -> RpcError {
        match error {
            PeerError::Deadline { .. } => RPCError::Timeout(Timeout {
                action,
                id: self.context.me,
                target: self.target,
                timeout: option.hard_ttl(),
            }),
            // All other errors are immediate and must not be retried without a backoff.
            _ => RPCError::Unreachable(Unreachable::new(error)),
        }
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot<AdaptiveTypes>,
    ) -> Result<SnapshotResponse<RaftId>, SnapshotFailure> {
        let unreadable = |error: &std::io::Error| {
            SnapshotFailure::from(openraft::StorageError::from(StorageIOError::read_snapshot(
                None, error,
            )))
        };
        let file = File::open(snapshot.snapshot.path()).await;
        let mut file = file.map_err(|error| unreadable(&error))?;
        let metadata = file.metadata().await.map_err(|error| unreadable(&error))?;
        let head = SnapshotHead {
            to: self.target,
            vote,
            meta: snapshot.meta,
            file_bytes: metadata.len(),
        };
        let mut stream = self.open(&head).await?;
        let _sending = Arc::clone(&self.context.snapshot_token);
        let mut at = 0;
        while at < head.file_bytes {
            let piece = read_piece(&mut file).await;
            let piece = piece.map_err(|error| unreadable(&error))?;
            let len = to_u64(piece.len());
            if len == 0 {
                return Err(unreadable(&std::io::ErrorKind::UnexpectedEof.into()));
            }
            let message = PeerMessage::new(Kind::RaftSnapshot, &PieceHead { at }, piece);
            let message = message.map_err(|error| Unreachable::new(&error))?;
            let sent = stream.send(message).await;
            sent.map_err(|error| Unreachable::new(&error))?;
            at = at.saturating_add(len);
        }
        self.await_install(&mut *stream).await
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn open(&self, head: &SnapshotHead) -> Result<Box<dyn MessageStream>, SnapshotFailure> {
        let first = PeerMessage::new(Kind::RaftSnapshot, head, Bytes::new());
        let first = first.map_err(|error| Unreachable::new(&error))?;
        let deadline = self.context.clock.deadline(STREAM_OPEN_TIMEOUT);
        let opened = self.context.callers.open(self.target.node, first, deadline);
        Ok(opened.await.map_err(|error| Unreachable::new(&error))?)
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn await_install(
        &self,
        stream: &mut dyn MessageStream,
    ) -> Result<SnapshotResponse<RaftId>, SnapshotFailure> {
        let peer = self.target.node;
        let response = stream.receive().await;
        let response = response.and_then(|response| {
            response.ok_or_else(|| PeerError::Lost {
                peer,
                reason: "the stream ended without a response".to_owned(),
            })
        });
        let response = response.map_err(|error| Unreachable::new(&error))?;
        if response.kind == Kind::Refusal {
            let refused: Refused = response
                .header()
                .map_err(|error| Unreachable::new(&error))?;
            return Err(Unreachable::new(&refused).into());
        }
        self.context
            .last_responses
            .record(self.target, self.context.clock.boot_us());
        let vote = response
            .header()
            .map_err(|error| Unreachable::new(&error))?;
        Ok(SnapshotResponse::new(vote))
    }
}

async fn read_piece(file: &mut File) -> std::io::Result<Bytes> {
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

impl RaftNetwork<AdaptiveTypes> for RaftClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<AdaptiveTypes>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftId>, RpcError> {
        if self.context.is_muted.load(Ordering::SeqCst) {
            return Err(Unreachable::new(&Muted).into());
        }
        let packed = pack(self.target, rpc, self.bytes_max).map_err(|error| wire_error(&error))?;
        match self.call(packed.message, &option).await {
            Ok(response) => {
                self.bytes_max = (self.bytes_max * 2).min(APPEND_BYTES_MAX);
                let response = response.header().map_err(|error| wire_error(&error))?;
                Ok(match (response, packed.cut_at) {
                    (AppendEntriesResponse::Success, Some(at)) => {
                        AppendEntriesResponse::PartialSuccess(Some(at))
                    }
                    (response, _) => response,
                })
            }
            Err(error) => {
                if matches!(error, PeerError::Deadline { .. }) {
                    self.bytes_max = (self.bytes_max / 2).max(APPEND_BYTES_MIN);
                }
                Err(self.failed(&error, RPCTypes::AppendEntries, &option))
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RpcError> {
        let head = VoteHead {
            to: self.target,
            request: rpc,
        };
        let message = PeerMessage::new(Kind::RaftVote, &head, Bytes::new());
        let response = self
            .call(message.map_err(|error| wire_error(&error))?, &option)
            .await;
        let response = response.map_err(|error| self.failed(&error, RPCTypes::Vote, &option))?;
        response.header().map_err(|error| wire_error(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<AdaptiveTypes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftId>, SnapshotFailure> {
        if self.context.is_muted.load(Ordering::SeqCst) {
            return Err(Unreachable::new(&Muted).into());
        }
        let timeout = option.hard_ttl();
        let sending = tokio::time::timeout(timeout, self.send_snapshot(vote, snapshot));
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = sending => match sent {
                Ok(sent) => sent,
                Err(_) => Err(Timeout {
                    action: RPCTypes::InstallSnapshot,
                    id: self.context.me,
                    target: self.target,
                    timeout,
                }
                .into()),
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.context.heartbeat))
    }
}
