//! The membership reconciler: applies committed metadata to this node, and registers the node's components through
//! Raft.
//!
//! It takes each incarnation into the cluster (start, shards, services, up), and then keeps the node's view current: addresses,
//! domains and their purges, slots, and live members. Each pass compares actual with desired state, so the next pass makes up for
//! a lost one. It is never on the request path.

mod bootstrap;
mod join;
mod leave;
mod pins;
pub(crate) mod proposals;
mod replaced;
mod services;
mod version;
pub(crate) mod whereabouts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use join::{Joining, Phase};
use pins::PinKeeper;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::metadata::{
    Command, JobKind, JobState, JobUpdate, MemberRecord, MemberState, Slots, View,
};
use ultrakv_cluster_protocol::rebalance::DRAIN_BLOCKS;
use ultrakv_cluster_transport::mesh::Mesh;
use ultrakv_wire::NodeId;
pub use version::ClusterTooOld;

use crate::block::BlockMover;
use crate::entry::{LiveMembers, SlotState};
use crate::local::LocalNode;
use crate::local::view::ClusterView;
use crate::network::addresses::PeerAddresses;
use crate::prompt::Prompts;
use crate::stores::Stores;
use crate::stores::purge::Purges;
use crate::throttle::Throttle;
use ultrakv_actors::supervise::Failed;

/// The longest interval between passes of the membership reconciler.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum pause between passes of the membership reconciler, so that a burst of changes is applied together.
const PASS_PAUSE: Duration = Duration::from_millis(2);
/// Slot states passed to the entry host at a time, which is a millisecond or two of work. The task yields in between.
const SLOT_BATCH_MAX: usize = 2_048;
/// The interval at which host names are resolved again, for members whose IP address may have changed.
const RESOLVE_EVERY_MS: u64 = 5_000;

/// The components that the reconciler keeps current. They outlive its restarts.
pub(crate) struct ReconcilerParts {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) joining: Arc<Joining>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) purges: Arc<Purges>,
    pub(crate) control: PeerAddresses,
    pub(crate) bulk: PeerAddresses,
    pub(crate) cluster_view: ClusterView,
    pub(crate) prompts: Arc<Prompts>,
    /// The rate limit that jobs set on this node's transfers.
    pub(crate) throttle: Arc<Throttle>,
    /// `None` on a standalone node, as is `mesh`.
    pub(crate) mover: Option<BlockMover>,
    /// The actor mesh between the nodes.
    pub(crate) mesh: Option<Mesh>,
}

/// One incarnation of the membership reconciler.
struct Reconciler {
    parts: Arc<ReconcilerParts>,
    /// The slots that were last passed to the host of this node's replicas, and a checksum of the members at that time.
    published: Option<(Slots, u64)>,
    /// The sick members at that time.
    sick: BTreeSet<NodeId>,
    live_members: Option<LiveMembers>,
    resolved_ms: Option<u64>,
    /// The task that resolves host names; at most one runs at a time.
    resolving: Option<JoinHandle<()>>,
    /// The task that makes room for refused services.
    making_room: JoinSet<()>,
    members_revision: Option<Vec<(NodeId, u64)>>,
    /// The metadata revision for which a complete pass left nothing to do.
    settled: Option<u64>,
    /// Applies the committed pins to this node.
    pin_keeper: PinKeeper,
    leaving: leave::Leaving,
}

/// Runs reconciliation passes until Raft has stopped permanently.
pub(crate) async fn run(parts: Arc<ReconcilerParts>) -> Failed {
    let mut changes = parts.local.consensus.changes();
    let mut incarnations = parts.local.host.incarnations();
    let mut fatal = parts.local.consensus.fatal();
    let mut aside = parts.joining.stepping_aside.subscribe();
    let mut reconciler = Reconciler {
        parts,
        published: None,
        sick: BTreeSet::new(),
        live_members: None,
        resolved_ms: None,
        resolving: None,
        making_room: JoinSet::new(),
        members_revision: None,
        settled: None,
        pin_keeper: PinKeeper::default(),
        leaving: leave::Leaving::default(),
    };
    let mut due = tokio::time::interval(PASS_INTERVAL);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let stopped = fatal.borrow_and_update().clone();
        if let Some(why) = stopped {
            return format!("consensus stopped: {why}");
        }
        reconciler.reconcile().await;
        tokio::time::sleep(PASS_PAUSE).await;
        let is_only_log_change = tokio::select! {
            // Poll the other events first, since the log may grow continuously.
            biased;
            _ = due.tick() => false,
            _ = incarnations.changed() => false,
            _ = fatal.changed() => false,
            _ = aside.changed() => false,
            _ = changes.changed() => true,
        };
        if !is_only_log_change {
            reconciler.settled = None;
        }
    }
}

