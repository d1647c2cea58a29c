//! The folder of a node's entry log and state file, which a disk tier may share.

use std::io;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use ultrakv_disk::{Folder, Journal, OpenError, Store, Stores};

use super::Disk;
use crate::clock::{Clock, Deadline};

/// A handle to the folder; clones share it.
#[derive(Clone, Debug)]
pub struct MainFolder {
    files: Files,
    clock: Clock,
    /// Held until a save has ended, even one that was given up, so that saves stay in order and a disk that hangs takes one thread.
    saving: Arc<Mutex<()>>,
}

#[derive(Clone, Debug)]
enum Files {
    Alone(Arc<Store>),
    Tier(Arc<Stores>),
}

impl Files {
    fn store(&self) -> &Store {
        match self {
            Self::Alone(store) => store,
            Self::Tier(stores) => stores.get(0),
        }
    }
}

impl MainFolder {
    fn new(files: Files, clock: Clock) -> Self {
        Self {
            files,
            clock,
            saving: Arc::default(),
        }
    }

    /// Creates and locks the folder of a node without a disk tier. Does blocking I/O.
    ///
    /// # Errors
    /// If it cannot be written, another node uses it, or it has files of a newer release.
    pub fn open(path: &Path, clock: Clock) -> Result<Self, OpenError> {
        let folder = Folder::open(path)?;
        let store = Store::open(Arc::new(folder), |_| 0)?;
        Ok(Self::new(Files::Alone(Arc::new(store)), clock))
    }

    /// The main folder of a disk tier.
    #[must_use]
    pub fn of(disk: &Disk) -> Self {
        let files = Files::Tier(Arc::clone(&disk.inner.stores));
        Self::new(files, disk.inner.clock.clone())
    }

    /// The entry log. Only one may be in use.
    #[must_use]
    pub fn journal(&self) -> Journal {
        self.files.store().journal()
    }

    /// The list of erased users. Only one may be in use.
    #[must_use]
    pub fn erasures(&self) -> Journal {
        self.files.store().erasures()
    }

    /// The state that was last saved, if it is intact. Does blocking I/O.
    #[must_use]
    pub fn saved_state(&self) -> Option<Vec<u8>> {
        self.files.store().saved_state()
    }

    /// Saves a small state for the node's next start. It is taken once all earlier saves have ended. Returns whether a file holds it.
    ///
    /// # Errors
    /// If the next start may read an older state.
    pub async fn save_state(
        &self,
        state: impl FnOnce() -> Vec<u8>,
        deadline: Deadline,
    ) -> io::Result<bool> {
        let save = async {
            let in_order = Arc::clone(&self.saving).lock_owned().await;
            let state = state();
            let files = self.files.clone();
            let save = spawn_blocking(move || {
                let _in_order = in_order;
                files.store().save_state(&state)?;
                Ok(files.store().saved_state().is_some())
            });
            save.await?
        };
        timeout(self.clock.remaining(deadline), save).await?
    }
}
