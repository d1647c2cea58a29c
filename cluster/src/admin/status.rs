//! The cluster's status and this node's readiness, as this node sees them.
//!
//! These are plain values for operators and must not contain secrets.

use std::sync::atomic::Ordering;

use serde::{Serialize, Serializer};
use ultrakv_actors::clock::UnixMs;
use ultrakv_actors::{ActorInfo, ActorState, BootId};
use ultrakv_cluster_protocol::metadata::{Addresses, MemberCapacity, MemberState, SlotCounts};
use ultrakv_cluster_raft::RaftStatus;
use ultrakv_cluster_transport::PeerState;
use ultrakv_wire::NodeId;

use super::Admin;
use crate::membership::Phase;

/// A peer from which nothing was received for longer than this counts as unreachable.
const SILENCE_MS_MAX: u64 = 3_000;

/// The cluster as this node sees it.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterStatus {
    /// The id of the node that reports the status.
    pub node_id: NodeId,
    /// This node's current incarnation.
    pub boot_id: BootId,
    /// This node's configured name.
    pub node_name: String,
    /// The version of this node's binary, which may end with `+` and its commit.
    #[serde(flatten, serialize_with = "version_and_commit")]
    pub version: String,
    /// The cluster's name in its certificates; `None` on a node without certificates.
    pub cluster: Option<String>,
    /// This node's phase in joining the cluster; `member` once it has joined.
    pub phase: &'static str,
    /// What blocks the node in this phase; empty if nothing does.
    pub phase_reason: String,
    /// A counter that grows with every change to members, slots, services' generations and jobs.
    pub revision: u64,
    /// Every member that has not left, including this node.
    pub members: Vec<Member>,
    /// Whether a majority of voters is reachable.
    pub quorum: Quorum,
    /// The leader, if there is one with a majority.
    pub leader: Option<NodeId>,
    /// This node's Raft term.
    pub term: u64,
    /// This node's Raft status.
    pub raft: RaftStatus,
    /// Slots that this node owns, of 16 384.
    pub slots_owned: u32,
    /// Slots without an owner.
    pub slots_ownerless: u32,
    /// Slots that do not match the plan yet.
    pub slots_unsettled: u32,
    /// Whether this node may serve as owner.
    pub tenure_held: bool,
    /// An upper bound on the age of this node's metadata, in milliseconds; `None` if it was never confirmed as current.
    pub metadata_age_ms: Option<u64>,
    /// The peers that this node communicates with.
    pub peers: Vec<PeerState>,
    /// Every service and its domain's generation.
    pub services: Vec<ServiceStatus>,
    /// The cluster's guarantee when a node is lost.
    pub failover: Failover,
    /// Which of the node's data survives a restart.
    pub persistence: Persistence,
}

/// Splits a recorded version into its number and its commit. Releases before 0.2.0 record no commit.
pub(super) fn split_version(recorded: &str) -> (&str, Option<&str>) {
    match recorded.split_once('+') {
        Some((version, commit)) => (version, Some(commit)),
        None => (recorded, None),
    }
}

fn version_and_commit<S: Serializer>(recorded: &str, serializer: S) -> Result<S::Ok, S::Error> {
    let (version, commit) = split_version(recorded);
    serializer.collect_map([("version", Some(version)), ("commit", commit)])
}

/// One node of the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Member {
    /// The member's id.
    pub node_id: NodeId,
    /// The member's current incarnation, or its last one if it is down.
    pub boot_id: BootId,
    /// The member's configured name.
    pub name: String,
    /// The version of the member's binary, which may end with `+` and its commit.
    #[serde(flatten, serialize_with = "version_and_commit")]
    pub version: String,
    /// The member's Raft role.
    pub role: Role,
    /// The member's membership state.
    pub state: MemberState,
    /// The member's storage capacity.
    pub capacity: MemberCapacity,
    /// The addresses at which other nodes reach the member.
    pub addresses: Addresses,
    /// The member's failure zone; empty if it has no label.
    pub zone: String,
    /// When the member's current incarnation started.
    pub started_unix_ms: UnixMs,
}

/// A member's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The voter that is the current leader.
    Leader,
    /// A member that counts towards the majority.
    Voter,
    /// A member that replicates the log but does not vote.
    Learner,
}

