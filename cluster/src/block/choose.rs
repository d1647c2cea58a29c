//! Chooses the nodes for the new blocks of a chain: gathers the candidates and their loads, for [`ultrakv_cache::placement`] to rank.

use std::collections::BTreeMap;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, RequestError};
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::placement::{self, Affinity, Candidate, SHARED_CHILDREN_MIN};
use ultrakv_cache::{BlockAddress, SLOT_COUNT};
use ultrakv_cluster_protocol::directory::RecordLocation;
use ultrakv_wire::NodeId;

use super::holders::ListedBlock;
use super::loads::{Load, PeerLoad};
use super::router::Inner;
use super::survey::{PROBE_TIMEOUT, Probe, Survey};

/// Randomly drawn candidates, in addition to this node and the parent's holders. Sampling a few keeps writers that see the same
/// loads from all choosing one node.
const DRAWN_NODES: usize = 3;
/// The maximum number of candidates taken from the blocks' previous node and the holders of their parent.
const RELATED_MAX: usize = 5;

impl Inner {
    /// Returns this node's load after adding `offered_bytes` to it.
    pub(super) async fn own_load(
        &self,
        domain: &Domain,
        offered_bytes: u64,
        deadline: Deadline,
    ) -> Result<Load, RequestError> {
        let capacity = self.parts.cache.capacity(domain, deadline).await?;
        let capacity = self.parts.layout.counted(capacity);
        Ok(self
            .parts
            .reports
            .loads
            .lock()
            .own(domain, &capacity, offered_bytes))
    }

    /// The nodes that can take the blocks of a chain from depth `first` on, the best first. `affinity` is that of this node.
    #[boxed]
    pub(super) async fn choose(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        first: usize,
        survey: &mut Survey,
        affinity: Affinity,
        deadline: Deadline,
    ) -> Result<Vec<(NodeId, Load)>, RequestError> {
        let me = self.parts.me;
        let own = self.own_load(domain, 0, deadline).await?;
        let announced = |first: &BlockAddress| self.parts.reports.announced.lock().get(&first.key);
        let former = survey.announced.get(&first).copied();
        let former = former.or_else(|| chain.get(first).and_then(announced));
        let nodes = self
            .probed_candidates(domain, chain, first, survey, former, deadline)
            .await;
        let children = self.parent_children(chain, first, survey, deadline).await?;
        if let Some(parent) = first.checked_sub(1) {
            survey.children.insert(parent, children);
        }
        let rank = |loads: Vec<(NodeId, Load)>| -> Vec<(NodeId, Load)> {
            let block_bytes = loads
                .iter()
                .map(|(_, load)| load.block_bytes)
                .max()
                .unwrap_or(0);
            let head_bytes = block_bytes.saturating_mul(to_u64(first));
            let candidate = |(node, load): (NodeId, Load)| {
                let mut candidate = Candidate {
                    turnover: load.turnover,
                    is_full: load.is_full,
                    holds_parent: first > 0 && survey.holds(node, first - 1),
                    had_them: former == Some(node),
                    head_share: load.share(head_bytes),
                    ..Candidate::default()
                };
                let shares_machine = load.machine.is_some() && load.machine == own.machine;
                if node == me || affinity == Affinity::Machine && shares_machine {
                    candidate.affinity = affinity;
                }
                ((node, load), candidate)
            };
            let mut candidates: Vec<_> = loads.into_iter().map(candidate).collect();
            placement::rank(&mut candidates, children >= SHARED_CHILDREN_MIN);
            candidates.into_iter().map(|(node, _)| node).collect()
        };
        let beaten = self.beaten(&nodes, domain, own, rank);
        let loads = nodes.into_iter().map(|node| {
            let known = beaten.get(&node).copied().or((node == me).then_some(own));
            async move {
                match known {
                    Some(load) => Some((node, load)),
                    None => Some((node, self.peer_load(node, domain, deadline).await?)),
                }
            }
        });
        Ok(rank(join_all(loads).await.into_iter().flatten().collect()))
    }

    /// The peers that rank behind this node even by their last reports, so that no probe is needed to pass them over.
    fn beaten(
        &self,
        nodes: &[NodeId],
        domain: &Domain,
        own: Load,
        rank: impl Fn(Vec<(NodeId, Load)>) -> Vec<(NodeId, Load)>,
    ) -> BTreeMap<NodeId, Load> {
        let me = self.parts.me;
        let now = self.parts.clock.now();
        let loads = self.parts.reports.loads.lock();
        let known = nodes
            .iter()
            .filter_map(|node| match loads.peer(*node, domain, now) {
                _ if *node == me => Some((me, own)),
                // With more copies, nodes behind this one are chosen too, so their loads must be fresh.
                PeerLoad::Stale if self.parts.options.copies <= 1 => {
                    Some((*node, loads.at_least(*node, domain, now)?))
                }
                _ => None,
            });
        let ranked = rank(known.collect()).into_iter();
        ranked.skip_while(|(node, _)| *node != me).skip(1).collect()
    }

