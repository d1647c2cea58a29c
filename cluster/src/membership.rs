//! The membership reconciler (*director*): applies committed metadata to this node, and registers the node's components through
//! Raft.
//!
//! It takes each incarnation into the cluster (start, shards, services, up), and then keeps the node's view current: addresses,
//! domains and their purges, slots, and live members. Each pass compares actual with desired state, so the next pass makes up for
//! a lost one. It is never on the request path.

mod bootstrap;
mod disk;
mod entry_log;
mod join;
pub(crate) mod layout;
mod pins;
pub(crate) mod proposals;
mod purge;
pub(crate) mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bootstrap::InitialMembers;
pub(crate) use disk::{FoundDisk, saved_groups, saved_tags};
pub(crate) use join::{Origin, Phase};
use parking_lot::Mutex;
use pins::PinKeeper;
pub(crate) use purge::{Leftovers, Purged};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use ultrakv_actors::{BootId, CacheHandle, Clock, Entropy};
use ultrakv_cache::{Quota, SLOT_COUNT};
use ultrakv_cluster_protocol::metadata::{
    Command, JobKind, JobState, JobUpdate, MemberJoin, MemberRecord, MemberState, Slots, View,
};
use ultrakv_cluster_protocol::rebalance::DRAIN_BLOCKS;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_wire::{Incarnation, NodeId};

use crate::block::{BlockMover, Progress};
use crate::domains::Domains;
use crate::entry::{EntryHost, Roll, SlotWord};
use crate::membership::layout::ClusterView;
use crate::membership::worker::Failed;
use crate::network::addresses::PeerAddresses;
use crate::network::dispatch::Transports;
use crate::throttle::Throttle;

/// A turn is taken at least this often.
const TURN_EVERY: Duration = Duration::from_millis(500);
/// Turns are at least this far apart, so that a burst of changes is taken in together.
const TURN_REST: Duration = Duration::from_millis(2);
/// The time for having something agreed on in one turn.
const PROPOSE_WITHIN: Duration = Duration::from_secs(1);
/// Slots that the host is told of at a time, a millisecond or two of work; others have the thread in between.
const TOLD_MAX: usize = 2_048;
/// Names are resolved again this often, for members that moved without a word.
const RESOLVE_EVERY_MS: u64 = 5_000;

/// State that survives restarts of the reconciler.
pub(crate) struct ReconcilerShared {
    pub(crate) me: NodeId,
    pub(crate) boot: BootId,
    /// What this node tells of itself.
    pub(crate) about: MemberJoin,
    pub(crate) origin: Mutex<Origin>,
    /// Set when this node founds a cluster whose other members are already running.
    pub(crate) initial_members: OnceLock<InitialMembers>,
    /// Every service of the settings, and its share group when it has one.
    pub(crate) services: BTreeMap<String, Option<String>>,
    /// What services may use, as the settings say.
    pub(crate) quotas: BTreeMap<String, Quota>,
    pub(crate) directory_bytes_max: u64,
    pub(crate) consensus: Consensus,
    pub(crate) cache: CacheHandle,
    pub(crate) host: EntryHost,
    pub(crate) lanes: Option<Arc<Transports>>,
    pub(crate) control: PeerAddresses,
    pub(crate) bulk: PeerAddresses,
    pub(crate) domains: Arc<ArcSwap<Domains>>,
    pub(crate) surroundings: ClusterView,
    pub(crate) mover: Option<BlockMover>,
    /// What jobs let this node send.
    pub(crate) throttle: Arc<Throttle>,
    /// The actors of all nodes; none of a cluster of one.
    pub(crate) mesh: Option<Mesh>,
    pub(crate) phase: watch::Sender<Phase>,
    /// This node is about to stop, and is not to be up again in this life.
    pub(crate) stepping_aside: watch::Sender<bool>,
    /// What purges dropped here, by domain and the generation that followed.
    pub(crate) purged: Mutex<BTreeMap<(String, u64), Purged>>,
    /// What purges have yet to free here.
    pub(crate) leftovers: Mutex<Leftovers>,
    /// What the last run saved in the disk tier.
    pub(crate) disk: FoundDisk,
    /// Held while that state is saved again.
    pub(crate) saving: tokio::sync::Mutex<()>,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
}

