//! Applies an action to blocks on all their holders, with one request per holder.
//!
//! It never reports an action as done if a holder did not respond.

use std::collections::BTreeMap;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cache::{BlockAddress, Pin, PinOutcome};
use ultrakv_wire::NodeId;

use super::message::{BlockAction, Code, CodesResponse, NAMES_MAX, pin_number};
use super::router::{Blocks, Inner, has_runs};
use super::send::request_error;
use super::serve::act_here;
use super::survey::PROBE_TIMEOUT;

impl Blocks {
    /// Pins or unpins blocks on all their holders, and returns one outcome per block. A block counts as pinned if any holder has
    /// pinned it.
    ///
    /// # Errors
    /// If a holder did not respond; some pins may have changed.
    pub(crate) async fn pin(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        pin: Pin,
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, RequestError> {
        let act = BlockAction::Pin(pin_number(pin));
        let (codes, _) = self
            .inner
            .act(domain, act, addresses, Also::NONE, deadline)
            .await?;
        let outcome = |code| match code {
            Code::Done => PinOutcome::Done,
            Code::PinQuota => PinOutcome::QuotaFull,
            _ => PinOutcome::Absent,
        };
        Ok(codes.into_iter().map(outcome).collect())
    }
}

/// Nodes that get an action whether or not they are known to hold a block.
#[derive(Clone, Copy)]
pub(super) struct Also<'a> {
    /// The action fails unless these respond.
    pub(super) required: &'a [NodeId],
    pub(super) optional: &'a [NodeId],
}

impl Also<'_> {
    pub(super) const NONE: Self = Self {
        required: &[],
        optional: &[],
    };
}

/// A node's response for some of a request's blocks, given by their indices.
type HolderResponse = (NodeId, Vec<usize>, Result<Vec<Code>, RequestError>);

impl Inner {
    /// The nodes that may hold some of these blocks without a record. A hint goes to the holders of its chain. A deletion or a pin
    /// goes to every member that has started.
    fn unlisted_holders(&self, act: BlockAction, addresses: &[BlockAddress]) -> Vec<NodeId> {
        let mut nodes = match act {
            BlockAction::Expect(_) => self.sampled_holders(addresses),
            _ => (self.parts.directory)().nodes(),
        };
        nodes.retain(|node| *node != self.parts.me && self.parts.layout.serves(*node));
        nodes
    }

    /// Applies an action to blocks on all their holders. A named block's targets are included even if the directory does not list
    /// them, since a recently stored block may not be reported yet. Returns a code for each block, and the nodes that need not
    /// respond and did not.
    pub(super) async fn act(
        &self,
        domain: &Domain,
        act: BlockAction,
        addresses: &[BlockAddress],
        also: Also<'_>,
        deadline: Deadline,
    ) -> Result<(Vec<Code>, Vec<NodeId>), RequestError> {
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let unlisted = self.unlisted_holders(act, addresses);
        let is_chain = has_runs(addresses);
        for (index, address) in addresses.iter().enumerate() {
            let holders = self.other_holders(address).into_iter();
            let mut nodes: Vec<NodeId> = holders.map(|holder| holder.node()).collect();
            if is_chain {
                nodes.extend(&unlisted);
            } else {
                nodes.extend(self.targets(address.slot()));
            }
            nodes.extend(self.sender.recent_writes(&address.key));
            nodes.sort_unstable();
            nodes.dedup();
            nodes.retain(|node| {
                let is_down = || self.parts.layout.is_down(*node);
                *node != self.parts.me && !is_down()
            });
            nodes.retain(|node| !also.required.contains(node));
            for &node in nodes.iter().chain(also.required) {
                by_node.entry(node).or_default().push(index);
            }
        }
        // A named block lacks a record only for a moment, so the other members are asked in passing, and need not respond.
        let in_passing = if is_chain { &[] } else { unlisted.as_slice() };
        let others = in_passing.iter().chain(also.optional).map(|node| {
            let sent = by_node.get(node).map_or(&[][..], Vec::as_slice);
            let rest = (0..addresses.len()).filter(|index| sent.binary_search(index).is_err());
            (*node, Vec::from_iter(rest))
        });
        let mut others = BTreeMap::from_iter(others.filter(|(_, rest)| !rest.is_empty()));
        let is_out = |node: &NodeId, _: &mut _| {
            self.is_slow(*node) && !also.optional.contains(node) || !self.parts.layout.serves(*node)
        };
        let mut silent = Vec::from_iter(others.extract_if(.., is_out).map(|(node, _)| node));
        let soon = deadline.min(self.parts.clock.deadline(PROBE_TIMEOUT));
        let others = self.request_each(domain, act, addresses, others, soon);
        let here = act_here(&self.local, domain, act, addresses, deadline);
        let there = self.request_each(domain, act, addresses, by_node, deadline);
        let (here, there, mut others) = futures::join!(here, there, others);
        let is_silent = |(.., codes): &mut HolderResponse| {
            !codes.as_ref().is_ok_and(|it| !it.contains(&Code::Unsure))
        };
        silent.extend(others.extract_if(.., is_silent).map(|(node, ..)| node));
        let mut codes = here?;
        for (_, indices, response) in there.into_iter().chain(others) {
            for (index, code) in indices.into_iter().zip(response?) {
                let Some(known) = codes.get_mut(index) else {
                    continue;
                };
                match (*known, code) {
                    // A holder whose shard did not respond may still have the block unchanged.
                    (_, Code::Unsure) => return Err(RequestError::Busy),
                    (Code::Done, _) | (_, Code::Absent) => {}
                    _ => *known = code,
                }
            }
        }
        Ok((codes, silent))
    }

    /// Sends the action to all nodes concurrently, each for its blocks' indices, in frames of bounded length.
    #[boxed]
    pub(super) async fn request_each(
        &self,
        domain: &Domain,
        act: BlockAction,
        addresses: &[BlockAddress],
        by_node: BTreeMap<NodeId, Vec<usize>>,
        deadline: Deadline,
    ) -> Vec<HolderResponse> {
        let mut requests = Vec::new();
        for (node, indices) in by_node {
            for indices in indices.chunks(NAMES_MAX) {
                let indices = indices.to_vec();
                requests.push(async move {
                    let named = indices.iter().filter_map(|index| addresses.get(*index));
                    let named: Vec<BlockAddress> = named.copied().collect();
                    let call = self
                        .sender
                        .act::<CodesResponse>(node, domain.tag, act, &named, deadline);
                    let codes = match call.await {
                        Ok(response) => Code::unpack(&response.codes, indices.len())
                            .map_err(|_| RequestError::Stopped),
                        Err(error) => Err(request_error(&error)),
                    };
                    (node, indices, codes)
                });
            }
        }
        join_all(requests).await
    }
}
