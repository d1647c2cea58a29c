//! Deletions on the disk tier. They must succeed in the main folder, which records them for the other folders that they do not reach.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_blocking;
use ultrakv_cache::{ArenaId, BlockKey};
use ultrakv_disk::{Deletion, Store, Summary};

use super::Disk;
use crate::clock::Deadline;
use crate::{DomainTag, RequestError};

/// How long a deletion of blocks waits for a folder other than the main one.
const FOLDER_WAIT: Duration = Duration::from_secs(1);

/// The folders other than the main one in which a job failed, given its outcome in each folder.
fn failed_folders(outcomes: Vec<Result<bool, RequestError>>) -> Result<Vec<usize>, RequestError> {
    let mut failed = Vec::new();
    for (folder, outcome) in outcomes.into_iter().enumerate() {
        match outcome {
            Ok(true) => {}
            _ if folder > 0 => failed.push(folder),
            Ok(false) => return Err(RequestError::Stopped),
            Err(error) => return Err(error),
        }
    }
    Ok(failed)
}

impl Disk {
    /// Makes a block unreadable; [`Disk::erase`] makes the removal durable.
    pub(crate) fn forget(&self, key: &BlockKey) {
        self.store().forget(key, self.now());
    }

    /// The keys of the loaded blocks that match. `is_match` also gets a block's domain, unless that has ended.
    pub(crate) async fn keys_where(
        &self,
        is_match: impl Fn(&BlockKey, Option<DomainTag>) -> bool + Send + 'static,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let stores = Arc::clone(&self.inner.stores);
        let domains = self.inner.domains.load_full();
        let is_match = move |key: &BlockKey, row: &Summary| {
            let domain = domains.values().find(|domain| row.is_in(domain));
            is_match(key, domain.copied())
        };
        let scan = move || {
            stores
                .iter()
                .flat_map(|it| it.keys_of_rows(&is_match))
                .collect()
        };
        spawn_blocking(scan)
            .await
            .map_err(|_| RequestError::Stopped)
    }

    /// The domain of an open arena.
    pub(crate) fn domain_of(&self, arena: ArenaId) -> Option<DomainTag> {
        self.inner.domains.load().get(&arena).copied()
    }

    /// Reads the folders' indexes without making any block visible, and returns whether the main folder's is whole.
    pub async fn read_indexes(&self) -> bool {
        let disk = self.clone();
        let read = move |folder, _: &Store| disk.store().load(folder, Some(&[]), disk.now());
        let outcome = self.in_each_folder(Deadline::NEVER, Deadline::NEVER, read);
        outcome.await.is_ok()
    }

    /// Leaves deleted blocks out of a tier whose indexes are read, before [`Disk::load`] makes the others visible.
    ///
    /// # Errors
    /// If the search did not finish.
    pub async fn leave_out(&self, deletions: Arc<[Deletion]>) -> Result<(), RequestError> {
        for deletion in deletions.iter() {
            self.store().begin_deletion(deletion);
        }
        let is_deleted =
            move |key: &_, domain| deletions.iter().any(|it| it.covers_in(key, domain));
        let keys = self.keys_where(is_deleted).await?;
        let disk = self.clone();
        let forget = spawn_blocking(move || keys.iter().for_each(|key| disk.forget(key)));
        forget.await.map_err(|_| RequestError::Stopped)
    }

    /// Makes the removal of all forgotten blocks survive a restart. A folder that this does not reach gets the `deletions` instead.
    ///
    /// # Errors
    /// If one of them could still return.
    pub async fn erase_forgotten(&self, deletions: &[Deletion]) -> Result<(), RequestError> {
        let erase = |_, store: &Store| store.erase_forgotten();
        let outcome = self.in_each_folder(Deadline::NEVER, Deadline::NEVER, erase);
        let failed = outcome.await?;
        self.record_missed(&failed, deletions, Deadline::NEVER)
            .await
    }

    /// Makes the removal of these blocks survive a restart. With one folder, it removes none itself.
    ///
    /// # Errors
    /// If one of them could still return.
    pub async fn erase(&self, keys: Vec<BlockKey>, deadline: Deadline) -> Result<(), RequestError> {
        self.erase_in(None, keys, deadline).await
    }

