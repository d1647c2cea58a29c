//! The block reader, through which every client's read passes. It cuts a read into windows, reads ahead, and counts the use.
//!
//! A window is the blocks that are leased, fetched and decoded together; [`window`] reads one.

mod window;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockLease, Domain, RequestError};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{BlockAddress, Codec};

pub(super) use self::window::{CountedBy, Selection, Window};
use super::router::Blocks;

const WINDOW_BLOCKS_MAX: usize = 1_024;
/// How many windows of blocks that are not in memory are on their way at once.
const WINDOWS_IN_FLIGHT: usize = 2;

/// The blocks that a read counts as used. Eviction must see one use for a transfer, however many reads and windows it takes.
#[derive(Clone, Copy, Debug)]
pub enum CountUse<'a> {
    /// The read is a whole transfer.
    OwnBlocks,
    /// The read begins a transfer of these blocks.
    Transfer(&'a [BlockAddress]),
    /// The read continues a transfer.
    AlreadyCounted,
}

/// Where the blocks of a read go.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    /// Host memory.
    Memory,
    /// A client that may be slow, and would keep every window waiting. It gets one at a time.
    Socket,
    /// A GPU, which itself decodes the local blocks that this function accepts.
    Gpu(fn(&BlockLease) -> bool),
    /// The cluster itself, which takes the blocks as they are stored. That is no client's read.
    Cluster,
}

/// A block to read.
#[derive(Clone, Copy, Debug)]
pub struct ReadItem {
    /// The block's address.
    pub address: BlockAddress,
    chain_length: usize,
    bytes: u64,
}

impl ReadItem {
    /// A block of about `bytes`, which is the last of the chain's first `chain_length` blocks or an attachment of that.
    #[must_use]
    pub const fn new(address: BlockAddress, chain_length: usize, bytes: u64) -> Self {
        Self {
            address,
            chain_length,
            bytes,
        }
    }
}

/// A read of blocks.
#[derive(Clone, Debug)]
pub struct ReadRequest<'a> {
    pub(super) domain: &'a Domain,
    selection: Selection<'a>,
    pub(super) items: Cow<'a, [ReadItem]>,
    pub(super) deadline: Deadline,
    /// The blocks that count as used.
    pub count_use: CountUse<'a>,
    /// Where the blocks go.
    pub destination: Destination,
    /// The most bytes in a window, unless one block is larger.
    pub window_bytes: u64,
}

impl<'a> ReadRequest<'a> {
    /// Some blocks of a chain, which need not be consecutive. `chain` begins at its root, and leads to the items' holders.
    #[must_use]
    pub const fn of_chain(
        domain: &'a Domain,
        chain: &'a [BlockAddress],
        items: &'a [ReadItem],
        deadline: Deadline,
    ) -> Self {
        Self::new(
            domain,
            Selection::OfChain(chain),
            Cow::Borrowed(items),
            deadline,
        )
    }

    /// The leading blocks of a chain that are cached on any node.
    #[must_use]
    pub fn prefix(domain: &'a Domain, chain: &[BlockAddress], deadline: Deadline) -> Self {
        Self::new(domain, Selection::Prefix, items_of(chain), deadline)
    }

    /// Named blocks, each from any node that has it.
    #[must_use]
    pub fn named(domain: &'a Domain, blocks: &[BlockAddress], deadline: Deadline) -> Self {
        Self::new(domain, Selection::Loose, items_of(blocks), deadline)
    }

    /// A whole transfer to host memory.
    const fn new(
        domain: &'a Domain,
        selection: Selection<'a>,
        items: Cow<'a, [ReadItem]>,
        deadline: Deadline,
    ) -> Self {
        Self {
            domain,
            selection,
            items,
            deadline,
            count_use: CountUse::OwnBlocks,
            destination: Destination::Memory,
            window_bytes: u64::MAX,
        }
    }

    /// Only the items of a chain have known sizes. Any other read is one window.
    fn windows(&self) -> VecDeque<Range<usize>> {
        let mut windows = VecDeque::new();
        let mut start = 0;
        while let Some(rest @ [_, ..]) = self.items.get(start..) {
            let length = match self.selection {
                Selection::OfChain(_) => {
                    window_length(rest.iter().map(|item| item.bytes), self.window_bytes)
                }
                Selection::Loose | Selection::Prefix => rest.len(),
            };
            windows.push_back(start..start + length);
            start += length;
        }
        windows
    }