/// The majority that changes to the cluster's metadata need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Quorum {
    /// The number of members that vote in Raft.
    pub voters: usize,
    /// The number of votes that a change of the metadata needs.
    pub needed: usize,
    /// Voters that are up. Without a quorum, the voters from which this node recently received a message.
    pub reachable: usize,
    /// Whether there is a leader with a majority, and this node is in contact with it.
    pub held: bool,
}

/// One service and its domain, without the secret.
#[derive(Clone, Debug, Serialize)]
pub struct ServiceStatus {
    /// The service's name.
    pub name: String,
    /// The service's domain: `service a`, or `share group g`.
    pub shares: String,
    /// How often the service's domain was purged.
    pub generation: u64,
}

/// The cluster's guarantee when a node is lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failover {
    /// Whether another node takes over when a node is lost.
    pub promised: bool,
    /// An explanation of the failover guarantee, for operators.
    pub detail: &'static str,
}

impl Failover {
    const TOO_FEW_NODES: Self = Self {
        promised: false,
        detail: "not guaranteed with fewer than three nodes, because losing one leaves no majority",
    };
    const SINGLE_COPY: Self = Self {
        promised: false,
        detail: "not guaranteed with one copy of a slot: its entries are lost with their node; undo a drain, add a node or raise \
                 cluster.copies",
    };
    const GUARANTEED: Self = Self {
        promised: true,
        detail: "when a node is lost, the in-sync replicas of its slots take over",
    };

    /// Returns the guarantee for this number of voters and these per-node slot counts.
    fn of<'a>(voters: usize, counts: impl IntoIterator<Item = &'a SlotCounts>) -> Self {
        let mut counts = counts.into_iter();
        match voters {
            0..=2 => Self::TOO_FEW_NODES,
            // All slots have the same target number of copies.
            _ if counts.any(|of_node| of_node.target_following > 0) => Self::GUARANTEED,
            _ => Self::SINGLE_COPY,
        }
    }
}

/// Which of this node's data survives a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Persistence {
    /// Whether this node writes its entries to disk.
    pub durable: bool,
    /// An explanation of which data survives a restart, for operators.
    pub detail: &'static str,
}

impl Persistence {
    const NONE: Self = Self {
        durable: false,
        detail: "blocks, entries and domain secrets live in memory: a restarted node starts empty, \
                 under a new node id and new secrets",
    };
    const DISK: Self = Self {
        durable: true,
        detail: "domain secrets, kept entries and evicted blocks are on disk, and a clean stop writes the \
                 other blocks",
    };
    const ENTRIES: Self = Self {
        durable: true,
        detail: "domain secrets and kept entries are on disk; blocks live in memory",
    };
    const METADATA: Self = Self {
        durable: false,
        detail: "members, slots and domain secrets are on disk; blocks and entries live in memory, \
                 and a restarted node copies its entries from the others",
    };
}

/// One check of the readiness report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// The readiness check's name.
    pub name: &'static str,
    /// Whether the readiness check passed.
    pub ok: bool,
    /// Whether a failure of the readiness check affects only entries and cluster changes, so that blocks can still be read and stored.
    pub entries_only: bool,
    /// A description of the readiness check's result.
    pub detail: String,
}

impl Admin {
    /// The cluster as this node sees it.
    #[must_use]
    pub fn status(&self) -> ClusterStatus {
        let local = &self.local;
        let view = local.consensus.view();
        let raft = local.consensus.status();
        let counts = view.slots().counts();
        let phase = self.joining.phase.borrow().clone();
        let (phase, phase_reason) = match phase {
            Phase::Starting => ("starting", String::new()),
            Phase::Waiting => (
                "waiting",
                "not configured to found a cluster or to join one".into(),
            ),
            Phase::Entering { reason } => ("entering", reason),
            Phase::TooOld(error) => ("entering", error.to_string()),
            Phase::Member => ("member", self.foreign_cluster_warning()),
            Phase::Left => ("left", String::new()),
        };
        let services = local.domains.load();
        let services = services
            .iter()
            .map(|(name, sharing, generation)| ServiceStatus {
                name: name.to_owned(),
                shares: sharing.label(),
                generation,
            });
        ClusterStatus {
            node_id: local.me,
            boot_id: self.node.boot_id(),
            node_name: self.plan.node_name.clone(),
            version: self.plan.version.clone(),
            cluster: self.cluster_name.clone(),
            phase,
            phase_reason,
            revision: view.revision(),
            members: self.members(&raft),
            quorum: self.quorum(&raft),
            leader: raft.leader,
            term: raft.term,
            slots_owned: counts.get(&local.me).map_or(0, |counts| counts.owned),
            slots_ownerless: view.slots().ownerless(),
            slots_unsettled: view.slots().unsettled(),
            tenure_held: self.tenures.cell().is_held(),
            metadata_age_ms: self.tenures.metadata_age_us().map(|age_us| age_us / 1_000),
            peers: local
                .transports
                .as_ref()
                .map_or_else(Vec::new, |transports| transports.quic.peers()),
            services: services.collect(),
            failover: Failover::of(raft.voters.len(), counts.values()),
            persistence: match (local.cache.disk(), &self.plan.member) {
                (Some(_), _) => Persistence::DISK,
                (None, _) if self.has_entry_log() => Persistence::ENTRIES,
                (None, Some(_)) => Persistence::METADATA,
                (None, None) => Persistence::NONE,
            },
            raft,
        }
    }

