//! Keeps deleted blocks from returning with a folder that a deletion did not reach.
//!
//! The main folder lists the other folders by their ids, each with the deletions that it has missed. A folder applies those when it is
//! loaded. Too many deleted blocks cost it their domain. After too many erasures it is taken off the list, and is emptied when it is
//! opened. So only the main folder must work for a deletion to succeed, and no majority is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use ultrakv_base::to_u64;
use ultrakv_wire::DomainTag;

use super::Stores;
use super::member::{FolderId, Member};
use crate::format::{CHECKSUM_BYTES, File, HEADER_BYTES, seal};
use crate::missed::{Deletion, Missed};
use crate::store::{Store, Trust};

/// The most absent folders that stay listed. Each replaced disk leaves one, until it has missed too many deletions.
const ABSENT_MAX: usize = 32;
/// In the file, this follows the ids of the folders that have missed nothing. The other ids are inverted, so that an earlier release does
/// not find them, and empties those folders.
const MISSED_MARK: FolderId = *b"UKV missed dels2";
const MISSED_MARK_V1: FolderId = *b"UKV missed dels1";
/// The unit in which file systems give space to a file.
const FILE_BLOCK_BYTES: usize = 4_096;

type Folders = BTreeMap<FolderId, Arc<Missed>>;

fn encode(folders: &Folders) -> Vec<u8> {
    let (current, behind): (Vec<_>, Vec<_>) =
        folders.iter().partition(|(_, missed)| missed.is_empty());
    let mut bytes: Vec<u8> = current.into_iter().flat_map(|(id, _)| *id).collect();
    if !behind.is_empty() {
        bytes.extend(MISSED_MARK);
    }
    for (id, missed) in behind {
        bytes.extend(id.map(|byte| !byte));
        missed.encode(&mut bytes);
    }
    bytes
}

fn decode(bytes: &[u8]) -> Folders {
    let ids: &[FolderId] = bytes.as_chunks().0;
    let is_mark = |id: &FolderId| [MISSED_MARK, MISSED_MARK_V1].contains(id);
    let current = ids.iter().take_while(|id| !is_mark(id));
    let mark_at = current.clone().count();
    let behind_at = (mark_at + 1) * size_of::<FolderId>();
    let decode_missed = match ids.get(mark_at) {
        Some(&MISSED_MARK_V1) => Missed::decode_v1,
        _ => Missed::decode,
    };
    let mut folders: Folders = current.map(|id| (*id, Arc::default())).collect();
    let mut rest = bytes.get(behind_at..).unwrap_or_default();
    while let Some((inverted, mut body)) = rest.split_first_chunk::<16>()
        && let Some(missed) = decode_missed(&mut body)
    {
        folders.insert(inverted.map(|byte| !byte), Arc::new(missed));
        rest = body;
    }
    // The zeros with which a list was padded.
    folders.retain(|id, _| *id != [0; 16] && *id != [!0; 16]);
    folders
}

/// The main folder's list of folders.
#[derive(Debug)]
pub(super) struct FolderList {
    /// The listed folders that are not open.
    absent: Mutex<Folders>,
    /// Its lock is held during I/O.
    saved: Mutex<Saved>,
}

#[derive(Debug, Default)]
struct Saved {
    folders: Folders,
    /// Whether the last attempt to save them succeeded; `None` before the first.
    is_written: Option<bool>,
}

impl FolderList {
    pub(super) fn of(main: &Member) -> Self {
        let folders = main.found.get().map(|found| decode(&found.list));
        Self {
            absent: Mutex::new(folders.unwrap_or_default()),
            saved: Mutex::default(),
        }
    }

    /// Lets a folder that was just opened keep its id and its blocks, if it is listed.
    pub(super) fn identify(&self, member: &Member) {
        let Some(found) = member.found.get() else {
            return;
        };
        let mut absent = self.absent.lock();
        if let Some((id, missed)) = found.id.and_then(|id| absent.remove_entry(&id)) {
            member.store.set_missed(missed);
            member.id.get_or_init(|| id);
        } else {
            member.store.distrust(Trust::Stale);
            member.id.get_or_init(|| found.new_id);
        }
    }

