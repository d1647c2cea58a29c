//! The interface to an RDMA device, and the registration of memory with one.

use std::any::Any;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_actors::device::HostChunk;

/// The most reads that are posted to a queue pair at a time.
pub(crate) const READS_MAX: usize = 64;

/// A network card that reads other machines' memory. Its methods may block for milliseconds.
pub(crate) trait Device: Send + Sync + 'static {
    fn name(&self) -> &str;

    /// Describes the port and address in use, for reports.
    fn describe(&self) -> String;

    /// Pins memory, and lets the device write it and peers read it.
    fn register(&self, addresses: Range<usize>) -> io::Result<Registration>;

    fn queue_pair(&self) -> io::Result<Box<dyn QueuePair>>;
}

/// One end of a reliable connection between two devices.
pub(crate) trait QueuePair: Send + 'static {
    fn endpoint(&self) -> Endpoint;

    fn connect(&mut self, remote: Endpoint) -> io::Result<()>;

    /// Starts at most [`READS_MAX`] reads, each from the peer's extent to an own one of the same length.
    fn post(&mut self, reads: &[(Extent, Extent)]) -> io::Result<()>;

    /// Completes when all posted reads have succeeded, or one has failed.
    fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Ends the queue pair, and blocks until the device neither reads nor writes memory for it. Returns `false` if that is not certain.
    fn fence(self: Box<Self>) -> bool;
}

/// What the peer needs to connect to a queue pair.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The port's global address, in network byte order.
    pub(crate) gid: [u8; 16],
    /// The port's address within an InfiniBand subnet.
    pub(crate) lid: u16,
    pub(crate) number: u32,
    pub(crate) first_packet: u32,
    /// The port's MTU, as the number of an `ibv_mtu`.
    pub(crate) mtu: u32,
    /// How many reads the queue pair serves at once.
    pub(crate) reads_max: u8,
}

/// Contiguous bytes of registered memory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) address: u64,
    pub(crate) bytes: u32,
    pub(crate) key: u32,
}

/// Registered memory. Dropping this ends the registration.
pub(crate) struct Registration {
    pub(crate) local_key: u32,
    pub(crate) remote_key: u32,
    pub(crate) _handle: Box<dyn Any + Send + Sync>,
}

/// One of a node's devices.
pub(crate) struct Rail {
    pub(super) index: usize,
    pub(super) device: Arc<dyn Device>,
    /// Held during a registration, so that no chunk is registered twice.
    registering: Mutex<()>,
    /// Why the last registration failed, if it did.
    pub(super) problem: Mutex<Option<String>>,
}

/// A chunk's registration with one rail. The chunk keeps it.
type Kept = (Arc<Rail>, Registration);

/// Where some bytes are, for one rail. Their registrations last as long as this does.
#[derive(Default)]
pub(crate) struct Registered {
    pub(crate) extents: Vec<Extent>,
    chunks: Vec<(HostChunk, Arc<Kept>)>,
}

impl Rail {
    pub(crate) fn new(index: usize, device: Arc<dyn Device>) -> Arc<Self> {
        Arc::new(Self {
            index,
            device,
            registering: Mutex::default(),
            problem: Mutex::default(),
        })
    }

    /// Registers the chunks in which these address ranges lie. The result is `None` if one is not in an arena that may be pinned.
    pub(crate) async fn register(
        self: &Arc<Self>,
        ranges: Vec<Range<usize>>,
        key: fn(&Registration) -> u32,
    ) -> io::Result<Option<Registered>> {
        let mut found = Registered::default();
        for mut range in ranges {
            while !range.is_empty() {
                let last = found.chunks.last();
                if !last.is_some_and(|(chunk, _)| chunk.addresses().contains(&range.start)) {
                    let Some(chunk) = HostChunk::around(range.start) else {
                        return Ok(None);
                    };
                    found.chunks.push(self.register_chunk(chunk).await?);
                }
                if let Some((chunk, kept)) = found.chunks.last() {
                    let end = range.end.min(chunk.addresses().end);
                    let extent = Extent {
                        address: u64::try_from(range.start).map_err(io::Error::other)?,
                        bytes: u32::try_from(end - range.start).map_err(io::Error::other)?,
                        key: key(&kept.1),
                    };
                    found.push(extent);
                    range.start = end;
                }
            }
        }
        Ok(Some(found))
    }

    async fn register_chunk(
        self: &Arc<Self>,
        chunk: HostChunk,
    ) -> io::Result<(HostChunk, Arc<Kept>)> {
        if let Some(kept) = self.registration_of(&chunk) {
            return Ok((chunk, kept));
        }
        let rail = Arc::clone(self);
        let register = move || {
            let _registering = rail.registering.lock();
            if let Some(kept) = rail.registration_of(&chunk) {
                return Ok((chunk, kept));
            }
            let registration = rail.device.register(chunk.addresses());
            *rail.problem.lock() = registration.as_ref().err().map(ToString::to_string);
            let kept = Arc::new((Arc::clone(&rail), registration?));
            chunk.keep(Arc::<Kept>::clone(&kept));
            Ok((chunk, kept))
        };
        tokio::task::spawn_blocking(register).await?
    }

    fn registration_of(self: &Arc<Self>, chunk: &HostChunk) -> Option<Arc<Kept>> {
        chunk.registration(|(rail, _): &Kept| Arc::ptr_eq(rail, self))
    }
}

impl Registered {
    fn push(&mut self, extent: Extent) {
        match self.extents.last_mut() {
            Some(last)
                if last.key == extent.key
                    && last.address + u64::from(last.bytes) == extent.address =>
            {
                last.bytes += extent.bytes;
            }
            _ => self.extents.push(extent),
        }
    }
}

/// The addresses of some bytes, as a device sees them.
pub(crate) fn addresses(bytes: &[u8]) -> Range<usize> {
    let start = bytes.as_ptr().expose_provenance();
    start..start + bytes.len()
}
