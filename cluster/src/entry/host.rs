//! The entry host: runs the replicas of this node's slots inside the node's shards.
//!
//! It connects the pure [`Replica`](super::Replica)s to the running node. It maps slots to shards, delivers ownership and plan changes, passes on
//! requests from this node and its peers, carries replication messages, and handles shard restarts.
//!
//! ```text
//!   metadata view ──learn, set_live_members──► SlotStates ◄──learn── Moved responses
//!                                        │ changed slots, by shard
//!   EntryRouter ──request────► port      ▼
//!   peers ──Kind::EntryNote──►  EntryShard (in the shard's step) ── Replica × slot ── EntryTable
//!                                 │
//!                                 └──► responses · messages to peers · Proposer (SlotChange, SlotClaim)
//! ```
//!
//! A replica is created on first use. This is safe because an in-sync replica holds every acknowledged write: a replica that was
//! never created has acknowledged no write, so there was none while it was in sync.

mod cut;
mod extension;
mod log;
mod pace;
mod replicas;
mod replication_message;
mod replies;
mod round_robin;
mod slot_states;
mod store;
mod sweep;
mod telemetry;
mod tenure;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

pub(crate) use self::log::{EntryLog, Marker};
use arc_swap::ArcSwap;
use bytes::Bytes;
pub(crate) use cut::{CutId, CutStep};
pub use extension::count::EntryCounts;
pub(crate) use extension::export::{SlotCursor, SlotPage};
pub(super) use extension::scan::{Names, SLOT_SHIFT, Scan};
pub(super) use extension::window::Terms;
use extension::{EntryShard, ExtensionMsg};
use parking_lot::Mutex;
pub(super) use replies::Receipt;
use slot_states::SlotStates;
pub(crate) use slot_states::{LiveMembers, SlotState};
use tokio::sync::{oneshot, watch};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    BootId, CacheHandle, DomainTag, ExtensionFactory, ExtensionPort, RequestError, ShardExtension,
};
use ultrakv_base::to_u64;
use ultrakv_cache::{EntryBox, SLOT_COUNT};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::View;
use ultrakv_cluster_protocol::replica::{Proposal, Timing, Urgency};
use ultrakv_cluster_transport::peer::{Callers, PeerMessage};
use ultrakv_wire::{Incarnation, NodeId};

use crate::throttle::Throttle;

/// The largest frame of replication messages that is handled on the transport's thread.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// The settings with which a node hosts the replicas of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// This node's id.
    pub me: NodeId,
    /// The replicas' timeouts.
    pub timing: Timing,
    /// The limit on slots being copied to this node at once. Each has a chunk of 256 KiB in flight.
    pub joins_max: usize,
    /// How long a request is retried while no owner serves its slot, without the slack. This must be longer than a failover.
    pub unserved_ms_max: u64,
}

impl HostPlan {
    /// The defaults for a node.
    #[must_use]
    pub fn of(me: NodeId) -> Self {
        Self {
            me,
            timing: Timing::default(),
            joins_max: 64,
            unserved_ms_max: 3_000,
        }
    }
}

/// Accepts the slots' proposals for Raft. It is called within a shard step and must not wait. A proposal that it drops is submitted
/// again.
pub trait Proposer: Send + Sync + 'static {
    /// Proposes a change of a slot. Returns false if the same proposal is already pending.
    fn propose_slot(&self, slot: u16, proposal: Proposal, haste: Urgency) -> bool;

    /// Proposes to claim a slot without holders, at this epoch.
    fn claim_slot(&self, slot: u16, epoch: Epoch, member: Incarnation);

    /// Proposes to restore a slot without holders from this node's entry log, at this epoch.
    fn restore_slot(&self, _slot: u16, _epoch: Epoch, _member: Incarnation) {}
}