    /// The chain up to the last of these items; all of it if there are none.
    pub(super) fn chain_to(&self, items: &[ReadItem]) -> &'a [BlockAddress] {
        let Selection::OfChain(chain) = self.selection else {
            return &[];
        };
        let length = items.iter().map(|item| item.chain_length).max();
        chain
            .get(..length.unwrap_or(chain.len()))
            .debug_unwrap_or(chain)
    }
}

/// How many leading blocks of these sizes make a window: at least one, if there is any.
pub fn window_length(sizes: impl Iterator<Item = u64>, window_bytes: u64) -> usize {
    let mut bytes = 0_u64;
    let fitting = sizes.take(WINDOW_BLOCKS_MAX).take_while(|size| {
        let is_first = bytes == 0;
        bytes = bytes.saturating_add(*size.max(&1));
        is_first || bytes <= window_bytes
    });
    fitting.count()
}

/// A block that was read.
#[derive(Clone, Debug)]
pub struct ReadBlock {
    /// The block's header and bytes.
    pub lease: BlockLease,
    /// Whether the block came from another node, and so has been verified.
    pub is_fetched: bool,
}

type WindowResult = Result<Vec<Option<ReadBlock>>, RequestError>;

/// A read in progress.
pub struct BlockReader<'a> {
    router: &'a Blocks,
    request: ReadRequest<'a>,
    /// What counts the blocks' use; `None` until the read has begun.
    counted_by: Option<CountedBy>,
    /// The items of each window that has not been started.
    unread: VecDeque<Range<usize>>,
    in_flight: FuturesOrdered<BoxFuture<'a, WindowResult>>,
    /// The items that are not in memory, with their indices, if the disk may have them.
    absent: Vec<(usize, BlockAddress)>,
}

impl BlockReader<'_> {
    /// Returns the blocks of the next window, or none after the last. The read ends at the first missing block.
    ///
    /// # Errors
    /// If this node's cache did not respond; the caller treats the remaining blocks as missing.
    pub async fn next_window(&mut self) -> Result<Option<Vec<ReadBlock>>, RequestError> {
        let Some(blocks) = self.read_next().await? else {
            return Ok(None);
        };
        if blocks.iter().any(Option::is_none) {
            self.unread.clear();
            self.in_flight = FuturesOrdered::new();
        }
        self.read_ahead();
        Ok(Some(blocks.into_iter().map_while(|block| block).collect()))
    }

    /// Returns every block, and `None` for each that is missing. A prefix ends before its first missing block.
    ///
    /// # Errors
    /// If this node's cache did not respond; the caller treats all blocks as missing.
    pub async fn all(mut self) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let mut leases = Vec::new();
        while let Some(blocks) = self.read_next().await? {
            leases.extend(blocks.into_iter().map(|block| Some(block?.lease)));
        }
        Ok(leases)
    }

    async fn read_next(&mut self) -> Result<Option<Vec<Option<ReadBlock>>>, RequestError> {
        let counted_by = match self.counted_by {
            Some(counted_by) => counted_by,
            None => self.begin().await?,
        };
        self.counted_by = Some(counted_by);
        let in_flight_max = match self.request.destination {
            Destination::Socket => 1,
            Destination::Memory | Destination::Gpu(_) | Destination::Cluster => WINDOWS_IN_FLIGHT,
        };
        while self.in_flight.len() < in_flight_max
            && let Some(range) = self.unread.pop_front()
        {
            self.start(range, counted_by);
        }
        self.in_flight.next().await.transpose()
    }

    /// Counts the transfer's use unless its only window can, and finds the blocks that the disk should read ahead.
    async fn begin(&mut self) -> Result<CountedBy, RequestError> {
        let router = &self.router.inner;
        let request = &self.request;
        let is_for_gpu = matches!(request.destination, Destination::Gpu(_));
        let has_windows = self.unread.len() > 1;
        let addresses = || addresses_of(&request.items);
        match request.count_use {
            // It saves a step of the shard, but would promote the blocks to any GPU.
            CountUse::OwnBlocks if !has_windows && !is_for_gpu => return Ok(CountedBy::Window),
            CountUse::OwnBlocks => router.count_use(request, &addresses()).await?,
            CountUse::Transfer(used) => router.count_use(request, used).await?,
            CountUse::AlreadyCounted => {}
        }
        let cache = &router.parts.cache;
        if has_windows && cache.disk().is_some() {
            let addresses = addresses();
            let is_resident = cache.are_resident(&addresses, request.deadline).await?;
            for (item, is_resident) in addresses.into_iter().enumerate().zip(is_resident) {
                if !is_resident {
                    self.absent.push(item);
                }
            }
        }
        Ok(CountedBy::Transfer)
    }

    fn start(&mut self, range: Range<usize>, counted_by: CountedBy) {
        let router = self.router;
        let ReadRequest {
            domain,
            mut selection,
            deadline,
            destination,
            ..
        } = self.request;
        let items = &self.request.items[range];
        let addresses = addresses_of(items);
        if let Selection::OfChain(chain) = &mut selection {
            *chain = self.request.chain_to(items);
        }
        self.in_flight.push_back(Box::pin(async move {
            let window = Window {
                domain,
                addresses: &addresses,
                selection,
                counted_by,
                deadline,
            };
            router.read_decoded(&window, destination).await
        }));
    }

    /// Has the disk read the blocks behind the windows in flight, whose finished reads it would repeat.
    fn read_ahead(&self) {
        if let Some(next) = self.unread.front() {
            let started = self
                .absent
                .partition_point(|(index, _)| *index < next.start);
            let later = self.absent.iter().skip(started).map(|(_, address)| address);
            let cache = &self.router.inner.parts.cache;
            cache.read_ahead(self.request.domain, later);
        }
    }
}