impl Reconciler {
    /// Runs one reconciliation pass. While only directory records change, which happens hundreds of times a second, it only advances the
    /// log index that the replicas are current with.
    async fn reconcile(&mut self) {
        let view = self.parts.local.consensus.view();
        if self.settled == Some(view.revision()) {
            let published = &self.parts.cluster_view.published_index;
            published.send_replace(view.applied_index());
            return;
        }
        let is_in_cluster = view.cluster().is_some();
        if is_in_cluster {
            // This comes first, since a restarted node finds the others by the addresses in its store.
            self.follow_members(&view);
        }
        self.parts.joining.enter(&view).await;
        if !is_in_cluster {
            return;
        }
        self.parts
            .purges
            .follow_domains(&view, self.is_leaving(&view));
        self.erase_after_leaving(&view);
        self.parts.stores.note_folder_losses(&view);
        self.parts.local.apply_quotas(&view);
        self.follow_pins(&view);
        self.follow_slots(&view).await;
        // Publish the index only now: a tenure based on it requires that the replicas have these slot states.
        let published = &self.parts.cluster_view.published_index;
        published.send_replace(view.applied_index());
        // Without registered shards this node gets no slots, and no peer counts on it.
        if !self.parts.local.may_serve(&view) {
            return;
        }
        let is_registered = self.register_self(&view).await;
        self.follow_refused_services(&view);
        self.parts.throttle.limit(view.jobs().throttle_bytes_s());
        self.drive_drain(&view).await;
        self.parts.tend_metadata(&view).await;
        let is_settled = is_registered && self.parts.purges.are_finished();
        self.settled = is_settled.then_some(view.revision());
    }

    /// Starts to make room for refused services, once this node has started.
    fn follow_refused_services(&mut self, view: &View) {
        let local = &self.parts.local;
        let _ended = self.making_room.try_join_next();
        let me = view
            .members()
            .get(local.me)
            .filter(|me| me.boot == local.boot);
        let has_started =
            me.is_some_and(|me| me.state != MemberState::Joining) && view.slots().ownerless() == 0;
        if has_started && self.making_room.is_empty() && !local.refused_services(view).is_empty() {
            self.making_room.spawn(Arc::clone(local).make_room());
        }
    }

    /// Updates the peers' addresses when a member has changed, and periodically.
    fn follow_members(&mut self, view: &View) {
        let parts = &self.parts;
        // Keep communicating with a departed node until Raft has removed it, since its vote may have to be handed over.
        let raft = parts.local.consensus.status();
        let is_removed = |node| {
            let record = view.members().get(node);
            record.is_some_and(|record| record.state == MemberState::Left) && !raft.knows(node)
        };
        let peers = || view.members().iter().filter(|(node, _)| !is_removed(*node));
        let members: Vec<(NodeId, u64)> = peers()
            .map(|(node, record)| (node, record.changed_index))
            .collect();
        let now_ms = parts.local.clock.now().0;
        let is_due = self
            .resolved_ms
            .is_none_or(|at| now_ms.saturating_sub(at) >= RESOLVE_EVERY_MS);
        if self.members_revision.as_ref() == Some(&members) && !is_due {
            return;
        }
        if let Some(mesh) = &parts.mesh {
            let others = members.iter().map(|(node, _)| *node);
            let others: Vec<NodeId> = others.filter(|node| *node != parts.local.me).collect();
            mesh.set_peers(others);
        }
        if let Some(transports) = &parts.local.transports {
            let others = peers().filter(|(node, _)| *node != parts.local.me);
            let mut control = BTreeMap::new();
            let mut bulk = BTreeMap::new();
            for (node, record) in others {
                control.insert(node, (record.addresses.control.clone(), record.boot));
                bulk.insert(node, (record.addresses.bulk.clone(), record.boot));
            }
            parts.control.set(control);
            parts.bulk.set(bulk);
            // Stop communicating with removed nodes, including over open connections.
            for peer in transports.quic.peers() {
                if is_removed(peer.node) {
                    transports.quic.forget(peer.node);
                }
            }
            for (node, _) in view.members().iter().filter(|(node, _)| is_removed(*node)) {
                transports.bulk.forget(node);
            }
            if self
                .resolving
                .as_ref()
                .is_some_and(|task| !task.is_finished())
            {
                // Slow name resolution must not delay slot updates; the next pass tries again.
                return;
            }
            let parts = Arc::clone(parts);
            self.resolving = Some(tokio::spawn(async move {
                let names = parts.control.names_due();
                let ask_voters = async {
                    if !names.is_empty() {
                        let reported = whereabouts::ask_voters(&parts.local, &names).await;
                        parts.control.add_reported(reported);
                    }
                };
                tokio::join!(
                    ask_voters,
                    parts.control.resolve_due(),
                    parts.bulk.resolve_due()
                );
            }));
        }
        self.resolved_ms = Some(now_ms);
        self.members_revision = Some(members);
    }

