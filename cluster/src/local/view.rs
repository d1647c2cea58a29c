//! The view of the cluster for the block and entry code: slot targets, node states, and the domain of each arena.
//!
//! Both read the metadata through it, so that they interpret it alike.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use tokio::sync::watch;
use ultrakv_actors::{Deadline, DomainTag};
use ultrakv_cache::{ArenaId, BlockAddress};
use ultrakv_cluster_protocol::metadata::StoreKind;
use ultrakv_cluster_protocol::metadata::{Command, DISK_TURNOVER_SINCE, MemberState, Outcome};
use ultrakv_cluster_protocol::placement::block_targets;
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::NodeId;

use crate::block::{BlockArenas, BlockLayout, CopyGate, NodeAvailability, OtherStores};
use crate::domains::Domains;
use crate::network::transports::Transports;

/// A peer from which nothing was received for this long is in doubt. A live connection receives something every second.
const SILENCE_MS_MAX: u64 = 1_500;

/// The node's view of the cluster. Clones share it.
#[derive(Clone)]
pub(crate) struct ClusterView {
    pub(crate) consensus: Consensus,
    pub(crate) domains: Arc<ArcSwap<Domains>>,
    pub(crate) transports: Option<Arc<Transports>>,
    pub(crate) copies: Arc<CopyGate>,
    pub(crate) revision: watch::Sender<u64>,
    /// The log index up to which this node's replicas have the slot states.
    pub(crate) published_index: watch::Sender<u64>,
}

impl fmt::Debug for ClusterView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterView")
    }
}

impl ClusterView {
    /// Returns whether a peer that was contacted before has stopped responding.
    fn is_silent(&self, node: NodeId) -> bool {
        let transports = self.transports.as_ref();
        transports.is_some_and(|transports| transports.quic.is_silent(node, SILENCE_MS_MAX))
    }
}

impl BlockLayout for ClusterView {
    fn targets(&self, slot: u16) -> Vec<NodeId> {
        block_targets(&self.consensus.view(), slot)
    }

    fn standing(&self, node: NodeId) -> NodeAvailability {
        let view = self.consensus.view();
        let state = view.members().get(node).map(|record| record.state);
        match state {
            Some(MemberState::Up | MemberState::Joining) if node == self.consensus.node() => {
                NodeAvailability::Up
            }
            Some(state) if state.is_alive() && self.is_silent(node) => NodeAvailability::Doubted,
            Some(MemberState::Up) => NodeAvailability::Up,
            Some(MemberState::Joining) => NodeAvailability::Starting,
            Some(MemberState::Draining) => NodeAvailability::Draining,
            Some(MemberState::Down | MemberState::Left) | None => NodeAvailability::Down,
        }
    }

    fn shard_boots(&self, node: NodeId) -> Vec<ultrakv_actors::BootId> {
        let view = self.consensus.view();
        let record = view.members().get(node).into_iter();
        record.flat_map(|it| it.shards.values().copied()).collect()
    }

    fn zone(&self, node: NodeId) -> Option<String> {
        let zone = self.consensus.view().members().get(node)?.zone.clone();
        Some(zone).filter(|zone| !zone.is_empty())
    }

    fn is_standalone(&self) -> bool {
        self.transports.is_none()
    }

    fn is_sick(&self) -> bool {
        self.consensus.view().is_sick(self.consensus.node())
    }

    fn deletions_settled(&self) -> u64 {
        self.consensus.view().deletions_settled()
    }

    fn is_catching_up(&self) -> bool {
        self.copies
            .is_catching_up(&self.consensus.view(), self.consensus.node())
    }

    fn other_stores(&self) -> OtherStores {
        let view = self.consensus.view();
        let mut others = OtherStores::default();
        for node in view.deletion_readers() {
            if node == self.consensus.node() {
                continue;
            }
            let state = view.members().get(node).map(|member| member.state);
            let has_files = view.may_have_files(node);
            if !matches!(state, Some(MemberState::Up | MemberState::Draining)) {
                others.stopped.push(node);
                others.stopped_have_files |= has_files;
            } else if has_files {
                others.with_files.push(node);
            } else {
                others.without_files.push(node);
            }
        }
        others
    }