    /// Returns a warning if this node has found a peer that belongs to a different cluster; otherwise an empty string.
    fn foreign_cluster_warning(&self) -> String {
        let foreign_node = self.local.consensus.foreign_node();
        foreign_node.map_or_else(String::new, |node| {
            format!(
                "{node} belongs to another cluster, which this node was in before it lost its disk; list members of that \
                 cluster in cluster.join, and start this node on an empty node.data"
            )
        })
    }

    fn members(&self, raft: &RaftStatus) -> Vec<Member> {
        let view = self.local.consensus.view();
        let role = |node: NodeId| {
            if raft.leader == Some(node) {
                Role::Leader
            } else if raft.has_voter(node) {
                Role::Voter
            } else {
                Role::Learner
            }
        };
        let members = view.members().present().map(|(node_id, record)| Member {
            node_id,
            boot_id: record.boot,
            name: record.name.clone(),
            version: record.binary.clone(),
            role: role(node_id),
            state: record.state,
            capacity: record.capacity,
            addresses: record.addresses.clone(),
            zone: record.zone.clone(),
            started_unix_ms: UnixMs(record.started_unix_ms),
        });
        members.collect()
    }

    fn quorum(&self, raft: &RaftStatus) -> Quorum {
        let view = self.local.consensus.view();
        let held = raft.leader.is_some() && self.tenures.metadata_fresh();
        let peers = self.local.transports.iter();
        let peers = peers.flat_map(|transports| transports.quic.peers());
        let responsive =
            peers.filter(|peer| peer.heard_ms_ago.is_some_and(|ms| ms <= SILENCE_MS_MAX));
        let responsive: Vec<NodeId> = responsive
            .map(|peer| peer.node)
            .chain([raft.id.node])
            .collect();
        // Without a quorum, no member can be marked down.
        let is_up = |node: NodeId| {
            if held {
                view.members().is_alive(node)
            } else {
                responsive.contains(&node)
            }
        };
        let voters = raft.voters.len();
        Quorum {
            voters,
            needed: voters / 2 + 1,
            reachable: raft.voters.iter().filter(|voter| is_up(voter.node)).count(),
            held,
        }
    }