    /// As [`Disk::erase`], with the blocks' domain if that is known.
    ///
    /// # Errors
    /// As that function.
    pub async fn erase_in(
        &self,
        domain: Option<DomainTag>,
        keys: Vec<BlockKey>,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let deletion = Deletion::in_domain(domain, &keys);
        self.store().begin_deletion(&deletion);
        if !self.inner.others.is_empty() {
            // The caller did not find the blocks of a folder that is out of use.
            keys.iter().for_each(|key| self.forget(key));
        }
        let keys: Arc<[BlockKey]> = keys.into();
        let erase = move |_, store: &Store| store.erase(&keys);
        let soon = deadline.min(self.deadline(FOLDER_WAIT));
        let failed = self.in_each_folder(deadline, soon, erase).await?;
        self.record_missed(&failed, &[deletion], deadline).await
    }

    /// Records in the main folder that these deletions did not reach the files of some others.
    async fn record_missed(
        &self,
        folders: &[usize],
        deletions: &[Deletion],
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        for folder in folders {
            for deletion in deletions {
                self.store().mark_missed(*folder, deletion);
            }
        }
        self.save_list(deadline).await
    }

    /// Removes the rows and the bytes of forgotten blocks from the files.
    pub(crate) async fn scrub(&self, deletions: &[Deletion]) -> Result<(), RequestError> {
        let mut scrubs = Vec::new();
        for port in self.ports() {
            scrubs.push(port.scrub());
        }
        let failed = failed_folders(join_all(scrubs).await)?;
        self.record_missed(&failed, deletions, Deadline::NEVER)
            .await
    }

    /// Whether a block folder is absent or failing, and so may have the bytes of deleted blocks.
    #[must_use]
    pub fn has_folder_behind(&self) -> bool {
        self.store().has_folder_behind()
    }

    /// The domains that a folder is to drop, and the folders that were emptied, for deletions that they have missed.
    #[must_use]
    pub fn folder_losses(&self) -> (BTreeSet<DomainTag>, Vec<&str>) {
        let stores = self.store();
        (stores.overflowed_domains(), stores.emptied_folders())
    }

    /// Returns the bytes that [`Disk::save_cursor`] saved. Does blocking I/O.
    #[must_use]
    pub fn saved_cursor(&self) -> Option<Vec<u8>> {
        self.store().get(0).saved_cursor()
    }

    /// Saves how far the tier has applied its cluster's log of deletions. If that fails, the earlier cursor stays.
    pub async fn save_cursor(&self, cursor: Vec<u8>) {
        let save = move |main: &Store| main.save_cursor(&cursor);
        let _stalled = self.inner.main.run(Deadline::NEVER, save).await;
    }

    /// Whether every folder is in use and can be written, so that deletions reach all files.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.ports()
            .all(|port| !port.is_late() && self.store().get(port.folder).is_writable())
    }

    /// Removes all blocks from the disk tier, and returns whether it succeeded.
    pub async fn clear(&self, deadline: Deadline) -> bool {
        self.store().begin_deletion(&Deletion::All);
        let clear = |_, store: &Store| store.clear();
        let Ok(failed) = self.in_each_folder(deadline, deadline, clear).await else {
            return false;
        };
        for folder in failed {
            self.store().abandon(folder);
        }
        self.save_list(deadline).await.is_ok()
    }

    /// Runs a job in every folder, and returns those in which it failed or that are loaded late.
    pub(super) async fn in_each_folder(
        &self,
        main_deadline: Deadline,
        others_deadline: Deadline,
        job: impl Fn(usize, &Store) -> bool + Clone + Send + 'static,
    ) -> Result<Vec<usize>, RequestError> {
        let mut runs = Vec::new();
        for port in self.ports() {
            let job = job.clone();
            let folder = port.folder;
            let deadline = if folder == 0 {
                main_deadline
            } else {
                others_deadline
            };
            let run = port.run(deadline, move |store| job(folder, store));
            runs.push(async move { Ok(!port.is_late() && run.await?) });
        }
        failed_folders(join_all(runs).await)
    }

    async fn save_list(&self, deadline: Deadline) -> Result<(), RequestError> {
        let stores = Arc::clone(&self.inner.stores);
        let is_saved = self
            .inner
            .main
            .run(deadline, move |_| stores.save_list())
            .await?;
        is_saved.then_some(()).ok_or(RequestError::Stopped)
    }
}
