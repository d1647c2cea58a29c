//! The entry host: runs the replicas of this node's slots inside the node's shards.
//!
//! It connects the pure [`Replica`]s to the running node. It maps slots to shards, delivers ownership and plan changes, passes on
//! requests from this node and its peers, carries replication messages, and handles shard restarts.
//!
//! ```text
//!   metadata view ──learn, set_roll──► SlotStates ◄──learn── Moved responses
//!                                        │ changed slots, by shard
//!   EntryRouter ──request────► GuestPort ▼
//!   peers ──Kind::EntryNote──►  ShardExtension (in the shard's step) ── Replica × slot ── EntryTable
//!                                 │
//!                                 └──► responses · messages to peers · Proposer (SlotChange, SlotClaim)
//! ```
//!
//! A replica is created on first use. This is safe because an in-sync replica holds every acknowledged write: a replica that was
//! never created has acknowledged no write, so there was none while it was in sync.

mod extension;
mod log;
mod note;
mod pace;
mod replicas;
mod replies;
mod round_robin;
mod slot_states;
mod store;
mod sweep;
mod telemetry;
mod tenure;

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

pub(crate) use self::log::EntryLog;
use arc_swap::ArcSwap;
use bytes::Bytes;
pub use extension::count::EntryCounts;
pub(super) use extension::direct::Direct;
pub(crate) use extension::export::{SlotCursor, SlotPage};
pub(super) use extension::scan::{Names, SLOT_SHIFT, Scan};
use extension::{ExtensionMsg, ShardExtension};
use parking_lot::Mutex;
use slot_states::SlotStates;
pub use slot_states::{Roll, SlotWord};
use tokio::sync::{oneshot, watch};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    BootId, CacheHandle, DomainTag, GuestFactory, GuestPort, RequestError, ShardGuest,
};
use ultrakv_cache::{EntryBox, SLOT_COUNT};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::metadata::View;
use ultrakv_cluster_protocol::replica::{Answer, Haste, Proposal, Request, Timing};
use ultrakv_cluster_transport::peer::{Callers, Parcel};
use ultrakv_wire::{Incarnation, NodeId};

use super::EntryAck;
use crate::throttle::Throttle;

/// The largest frame of replication messages that is handled on the transport's thread.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// How a node hosts slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPlan {
    /// This node.
    pub me: NodeId,
    /// The replicas' patience.
    pub timing: Timing,
    /// Slots that may copy into this node at a time: each has a part of 256 KiB on its way.
    pub joins_max: usize,
    /// A question is given up after this long without anybody to answer it; longer than it takes others to take over.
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

/// Takes what slots ask of Raft. Called within a shard's turn: it must not wait. What it gives up is asked again.
pub trait Proposer: Send + Sync + 'static {
    /// Asks for a change of a slot; whether the same question does not wait already.
    fn propose_slot(&self, slot: u16, proposal: Proposal, haste: Haste) -> bool;

    /// Asks for a slot that nobody holds, at this epoch.
    fn claim_slot(&self, slot: u16, epoch: Epoch, member: Incarnation);

    /// Asks to restore a slot that nobody holds from this node's entry log, at this epoch.
    fn restore_slot(&self, _slot: u16, _epoch: Epoch, _member: Incarnation) {}
}

/// Whether this node may serve as owner.
pub trait Tenured: Send + Sync + 'static {
    /// Whether its tenure holds at the moment of the call, by a clock read inside the call. Called within a shard's turn:
    /// it must not wait.
    fn is_held(&self) -> bool;
}

/// What the host is connected with.
#[derive(Clone)]
pub struct HostLinks {
    /// The shards.
    pub cache: CacheHandle,
    /// The time.
    pub clock: Clock,
    /// The way to other nodes.
    pub callers: Callers,
    /// The way to Raft.
    pub proposer: Arc<dyn Proposer>,
    /// The node's tenure.
    pub tenure: Arc<dyn Tenured>,
    /// What jobs let this node send.
    pub throttle: Arc<Throttle>,
}

/// The slots' replicas of one node; clones are the same.
#[derive(Clone)]
pub struct EntryHost {
    shared: Arc<Shared>,
}