    /// Passes slot states to the entry host: all of them at first and after a membership change, otherwise only those that changed.
    async fn follow_slots(&mut self, view: &View) {
        let parts = &self.parts;
        parts.local.host.set_view(view);
        let members = view.members();
        let mine = members
            .get(parts.local.me)
            .filter(|record| record.boot == parts.local.boot);
        let incarnations = mine.map_or_else(BTreeMap::new, |record| {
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
        let live_members = LiveMembers {
            incarnations,
            alive,
            retired: parts.local.domains.load().retired().into_iter().collect(),
        };
        if self.live_members.as_ref() != Some(&live_members) {
            parts.local.host.set_live_members(live_members.clone());
            self.live_members = Some(live_members);
        }
        let sick = view.sick_members();
        if sick != self.sick {
            self.sick = sick;
            self.published = None;
        }
        let updated_slots: Vec<u16> = match &self.published {
            Some((published, published_state)) if *published_state == state => {
                let changed = Slots::changed(published, view.slots());
                changed.map(|(slot, _)| slot).collect()
            }
            _ => (0..SLOT_COUNT).collect(),
        };
        for part in updated_slots.chunks(SLOT_BATCH_MAX) {
            let slot_states = part
                .iter()
                .filter_map(|slot| slot_state(*slot, view, &self.sick));
            parts.local.host.learn(slot_states);
            if part.len() == SLOT_BATCH_MAX {
                tokio::task::yield_now().await;
            }
        }
        let published = self.published.as_ref();
        // Block placement depends on the plan and on which nodes are up, not on entry ownership, which changes constantly while
        // slots move.
        let is_plan_new = published.is_none_or(|(published, published_state)| {
            *published_state != state || published.plan() != view.slots().plan()
        });
        if is_plan_new {
            let revision = &parts.cluster_view.revision;
            revision.send_modify(|revision| *revision += 1);
        }
        if is_plan_new
            || published
                .is_some_and(|(published, _)| published.revision() != view.slots().revision())
        {
            self.published = Some((view.slots().clone(), state));
        }
    }

    /// Commits what the metadata lacks about this incarnation: its shards, its services, and that it is up. Returns whether there
    /// was nothing to commit.
    async fn register_self(&self, view: &View) -> bool {
        let parts = &self.parts;
        let me = view.members().get(parts.local.me);
        let Some(me) = me.filter(|record| record.boot == parts.local.boot) else {
            return false;
        };
        if matches!(me.state, MemberState::Left) {
            return true;
        }
        let mut commands = parts.stores.entry_log_commands(view).await;
        commands.extend(parts.stores.publish_stores(view));
        if !commands.is_empty() {
            parts.local.propose(commands).await;
            return false;
        }
        let incarnations = parts.local.host.incarnations().borrow().clone();
        for (shard, incarnation) in (0_u16..).zip(&incarnations) {
            if let Some(boot) = incarnation
                && me.shards.get(&shard) != Some(boot)
            {
                commands.push(Command::shard_start(
                    parts.local.incarnation(),
                    shard,
                    *boot,
                ));
            }
        }
        commands.extend(parts.stores.missing_services(view));
        if commands.is_empty() && !parts.stores.disk.changes.are_restored() {
            if let Err(error) = parts.stores.restore_changes().await {
                tracing::debug!(%error, "failed to restore the last run's changes; retrying");
            }
            return false;
        }
        let is_registered = incarnations.iter().all(Option::is_some) && commands.is_empty();
        if is_registered && self.may_be_up(view, me) {
            commands.push(Command::member_state(
                parts.local.incarnation(),
                me.state,
                MemberState::Up,
            ));
        }
        if commands.is_empty() {
            return true;
        }
        parts.local.propose(commands).await;
        false
    }

    /// Returns whether this incarnation should be marked up and is not yet. One that is down requests that together with its tenure.
    fn may_be_up(&self, view: &View, me: &MemberRecord) -> bool {
        let parts = &self.parts;
        if *parts.joining.stepping_aside.borrow() {
            return false;
        }
        let is_drained = view.jobs().iter().any(|job| {
            let drains = matches!(job.kind, JobKind::Drain { node, .. } if node == parts.local.me);
            drains && (job.state == JobState::Running || job.state == JobState::Cancelling)
        });
        let was_drained = view.jobs().iter().any(|job| {
            let drains = matches!(job.kind, JobKind::Drain { node, .. } if node == parts.local.me);
            drains && job.state == JobState::Done && job.created_unix_ms >= me.started_unix_ms
        });
        match me.state {
            MemberState::Joining => true,
            MemberState::Draining => !is_drained && !was_drained,
            MemberState::Up | MemberState::Down | MemberState::Left => false,
        }
    }

    /// Drives the part of a drain that only this node can do: moving its blocks.
    async fn drive_drain(&mut self, view: &View) {
        let parts = Arc::clone(&self.parts);
        let Some(mover) = &parts.mover else {
            return;
        };
        let job = view.jobs().running().find(|job| {
            job.state == JobState::Running
                && matches!(job.kind, JobKind::Drain { node, .. } if node == parts.local.me)
        });
        mover.drain(job.is_some());
        let Some(job) = job else {
            return;
        };
        let mine = view.slots().counts().get(&parts.local.me);
        let holds_slots = mine.is_some_and(|counts| counts.owned + counts.following > 0);
        if holds_slots || view.awaits_log(parts.local.me) {
            return;
        }
        let progress = mover.progress();
        // A job that ended before this incarnation is marked as draining would neither keep slots away from it nor let it leave.
        let me = view.members().get(parts.local.me);
        let is_draining = me.is_some_and(|me| me.state == MemberState::Draining);
        let obstacle = if progress.is_drained && is_draining {
            parts.prompts.hand_over()
        } else {
            Some(progress.lacks.reason())
        };
        let (state, reason, done) = match obstacle {
            None if matches!(
                job.kind,
                JobKind::Drain {
                    then_leave: true,
                    ..
                }
            ) =>
            {
                let Some(reason) = self.erase_for_drain(job.id) else {
                    return;
                };
                (JobState::Done, reason.to_owned(), job.total)
            }
            None => (JobState::Done, String::new(), job.total),
            Some(obstacle) => (JobState::Running, drain_reason(&obstacle), job.done),
        };
        // The leader sets the job's reason until only blocks are left.
        let is_reason_new = job.reason.starts_with(DRAIN_BLOCKS) && job.reason != reason;
        if state == JobState::Running && !is_reason_new {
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
        parts.local.propose(vec![Command::JobUpdate(update)]).await;
    }
}

/// Returns a slot's committed ownership and its target in the plan.
fn slot_state(slot: u16, view: &View, sick: &BTreeSet<NodeId>) -> Option<SlotState> {
    let record = view.slots().get(slot)?;
    Some(SlotState {
        slot,
        ownership: record.ownership.clone(),
        wish: view.entry_target(slot, sick)?,
    })
}

/// Returns the status text of a drain job that has blocks left to move.
fn drain_reason(lacking: &str) -> String {
    if lacking.is_empty() {
        DRAIN_BLOCKS.to_owned()
    } else {
        format!("{DRAIN_BLOCKS}; {lacking}")
    }
}

impl ReconcilerParts {
    /// The leader ends the logging for former members.
    async fn tend_metadata(&self, view: &View) {
        if self.local.consensus.leader() == Some(self.local.me)
            && let Some(expiry) = view.expire_former_members(self.local.clock.unix().0)
        {
            self.local.propose(vec![expiry]).await;
        }
    }
}
