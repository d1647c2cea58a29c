//! Receives the bytes of a `STORE`, from the socket or from the client's shared memory or GPU pages.

use ultrakv_base::to_u64;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, VERSION};

use super::load::{window_bytes_max, window_length};
use super::region::ON_SOCKET;
use super::session::Session;
use crate::upload::{STRIDE_BYTES, Upload};

/// The most blocks that are reserved and committed together. Such a run is also limited to a 32nd of the cache's budget, and to one
/// upload stride from the socket or one window from shared memory.
const RUN_BLOCKS_MAX: usize = 64;
const CHECKSUM_BYTES: u64 = 8;

/// The source of a store's bytes: one client, or the writers of all parts of a chain.
pub(super) trait Input: Send {
    /// How many of the leading items to receive as one run; at least one.
    fn run_length(&self, items: &[Item]) -> usize;

    /// Waits for the item's first byte, so that a request that sends nothing reserves nothing.
    fn ready(&mut self, item: &Item) -> impl Future<Output = Result<(), Problem>> + Send;

    /// Fills the upload, which has a block for each item of the run.
    fn fill(
        &mut self,
        upload: &mut Upload<'_>,
        run: &[Item],
    ) -> impl Future<Output = Result<(), Incomplete>> + Send;
}

/// A run of which only the first `whole` blocks have arrived.
pub(super) struct Incomplete {
    pub(super) whole: usize,
    pub(super) problem: Problem,
}

impl From<Problem> for Incomplete {
    fn from(problem: Problem) -> Self {
        Self { whole: 0, problem }
    }
}

/// The items of one client's request, which are received in order.
pub(super) struct ClientInput<'a> {
    session: &'a mut Session,
    unread: &'a [Item],
}

impl<'a> ClientInput<'a> {
    pub(super) const fn new(session: &'a mut Session, items: &'a [Item]) -> Self {
        Self {
            session,
            unread: items,
        }
    }

    /// The items that have not been received.
    pub(super) const fn unread(&self) -> &'a [Item] {
        self.unread
    }

    /// Discards the bytes and checksums of those items, so that the next frame can be read.
    pub(super) async fn skip_unread(self) -> Result<(), Problem> {
        for item in self.unread {
            let bytes = self.bytes_on_socket(item);
            self.session.socket.skip(bytes).await?;
        }
        Ok(())
    }

    async fn receive_run(
        &mut self,
        upload: &mut Upload<'_>,
        run: &[Item],
    ) -> Result<(), Incomplete> {
        let on_gpu = run
            .first()
            .and_then(|it| self.session.gpu_region(it.region));
        if let Some(region) = on_gpu {
            return Ok(region.save(run, upload).await?);
        }
        if upload.is_divisible() && self.are_in_memory(run) {
            let regions = &self.session.regions;
            let ranges = run.iter().filter_map(|it| regions.range(it).transpose());
            let ranges = ranges.collect::<Result<_, _>>()?;
            return Ok(upload.copy_all(ranges).await?);
        }
        for (whole, item) in run.iter().enumerate() {
            let received = self.receive_block(upload, item).await;
            received.map_err(|problem| Incomplete { whole, problem })?;
            upload.next_block();
        }
        Ok(())
    }

    /// Receives an item from the socket or from shared memory, as the upload's current block.
    async fn receive_block(&mut self, upload: &mut Upload<'_>, item: &Item) -> Result<(), Problem> {
        let has_checksum = self.bytes_on_socket(item) > 0;
        let session = &mut *self.session;
        let stall = session.shared.state.settings.limits.header_timeout;
        let is_needed = upload.settled().is_none();
        if item.region == ON_SOCKET {
            upload.receive(&mut session.socket, true, stall).await?;
        }
        let mut checksum = None;
        if has_checksum {
            let bytes = upload.wait_for(session.socket.read_array()).await?;
            checksum = Some(u64::from_le_bytes(bytes));
        }
        if item.region != ON_SOCKET && !is_needed {
            return Ok(());
        }
        if let Some(mut range) = session.regions.range(item)? {
            upload.receive(&mut range, has_checksum, stall).await?;
        }
        checksum.map_or(Ok(()), |checksum| upload.check(checksum))
    }

    /// Whether nothing of these items follows on the socket.
    fn are_in_memory(&self, items: &[Item]) -> bool {
        items.iter().all(|item| self.bytes_on_socket(item) == 0)
    }

    /// How many bytes follow the frame for an item.
    fn bytes_on_socket(&self, item: &Item) -> u64 {
        let session = &self.session;
        match item.region {
            ON_SOCKET => item.length + CHECKSUM_BYTES,
            region if session.version > VERSION || session.gpu_region(region).is_some() => 0,
            // In version 1, the client also sends the checksum of a block in shared memory.
            _ => CHECKSUM_BYTES,
        }
    }
}

impl Input for ClientInput<'_> {
    fn run_length(&self, items: &[Item]) -> usize {
        let cache = self.session.shared.state.cluster.cache();
        let on_gpu = items
            .first()
            .and_then(|it| self.session.gpu_region(it.region));
        if let Some(region) = on_gpu {
            return region.window_length(cache).min(items.len());
        }
        let items = &items[..items.len().min(RUN_BLOCKS_MAX)];
        let run_bytes = if self.are_in_memory(items) {
            window_bytes_max()
        } else {
            to_u64(STRIDE_BYTES)
        };
        window_length(items, run_bytes.min(cache.bytes_max() / 32))
    }

    async fn ready(&mut self, item: &Item) -> Result<(), Problem> {
        if self.bytes_on_socket(item) == 0 {
            return Ok(());
        }
        let stall = self.session.shared.state.settings.limits.header_timeout;
        match tokio::time::timeout(stall, self.session.socket.has_more()).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(body_too_slow()),
        }
    }

    async fn fill(&mut self, upload: &mut Upload<'_>, run: &[Item]) -> Result<(), Incomplete> {
        debug_assert!(self.unread.starts_with(run));
        self.unread = &self.unread[run.len()..];
        let received = self.receive_run(upload, run).await;
        // After the copies: the client leaves its memory alone only for as long as it waits.
        if run.iter().any(|item| self.bytes_on_socket(item) == 0) {
            self.session.socket.check_client()?;
        }
        received
    }
}