    /// Whether this run has been found up, with its memory restored and its slots copied. Until then, no other member should stop.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        let has_joined = &self.has_joined;
        if !has_joined.load(Ordering::Relaxed) && self.local.is_up() && self.has_its_data() {
            has_joined.store(true, Ordering::Relaxed);
        }
        has_joined.load(Ordering::Relaxed)
    }

    fn has_its_data(&self) -> bool {
        let view = self.local.consensus.view();
        let counts = view
            .slots()
            .counts()
            .get(&self.local.me)
            .copied()
            .unwrap_or_default();
        let is_owed_slots = || {
            self.layout()
                .nodes
                .iter()
                .any(|it| it.node_id == self.local.me && it.quota > 0)
        };
        let awaits_plan = counts.target_owned == 0 && is_owed_slots();
        // A slot without an owner cannot be copied.
        let awaits_copies = counts.arriving > view.slots().ownerless();
        !awaits_plan && !awaits_copies && !self.local.awaits_memory()
    }

    /// Runs the checks that decide whether this node can serve.
    #[must_use]
    pub fn readiness(&self) -> Vec<Check> {
        let actors = self.actors();
        let down: Vec<_> = actors
            .iter()
            .filter(|actor| actor.status != ActorState::Running)
            .map(|actor| actor.path.as_str())
            .collect();
        let status = self.status();
        let is_up = self.local.is_up();
        let mut members = status.members.iter();
        let me = members.find(|member| member.node_id == status.node_id);
        let state = me.map_or("not a member", |member| state_name(member.state));
        // A restarted member needs a majority to be readmitted. For the first node up after a power cut, only the quorum is missing.
        let awaits_quorum =
            !status.quorum.held && me.is_some_and(|me| me.boot_id != self.boot_id());
        let mut checks = vec![
            Check {
                name: "actors",
                ok: down.is_empty(),
                entries_only: false,
                detail: if down.is_empty() {
                    format!("{} actors running", actors.len())
                } else {
                    format!("not running: {}", down.join(", "))
                },
            },
            Check {
                name: "member",
                ok: is_up && status.phase_reason.is_empty(),
                entries_only: awaits_quorum,
                detail: match status.phase_reason.as_str() {
                    "" => format!("{}, {state}", status.phase),
                    reason => format!("{}, {state}: {reason}", status.phase),
                },
            },
            Check {
                name: "quorum",
                ok: status.quorum.held,
                entries_only: true,
                detail: describe_quorum(&status),
            },
            Check {
                name: "slots",
                ok: status.slots_ownerless == 0,
                entries_only: true,
                detail: format!(
                    "{} owned here, {} without an owner, {} moving",
                    status.slots_owned, status.slots_ownerless, status.slots_unsettled
                ),
            },
        ];
        if let Some(folder) = self.local.cache.memory_folder() {
            checks.push(Check {
                name: "memory",
                ok: folder.is_in_use(),
                entries_only: false,
                detail: folder.describe(),
            });
        }
        let log = self.local.host.log();
        if log.is_some_and(|log| log.is_over_budget.load(Ordering::Relaxed)) {
            checks.push(Check {
                name: "entries",
                ok: false,
                entries_only: true,
                detail: "some entries are unavailable: they do not fit cache.entry_bytes_max"
                    .into(),
            });
        }
        checks
    }
}

fn describe_quorum(status: &ClusterStatus) -> String {
    let Quorum {
        voters,
        needed,
        reachable,
        ..
    } = status.quorum;
    if voters == 0 {
        return "this node has not joined a cluster".to_owned();
    }
    let leader = status.raft.leader;
    let leader = leader.map_or("no leader".to_owned(), |it| format!("{it} is the leader"));
    format!("{reachable} of {voters} voters are up, {needed} needed; {leader}")
}

/// Returns the lowercase name of a member state.
const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Joining => "joining",
        MemberState::Up => "up",
        MemberState::Draining => "draining",
        MemberState::Down => "down",
        MemberState::Left => "left",
    }
}

impl Admin {
    /// Whether this node is the Raft leader, as far as it knows. A standalone node is.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.local.consensus.leader() == Some(self.local.me)
    }

    /// Whether any member has an entry log.
    #[must_use]
    pub fn has_any_entry_log(&self) -> bool {
        self.local.consensus.view().has_entry_logs()
    }

    /// Whether this node has an entry log.
    #[must_use]
    pub fn has_entry_log(&self) -> bool {
        self.local.host.log().is_some()
    }

    /// Whether this node has an entry log that cannot be written, lags, or could not be used after a restart.
    #[must_use]
    pub fn is_entry_log_failing(&self) -> bool {
        let local = &self.local;
        let recorded = local.consensus.view().entry_log(local.me);
        let log = local.host.log();
        log.is_some_and(|log| {
            log.status().is_failing || log.is_lagging() || recorded.is_some_and(|it| it.is_failing)
        })
    }

    /// The supervision tree, parents before their children.
    #[must_use]
    pub fn actors(&self) -> Vec<ActorInfo> {
        self.node.tree()
    }

    /// Returns this node's current incarnation.
    #[must_use]
    pub fn boot_id(&self) -> BootId {
        self.node.boot_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_is_promised_with_three_voters_and_a_second_copy() {
        let of = |target_following| SlotCounts {
            target_following,
            ..SlotCounts::default()
        };
        assert!(Failover::of(3, &[of(9), of(9), of(0)]).promised);
        assert!(!Failover::of(3, &[of(0), of(0), of(0)]).promised);
        assert!(!Failover::of(1, &[of(9), of(9)]).promised);
    }
}