impl ReconcilerShared {
    pub(crate) const fn life(&self) -> Incarnation {
        Incarnation {
            node: self.me,
            boot: self.boot,
        }
    }
}

/// One incarnation of the membership reconciler.
struct Reconciler {
    directed: Arc<ReconcilerShared>,
    /// The slots and members that the host has heard, and who lives.
    told: Option<(Slots, u64)>,
    roll: Option<Roll>,
    resolved_ms: Option<u64>,
    /// Looks names up; at most one at a time.
    resolving: Option<JoinHandle<()>>,
    members_revision: Option<Vec<(NodeId, u64)>>,
    /// The revision of the metadata that a whole turn was taken for and left nothing to be done.
    settled: Option<u64>,
    /// Who looks after pins.
    keeper: PinKeeper,
    /// Loads the disk tier or applies deletions; at most one at a time.
    disk_task: Option<JoinHandle<()>>,
}

/// Takes turns until consensus has stopped for good.
pub(crate) async fn run(directed: Arc<ReconcilerShared>) -> Failed {
    let mut changes = directed.consensus.changes();
    let mut lives = directed.host.lives();
    let mut fatal = directed.consensus.fatal();
    let mut aside = directed.stepping_aside.subscribe();
    let mut director = Reconciler {
        directed,
        told: None,
        roll: None,
        resolved_ms: None,
        resolving: None,
        members_revision: None,
        settled: None,
        keeper: PinKeeper::default(),
        disk_task: None,
    };
    let mut due = tokio::time::interval(TURN_EVERY);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let stopped = fatal.borrow_and_update().clone();
        if let Some(why) = stopped {
            return format!("consensus stopped: {why}");
        }
        director.turn().await;
        tokio::time::sleep(TURN_REST).await;
        let is_log_alone = tokio::select! {
            // What is due comes first: the log may grow without a pause.
            biased;
            _ = due.tick() => false,
            _ = lives.changed() => false,
            _ = fatal.changed() => false,
            _ = aside.changed() => false,
            _ = changes.changed() => true,
        };
        if !is_log_alone {
            director.settled = None;
        }
    }
}

impl Reconciler {
    /// One turn. While nothing but the directory's records changes, hundreds of times a second, only what the replicas have
    /// heard of the log goes on.
    async fn turn(&mut self) {
        let view = self.directed.consensus.view();
        if self.settled == Some(view.revision()) {
            let told = &self.directed.surroundings.told;
            told.send_replace(view.applied_index());
            return;
        }
        let is_in_one = view.cluster().is_some();
        if is_in_one {
            // First: a node that starts again finds the others by what its store says of them.
            self.follow_members(&view);
        }
        self.directed.enter(&view).await;
        if !is_in_one {
            return;
        }
        self.follow_domains(&view);
        self.follow_disk(&view);
        self.directed.follow_quotas(&view);
        self.follow_pins(&view);
        self.follow_slots(&view).await;
        // Only now: a tenure that rests on this counts for what the replicas know.
        let told = &self.directed.surroundings.told;
        told.send_replace(view.applied_index());
        let is_told = self.tell_of_me(&view).await;
        self.directed.throttle.limit(view.jobs().throttle_bytes_s());
        self.see_to_drain(&view).await;
        let is_settled = is_told && self.directed.leftovers.lock().is_empty();
        self.settled = is_settled.then_some(view.revision());
    }

