//! Deletions on the disk tier. They must succeed in the main folder, which records them for the other folders that they do not reach.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_blocking;
use ultrakv_cache::BlockKey;
use ultrakv_disk::{Deletion, Store};

use super::Disk;
use crate::RequestError;
use crate::clock::Deadline;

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

    /// The keys of the loaded blocks that match.
    pub(crate) async fn keys_where(
        &self,
        is_match: impl Fn(&BlockKey) -> bool + Send + 'static,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let stores = Arc::clone(&self.inner.stores);
        let scan = move || {
            stores
                .iter()
                .flat_map(|it| it.keys_where(&is_match))
                .collect()
        };
        spawn_blocking(scan)
            .await
            .map_err(|_| RequestError::Stopped)
    }

    /// Makes the removal of these blocks survive a restart. With one folder, it removes none itself.
    ///
    /// # Errors
    /// If one of them could still return.
    pub async fn erase(&self, keys: Vec<BlockKey>, deadline: Deadline) -> Result<(), RequestError> {
        let deletion = Deletion::of(&keys);
        self.store().begin_deletion(&deletion);
        if !self.inner.others.is_empty() {
            // The caller did not find the blocks of a folder that is out of use.
            keys.iter().for_each(|key| self.forget(key));
        }
        let keys: Arc<[BlockKey]> = keys.into();
        let erase = move |_, store: &Store| store.erase(&keys);
        let soon = deadline.min(self.deadline(FOLDER_WAIT));
        for folder in self.in_each_folder(deadline, soon, erase).await? {
            self.store().mark_missed(folder, &deletion);
        }
        self.save_list(deadline).await
    }

    /// Removes the rows and the bytes of forgotten blocks from the files.
    pub(crate) async fn scrub(&self, deletion: &Deletion) -> Result<(), RequestError> {
        let mut scrubs = Vec::new();
        for port in self.ports() {
            scrubs.push(port.scrub());
        }
        for folder in failed_folders(join_all(scrubs).await)? {
            self.store().mark_missed(folder, deletion);
        }
        self.save_list(Deadline::NEVER).await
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
