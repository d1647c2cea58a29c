//! Reads one window of blocks: leases those on this node, and fetches the others from their holders.

use std::sync::Arc;
use std::time::Duration;

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, LeasedBlock, RequestError};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_wire::NodeId;

use super::{ReadBlock, WindowResult};
use crate::block::deleted::CopyTicket;
use crate::block::fetch::WantedBlock;
use crate::block::local::WriteTerms;
use crate::block::message::Code;
use crate::block::router::{Inner, Order};
use crate::block::telemetry;

/// The timeout of a task that stores local copies of blocks fetched a second time.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// What a window's blocks are, which determines how their holders are found.
#[derive(Clone, Copy, Debug)]
pub(in crate::block) enum Selection<'a> {
    /// Blocks whose chain is unknown.
    Loose,
    /// Blocks of this chain, or their attachments. It reaches from the root to the last of them.
    OfChain(&'a [BlockAddress]),
    /// A chain from its root, of which only the leading cached blocks are wanted.
    Prefix,
}

/// What counts the use of a window's blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::block) enum CountedBy {
    /// The window's read, on this node and on others.
    Window,
    /// The transfer that the window is a part of.
    Transfer,
}

/// Blocks that are read together.
pub(in crate::block) struct Window<'a> {
    pub(in crate::block) domain: &'a Domain,
    pub(in crate::block) addresses: &'a [BlockAddress],
    pub(in crate::block) selection: Selection<'a>,
    pub(in crate::block) counted_by: CountedBy,
    pub(in crate::block) deadline: Deadline,
}

impl Window<'_> {
    /// The chain that ends with exactly the window's blocks, if there is one.
    fn chain(&self) -> Option<&[BlockAddress]> {
        match self.selection {
            Selection::Loose => None,
            Selection::OfChain(chain) => chain.ends_with(self.addresses).then_some(chain),
            Selection::Prefix => Some(self.addresses),
        }
    }

    fn order(&self) -> Order {
        match self.selection {
            Selection::Prefix => Order::Chain,
            Selection::OfChain(chain)
                if chain.last() == self.addresses.last() && self.chain().is_none() =>
            {
                Order::Gapped
            }
            Selection::Loose | Selection::OfChain(_) => Order::Loose,
        }
    }
}

/// Blocks to fetch, each with its index in the window.
type Wants = Vec<(usize, WantedBlock)>;

impl Inner {
    /// Returns the window's blocks as they are stored.
    pub(in crate::block) async fn read_window(
        self: &Arc<Self>,
        window: &Window<'_>,
    ) -> WindowResult {
        let Window {
            domain,
            addresses,
            deadline,
            ..
        } = *window;
        let is_use = window.counted_by == CountedBy::Window;
        let leases = self
            .parts
            .cache
            .lend(domain, addresses, is_use, deadline)
            .await?;
        let local = |lease| ReadBlock {
            lease,
            is_fetched: false,
        };
        let mut blocks: Vec<_> = leases.into_iter().map(|lease| lease.map(local)).collect();
        let is_complete = |blocks: &[Option<ReadBlock>]| blocks.iter().all(Option::is_some);
        let mut tried = Vec::new();
        let wants = match window.selection {
            _ if is_complete(&blocks) => Vec::new(),
            Selection::Loose => self.wants(addresses, &blocks, &self.likely_holders(addresses)),
            Selection::OfChain(chain) => {
                let listed = self.recently_deepest_listed(chain).unwrap_or_default();
                tried = self.sample(listed.holders, chain);
                self.wants(addresses, &blocks, &tried)
            }
            Selection::Prefix => self.wants_of_prefix(window, &mut blocks).await?,
        };
        self.report_demand(domain, addresses, &blocks, &wants, window.order());
        self.fetch_into(window, &mut blocks, wants).await;
        if matches!(window.selection, Selection::Prefix) {
            let leading = blocks.iter().take_while(|block| block.is_some()).count();
            blocks.truncate(leading);
        }
        // Searching the chain for other holders takes long, so only a miss pays for it.
        if let Selection::OfChain(chain) = window.selection
            && !is_complete(&blocks)
        {
            let mut others = self.holders_near_end(chain);
            others.retain(|node| !tried.contains(node));
            if !others.is_empty() {
                let wants = self.wants(addresses, &blocks, &others);
                self.fetch_into(window, &mut blocks, wants).await;
            }
        }
        Ok(blocks)
    }