impl Blocks {
    /// Returns the reader of these blocks. The read begins when that is first asked for some.
    #[must_use]
    pub fn read<'a>(&'a self, request: ReadRequest<'a>) -> BlockReader<'a> {
        BlockReader {
            router: self,
            unread: request.windows(),
            request,
            counted_by: None,
            in_flight: FuturesOrdered::new(),
            absent: Vec::new(),
        }
    }

    /// Reads a window, and decodes the blocks that the destination cannot take as they are stored.
    async fn read_decoded(&self, window: &Window<'_>, destination: Destination) -> WindowResult {
        let blocks = self.inner.read_window(window).await?;
        if matches!(destination, Destination::Cluster) {
            return Ok(blocks);
        }
        let is_usable = |block: &ReadBlock| {
            let header = &block.lease.header;
            let is_readable = match destination {
                _ if header.codec == Codec::Raw => true,
                Destination::Gpu(decodes) => !block.is_fetched && decodes(&block.lease),
                Destination::Memory | Destination::Socket | Destination::Cluster => false,
            };
            is_readable && window.domain.encoding().takes(header)
        };
        let blocks = if blocks.iter().flatten().all(is_usable) {
            blocks
        } else {
            self.decode(window, blocks, is_usable).await
        };
        let found = blocks.iter().flatten().count();
        self.traffic().count_reads(window.addresses.len(), found);
        Ok(blocks)
    }

    async fn decode(
        &self,
        window: &Window<'_>,
        mut blocks: Vec<Option<ReadBlock>>,
        is_usable: impl Fn(&ReadBlock) -> bool,
    ) -> Vec<Option<ReadBlock>> {
        let mut encoded = Vec::with_capacity(blocks.len());
        let mut are_fetched = Vec::with_capacity(blocks.len());
        for block in &mut blocks {
            let taken = block.take_if(|block| !is_usable(block));
            are_fetched.push(taken.as_ref().is_some_and(|block| block.is_fetched));
            encoded.push(taken.map(|block| block.lease.into()));
        }
        let coder = self.inner.parts.cache.coder();
        let decoded = coder
            .decode(window.domain, window.addresses, encoded, window.deadline)
            .await;
        for ((block, decoded), is_fetched) in blocks.iter_mut().zip(decoded).zip(are_fetched) {
            if let Some(lease) = decoded.map(BlockLease::from) {
                *block = Some(ReadBlock { lease, is_fetched });
            }
        }
        blocks
    }
}

fn items_of<'a>(addresses: &[BlockAddress]) -> Cow<'a, [ReadItem]> {
    let item = |address: &BlockAddress| ReadItem::new(*address, 0, 0);
    addresses.iter().map(item).collect()
}

fn addresses_of(items: &[ReadItem]) -> Vec<BlockAddress> {
    items.iter().map(|item| item.address).collect()
}

impl fmt::Debug for BlockReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockReader").finish_non_exhaustive()
    }
}
