//! Keeps deleted blocks from returning with a folder that a deletion did not reach.
//!
//! The main folder lists the ids of the other folders whose files hold no deleted block. A deletion that cannot reach a folder takes it
//! off that list instead, and a folder that is not on it is emptied when it is opened. So only the main folder must work for a deletion
//! to succeed.

use std::collections::BTreeSet;
use std::io;

use parking_lot::Mutex;

use super::Stores;
use super::member::{FolderId, Member};
use crate::format::{File, HEADER_BYTES, seal, wide};
use crate::store::Trust;

/// The most ids of absent folders that stay listed. Each replaced disk leaves one until the next deletion.
const ABSENT_MAX: usize = 256;

/// The main folder's list of folders.
#[derive(Debug)]
pub(super) struct FolderList {
    /// The listed ids that no open folder has.
    absent: Mutex<BTreeSet<FolderId>>,
    /// Its lock is held during I/O.
    saved: Mutex<Saved>,
}

#[derive(Debug, Default)]
struct Saved {
    /// The ids that the file may have.
    ids: BTreeSet<FolderId>,
    /// Whether the last attempt to save them succeeded; `None` before the first.
    is_written: Option<bool>,
}

impl FolderList {
    pub(super) fn of(main: &Member) -> Self {
        let found = main.found.get().map(|found| found.list.as_chunks().0);
        let ids: BTreeSet<FolderId> = found.unwrap_or_default().iter().copied().collect();
        Self {
            absent: Mutex::new(ids.clone()),
            saved: Mutex::new(Saved {
                ids,
                is_written: None,
            }),
        }
    }

    /// Lets a folder that was just opened keep its id and its blocks, if it is listed.
    pub(super) fn identify(&self, member: &Member) {
        let Some(found) = member.found.get() else {
            return;
        };
        let mut absent = self.absent.lock();
        let listed = found.id.and_then(|id| absent.take(&id));
        if listed.is_none() {
            member.store.distrust(Trust::Stale);
        }
        member.id.get_or_init(|| listed.unwrap_or(found.new_id));
    }

    pub(super) fn exclude_absent(&self) {
        self.absent.lock().clear();
    }
}

impl Stores {
    /// Gives up the folders that are absent or not loaded, because a deletion cannot find their blocks. [`Stores::save_list`] makes
    /// that durable.
    pub fn begin_deletion(&self) {
        self.list.exclude_absent();
        for member in self
            .others
            .iter()
            .filter(|member| !member.store.is_loaded())
        {
            member.store.distrust(Trust::Stale);
        }
    }

    /// Records that a folder other than the main one has erasures pending. [`Stores::save_list`] then makes those deletions durable.
    pub fn mark_behind(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Behind);
        }
    }

    /// As [`Stores::mark_behind`], for a scrub, which [`Stores::maintain`] then finishes.
    pub fn mark_unscrubbed(&self, folder: usize) {
        self.get(folder).defer_scrub();
        self.mark_behind(folder);
    }

    /// As [`Stores::mark_behind`], but all of the folder's blocks are deleted.
    pub fn abandon(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Stale);
        }
    }

    fn trusted_ids(&self) -> BTreeSet<FolderId> {
        let absent = self.list.absent.lock();
        let current = self
            .others
            .iter()
            .filter(|member| member.store.trust() == Trust::Current);
        let open = current.filter_map(|member| member.id.get());
        open.chain(absent.iter().take(ABSENT_MAX))
            .copied()
            .collect()
    }

    /// Replaces all other ids in the file with zeros, which needs no free space. A torn file lists no folder.
    fn strike_from_list(&self, trusted: &BTreeSet<FolderId>) -> io::Result<()> {
        let main = &self.main.store;
        let mut list = main.saved(File::Folders)?.ok_or(io::ErrorKind::NotFound)?;
        let ids: &mut [FolderId] = list.as_chunks_mut().0;
        for id in ids.iter_mut().filter(|id| !trusted.contains(&**id)) {
            id.fill(0);
        }
        let name = File::Folders.name();
        main.io()
            .write(&name, wide(HEADER_BYTES), &[&seal(list, 0)])?;
        main.io().sync(&name)
    }

    /// Saves the list of folders if it has changed. Returns whether the file names no folder that has missed a deletion; to that end
    /// it is removed if it cannot be written. Does blocking I/O.
    pub fn save_list(&self) -> bool {
        let mut saved = self.list.saved.lock();
        let ids = self.trusted_ids();
        if saved.is_written == Some(true) && saved.ids == ids {
            return true;
        }
        let main = &self.main.store;
        let remove = || main.io().remove(&File::Folders.name());
        let written = match ids.is_empty() {
            true => remove(),
            false => main.save(
                File::Folders,
                &Vec::from_iter(ids.iter().flatten().copied()),
            ),
        };
        if let Err(error) = &written
            && saved.is_written != Some(false)
        {
            main.record_error("failed to save the list of block folders", error);
        }
        saved.is_written = Some(written.is_ok());
        let is_safe = written.is_ok()
            || saved.ids.is_subset(&ids)
            || self.strike_from_list(&ids).is_ok()
            || remove().is_ok();
        if is_safe {
            saved.ids.clear();
        }
        saved.ids.extend(ids);
        is_safe
    }
}