    /// The missing blocks that other nodes may have.
    fn wants(
        &self,
        addresses: &[BlockAddress],
        blocks: &[Option<ReadBlock>],
        likely: &[NodeId],
    ) -> Wants {
        let wants = missing(addresses, blocks)
            .map(|(index, address)| (index, self.want(address, likely.iter().copied())));
        let may_come = |want: &WantedBlock| {
            !want.likely.is_empty() || want.holders.iter().any(|it| self.is_available(it.node()))
        };
        wants.filter(|(_, want)| may_come(want)).collect()
    }

    /// Cuts `blocks` to the prefix that the cluster has, and returns the missing ones among them.
    async fn wants_of_prefix(
        &self,
        window: &Window<'_>,
        blocks: &mut Vec<Option<ReadBlock>>,
    ) -> Result<Wants, RequestError> {
        let here = blocks.iter().take_while(|block| block.is_some()).count();
        if self.is_alone() {
            blocks.truncate(here);
            return Ok(Vec::new());
        }
        let survey = self
            .survey(window.domain, window.addresses, here, window.deadline)
            .await?;
        blocks.truncate(survey.end);
        let want = |(depth, address)| (depth, self.want(address, survey.holders(depth)));
        Ok(missing(window.addresses, blocks).map(want).collect())
    }

    /// Fetches the wanted blocks into `blocks`. Those that are fetched a second time are stored here too.
    async fn fetch_into(
        self: &Arc<Self>,
        window: &Window<'_>,
        blocks: &mut [Option<ReadBlock>],
        wants: Wants,
    ) {
        if wants.is_empty() {
            return;
        }
        let (indices, mut wants): (Vec<usize>, Vec<WantedBlock>) = wants.into_iter().unzip();
        for want in &mut wants {
            want.is_counted = window.counted_by == CountedBy::Transfer;
        }
        let ticket = self.local.begin_copy();
        let fetched = self
            .fetcher
            .fetch(window.domain, &wants, window.deadline)
            .await;
        // A copy would lack its parent if the window skips that.
        let may_copy = self.parts.options.copy_on_second_hit && window.order() != Order::Gapped;
        let chain = window.chain();
        let mut copies = Vec::new();
        for ((index, want), block) in indices.into_iter().zip(wants).zip(fetched) {
            let Some((block, to)) = block.zip(blocks.get_mut(index)) else {
                continue;
            };
            if may_copy
                && self
                    .seen
                    .lock()
                    .is_second(window.domain.arena, want.address.key)
            {
                // The chain ends with the window's blocks.
                let before =
                    chain.map(|chain| &chain[..chain.len() - window.addresses.len() + index]);
                copies.push(copy_of(want.address, before.unwrap_or_default(), &block));
            }
            *to = Some(ReadBlock {
                lease: block.into(),
                is_fetched: true,
            });
        }
        self.store_copies(*window.domain, copies, ticket);
    }

    /// Stores copies locally in the background, in chain order. Copies for which there is no capacity are skipped.
    fn store_copies(&self, domain: Domain, copies: Vec<BlockPut>, ticket: CopyTicket) {
        if copies.is_empty() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.copiers).try_acquire_owned() else {
            return;
        };
        let local = self.local.clone();
        let terms = WriteTerms::for_copy(ticket, self.parts.clock.deadline(COPY_TIMEOUT));
        // Bounded by the number of permits and by its deadline.
        tokio::spawn(async move {
            for put in copies {
                let is_new = local.put(&domain, put, terms).await == Ok(Code::Done);
                telemetry::count(telemetry::COPIED, u64::from(is_new));
            }
            drop(permit);
        });
    }
}

fn missing<'a>(
    addresses: &'a [BlockAddress],
    blocks: &[Option<ReadBlock>],
) -> impl Iterator<Item = (usize, &'a BlockAddress)> {
    let all = addresses.iter().enumerate().zip(blocks);
    all.filter_map(|(item, block)| block.is_none().then_some(item))
}

/// The write that stores a block behind the chain `before`.
fn copy_of(address: BlockAddress, before: &[BlockAddress], block: &LeasedBlock) -> BlockPut {
    BlockPut {
        address,
        parent: before.last().map(|parent| parent.key),
        depth: u32::try_from(before.len()).unwrap_or(u32::MAX),
        header: block.header,
        payload: block.payload.clone(),
        pin: Pin::None,
        ttl_ms: block.ttl_ms,
    }
}