/// What all guests of a node share.
pub(super) struct Shared {
    pub(super) plan: HostPlan,
    pub(super) links: HostLinks,
    pub(super) words: SlotStates,
    /// The latest metadata, for what it says about entry logs.
    pub(super) view: ArcSwap<View>,
    /// The address of this node's RESP listener.
    pub(super) resp_address: Mutex<Option<SocketAddr>>,
    log: OnceLock<Arc<EntryLog>>,
    /// The shard of each slot.
    shards: Vec<u16>,
    ports: Vec<GuestPort>,
    lives: watch::Sender<Vec<Option<BootId>>>,
}

/// Why a request got no response: it was not submitted, or its response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubmitError {
    /// It certainly was not carried out.
    Unsent(RequestError),
    /// It may have been carried out.
    InDoubt(RequestError),
}

impl EntryHost {
    /// A host for a node's shards. Nothing lives in them before [`EntryHost::admit`].
    #[must_use]
    pub fn new(plan: HostPlan, links: HostLinks) -> Self {
        telemetry::describe();
        let cache = &links.cache;
        let shards: Vec<u16> = (0..SLOT_COUNT)
            .map(|slot| u16::try_from(cache.box_shard(EntryBox(slot))).unwrap_or(u16::MAX))
            .collect();
        let ports: Vec<GuestPort> = (0..cache.shards())
            .filter_map(|shard| cache.guest(shard))
            .collect();
        let lives = watch::Sender::new(vec![None; ports.len()]);
        Self {
            shared: Arc::new(Shared {
                words: SlotStates::new(ports.len()),
                view: ArcSwap::default(),
                resp_address: Mutex::new(None),
                log: OnceLock::new(),
                plan,
                links,
                shards,
                ports,
                lives,
            }),
        }
    }

    /// Lets the replicas into the shards; gives whether nobody was there before.
    pub fn admit(&self) -> bool {
        let factory = Factory(Arc::clone(&self.shared));
        self.shared.links.cache.admit(Arc::new(factory))
    }

    /// Takes in what Raft and the plan say of slots now: all of them once, then those that changed. Older epochs are ignored; a
    /// word of the same epoch is taken for another plan's, so views must come one after the other.
    pub fn learn(&self, words: impl IntoIterator<Item = SlotWord>) {
        self.shared.learn(words);
    }

    /// Takes in who lives: the lives that the metadata lists for this node's shards, the nodes that are alive, and the
    /// retired domains. Rolls must come one after the other, each before the words that rest on it.
    pub fn set_roll(&self, roll: Roll) {
        if self.shared.words.set_roll(roll) {
            self.shared.wake_all();
        }
    }

    /// The lives of this node's shards that run, in order; none for one that has not begun. The metadata must list a life,
    /// and so end the former one, before its replicas do anything.
    #[must_use]
    pub fn lives(&self) -> watch::Receiver<Vec<Option<BootId>>> {
        self.shared.lives.subscribe()
    }

