//! Pins, removes and leases blocks on all their holders, with one request per holder.
//!
//! It never reports a block as removed or held if a holder did not respond.

use std::collections::BTreeMap;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, LeasedBlock, RequestError};
use ultrakv_cache::{BlockAddress, Pin, PinOutcome};
use ultrakv_wire::NodeId;

use super::message::{BlockAction, Code, CodesResponse, NAMES_MAX, pin_number};
use super::router::{Blocks, Inner, has_runs};
use super::serve::{act_here, held_here};
use super::survey::{PROBE_TIMEOUT, Probe, Survey};
use super::write::request_error;

/// Which blocks are cached on any node, and the leases that keep them.
#[derive(Clone, Debug, Default)]
pub struct Exists {
    /// For each block, whether it is cached.
    pub present: Vec<bool>,
    /// Leases on the local blocks of the leading cached sequence; hold them for the lease's duration. Other nodes keep their blocks of the
    /// sequence for the requested time.
    pub held: Vec<LeasedBlock>,
}

impl Exists {
    /// Returns the number of consecutive cached blocks from the first on.
    #[must_use]
    pub fn prefix_blocks(&self) -> usize {
        self.present.iter().take_while(|there| **there).count()
    }
}

impl Blocks {
    /// Returns which of these blocks are cached on any node. Without a lease, the result is a hint, which for listed blocks needs no
    /// network request. With one, a holder has confirmed each block of the leading cached sequence, at one round trip per
    /// node.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn exists(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        lease_ms: Option<u32>,
        deadline: Deadline,
    ) -> Result<Exists, RequestError> {
        let inner = &self.inner;
        // A client that checks a whole chain may read it in parts afterwards. If the prefetcher is busy, the chain is not read ahead.
        let _busy = inner.parts.cache.prefetch().listed(domain, addresses);
        let cache = &inner.parts.cache;
        let here = cache.hold(domain, addresses, deadline).await?;
        let absent = addresses
            .iter()
            .zip(&here)
            .filter(|(_, block)| block.is_none());
        cache.read_ahead(domain, absent.map(|(address, _)| address));
        let mut present = held_here(cache, domain, addresses, &here, lease_ms.is_some());
        let mut survey = Survey::of(addresses);
        if has_runs(addresses) && !inner.is_alone() {
            survey = inner.survey(domain, addresses, 0, deadline).await?;
        }
        let probes = inner.probes_of_last_holders(addresses, &present, &survey);
        inner
            .send_probes(domain, addresses, &mut survey, probes, deadline)
            .await;
        let mut by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, address) in addresses.iter().enumerate() {
            if present.get(index) != Some(&false) {
                continue;
            }
            let best = inner
                .other_holders(address)
                .into_iter()
                .filter(|holder| inner.is_available(holder.node()))
                .min_by_key(|holder| {
                    let node = holder.node();
                    (inner.parts.layout.standing(node), holder.form.tier(), node)
                });
            let probed = survey.holders(index).find(|node| *node != inner.parts.me);
            let node = best.map(|it| it.node()).or(probed);
            if let Some(node) = node {
                by_node.entry(node).or_default().push(index);
            }
            if let Some(there) = present.get_mut(index) {
                *there = node.is_some();
            }
        }
        if let Some(ms) = lease_ms {
            // Only the leading run is leased, so only it needs a request. Results after a gap remain hints.
            let leading = present.iter().take_while(|there| **there).count();
            for indices in by_node.values_mut() {
                indices.retain(|index| *index < leading);
            }
            let call =
                inner.request_each(domain, BlockAction::Lease(ms), addresses, by_node, deadline);
            for (_, indices, codes) in call.await {
                let codes = codes.unwrap_or_else(|_| vec![Code::Unsure; indices.len()]);
                for (index, code) in indices.into_iter().zip(codes) {
                    if let Some(there) = present.get_mut(index) {
                        *there = code == Code::Done;
                    }
                }
            }
        }
        let exists = Exists {
            present,
            held: Vec::new(),
        };
        let leading = exists.prefix_blocks();
        let held = here.into_iter().take(leading).flatten();
        Ok(Exists {
            held: held.collect(),
            ..exists
        })
    }

    /// Pins or unpins blocks on all their holders, and returns one outcome per block. A block counts as pinned if any holder has
    /// pinned it.
    ///
    /// # Errors
    /// If a holder did not respond; some pins may have changed.
    pub async fn pin(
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

    /// Hints to a chain's holders that it will be used in about `ms` milliseconds.
    ///
    /// # Errors
    /// If a holder did not respond; others may have received the hint.
    pub async fn expect(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        ms: u64,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let sent = self.inner.act(
            domain,
            BlockAction::Expect(ms),
            addresses,
            Also::NONE,
            deadline,
        );
        sent.await.map(drop)
    }

    /// Removes blocks from all their holders, and returns how many existed.
    ///
    /// # Errors
    /// If a holder did not respond; some blocks may have been removed.
    pub async fn remove(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        let removed = self.remove_also_at(Also::NONE, domain, addresses, deadline);
        Ok(removed.await?.0)
    }

    /// As [`Blocks::remove`], on further nodes. Also returns those of the optional ones that have not confirmed it.
    pub(crate) async fn remove_also_at(
        &self,
        also: Also<'_>,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<(usize, Vec<NodeId>), RequestError> {
        let act = self
            .inner
            .act(domain, BlockAction::Remove, addresses, also, deadline);
        let (codes, silent) = act.await?;
        let removed = codes.iter().filter(|code| **code == Code::Done).count();
        Ok((removed, silent))
    }
}

/// Nodes that get an action whether or not they are known to hold a block.
#[derive(Clone, Copy)]
pub(crate) struct Also<'a> {
    /// The action fails unless these respond.
    pub(crate) required: &'a [NodeId],
    pub(crate) optional: &'a [NodeId],
}

impl Also<'_> {
    const NONE: Self = Self {
        required: &[],
        optional: &[],
    };
}

/// A node's response for some of a request's blocks, given by their indices.
type HolderResponse = (NodeId, Vec<usize>, Result<Vec<Code>, RequestError>);

impl Inner {
    /// Probes of the nodes on which blocks without a record were last seen. The record may be late, or the block gone.
    fn probes_of_last_holders(
        &self,
        addresses: &[BlockAddress],
        is_here: &[bool],
        survey: &Survey,
    ) -> Vec<Probe> {
        let mut ranges = BTreeMap::new();
        for (index, (address, is_here)) in addresses.iter().zip(is_here).enumerate() {
            if !is_here
                && let Some(node) = self.writer.recent_writes(&address.key)
                && !survey.was_probed(node, index)
                && self.other_holders(address).is_empty()
                && self.is_available(node)
            {
                ranges.entry(node).or_insert(index..index).end = index + 1;
            }
        }
        let ranges = ranges.into_iter();
        ranges
            .map(|(node, range)| Probe::of_holder(node, range))
            .collect()
    }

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
    async fn act(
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
                nodes.extend(self.writer.targets(address.slot()));
            }
            nodes.extend(self.writer.recent_writes(&address.key));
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
        let unlisted = unlisted.iter().filter(|_| !is_chain);
        let others = unlisted.chain(also.optional).map(|node| {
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
        let here = act_here(&self.writer.local, domain, act, addresses, deadline);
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
                        .writer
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