    fn has_leader(&self) -> bool {
        self.consensus.leader().is_some()
    }

    fn counts_disks(&self) -> bool {
        self.consensus.view().version() >= DISK_TURNOVER_SINCE
    }

    fn log_deletion<'a>(
        &'a self,
        domain: DomainTag,
        addresses: &'a [BlockAddress],
        missed_by: &'a [NodeId],
        store: StoreKind,
        deadline: Deadline,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            // A standalone node's metadata ends with its process.
            if self.is_standalone() {
                return false;
            }
            let commands = Command::record_deletion(domain, addresses, missed_by, store);
            let outcomes = self.consensus.propose(commands, deadline).await;
            outcomes.is_ok_and(|outcomes| outcomes.iter().all(Outcome::is_applied))
        })
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }
}

impl BlockArenas for ClusterView {
    fn arena(&self, tag: DomainTag) -> Option<ArenaId> {
        self.domains.load().arena(tag)
    }

    fn tag(&self, arena: ArenaId) -> Option<DomainTag> {
        self.domains.load().tag(arena)
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_actors::BootId;
    use ultrakv_cluster_protocol::metadata::{
        Addresses, ClusterId, Command, Found, MemberCapacity, MemberJoin, SlotsStage, State,
        VersionRange, View,
    };
    use ultrakv_wire::Incarnation;

    use super::*;

    const SLOT: u16 = 3;

    fn incarnation(number: u128) -> Incarnation {
        Incarnation {
            node: NodeId::from_u128(number),
            boot: BootId::from_u128(number),
        }
    }

    fn join(number: u128) -> Command {
        let Incarnation { node, boot } = incarnation(number);
        Command::MemberJoin(MemberJoin {
            node,
            disk: 1,
            boot,
            name: "node".to_owned(),
            binary: "1.0.0".to_owned(),
            versions: VersionRange { min: 1, max: 1 },
            addresses: Addresses::default(),
            capacity: MemberCapacity {
                shards: 1,
                bytes_max: 1,
                tokens_max: None,
            },
            zone: String::new(),
            at_unix_ms: 1,
        })
    }

    #[test]
    fn unavailable_target_keeps_its_position_for_blocks_but_not_for_entries() {
        let mut state = State::new();
        let mut index = 0;
        let mut apply = |command: Command| {
            index += 1;
            let outcome = state.apply(index, &command);
            assert!(outcome.is_applied(), "{command:?}: {outcome:?}");
            state.view()
        };
        apply(Command::Found(Found {
            cluster: ClusterId(1),
            version: 1,
            directory_bytes_max: 0,
            at_unix_ms: 1,
        }));
        for number in [1, 2] {
            apply(join(number));
            apply(Command::member_state(
                incarnation(number),
                MemberState::Joining,
                MemberState::Up,
            ));
        }
        let plan: Arc<[NodeId]> = [2, 1].map(|number| incarnation(number).node).into();
        let view = apply(Command::SlotsStage(SlotsStage::new(
            0,
            SLOT,
            &[Arc::clone(&plan)],
        )));
        let ready = |view: &View| {
            let record = view.slots().get(SLOT).unwrap();
            record.target(view.members()).ready.to_vec()
        };
        assert_eq!(block_targets(&view, SLOT), plan.to_vec());
        assert_eq!(ready(&view), plan.to_vec());
        let view = apply(Command::node_down(
            incarnation(2),
            view.members().get(plan[0]).unwrap().changed_index,
        ));
        assert_eq!(block_targets(&view, SLOT), plan.to_vec());
        assert_eq!(ready(&view), vec![plan[1]]);
        assert!(
            block_targets(&view, SLOT + 1).is_empty(),
            "it is in no plan"
        );
    }
}