    /// Addresses, when somebody moved or a while has passed.
    fn follow_members(&mut self, view: &View) {
        let directed = &self.directed;
        // Who left is spoken with until consensus has let go of it: its vote may have to be handed over.
        let raft = directed.consensus.status();
        let is_gone = |node| {
            let record = view.members().get(node);
            record.is_some_and(|record| record.state == MemberState::Left) && !raft.knows(node)
        };
        let spoken_with = || view.members().iter().filter(|(node, _)| !is_gone(*node));
        let members: Vec<(NodeId, u64)> = spoken_with()
            .map(|(node, record)| (node, record.changed_index))
            .collect();
        let now_ms = directed.clock.now().0;
        let is_due = self
            .resolved_ms
            .is_none_or(|at| now_ms.saturating_sub(at) >= RESOLVE_EVERY_MS);
        if self.members_revision.as_ref() == Some(&members) && !is_due {
            return;
        }
        if let Some(mesh) = &directed.mesh {
            let others = members.iter().map(|(node, _)| *node);
            let others: Vec<NodeId> = others.filter(|node| *node != directed.me).collect();
            mesh.set_peers(others);
        }
        if let Some(lanes) = &directed.lanes {
            let others = spoken_with().filter(|(node, _)| *node != directed.me);
            let (mut control, mut bulk) = (BTreeMap::new(), BTreeMap::new());
            for (node, record) in others {
                control.insert(node, record.addresses.control.clone());
                bulk.insert(node, record.addresses.bulk.clone());
            }
            // Who is gone is not spoken with any more, on connections that stand neither.
            for peer in lanes.quic.peers() {
                if is_gone(peer.node) {
                    lanes.quic.forget(peer.node);
                    lanes.bulk.forget(peer.node);
                }
            }
            if self
                .resolving
                .as_ref()
                .is_some_and(|task| !task.is_finished())
            {
                // A slow name service must not keep slots waiting; the next turn looks again.
                return;
            }
            let books = (directed.control.clone(), directed.bulk.clone());
            self.resolving = Some(tokio::spawn(async move {
                books.0.list(control).await;
                books.1.list(bulk).await;
            }));
        }
        self.resolved_ms = Some(now_ms);
        self.members_revision = Some(members);
    }

    /// What the host is told: everything once and after a change of the members, else what changed.
    async fn follow_slots(&mut self, view: &View) {
        let directed = &self.directed;
        directed.host.set_view(view);
        let members = view.members();
        let mine = members
            .get(directed.me)
            .filter(|record| record.boot == directed.boot);
        let lives = mine.map_or_else(BTreeMap::new, |record| {
            let shards = record.shards.iter();
            shards
                .map(|(shard, boot)| (usize::from(*shard), *boot))
                .collect()
        });
        let alive: BTreeSet<NodeId> = members
            .present()
            .map(|(node, _)| node)
            .filter(|node| members.is_alive(*node))
            .collect();
        let states = members.present().map(|(_, record)| record.changed_index);
        let state = states.fold(0, u64::wrapping_add);
        let roll = Roll {
            lives,
            alive,
            retired: directed.domains.load().retired().into_iter().collect(),
        };
        if self.roll.as_ref() != Some(&roll) {
            directed.host.set_roll(roll.clone());
            self.roll = Some(roll);
        }
        let news: Vec<u16> = match &self.told {
            Some((told, told_state)) if *told_state == state => {
                let changed = Slots::changed(told, view.slots());
                changed.map(|(slot, _)| slot).collect()
            }
            _ => (0..SLOT_COUNT).collect(),
        };
        for part in news.chunks(TOLD_MAX) {
            let words = part.iter().filter_map(|slot| word_of(*slot, view));
            directed.host.learn(words);
            if part.len() == TOLD_MAX {
                tokio::task::yield_now().await;
            }
        }
        let told = self.told.as_ref();
        // Blocks go by the plan and by who is up, not by who holds entries, which changes all the time while slots move.
        let is_plan_new = told.is_none_or(|(told, told_state)| {
            *told_state != state || told.plan() != view.slots().plan()
        });
        if is_plan_new {
            let revision = &directed.surroundings.revision;
            revision.send_modify(|revision| *revision += 1);
        }
        if is_plan_new || told.is_some_and(|(told, _)| told.revision() != view.slots().revision()) {
            self.told = Some((view.slots().clone(), state));
        }
    }

    /// What the metadata should know of this life and does not: its shards, its services, that it is up. Whether there was
    /// nothing to tell.
    async fn tell_of_me(&self, view: &View) -> bool {
        let directed = &self.directed;
        let me = view.members().get(directed.me);
        let Some(me) = me.filter(|record| record.boot == directed.boot) else {
            return false;
        };
        if matches!(me.state, MemberState::Left) {
            return true;
        }
        let mut commands = directed.entry_log_commands(view).await;
        if !commands.is_empty() {
            directed.propose(commands).await;
            return false;
        }
        let lives = directed.host.lives().borrow().clone();
        for (shard, life) in (0_u16..).zip(&lives) {
            if let Some(boot) = life
                && me.shards.get(&shard) != Some(boot)
            {
                commands.push(Command::ShardStart {
                    life: directed.life(),
                    shard,
                    boot: *boot,
                });
            }
        }
        commands.extend(directed.missing_services(view));
        let is_told = lives.iter().all(Option::is_some) && commands.is_empty();
        if is_told && self.may_be_up(view, me) {
            commands.push(Command::MemberState {
                life: directed.life(),
                from: me.state,
                to: MemberState::Up,
            });
        }
        if commands.is_empty() {
            return true;
        }
        directed.propose(commands).await;
        false
    }