/// Whether this node may serve as owner.
pub trait TenureCheck: Send + Sync + 'static {
    /// Returns whether the tenure is held now, by a clock read inside the call. It is called within a shard step and must not wait.
    fn is_held(&self) -> bool;

    /// What is added to failure timeouts at the moment, because nodes are slow.
    fn slack_ms(&self) -> u64 {
        0
    }
}

/// The dependencies of an [`EntryHost`].
#[derive(Clone)]
pub struct HostLinks {
    /// The node's cache, in whose shards the replicas run.
    pub cache: CacheHandle,
    /// The node's clock.
    pub clock: Clock,
    /// The transport that sends messages to other nodes.
    pub callers: Callers,
    /// The sink that submits the slots' proposals to Raft.
    pub proposer: Arc<dyn Proposer>,
    /// The node's tenure.
    pub tenure: Arc<dyn TenureCheck>,
    /// The rate limit that jobs set on this node's transfers.
    pub throttle: Arc<Throttle>,
}

/// Hosts the slot replicas of one node. Clones share the same state.
#[derive(Clone)]
pub struct EntryHost {
    shared: Arc<Shared>,
}

/// The state shared by all shard extensions of a node.
pub(super) struct Shared {
    pub(super) plan: HostPlan,
    pub(super) links: HostLinks,
    pub(super) slot_states: SlotStates,
    /// The latest metadata, used for the state of the entry logs.
    pub(super) view: ArcSwap<View>,
    /// The address of this node's RESP listener.
    pub(super) resp_address: Mutex<Option<SocketAddr>>,
    log: OnceLock<Arc<EntryLog>>,
    /// The shard of each slot.
    shards: Vec<u16>,
    ports: Vec<ExtensionPort>,
    incarnations: watch::Sender<Vec<Option<BootId>>>,
}

/// Why a request got no response: it was not submitted, or its response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubmitError {
    /// The request certainly was not carried out.
    Unsent(RequestError),
    /// The request may have been carried out.
    InDoubt(RequestError),
}

impl EntryHost {
    /// Creates a host for a node's shards. No replica runs in them before [`EntryHost::admit`].
    #[must_use]
    pub fn new(plan: HostPlan, links: HostLinks) -> Self {
        let cache = &links.cache;
        let shards: Vec<u16> = (0..SLOT_COUNT)
            .map(|slot| u16::try_from(cache.box_shard(EntryBox(slot))).unwrap_or(u16::MAX))
            .collect();
        let ports: Vec<ExtensionPort> = (0..cache.shards())
            .filter_map(|shard| cache.extension(shard))
            .collect();
        let incarnations = watch::Sender::new(vec![None; ports.len()]);
        Self {
            shared: Arc::new(Shared {
                slot_states: SlotStates::new(plan.me, ports.len()),
                view: ArcSwap::default(),
                resp_address: Mutex::new(None),
                log: OnceLock::new(),
                plan,
                links,
                shards,
                ports,
                incarnations,
            }),
        }
    }

    /// Installs the shard extensions that run the replicas. Returns false if the shards already had an extension.
    pub fn admit(&self) -> bool {
        let factory = Factory(Arc::clone(&self.shared));
        self.shared.links.cache.admit(Arc::new(factory))
    }

    /// Applies the slots' current ownership and targets: all slots once, then those that changed. Older epochs are ignored. A state
    /// with the same epoch is treated as a new plan, so views must be applied in order.
    pub(crate) fn learn(&self, slot_states: impl IntoIterator<Item = SlotState>) {
        self.shared.learn(slot_states);
    }

    /// Sets the live members: the incarnations that the metadata lists for this node's shards, the nodes that are alive, and the
    /// retired domains. Updates must be applied in order, each before the slot states that depend on it.
    pub(crate) fn set_live_members(&self, live_members: LiveMembers) {
        if self.shared.slot_states.set_live_members(live_members) {
            self.shared.wake_all();
        }
    }

