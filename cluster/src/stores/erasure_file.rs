//! A standalone node's erased users, which no restore may bring back. A member has them in Raft.
//!
//! Each record of the file has the erasures since the one before, as MessagePack.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use ultrakv_actors::{Deadline, Journal, MainFolder};
use ultrakv_cluster_protocol::metadata::UserErasures;
use ultrakv_cluster_protocol::metadata::View;

use super::Stores;

#[derive(Debug)]
pub(crate) struct ErasureFile {
    journal: Mutex<Journal>,
    /// The erasures that the file had at the start.
    pub(crate) earlier: UserErasures,
    /// The position up to which it has this run's log. Its lock is held during a save.
    saved: Mutex<u64>,
}

impl ErasureFile {
    /// Does blocking I/O.
    pub(crate) fn read(folder: &MainFolder) -> io::Result<Self> {
        let journal = folder.erasures();
        let mut parts = Vec::new();
        let damage = journal.read(|bytes| {
            rmp_serde::from_slice(bytes)
                .map(|it| parts.push(it))
                .is_ok()
        })?;
        if !damage.lost.is_empty() {
            tracing::error!(
                code = "erasures_damaged",
                "the list of erased users is damaged; a restore of an older backup may bring some back"
            );
        }
        Ok(Self {
            journal: Mutex::new(journal),
            earlier: UserErasures::joined(&parts),
            saved: Mutex::new(0),
        })
    }

    /// Adds a view's new erasures. Does blocking I/O.
    fn save(&self, view: &View) -> io::Result<()> {
        let Some(users) = view.user_erasures() else {
            return Ok(());
        };
        let encode = |users: UserErasures| {
            Journal::with_locator(rmp_serde::to_vec(&users).unwrap_or_default())
        };
        let mut saved = self.saved.lock();
        let mut journal = self.journal.lock();
        if journal.needs_rewrite() {
            let all = UserErasures::joined(&[self.earlier.clone(), users.clone()]);
            journal.rewrite(std::iter::once(encode(all)))?;
        } else {
            journal.append(std::iter::once(encode(users.after(*saved))))?;
            drop(journal);
            Journal::sync(&self.journal)?;
        }
        *saved = view.deletions_end();
        Ok(())
    }
}

impl Stores {
    /// Saves the erased users, and returns whether that succeeded. The state file has those that the log of deletions could not take.
    pub(super) async fn save_erasures(&self, has_unlogged: bool) -> bool {
        let Some(file) = self.disk.erasures.as_ref().map(Arc::clone) else {
            return true;
        };
        let view = self.local.consensus.view();
        let saved = tokio::task::spawn_blocking(move || file.save(&view)).await;
        matches!(saved, Ok(Ok(())))
            && (!has_unlogged || self.save_disk_state(Deadline::NEVER).await)
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_actors::Clock;

    use super::*;

    /// Users' data folders contain this format, so it must stay readable.
    #[test]
    fn version_1_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let golden = include_bytes!("erasures-v1.bin");
        std::fs::write(folder.path().join("erasures"), golden).unwrap();
        let folder = MainFolder::open(folder.path(), Clock::manual()).unwrap();
        assert_eq!(ErasureFile::read(&folder).unwrap().earlier.len(), 2);
    }
}
