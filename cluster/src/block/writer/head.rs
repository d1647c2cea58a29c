//! Copies a chain's head, the blocks before a branch, to the branch's node.

use std::ops::Range;

use futures::future::try_join;
use ultrakv_actors::BlockPut;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_wire::NodeId;

use super::ChainWriter;
use super::deliver::bytes_of;
use crate::block::fetch::WantedBlock;
use crate::block::local::WriteTerms;
use crate::block::message::Code;
use crate::block::survey::{Probe, Survey};
use crate::block::telemetry;

impl ChainWriter {
    /// Copies to a node the blocks in the branch's range of depths that it lacks before the last block of `chain`. Returns whether it then
    /// has them all.
    pub(super) async fn copy_head(
        &self,
        node: NodeId,
        chain: &[BlockAddress],
        survey: &mut Survey,
        deadline: Deadline,
    ) -> bool {
        let router = &self.router;
        let first = chain.len() - 1;
        let mut holders: Vec<NodeId> = survey.parent_holders(first).collect();
        holders.sort_by_key(|holder| router.is_slow(*holder));
        if holders.contains(&node) {
            return true;
        }
        if node == router.parts.me {
            let surveyed = router.survey_here(
                chain,
                self.span.start.min(first.saturating_sub(1)),
                survey,
                deadline,
            );
            if surveyed.await.is_err() {
                return false;
            }
        } else {
            let probes = vec![Probe::of_holder(node, self.span.start..first)];
            router
                .send_probes(&self.domain, chain, survey, probes, deadline)
                .await;
        }
        // Only leaves are evicted, so a node that holds a block also holds all blocks before it.
        let held = (self.span.start..first).rev().find(|depth| {
            router.read_directory(survey, chain, *depth);
            survey.holds(node, *depth)
        });
        let options = &router.parts.options;
        let mut depth = held.map_or(self.span.start, |depth| depth + 1);
        let mut run = Vec::<BlockPut>::new();
        let terms = WriteTerms::for_copy(router.local.begin_copy(), deadline);
        if router.parts.layout.is_catching_up() {
            return false;
        }
        // Each run is read while the previous one is written.
        while depth < first || !run.is_empty() {
            let largest = run.iter().map(|put| put.header.payload_bytes).max();
            let fitting = largest.map_or(1, |largest| options.frame_bytes_max / largest.max(1));
            let fitting = to_usize(fitting);
            let end = first.min(depth + fitting.min(options.frame_blocks_max).max(1));
            let write = async {
                let codes = router.deliver(node, &self.domain, &run, terms).await.codes;
                codes.iter().all(Code::is_stored).then_some(()).ok_or(())
            };
            let read = async {
                self.read(chain, depth..end, &holders, deadline)
                    .await
                    .ok_or(())
            };
            let Ok(((), next)) = Box::pin(try_join(write, read)).await else {
                return false;
            };
            telemetry::count(telemetry::HEADS_COPIED, to_u64(run.len()));
            let is_here = node == router.parts.me && !run.is_empty();
            self.count_offered(is_here, bytes_of(&run), deadline).await;
            depth = end;
            run = next;
        }
        true
    }

    /// Reads the chain's blocks at these depths, locally or from other nodes, as writes; `None` if one is missing.
    async fn read(
        &self,
        chain: &[BlockAddress],
        depths: Range<usize>,
        holders: &[NodeId],
        deadline: Deadline,
    ) -> Option<Vec<BlockPut>> {
        let router = &self.router;
        let addresses = chain.get(depths.clone())?;
        if addresses.is_empty() {
            return Some(Vec::new());
        }
        let here = router
            .parts
            .cache
            .peek(&self.domain, addresses, deadline)
            .await
            .ok()?;
        let missing = addresses
            .iter()
            .zip(&here)
            .filter(|(_, block)| block.is_none());
        let wants = missing.map(|(address, _)| router.want(address, holders.iter().copied()));
        let wants: Vec<WantedBlock> = wants.collect();
        let mut fetched = router
            .fetcher
            .fetch(&self.domain, &wants, deadline)
            .await
            .into_iter();
        let puts = depths
            .zip(addresses)
            .zip(here)
            .map(|((depth, address), block)| {
                let block = block.or_else(|| fetched.next()?)?;
                Some(BlockPut {
                    address: *address,
                    parent: depth
                        .checked_sub(1)
                        .and_then(|parent| Some(chain.get(parent)?.key)),
                    depth: u32::try_from(depth).unwrap_or(u32::MAX),
                    header: block.header,
                    payload: block.payload,
                    pin: Pin::None,
                    ttl_ms: block.ttl_ms,
                })
            });
        puts.collect()
    }
}