    /// Returns the incarnations of this node's running shards, in order; `None` for one that has not started. The metadata must
    /// list an incarnation, which ends the previous one, before its replicas do anything.
    #[must_use]
    pub fn incarnations(&self) -> watch::Receiver<Vec<Option<BootId>>> {
        self.shared.incarnations.subscribe()
    }

    /// Drops all entries of a domain's generation on this node, and returns their number once all are gone. They cannot be read or
    /// written from the call on.
    ///
    /// # Errors
    /// If a shard did not finish in time. The sweep continues, and retrying is safe.
    pub async fn retire(&self, tag: DomainTag, deadline: Deadline) -> Result<u64, RequestError> {
        self.shared.slot_states.retire(tag);
        self.sweep(|reply| ExtensionMsg::Retire { tag, reply }, deadline)
            .await
    }

    /// Drops a domain's cached entries on this node, and returns their number.
    pub(crate) async fn drop_cached(
        &self,
        tag: DomainTag,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        self.sweep(|reply| ExtensionMsg::DropCached(tag, reply), deadline)
            .await
    }

    /// Starts a sweep in each shard, and adds up what they drop.
    async fn sweep(
        &self,
        message: impl Fn(oneshot::Sender<u64>) -> ExtensionMsg,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        let shared = &self.shared;
        let mut responses = Vec::with_capacity(shared.ports.len());
        for port in &shared.ports {
            let (reply, response) = oneshot::channel();
            let message = message(reply);
            let permit = port.order()?;
            match port.try_send(permit, Box::new(message)) {
                Ok(()) => responses.push(response),
                // A stopped shard has lost its entries already.
                Err(RequestError::Stopped) => {}
                Err(error) => return Err(error),
            }
        }
        let mut dropped = 0;
        for response in responses {
            let left = shared.links.clock.remaining(deadline);
            match tokio::time::timeout(left, response).await {
                Ok(response) => dropped += response.unwrap_or(0),
                Err(_) => return Err(RequestError::Deadline),
            }
        }
        Ok(dropped)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Passes a peer's replication messages to the shards. It never waits: messages for which there is no capacity are dropped, and
    /// the peer resends them.
    pub(crate) fn take_note(&self, peer: NodeId, frame: &PeerMessage) {
        let messages = match replication_message::unpack(peer, self.shared.plan.me, frame) {
            Ok(messages) => messages,
            Err(error) => {
                tracing::warn!(code = "peer_message_invalid", %peer, %error, "dropped invalid replication messages from a peer");
                return;
            }
        };
        let shared = &self.shared;
        let mut by_shard: Vec<Vec<replication_message::ReplicationMessage>> =
            vec![Vec::new(); shared.ports.len()];
        for received in messages {
            let shard = shared.shard_of(received.slot);
            if let Some(list) = shard.and_then(|shard| by_shard.get_mut(shard)) {
                list.push(received);
            }
        }
        let bytes = to_u64(frame.payload.len());
        for (port, messages) in shared.ports.iter().zip(by_shard) {
            if messages.is_empty() {
                continue;
            }
            // Copying a slot takes long, so only the messages of ordinary writes are handled on the transport's thread.
            let is_quick = frame.payload.len() <= INLINE_BYTES_MAX
                && messages
                    .iter()
                    .all(replication_message::ReplicationMessage::is_append_or_ack);
            let message = Box::new(ExtensionMsg::Replication(messages));
            // A message that is dropped here is sent again.
            let _ = port.note(bytes).and_then(|permit| {
                if is_quick {
                    port.run_or_send(permit, message)
                } else {
                    port.try_send(permit, message)
                }
            });
        }
    }
}

impl std::fmt::Debug for EntryHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EntryHost")
            .field("plan", &self.shared.plan)
            .finish_non_exhaustive()
    }
}

impl Shared {
    fn shard_of(&self, slot: u16) -> Option<usize> {
        self.shards.get(usize::from(slot)).copied().map(usize::from)
    }

