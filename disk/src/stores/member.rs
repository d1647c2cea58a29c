//! One folder of a tier, which may be absent at first.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use ultrakv_wire::Entropy;

use crate::format::File;
use crate::storage::Storage;
use crate::store::{OpenError, Store, Trust};

/// The random id of a block folder.
pub(super) type FolderId = [u8; 16];

/// Opens a folder, and returns it with its device.
type Opener = dyn Fn() -> io::Result<(u64, Arc<dyn Storage>)> + Send + Sync;

/// What a folder had when it was opened.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) id: Option<FolderId>,
    /// An id for the folder, in case it must be emptied.
    pub(super) new_id: FolderId,
    /// The main folder's list of folders.
    pub(super) list: Vec<u8>,
}

/// A folder's space, as last measured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) device: u64,
    pub(super) total_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) used_bytes: u64,
}

/// One folder of [`super::Stores`].
pub struct Member {
    pub(super) name: String,
    pub(crate) store: Store,
    pub(super) found: OnceLock<Found>,
    /// The id of an open folder other than the main one.
    pub(super) id: OnceLock<FolderId>,
    /// `None` while the folder is absent.
    pub(super) space: Mutex<Option<Space>>,
    opener: Option<Box<Opener>>,
    was_emptied: AtomicBool,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Member").field(&self.name).finish()
    }
}

impl Member {
    fn unopened(name: String) -> Self {
        Self {
            name,
            store: Store::unopened(),
            found: OnceLock::new(),
            id: OnceLock::new(),
            space: Mutex::default(),
            opener: None,
            was_emptied: AtomicBool::new(false),
        }
    }

    /// As [`Store::open`]. Folders with the same `device` share their free space. Calls `progress` for each file. Does blocking I/O.
    pub fn open(
        name: String,
        device: u64,
        storage: Arc<dyn Storage>,
        progress: impl Fn(),
    ) -> Result<Self, OpenError> {
        let member = Self::unopened(name);
        member.scan(device, storage, &progress)?;
        Ok(member)
    }

    /// A block folder that could not be opened for this reason.
    pub fn absent(name: String, reason: String) -> Self {
        let member = Self::unopened(name);
        member.store.set_absent(reason);
        member
    }

    /// Lets [`super::Stores::load_late`] try an absent folder again. `open` returns its device and its storage.
    #[must_use]
    pub fn with_opener(
        mut self,
        open: impl Fn() -> io::Result<(u64, Arc<dyn Storage>)> + Send + Sync + 'static,
    ) -> Self {
        self.opener = Some(Box::new(open));
        self
    }

    fn scan(
        &self,
        device: u64,
        storage: Arc<dyn Storage>,
        progress: &dyn Fn(),
    ) -> Result<(), OpenError> {
        let free_bytes = storage.free_bytes()?;
        let total_bytes = storage.total_bytes()?;
        let used_bytes = self.store.scan(storage, progress)?;
        self.store.restore_write_budget(used_bytes);
        let found = Found {
            id: self
                .store
                .saved(File::Id)?
                .and_then(|id| id.try_into().ok()),
            new_id: Entropy::machine().draw().map_err(io::Error::other)?,
            list: self.store.saved(File::Folders)?.unwrap_or_default(),
        };
        *self.space.lock() = Some(Space {
            device,
            total_bytes,
            free_bytes,
            used_bytes,
        });
        self.found.get_or_init(|| found);
        Ok(())
    }

    pub(super) fn is_open(&self) -> bool {
        self.found.get().is_some()
    }

    /// Tries to open an absent folder, and returns whether it did.
    pub(super) fn reopen(&self) -> bool {
        let Some(open) = &self.opener else {
            return false;
        };
        // If this hangs or takes long, the folder counts as stalled, so that deletions do not wait for it.
        let _call = self.store.io();
        let opened = open().map_err(OpenError::from);
        match opened.and_then(|(device, storage)| self.scan(device, storage, &|| ())) {
            Ok(()) => tracing::info!(folder = self.name, "a block folder can be opened again"),
            Err(error) => self.store.set_absent(error.to_string()),
        }
        self.is_open()
    }

    /// Empties the folder if it is stale.
    pub(super) fn renew(&self, now_unix_ms: u64) {
        let Some(id) = self.id.get() else {
            return;
        };
        if self.store.trust() == Trust::Stale && self.store.report().segments_found > 0 {
            self.was_emptied.store(true, Ordering::Relaxed);
        }
        self.store.renew(id, now_unix_ms);
    }

    /// Whether [`Self::renew`] has dropped files of an earlier run.
    pub(super) fn was_emptied(&self) -> bool {
        self.was_emptied.load(Ordering::Relaxed)
    }

    pub(super) fn measure(&self) {
        let free_bytes = self.store.io().free_bytes();
        let used_bytes = self.store.report().used_bytes;
        let mut space = self.space.lock();
        if let (Some(space), Ok(free_bytes)) = (space.as_mut(), free_bytes) {
            space.free_bytes = free_bytes;
            space.used_bytes = used_bytes;
        }
    }

    /// Whether the folder takes new blocks without evicting any.
    pub(super) fn has_room(&self) -> bool {
        let space = *self.space.lock();
        space.is_some_and(|space| self.store.has_room(space.free_bytes))
    }
}
