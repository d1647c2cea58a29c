//! The block reader, through which every client's read passes. It cuts a read into windows, reads ahead, and counts the use.
//!
//! A window is the blocks that are leased, fetched and decoded together; [`window`] reads one.

mod uses;
mod window;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockLease, Domain, LeasedBlock, RequestError};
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

/// A read of some blocks of a chain, which need not be consecutive.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest<'a> {
    domain: &'a Domain,
    chain: &'a [BlockAddress],
    items: &'a [ReadItem],
    deadline: Deadline,
    /// The blocks that count as used.
    pub count_use: CountUse<'a>,
    /// Where the blocks go.
    pub destination: Destination,
    /// The most bytes in a window, unless one block is larger.
    pub window_bytes: u64,
}

impl<'a> ReadRequest<'a> {
    /// A whole transfer to host memory. `chain` begins at its root, and leads to the items' holders.
    #[must_use]
    pub const fn new(
        domain: &'a Domain,
        chain: &'a [BlockAddress],
        items: &'a [ReadItem],
        deadline: Deadline,
    ) -> Self {
        Self {
            domain,
            chain,
            items,
            deadline,
            count_use: CountUse::OwnBlocks,
            destination: Destination::Memory,
            window_bytes: u64::MAX,
        }
    }

    fn windows(&self) -> VecDeque<Range<usize>> {
        let mut windows = VecDeque::new();
        let mut start = 0;
        while let Some(rest @ [_, ..]) = self.items.get(start..) {
            let length = window_length(rest.iter().map(|item| item.bytes), self.window_bytes);
            windows.push_back(start..start + length);
            start += length;
        }
        windows
    }

    /// The chain up to the last of these items; all of it if there are none.
    fn chain_to(&self, items: &[ReadItem]) -> &'a [BlockAddress] {
        let length = items.iter().map(|item| item.chain_length).max();
        let length = length.unwrap_or(self.chain.len());
        self.chain.get(..length).debug_unwrap_or(self.chain)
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
    counted_by: CountedBy,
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
    /// If this node's cache did not respond.
    pub async fn next_window(&mut self) -> Result<Option<Vec<ReadBlock>>, RequestError> {
        let in_flight_max = match self.request.destination {
            Destination::Socket => 1,
            Destination::Memory | Destination::Gpu(_) => WINDOWS_IN_FLIGHT,
        };
        while self.in_flight.len() < in_flight_max
            && let Some(range) = self.unread.pop_front()
        {
            self.start(range);
        }
        let Some(blocks) = self.in_flight.next().await.transpose()? else {
            return Ok(None);
        };
        if blocks.iter().any(Option::is_none) {
            self.unread.clear();
            self.in_flight = FuturesOrdered::new();
        }
        self.read_ahead();
        Ok(Some(blocks.into_iter().map_while(|block| block).collect()))
    }

    fn start(&mut self, range: Range<usize>) {
        let Self {
            router,
            request,
            counted_by,
            ..
        } = *self;
        let items = &request.items[range];
        self.in_flight.push_back(Box::pin(async move {
            let window = Window {
                domain: request.domain,
                addresses: &addresses_of(items),
                selection: Selection::OfChain(request.chain_to(items)),
                counted_by,
                deadline: request.deadline,
            };
            router.read_decoded(&window, request.destination).await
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
    /// Counts a read's use, and returns its reader.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn read<'a>(
        &'a self,
        request: ReadRequest<'a>,
    ) -> Result<BlockReader<'a>, RequestError> {
        let router = &self.inner;
        let windows = request.windows();
        let addresses = addresses_of(request.items);
        let is_for_gpu = matches!(request.destination, Destination::Gpu(_));
        let mut counted_by = CountedBy::Transfer;
        match request.count_use {
            // It saves a step of the shard, but would promote the blocks to any GPU.
            CountUse::OwnBlocks if windows.len() == 1 && !is_for_gpu => {
                counted_by = CountedBy::Window
            }
            CountUse::OwnBlocks => router.count_use(&request, &addresses).await?,
            CountUse::Transfer(used) => router.count_use(&request, used).await?,
            CountUse::AlreadyCounted => {}
        }
        let mut absent = Vec::new();
        if windows.len() > 1 && router.parts.cache.disk().is_some() {
            let is_resident = router
                .parts
                .cache
                .are_resident(&addresses, request.deadline)
                .await?;
            let items = addresses.into_iter().enumerate().zip(is_resident);
            absent.extend(items.filter_map(|(item, is_resident)| (!is_resident).then_some(item)));
        }
        Ok(BlockReader {
            router: self,
            request,
            counted_by,
            unread: windows,
            in_flight: FuturesOrdered::new(),
            absent,
        })
    }

    /// Reads each of these blocks from any node that has it, as one window.
    ///
    /// # Errors
    /// If this node's cache did not respond; the caller treats all blocks as missing.
    pub async fn read_named(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let window = Window::whole(domain, addresses, Selection::Loose, deadline);
        let blocks = self.read_decoded(&window, Destination::Memory).await?;
        Ok(blocks.into_iter().map(|block| Some(block?.lease)).collect())
    }

    /// Reads the leading blocks of a chain that are cached on any node, as one window.
    ///
    /// # Errors
    /// If this node's cache did not respond; the caller proceeds as if none were cached.
    pub async fn read_prefix(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<LeasedBlock>, RequestError> {
        let window = Window::whole(domain, chain, Selection::Prefix, deadline);
        let blocks = self.read_decoded(&window, Destination::Memory).await?;
        let leading = blocks.into_iter().map_while(|block| block);
        Ok(leading.map(|block| block.lease.into()).collect())
    }

    /// As [`Self::read_named`], with each block as it is stored. It does not count as a client's read.
    pub(crate) async fn read_encoded(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<Vec<Option<LeasedBlock>>, RequestError> {
        let window = Window::whole(domain, addresses, Selection::Loose, deadline);
        let blocks = self.inner.read_window(&window).await?.into_iter();
        Ok(blocks.map(|block| Some(block?.lease.into())).collect())
    }

    /// Reads a window, and decodes the blocks that the destination cannot take as they are stored.
    pub(super) async fn read_decoded(
        &self,
        window: &Window<'_>,
        destination: Destination,
    ) -> WindowResult {
        let blocks = self.inner.read_window(window).await?;
        let is_usable = |block: &ReadBlock| {
            let header = &block.lease.header;
            let is_readable = match destination {
                _ if header.codec == Codec::Raw => true,
                Destination::Gpu(decodes) => !block.is_fetched && decodes(&block.lease),
                Destination::Memory | Destination::Socket => false,
            };
            is_readable && window.domain.encoding().takes(header)
        };
        let blocks = match blocks.iter().flatten().all(is_usable) {
            true => blocks,
            false => self.decode(window, blocks, is_usable).await,
        };
        self.count_reads(window.addresses.len(), blocks.iter().flatten().count());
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

fn addresses_of(items: &[ReadItem]) -> Vec<BlockAddress> {
    items.iter().map(|item| item.address).collect()
}

impl fmt::Debug for BlockReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockReader").finish_non_exhaustive()
    }
}