    /// Returns the slots that a shard hosts.
    fn slots_of(&self, shard: usize) -> impl Iterator<Item = u16> + '_ {
        (0..SLOT_COUNT).filter(move |slot| self.shard_of(*slot) == Some(shard))
    }

    /// Returns the limit on slots being copied to one shard at once.
    fn joins_max(&self) -> usize {
        self.plan.joins_max.div_ceil(self.ports.len().max(1)).max(1)
    }

    fn learn(&self, slot_states: impl IntoIterator<Item = SlotState>) {
        let slot_states = slot_states.into_iter().map(|state| (state.slot, state));
        self.apply_updates(slot_states, |_, state, shard| {
            self.slot_states.learn(state, shard)
        });
    }

    /// Applies newer ownership records that replicas reported.
    pub(super) fn learn_ownerships(
        &self,
        newer: impl IntoIterator<Item = (u16, super::Ownership)>,
    ) {
        self.apply_updates(newer, |slot, ownership, shard| {
            self.slot_states.learn_ownership(slot, ownership, shard)
        });
    }

    /// Applies the updates, then wakes the affected shards and all tasks that wait for a slot state, once for the whole batch.
    fn apply_updates<T>(
        &self,
        updates: impl IntoIterator<Item = (u16, T)>,
        is_new: impl Fn(u16, T, usize) -> bool,
    ) {
        let mut touched = vec![false; self.ports.len()];
        for (slot, update) in updates {
            let Some(shard) = self.shard_of(slot) else {
                continue;
            };
            if is_new(slot, update, shard)
                && let Some(touched) = touched.get_mut(shard)
            {
                *touched = true;
            }
        }
        for (port, _) in self
            .ports
            .iter()
            .zip(touched)
            .filter(|(_, touched)| *touched)
        {
            port.wake();
        }
        self.slot_states.notify();
    }

    /// Sends replication messages to a peer, in one frame where they fit. Lost messages are resent.
    fn post(&self, peer: NodeId, messages: &[replication_message::ReplicationMessage]) {
        match replication_message::pack(messages) {
            Ok(frames) => {
                for frame in frames {
                    self.links.callers.post(peer, frame);
                }
            }
            Err(error) => {
                tracing::warn!(code = "replication_failed", %peer, %error, "failed to send replication messages")
            }
        }
    }

    pub(super) fn is_log_lagging(&self) -> bool {
        self.log.get().is_some_and(|log| log.is_lagging())
    }

    /// Waits until the entry log's file has the records up to a position, if it works.
    pub(super) async fn await_log(&self, position: u64) {
        if let Some(log) = self.log.get() {
            log.await_write(position).await;
        }
    }

    fn wake_all(&self) {
        self.ports.iter().for_each(ExtensionPort::wake);
    }

    /// Records that a shard has started a new incarnation.
    fn began(&self, shard: usize, boot_id: BootId) {
        self.slot_states
            .mark_all_updated(shard, |slot| self.shard_of(slot) == Some(shard));
        self.incarnations.send_modify(|incarnations| {
            if let Some(current) = incarnations.get_mut(shard) {
                *current = Some(boot_id);
            }
        });
    }
}

/// Creates the shard extensions.
struct Factory(Arc<Shared>);

impl ExtensionFactory for Factory {
    fn begin(&self, shard: usize, boot_id: BootId) -> Box<dyn ShardExtension> {
        self.0.began(shard, boot_id);
        Box::new(EntryShard::new(Arc::clone(&self.0), shard, boot_id))
    }
}

impl std::fmt::Debug for Factory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Factory")
    }
}

/// Serializes a value as MessagePack with named fields.
pub(super) fn packed(
    value: &impl serde::Serialize,
) -> Result<Bytes, ultrakv_wire::frame::WireError> {
    let bytes = rmp_serde::to_vec_named(value);
    bytes
        .map(Bytes::from)
        .map_err(|error| ultrakv_wire::frame::WireError::Header {
            kind: ultrakv_wire::frame::Kind::Entry,
            reason: error.to_string(),
        })
}
