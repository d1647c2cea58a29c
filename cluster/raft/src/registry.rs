//! The metadata as a Raft state machine: decodes and applies log entries, and publishes views for readers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::watch;
use ultrakv_base::to_u64;
use ultrakv_cluster_protocol::metadata::{Entry, Outcome, Rebuild, State, View};

use super::machine::{Frozen, Machine};

/// What a log entry takes in the store besides its commands. Without it, a log of small entries would outgrow its limit severalfold.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The metadata as published to readers: the newest view and the applied index.
pub struct Published {
    view: ArcSwap<View>,
    /// The log index up to which the view is current.
    applied: watch::Sender<u64>,
    /// The bytes of command batches that were logged since the last snapshot.
    logged_bytes: AtomicU64,
}

impl fmt::Debug for Published {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Published")
            .field("applied", &self.applied_index())
            .finish_non_exhaustive()
    }
}

impl Published {
    /// Creates an empty view, with nothing applied.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            view: ArcSwap::from_pointee(View::default()),
            applied: watch::Sender::new(0),
            logged_bytes: AtomicU64::new(0),
        })
    }

    /// The newest view of the metadata.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// The log index up to which the view is current.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Subscribes to the applied index.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Bytes that were applied since the last snapshot was frozen.
    pub(super) fn logged_bytes(&self) -> u64 {
        self.logged_bytes.load(Ordering::Relaxed)
    }

    /// Approximate size of a snapshot, in bytes.
    pub(super) fn state_bytes(&self) -> u64 {
        let view = self.view.load();
        let directory = view.directory();
        directory.map_or(0, |directory| directory.stats().charged_bytes)
    }
}

/// The metadata, fed by consensus and published after every batch of entries.
pub struct Registry {
    state: State,
    published: Arc<Published>,
}

impl Registry {
    /// Creates the initial state, with nothing applied.
    #[must_use]
    pub fn new(published: Arc<Published>) -> Self {
        Self {
            state: State::new(),
            published,
        }
    }
}

fn invalid_data(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Decodes the outcomes of an entry's commands, as returned to its proposer.
pub(super) fn outcomes(bytes: &[u8]) -> Option<Vec<Outcome>> {
    rmp_serde::from_slice(bytes).ok()
}

impl Machine for Registry {
    fn apply(&mut self, index: u64, batch: &Bytes) -> io::Result<Bytes> {
        let entry = Entry::decode(batch).map_err(invalid_data)?;
        let outcomes = self.state.apply_entry(index, &entry);
        let logged_bytes = to_u64(batch.len() + ENTRY_OVERHEAD_BYTES);
        let counted = &self.published.logged_bytes;
        counted.fetch_add(logged_bytes, Ordering::Relaxed);
        let outcomes = rmp_serde::to_vec(&outcomes).map_err(io::Error::other)?;
        Ok(outcomes.into())
    }

    fn applied(&mut self, index: u64) {
        self.published.view.store(Arc::new(self.state.view()));
        self.published.applied.send_replace(index);
    }

    fn freeze(&self) -> io::Result<Frozen> {
        let mut freeze = self.state.freeze().map_err(io::Error::other)?;
        self.published.logged_bytes.store(0, Ordering::Relaxed);
        Ok(Box::new(std::iter::from_fn(move || {
            freeze.next_chunk().map(Bytes::from)
        })))
    }

    fn install(&mut self, chunks: &mut dyn Iterator<Item = io::Result<Bytes>>) -> io::Result<()> {
        let mut rebuild = Rebuild::new();
        for chunk in chunks {
            rebuild.push(&chunk?).map_err(invalid_data)?;
        }
        self.state = rebuild.finish().map_err(invalid_data)?;
        self.published.logged_bytes.store(0, Ordering::Relaxed);
        Ok(())
    }
}