    /// Voids all entries of a domain's generation on this node, and answers how many it dropped, once all are gone. They can
    /// be neither read nor written from the call on.
    ///
    /// # Errors
    /// When a shard did not finish in time; it goes on nevertheless, and asking again is harmless.
    pub async fn retire(&self, tag: DomainTag, deadline: Deadline) -> Result<u64, RequestError> {
        let shared = &self.shared;
        shared.words.retire(tag);
        let mut answers = Vec::with_capacity(shared.ports.len());
        for port in &shared.ports {
            let (reply, answer) = oneshot::channel();
            let told = ExtensionMsg::Retire { tag, reply };
            let permit = port.order()?;
            match port.try_send(permit, Box::new(told)) {
                Ok(()) => answers.push(answer),
                // A life that ended took its entries along.
                Err(RequestError::Stopped) => {}
                Err(error) => return Err(error),
            }
        }
        let mut dropped = 0;
        for answer in answers {
            let left = shared.links.clock.remaining(deadline);
            match tokio::time::timeout(left, answer).await {
                Ok(answer) => dropped += answer.unwrap_or(0),
                Err(_) => return Err(RequestError::Deadline),
            }
        }
        Ok(dropped)
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Takes what replicas of a peer say. Never waits; what finds no room is lost, and said again.
    pub fn take_note(&self, peer: NodeId, parcel: &Parcel) {
        let notes = match note::unpack(peer, self.shared.plan.me, parcel) {
            Ok(notes) => notes,
            Err(error) => {
                tracing::warn!(%peer, %error, "dropped invalid replication messages from a peer");
                return;
            }
        };
        let shared = &self.shared;
        let mut by_shard: Vec<Vec<note::Note>> = vec![Vec::new(); shared.ports.len()];
        for note in notes {
            let shard = shared.shard_of(note.slot);
            if let Some(list) = shard.and_then(|shard| by_shard.get_mut(shard)) {
                list.push(note);
            }
        }
        let bytes = u64::try_from(parcel.payload.len()).unwrap_or(u64::MAX);
        for (port, notes) in shared.ports.iter().zip(by_shard) {
            if notes.is_empty() {
                continue;
            }
            // Copying a slot takes long, so only the messages of ordinary writes are handled on the transport's thread.
            let is_quick = parcel.payload.len() <= INLINE_BYTES_MAX
                && notes.iter().all(note::Note::is_append_or_ack);
            let message = Box::new(ExtensionMsg::Notes(notes));
            // A message that is dropped here is sent again.
            let _ = port.note(bytes).and_then(|permit| match is_quick {
                true => port.run_or_send(permit, message),
                false => port.try_send(permit, message),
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

    /// The slots that live in a shard.
    fn slots_of(&self, shard: usize) -> impl Iterator<Item = u16> + '_ {
        (0..SLOT_COUNT).filter(move |slot| self.shard_of(*slot) == Some(shard))
    }

    /// Slots that may copy into one shard at a time.
    fn joins_max(&self) -> usize {
        self.plan.joins_max.div_ceil(self.ports.len().max(1)).max(1)
    }

    fn learn(&self, words: impl IntoIterator<Item = SlotWord>) {
        let words = words.into_iter().map(|word| (word.slot, word));
        self.take_in(words, |_, word, shard| self.words.learn(word, shard));
    }

    /// Takes in newer records that replicas told.
    pub(super) fn learn_ownerships(
        &self,
        newer: impl IntoIterator<Item = (u16, super::Ownership)>,
    ) {
        self.take_in(newer, |slot, ownership, shard| {
            self.words.learn_ownership(slot, ownership, shard)
        });
    }

    /// Tells the shards and everybody who waits for a word, once for all that is taken in.
    fn take_in<T>(
        &self,
        news: impl IntoIterator<Item = (u16, T)>,
        is_new: impl Fn(u16, T, usize) -> bool,
    ) {
        let mut touched = vec![false; self.ports.len()];
        for (slot, what) in news {
            let Some(shard) = self.shard_of(slot) else {
                continue;
            };
            if is_new(slot, what, shard)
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
        self.words.tell();
    }

    fn wake_all(&self) {
        self.ports.iter().for_each(GuestPort::wake);
    }

    /// A shard begins a life.
    fn began(&self, shard: usize, life: BootId) {
        self.words
            .forget_told(shard, |slot| self.shard_of(slot) == Some(shard));
        self.lives.send_modify(|lives| {
            if let Some(place) = lives.get_mut(shard) {
                *place = Some(life);
            }
        });
    }

    /// Asks this node's replica of a slot, and waits for its answer until the deadline.
    pub(super) async fn ask(
        &self,
        slot: u16,
        (request, ack): (Request, EntryAck),
        deadline: Deadline,
    ) -> Result<Answer, SubmitError> {
        let sent = self
            .ask_window(vec![(slot, request, ())], ack, deadline)
            .pop();
        let answer = sent.map_or(Err(RequestError::Stopped), |((), sent)| sent);
        let answer = answer.map_err(SubmitError::Unsent)?;
        let left = self.links.clock.remaining(deadline);
        match tokio::time::timeout(left, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(SubmitError::InDoubt(RequestError::Stopped)),
            Err(_) => Err(SubmitError::InDoubt(RequestError::Deadline)),
        }
    }
}

/// Makes the shards' guests.
struct Factory(Arc<Shared>);

impl GuestFactory for Factory {
    fn begin(&self, shard: usize, life: BootId) -> Box<dyn ShardGuest> {
        self.0.began(shard, life);
        Box::new(ShardExtension::new(Arc::clone(&self.0), shard, life))
    }
}

impl std::fmt::Debug for Factory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Factory")
    }
}

/// Bytes of what is written as MessagePack with named fields.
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