    /// Whether this life is to be up and is not. One that is down asks for that together with its tenure.
    fn may_be_up(&self, view: &View, me: &MemberRecord) -> bool {
        let directed = &self.directed;
        if *directed.stepping_aside.borrow() {
            return false;
        }
        let is_drained = view.jobs().iter().any(|job| {
            let drains = matches!(job.kind, JobKind::Drain { node, .. } if node == directed.me);
            drains && (job.state == JobState::Running || job.state == JobState::Cancelling)
        });
        let was_drained = view.jobs().iter().any(|job| {
            let drains = matches!(job.kind, JobKind::Drain { node, .. } if node == directed.me);
            drains && job.state == JobState::Done && job.created_unix_ms >= me.started_unix_ms
        });
        match me.state {
            MemberState::Joining => true,
            MemberState::Draining => !is_drained && !was_drained,
            MemberState::Up | MemberState::Down | MemberState::Left => false,
        }
    }

    /// The part of a drain that only this node can do: its blocks.
    async fn see_to_drain(&self, view: &View) {
        let directed = &self.directed;
        let Some(mover) = &directed.mover else {
            return;
        };
        let job = view.jobs().running().find(|job| {
            job.state == JobState::Running
                && matches!(job.kind, JobKind::Drain { node, .. } if node == directed.me)
        });
        mover.drain(job.is_some());
        let Some(job) = job else {
            return;
        };
        let mine = view.slots().counts().get(&directed.me);
        let holds_slots = mine.is_some_and(|counts| counts.owned + counts.following > 0);
        if holds_slots || view.awaits_log(directed.me) {
            return;
        }
        let progress = mover.progress();
        // A job that is over before the cluster counts this life as drained would neither keep slots away nor let it leave.
        let me = view.members().get(directed.me);
        let is_draining = me.is_some_and(|me| me.state == MemberState::Draining);
        let (state, reason, done) = if progress.is_drained && is_draining {
            (JobState::Done, String::new(), job.total)
        } else {
            (JobState::Running, why_blocks_stay(&progress), job.done)
        };
        // Before only blocks are left, what a drain waits for is the leader's to say.
        let is_news = job.reason.starts_with(DRAIN_BLOCKS) && job.reason != reason;
        if state == JobState::Running && !is_news {
            return;
        }
        let update = JobUpdate {
            id: job.id,
            changed_index: job.changed_index,
            state,
            reason,
            done,
            total: job.total,
        };
        directed.propose(vec![Command::JobUpdate(update)]).await;
    }
}

/// What the metadata and the plan say of a slot.
fn word_of(slot: u16, view: &View) -> Option<SlotWord> {
    let record = view.slots().get(slot)?;
    Some(SlotWord {
        slot,
        ownership: record.ownership.clone(),
        wish: record.target(view.members()),
    })
}

/// What a drain says that has blocks left.
fn why_blocks_stay(progress: &Progress) -> String {
    let lacking = progress.lacks.reason();
    if lacking.is_empty() {
        DRAIN_BLOCKS.to_owned()
    } else {
        format!("{DRAIN_BLOCKS}; {lacking}")
    }
}

impl ReconcilerShared {
    /// Has something agreed on that is proposed again by a later turn if it is not.
    async fn propose(&self, commands: Vec<Command>) {
        let deadline = self.clock.deadline(PROPOSE_WITHIN);
        match self.consensus.propose(commands, deadline).await {
            Ok(outcomes) => {
                for outcome in outcomes.iter().filter(|outcome| !outcome.is_applied()) {
                    tracing::debug!(?outcome, "a metadata update from this node had no effect");
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to commit this node's metadata update; retrying");
            }
        }
    }
}
