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
use ultrakv_cluster_raft::Standing;
use ultrakv_wire::NodeId;

use super::ReconcilerShared;
use super::join::TRY_WITHIN;
use crate::network::addresses::resolve;

/// The longest time that the first slot plan waits for the initial members. Shorter than `ENTER_WITHIN`, so that a founder
/// that nobody joins still has its slots when its listeners open.
const INITIAL_MEMBERS_WITHIN: Duration = Duration::from_secs(10);

/// The nodes that answered the founder just before it founded the cluster, and that are therefore about to join.
pub(crate) struct InitialMembers {
    nodes: Vec<NodeId>,
    until: Deadline,
}

/// The responses and failures from querying one seed address.
#[derive(Default)]
struct SeedResponses {
    said: Vec<(NodeId, Standing)>,
    /// Why others said nothing.
    reasons: Vec<String>,
}

/// What follows from what the others say.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// These are in a cluster.
    Join(Vec<NodeId>),
    /// Nobody is who answers, and those are so many that no cluster of the named nodes has a majority.
    Found,
    /// Neither is known.
    Wait(String),
}

/// Judges by what some of the other nodes say, of which so many places are named.
fn verdict(named: usize, said: &BTreeMap<NodeId, Standing>) -> Verdict {
    let of = |wanted: Standing| {
        let nodes = said.iter().filter(move |(_, is)| **is == wanted);
        nodes.map(|(node, _)| *node)
    };
    let members: Vec<NodeId> = of(Standing::InOne).collect();
    if !members.is_empty() {
        return Verdict::Join(members);
    }
    if let Some(rival) = of(Standing::Founds).next() {
        return Verdict::Wait(format!(
            "{rival} is also configured to found a cluster: set cluster.found on one node only"
        ));
    }
    if named == 0 {
        let why = "cluster.join names no other node: omit it if there is none";
        return Verdict::Wait(why.to_owned());
    }
    if said.len().saturating_mul(2) > named {
        return Verdict::Found;
    }
    Verdict::Wait(format!(
        "{} of {named} other nodes in cluster.join report that they are in no cluster; more than half must do so before \
         this node founds a cluster",
        said.len()
    ))
}

impl ReconcilerShared {
    /// Whether the first slot plan should wait. A plan made earlier gives the founder every slot, and most of them then have
    /// to be handed over.
    pub(crate) fn awaits_initial_members(&self) -> bool {
        let Some(initial) = self.initial_members.get() else {
            return false;
        };
        let view = self.consensus.view();
        let is_up = |node: &NodeId| {
            let member = view.members().get(*node);
            member.is_some_and(|member| member.state == MemberState::Up)
        };
        view.slots().plan() == 0
            && !self.clock.remaining(initial.until).is_zero()
            && !(is_up(&self.me) && initial.nodes.iter().all(is_up))
    }

    /// Founds a cluster, unless one of these nodes is in one: then this node was in it, too, before it lost its store.
    pub(super) async fn found_or_join(&self, seeds: &[String]) -> Result<(), String> {
        // Before anybody is asked, so that of two that are told to found a cluster one at least sees the other.
        self.consensus.announce_founding();
        let deadline = self.clock.deadline(TRY_WITHIN);
        let mine = resolve(&self.about.addresses.control).await;
        let asked = seeds
            .iter()
            .map(|seed| self.ask_around(seed, &mine, deadline));
        let (mut named, mut said, mut reasons) = (0, BTreeMap::new(), Vec::new());
        for asked in join_all(asked).await.into_iter().flatten() {
            named += 1;
            said.extend(asked.said);
            reasons.extend(asked.reasons);
        }
        match verdict(named, &said) {
            Verdict::Join(via) => self.ask_in(&via).await,
            Verdict::Found => {
                self.initial_members.get_or_init(|| InitialMembers {
                    nodes: said.into_keys().collect(),
                    until: self.clock.deadline(INITIAL_MEMBERS_WITHIN),
                });
                self.found().await
            }
            Verdict::Wait(why) if reasons.is_empty() => Err(why),
            Verdict::Wait(why) => Err(format!("{why}: {}", reasons.join("; "))),
        }
    }

    /// How whoever is at a named place stands to clusters; nothing where that is this node alone.
    async fn ask_around(
        &self,
        seed: &str,
        mine: &[SocketAddr],
        deadline: Deadline,
    ) -> Option<SeedResponses> {
        let mut asked = SeedResponses::default();
        let mut addresses = resolve(seed).await;
        if addresses.is_empty() {
            asked.reasons.push(format!("{seed} cannot be resolved"));
            return Some(asked);
        }
        addresses.retain(|address| !mine.contains(address));
        if addresses.is_empty() {
            return None;
        }
        for address in addresses {
            match self.standing_at(address, deadline).await {
                Ok(said) => asked.said.push(said),
                Err(reason) => asked.reasons.push(format!("{seed}: {reason}")),
            }
        }
        Some(asked)
    }

    async fn standing_at(
        &self,
        address: SocketAddr,
        deadline: Deadline,
    ) -> Result<(NodeId, Standing), String> {
        let lanes = self.lanes.as_ref();
        let lanes = lanes.ok_or("this node has no certificates to contact other nodes with")?;
        let node = lanes.quic.introduce(address, deadline).await;
        let node = node.map_err(|error| error.to_string())?;
        let standing = self.consensus.standing(node, deadline).await;
        let standing = standing.map_err(|error| error.to_string())?;
        Ok((node, standing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is done where so many places are named, and these answer.
    fn check(named: usize, said: &[Standing], expected: Option<Verdict>) {
        let said: BTreeMap<NodeId, Standing> = (1..)
            .map(NodeId::from_u128)
            .zip(said.iter().copied())
            .collect();
        let found = verdict(named, &said);
        match expected {
            Some(expected) => assert_eq!(found, expected, "{named} {said:?}"),
            None => assert!(matches!(found, Verdict::Wait(_)), "{named} {said:?}"),
        }
    }

    #[test]
    fn a_cluster_is_founded_only_when_most_of_the_others_are_in_none() {
        use Standing::{Founds, InNone, InOne};
        let join = |node| Some(Verdict::Join(vec![NodeId::from_u128(node)]));
        // All start at once.
        check(2, &[InNone, InNone], Some(Verdict::Found));
        check(4, &[InNone, InNone, InNone], Some(Verdict::Found));
        check(1, &[InNone], Some(Verdict::Found));
        // This one lost its disk.
        check(2, &[InOne], join(1));
        check(4, &[InNone, InOne], join(2));
        check(2, &[Founds, InOne], join(2));
        // Who does not answer may be in a cluster.
        check(2, &[], None);
        check(2, &[InNone], None);
        check(4, &[InNone, InNone], None);
        check(0, &[], None);
        // Another one means to found a cluster.
        check(2, &[InNone, Founds], None);
    }
}
