//! Reads from the directory which nodes to ask for a chain, most of whose blocks have no record.

use std::collections::BTreeSet;
use std::time::Duration;

use ultrakv_actors::clock::Deadline;
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_protocol::directory::RecordLocation;
use ultrakv_wire::NodeId;

use super::router::Inner;

/// Up to this many holders of a listed block are all probed. More share a head, behind which each lists its own branches.
const FEW_HOLDERS: usize = 3;
/// The holders of one block that are probed after the first ones had only a part of a chain.
const AROUND_HOLDERS_MAX: usize = 8;
/// How far before a chain's deepest record a change of its node is looked for.
const NEAR_BLOCKS: usize = 8_192;
/// How long a search of the directory is relied on. It adds to the directory's own lag.
const SEARCH_VALID_FOR: Duration = Duration::from_millis(250);

/// The result of a search for a chain's deepest listed block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Search {
    /// The number of blocks at the chain's end that had no record.
    unlisted: usize,
    valid_until: Deadline,
}

/// A block of a chain that the directory lists.
#[derive(Debug, Default)]
pub(super) struct ListedBlock {
    pub(super) depth: usize,
    /// Those that are available, in the order in which they reported the block.
    pub(super) holders: Vec<NodeId>,
}

impl Inner {
    /// As [`Self::deepest_listed`], but skips the blocks that a recent search of a shorter chain found unlisted. Each piece of a
    /// transfer thus searches only its own blocks. It may overlook a new record, so a lookup must not use it.
    pub(super) fn recently_deepest_listed(&self, chain: &[BlockAddress]) -> Option<ListedBlock> {
        if self.is_alone() {
            return None;
        }
        let last = chain.last()?;
        let now = self.parts.clock.now();
        let mut valid_until = self.parts.clock.deadline(SEARCH_VALID_FOR);
        let mut rest = chain;
        let holders = loop {
            let Some((address, before)) = rest.split_last() else {
                break None;
            };
            if let Some(listed) = self.deepest_listed(std::slice::from_ref(address)) {
                break Some(listed.holders);
            }
            let known = self.searches.lock().get(&address.key);
            rest = match known.filter(|it| address != last && !it.valid_until.passed(now)) {
                Some(search) => {
                    valid_until = valid_until.min(search.valid_until);
                    &rest[..rest.len().saturating_sub(search.unlisted)]
                }
                None => before,
            };
        };
        if let unlisted @ 1.. = chain.len() - rest.len() {
            self.searches.lock().record(
                last.key,
                Search {
                    unlisted,
                    valid_until,
                },
            );
        }
        holders.map(|holders| ListedBlock {
            depth: rest.len() - 1,
            holders,
        })
    }

    /// A chain's deepest listed block that has available holders.
    pub(super) fn deepest_listed(&self, chain: &[BlockAddress]) -> Option<ListedBlock> {
        if self.is_alone() {
            return None;
        }
        let directory = (self.parts.directory)();
        chain.iter().enumerate().rev().find_map(|(depth, address)| {
            let holders = directory.holders(RecordLocation::of(address));
            // This node's own records may not be committed yet.
            let is_here = self.parts.reports.listed.contains(&address.key);
            let listed = holders.iter().map(|holder| holder.node());
            let mut nodes = Vec::new();
            for node in listed.chain(is_here.then_some(self.parts.me)) {
                if !nodes.contains(&node) && self.is_available(node) {
                    nodes.push(node);
                }
            }
            (!nodes.is_empty()).then_some(ListedBlock {
                depth,
                holders: nodes,
            })
        })
    }

    /// The peers to ask for the blocks near the end of `chain`.
    pub(super) fn sampled_holders(&self, chain: &[BlockAddress]) -> Vec<NodeId> {
        let holders = self.deepest_listed(chain).map(|listed| listed.holders);
        self.sample(holders.unwrap_or_default(), chain)
    }

    /// Some holders of the nearest listed blocks before and after a depth of `chain`.
    pub(super) fn holders_around(&self, chain: &[BlockAddress], depth: usize) -> BTreeSet<NodeId> {
        let (before, after) = chain.split_at(depth.min(chain.len()));
        let next = after.chunks(1).find_map(|block| self.deepest_listed(block));
        let listed = self.deepest_listed(before).into_iter().chain(next);
        let holders = listed.flat_map(|listed| listed.holders.into_iter().take(AROUND_HOLDERS_MAX));
        holders.filter(|node| !self.is_slow(*node)).collect()
    }

    /// As [`Self::sampled_holders`], and then those of the part before, if the chain changes its node near its end. A copy of a head
    /// has no attachments, and the parts of a chain that outgrew its node do not overlap.
    pub(super) fn holders_near_end(&self, chain: &[BlockAddress]) -> Vec<NodeId> {
        let Some(ListedBlock {
            depth,
            holders: last,
        }) = self.deepest_listed(chain)
        else {
            return Vec::new();
        };
        let mut nodes = self.sample(last.clone(), chain);
        let mut before = &chain[..depth];
        while let Some(ListedBlock {
            depth: earlier,
            holders,
        }) = self.deepest_listed(before)
            && depth - before.len() < NEAR_BLOCKS
        {
            if holders.iter().any(|node| !last.contains(node)) {
                let sampled = self.sample(holders, chain).into_iter();
                nodes.extend(sampled.filter(|node| !last.contains(node)));
                break;
            }
            before = &before[..earlier];
        }
        nodes
    }

    /// Chooses the peers to ask among the holders of a listed block of `chain`. Of many, these are the first, which alone may have a
    /// continuation without a record, and another by the chain's last key unless this node has the head itself.
    pub(super) fn sample(&self, mut holders: Vec<NodeId>, chain: &[BlockAddress]) -> Vec<NodeId> {
        let me = self.parts.me;
        let copies = self.parts.options.copies.max(1);
        if !holders.iter().all(|node| self.is_slow(*node)) {
            holders.retain(|node| !self.is_slow(*node));
        }
        if holders.len() > FEW_HOLDERS.max(copies) {
            let later = holders.split_off(copies);
            let has_head = holders.contains(&me) || later.contains(&me);
            if !has_head {
                let drawn = chain.last().map_or(0, |last| usize::from(last.key.slot()));
                holders.push(later[drawn % later.len()]);
            }
        }
        holders.retain(|node| *node != me);
        holders
    }
}