    /// Returns the candidates, once the survey tells which of them hold the parent. `former` is the blocks' previous node.
    async fn probed_candidates(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        first: usize,
        survey: &mut Survey,
        former: Option<NodeId>,
        deadline: Deadline,
    ) -> Vec<NodeId> {
        let listed = self.recently_deepest_listed(chain.get(..first).debug_unwrap_or_default());
        let ListedBlock {
            depth,
            holders: listed,
        } = listed.unwrap_or_default();
        survey.is_own_record_uncommitted = chain.get(depth).is_some_and(|address| {
            let holders = (self.parts.directory)().holders(RecordLocation::of(address));
            listed.contains(&self.parts.me) && holders.iter().all(|it| it.node() != self.parts.me)
        });
        let parent = first.saturating_sub(1);
        self.read_directory(survey, chain.get(..first).debug_unwrap_or_default(), parent);
        let earliest = listed.iter().copied().take(self.parts.options.copies + 1);
        let related = former.into_iter().chain(survey.parent_holders(first));
        let mut nodes = self.candidates(chain.get(first), related.chain(earliest));
        // A slow node keeps only the chains that no other node holds.
        nodes.retain(|node| !self.is_slow(*node) || survey.parent_holders(first).eq([*node]));
        let is_unknown = |node: &&NodeId| {
            let is_known = survey.holds(**node, parent) || survey.was_probed(**node, parent);
            **node != self.parts.me && listed.contains(node) && !is_known
        };
        let unknown = nodes.iter().filter(is_unknown);
        let probes = unknown.map(|node| Probe::brief(*node, parent..first));
        let probes = probes.collect();
        self.send_probes(domain, chain, survey, probes, deadline)
            .await;
        survey.listed_before = listed;
        nodes
    }

    /// Members that take writes: some `related` ones, some drawn by the first block's key, and this one.
    fn candidates(
        &self,
        first: Option<&BlockAddress>,
        related: impl Iterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        let layout = &self.parts.layout;
        let is_up = |node: &NodeId| self.is_writable(*node);
        // The targets of a random slot are a draw by capacity, from different zones.
        let slots = first
            .iter()
            .flat_map(|first| first.key.as_bytes().as_chunks().0);
        let slots = slots.map(|bytes| u16::from_le_bytes(*bytes) % SLOT_COUNT);
        let count = DRAWN_NODES.max(self.parts.options.copies + 1);
        let mut nodes = Vec::new();
        for node in slots.take(count).flat_map(|slot| layout.targets(slot)) {
            if nodes.len() < count && !nodes.contains(&node) && is_up(&node) {
                nodes.push(node);
            }
        }
        for node in related
            .filter(is_up)
            .take(RELATED_MAX)
            .chain(Some(self.parts.me).filter(is_up))
        {
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        nodes
    }

    async fn peer_load(&self, node: NodeId, domain: &Domain, deadline: Deadline) -> Option<Load> {
        let known = self
            .parts
            .reports
            .loads
            .lock()
            .peer(node, domain, self.parts.clock.now());
        match known {
            PeerLoad::Fresh(load) => Some(load),
            PeerLoad::Silent => None,
            PeerLoad::Stale | PeerLoad::Unknown => {
                let deadline = deadline.min(self.parts.clock.deadline(PROBE_TIMEOUT));
                let response = self.probe(node, domain, &[], None, deadline).await;
                response.ok().map(|response| response.load)
            }
        }
    }

    /// The number of children of the block before depth `first`.
    async fn parent_children(
        &self,
        chain: &[BlockAddress],
        first: usize,
        survey: &Survey,
        deadline: Deadline,
    ) -> Result<u32, RequestError> {
        let Some((depth, parent)) = first
            .checked_sub(1)
            .and_then(|depth| Some((depth, chain.get(depth)?)))
        else {
            return Ok(0);
        };
        let mut children = survey.children.get(&depth).copied().unwrap_or(0);
        if survey.holds(self.parts.me, depth) {
            children = children.max(self.parts.cache.children(parent.key, deadline).await?);
        }
        Ok(children)
    }
}
