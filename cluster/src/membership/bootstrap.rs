//! Decides whether to found a cluster when the seed nodes may already be in one. A founder that lost its disk must not found a
//! second.
//!
//! A seed that does not respond never counts as being in no cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::MemberState;
use ultrakv_cluster_raft::JoinStatus;
use ultrakv_wire::NodeId;

use super::Joining;
use super::join::ATTEMPT_TIMEOUT;
use crate::network::addresses::resolve;

/// The longest time that the first slot plan waits for the initial members. Shorter than `ENTER_TIMEOUT`, so that a founder
/// that nobody joins still has its slots when its listeners open.
const INITIAL_MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes that responded to the founder just before it founded the cluster, and that are therefore about to join.
pub(crate) struct InitialMembers {
    nodes: Vec<NodeId>,
    until: Deadline,
}

/// The responses and failures from querying one seed address.
#[derive(Default)]
struct SeedResponses {
    statuses: Vec<(NodeId, JoinStatus)>,
    /// Why the seed's other addresses gave no response.
    reasons: Vec<String>,
}

/// The decision whether to found or join a cluster, which follows from the other nodes' responses.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Join through these nodes, which are in a cluster.
    Join(Vec<NodeId>),
    /// Found a cluster: no responding node is in one, and they are so many that no cluster of the seeds could have a majority.
    Found,
    /// Wait, for the given reason.
    Wait(String),
}

/// Decides from the responses of some of the other nodes. `named` is the number of other seeds.
fn verdict(named: usize, statuses: &BTreeMap<NodeId, JoinStatus>) -> Verdict {
    let of = |wanted: JoinStatus| {
        let nodes = statuses
            .iter()
            .filter(move |(_, status)| **status == wanted);
        nodes.map(|(node, _)| *node)
    };
    let members: Vec<NodeId> = of(JoinStatus::InOne).collect();
    if !members.is_empty() {
        return Verdict::Join(members);
    }
    if let Some(rival) = of(JoinStatus::Founds).next() {
        return Verdict::Wait(format!(
            "{rival} is also configured to found a cluster: set cluster.found on one node only"
        ));
    }
    if named == 0 {
        let why = "cluster.join names no other node: omit it if there is none";
        return Verdict::Wait(why.to_owned());
    }
    if statuses.len().saturating_mul(2) > named {
        return Verdict::Found;
    }
    Verdict::Wait(format!(
        "{} of {named} other nodes in cluster.join report that they are in no cluster; more than half must do so before \
         this node founds a cluster",
        statuses.len()
    ))
}

impl Joining {
    /// Whether the first slot plan should wait. A plan made earlier gives the founder every slot, and most of them then have
    /// to be handed over.
    pub(crate) fn awaits_initial_members(&self) -> bool {
        let Some(initial) = self.initial_members.get() else {
            return false;
        };
        let view = self.local.consensus.view();
        let is_up = |node: &NodeId| {
            let member = view.members().get(*node);
            member.is_some_and(|member| member.state == MemberState::Up)
        };
        view.slots().plan() == 0
            && !self.local.clock.remaining(initial.until).is_zero()
            && !(is_up(&self.local.me) && initial.nodes.iter().all(is_up))
    }

    /// Founds a cluster, unless one of the seeds is in one, which means that this node was a member before it lost its store.
    pub(super) async fn found_or_join(&self, seeds: &[String]) -> Result<(), String> {
        // Announce before querying any seed, so that of two nodes configured to found a cluster, at least one sees the other.
        self.local.consensus.announce_founding();
        let deadline = self.local.clock.deadline(ATTEMPT_TIMEOUT);
        let mine = resolve(&self.join_info.addresses.control).await;
        let queried = seeds
            .iter()
            .map(|seed| self.query_seed(seed, &mine, deadline));
        let mut named = 0;
        let mut statuses = BTreeMap::new();
        let mut reasons = Vec::new();
        for queried in join_all(queried).await.into_iter().flatten() {
            named += 1;
            statuses.extend(queried.statuses);
            reasons.extend(queried.reasons);
        }
        match verdict(named, &statuses) {
            Verdict::Join(via) => self.request_admission(&via).await,
            Verdict::Found => {
                self.initial_members.get_or_init(|| InitialMembers {
                    nodes: statuses.into_keys().collect(),
                    until: self.local.clock.deadline(INITIAL_MEMBERS_TIMEOUT),
                });
                self.found().await
            }
            Verdict::Wait(why) if reasons.is_empty() => Err(why),
            Verdict::Wait(why) => Err(format!("{why}: {}", reasons.join("; "))),
        }
    }

    /// Queries the cluster status of the nodes at a seed address. Returns `None` if the address is only this node's.
    async fn query_seed(
        &self,
        seed: &str,
        mine: &[SocketAddr],
        deadline: Deadline,
    ) -> Option<SeedResponses> {
        let mut queried = SeedResponses::default();
        let mut addresses = resolve(seed).await;
        if addresses.is_empty() {
            queried.reasons.push(format!("{seed} cannot be resolved"));
            return Some(queried);
        }
        addresses.retain(|address| !mine.contains(address));
        if addresses.is_empty() {
            return None;
        }
        for address in addresses {
            match self.status_at(address, deadline).await {
                Ok(statuses) => queried.statuses.push(statuses),
                Err(reason) => queried.reasons.push(format!("{seed}: {reason}")),
            }
        }
        Some(queried)
    }

    async fn status_at(
        &self,
        address: SocketAddr,
        deadline: Deadline,
    ) -> Result<(NodeId, JoinStatus), String> {
        let transports = self.local.transports.as_ref();
        let transports =
            transports.ok_or("this node has no certificates to contact other nodes with")?;
        let node = transports.quic.introduce(address, deadline).await;
        let node = node.map_err(|error| error.to_string())?;
        let status = self.local.consensus.join_status(node, deadline).await;
        let status = status.map_err(|error| error.to_string())?;
        Ok((node, status))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Checks the verdict for `named` seeds and these responses.
    fn check(named: usize, statuses: &[JoinStatus], expected: Option<Verdict>) {
        let statuses: BTreeMap<NodeId, JoinStatus> = (1..)
            .map(NodeId::from_u128)
            .zip(statuses.iter().copied())
            .collect();
        let found = verdict(named, &statuses);
        match expected {
            Some(expected) => assert_eq!(found, expected, "{named} {statuses:?}"),
            None => assert_matches!(found, Verdict::Wait(_), "{named} {statuses:?}"),
        }
    }

    #[test]
    fn a_cluster_is_founded_only_when_most_of_the_others_are_in_none() {
        use JoinStatus::{Founds, InNone, InOne};
        let join = |node| Some(Verdict::Join(vec![NodeId::from_u128(node)]));
        // All start at once.
        check(2, &[InNone, InNone], Some(Verdict::Found));
        check(4, &[InNone, InNone, InNone], Some(Verdict::Found));
        check(1, &[InNone], Some(Verdict::Found));
        // This one lost its disk.
        check(2, &[InOne], join(1));
        check(4, &[InNone, InOne], join(2));
        check(2, &[Founds, InOne], join(2));
        // A node that does not respond may be in a cluster.
        check(2, &[], None);
        check(2, &[InNone], None);
        check(4, &[InNone, InNone], None);
        check(0, &[], None);
        // Another node intends to found a cluster.
        check(2, &[InNone, Founds], None);
    }
}