    /// Records a deletion for the absent folders.
    pub(super) fn add_missed(&self, deletion: &Deletion) {
        self.absent
            .lock()
            .retain(|_, missed| Arc::make_mut(missed).add(deletion));
    }
}

impl Stores {
    /// Records a deletion for the folders that are absent or not loaded. Call it before the blocks are searched and forgotten, so that
    /// each is either found or never loaded. [`Stores::save_list`] makes it durable.
    pub fn begin_deletion(&self, deletion: &Deletion) {
        self.list.add_missed(deletion);
        for folder in 0..self.count() {
            if self.member(folder).is_open()
                && !self.get(folder).is_loaded()
                && !self.get(folder).add_missed(deletion)
            {
                self.abandon(folder);
            }
        }
    }

    /// Records a deletion whose blocks are forgotten, but which did not reach a folder's files. [`Stores::maintain`] finishes it.
    pub fn mark_missed(&self, folder: usize, deletion: &Deletion) {
        if self.member(folder).is_open() && !self.get(folder).add_missed(deletion) {
            self.mark_behind(folder);
        }
    }

    /// Takes a folder other than the main one off the list until its pending erasures are done.
    pub(crate) fn mark_behind(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Behind);
        }
    }

    /// As [`Stores::mark_behind`], but all of the folder's blocks are deleted.
    pub fn abandon(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Stale);
        }
    }

    /// Whether a block folder beside the main one may have blocks that were deleted.
    pub fn has_folder_behind(&self) -> bool {
        self.others.iter().any(|member| {
            let has_caught_up = member.store.missed().is_some_and(|it| it.is_empty());
            !member.store.is_loaded() || !has_caught_up
        })
    }

    /// The domains that some folder is to drop, because it has missed too many deletions of their blocks.
    pub fn overflowed_domains(&self) -> BTreeSet<DomainTag> {
        let mut all = Vec::from_iter(self.list.absent.lock().values().cloned());
        all.extend(self.iter().filter_map(Store::missed));
        let domains = all.iter().flat_map(|missed| &missed.overflowed);
        domains.copied().collect()
    }

    /// The names of the block folders that were emptied because their missed deletions are unknown.
    pub fn emptied_folders(&self) -> Vec<&str> {
        let emptied = self.others.iter().filter(|it| it.was_emptied());
        emptied.map(|member| member.name.as_str()).collect()
    }

    fn trusted(&self) -> Folders {
        let mut absent = self.list.absent.lock();
        while absent.len() > ABSENT_MAX
            && let Some((&furthest_behind, _)) =
                absent.iter().max_by_key(|(_, missed)| missed.len())
        {
            absent.remove(&furthest_behind);
        }
        let open = self
            .others
            .iter()
            .filter_map(|member| Some((*member.id.get()?, member.store.missed()?)));
        open.chain(absent.clone()).collect()
    }

    /// Overwrites the file, which needs no free space while it stays within its last block. A torn file lists no folder.
    fn overwrite_list(&self, folders: &Folders) -> io::Result<()> {
        let main = &self.main.store;
        let name = File::Folders.name();
        let length = main.io().length(&name)?.ok_or(io::ErrorKind::NotFound)?;
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut list = encode(folders);
        if HEADER_BYTES + list.len() + CHECKSUM_BYTES > length.next_multiple_of(FILE_BLOCK_BYTES) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        list.resize(
            list.len()
                .max(length.saturating_sub(HEADER_BYTES + CHECKSUM_BYTES)),
            0,
        );
        main.io()
            .write(&name, to_u64(HEADER_BYTES), &[&seal(list, 0)])?;
        main.io().sync(&name)
    }

    /// Keeps as many folders listed as a file that cannot be replaced allows.
    fn amend_list(&self, trusted: &Folders) -> io::Result<()> {
        let read = || {
            self.main
                .store
                .saved(File::Folders)
                .map(|list| list.as_deref().map(decode))
        };
        let mut listed = read()?.unwrap_or_default();
        // An earlier attempt may have changed the file without syncing it.
        let sync = || self.main.store.io().sync(&File::Folders.name());
        if listed == *trusted {
            return sync();
        }
        if self.overwrite_list(trusted).is_ok() {
            return Ok(());
        }
        listed.retain(|id, recorded| {
            trusted
                .get(id)
                .is_some_and(|missed| missed.is_within(recorded))
        });
        if read()?.unwrap_or_default() == listed {
            return sync();
        }
        self.overwrite_list(&listed)
    }

    /// Saves the list of folders if it has changed. Returns whether the file has every deletion that its folders have missed; to that end
    /// it is removed if it cannot be written. Does blocking I/O.
    pub fn save_list(&self) -> bool {
        let mut saved = self.list.saved.lock();
        let folders = self.trusted();
        if saved.is_written == Some(true) && saved.folders == folders {
            return true;
        }
        let main = &self.main.store;
        let remove = || main.io().remove(&File::Folders.name());
        let written = if folders.is_empty() {
            remove()
        } else {
            main.save(File::Folders, &encode(&folders))
        };
        if let Err(error) = &written
            && saved.is_written != Some(false)
        {
            main.record_error("failed to save the list of block folders", error);
        }
        let is_safe = written.is_ok() || self.amend_list(&folders).is_ok() || remove().is_ok();
        saved.is_written = Some(written.is_ok());
        saved.folders = folders;
        is_safe
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::{BlockKey, UserMark};

    use super::*;
    use crate::missed::MISSED_MAX;

    fn folders(deletions: &[Deletion]) -> Folders {
        let mut missed = Missed::default();
        assert!(deletions.iter().all(|deletion| missed.add(deletion)));
        Folders::from([([1; 16], Arc::new(missed)), ([2; 16], Arc::default())])
    }

    #[test]
    fn missed_deletions_keep_their_golden_bytes() {
        let mut deletions = vec![
            Deletion::of(&[BlockKey::from_bytes([3; 32])]),
            Deletion::Users([UserMark([4; 8])].into()),
        ];
        let first = include_bytes!("../../golden/missed-v1");
        assert_eq!(decode(first), folders(&deletions));

        deletions.push(Deletion::Prefixes(
            Some(DomainTag([5; 16])),
            [[6; 8]].into(),
        ));
        deletions.push(Deletion::Domain(DomainTag([7; 16])));
        let second = include_bytes!("../../golden/missed-v2");
        assert_eq!(encode(&folders(&deletions)), second);
        assert_eq!(decode(second), folders(&deletions));
        for golden in [first.as_slice(), second] {
            for length in 0..golden.len() {
                assert!(!decode(&golden[..length]).contains_key(&[1; 16]));
            }
        }
    }

    #[test]
    fn too_many_deleted_blocks_cost_only_their_domain() {
        let (busy, quiet) = (DomainTag([1; 16]), DomainTag([2; 16]));
        let many = (1_u64..).take(MISSED_MAX).map(u64::to_be_bytes);
        let (deleted, kept) = (BlockKey::from_bytes([8; 32]), BlockKey::from_bytes([9; 32]));
        let mut missed = Missed::default();
        assert!(missed.add(&Deletion::Prefixes(Some(busy), many.collect())));
        assert!(!missed.covers(&kept, &busy));
        assert!(missed.add(&Deletion::in_domain(Some(quiet), &[deleted])));
        assert!(missed.covers(&kept, &busy) && missed.covers(&deleted, &quiet));
        assert!(!missed.covers(&kept, &quiet));
        assert_eq!(missed.overflowed, BTreeSet::from([busy]));
    }
}
