//! Keeps this node's memory folder consistent with the metadata: as with a disk, its blocks return only once the node knows which
//! domains exist and which deletions it missed.
//!
//! A run without the folder confirms deletions that never reach it, so the blocks return only if there was no such run. Three things
//! show one: the token in the data folder, a member's record, and the end of a standalone node's state file. Earlier releases know
//! nothing of the token, but change the other two. None needs a write at the stop, which a failing disk would prevent.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use ultrakv_actors::{BootId, CacheHandle, Deadline, Deletion, MainFolder, MemoryFolder};
use ultrakv_actors::{LossReason, LostStore};
use ultrakv_base::to_u64;
use ultrakv_cluster_protocol::metadata::Cursor;

use super::STEP_TIMEOUT;
use super::disk::{has_same_secrets, mark_of};
use crate::stores::Stores;

/// A file in the data folder with ids of runs: the last that used the memory folder, and later ones that left it sealed.
const TOKEN_FILE: &str = "memory-token";

/// What this crate saves in a memory folder, as MessagePack.
#[derive(Debug, Serialize, Deserialize)]
struct MemoryState {
    run: String,
    is_member: bool,
    has_data: bool,
    /// Whether the state file names the folder.
    is_disk_marked: bool,
    /// What that file has or would have, such as a standalone node's secrets.
    disk_state: Vec<u8>,
    /// Omitted before the cluster's log of deletions begins, so that earlier releases can read the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cursor: Option<Cursor>,
}

impl MemoryState {
    fn is_last_run(
        &self,
        token: Option<&str>,
        member_run: Option<&str>,
        cache: &CacheHandle,
        main: Option<&MainFolder>,
    ) -> bool {
        let token = token.filter(|token| !token.is_empty());
        let matches_token = token.map_or(!self.has_data, |token| token.starts_with(&self.run));
        if !matches_token || self.is_member != member_run.is_some() {
            return false;
        }
        if let Some(member_run) = member_run {
            return token.is_some_and(|token| token.contains(member_run));
        }
        let Some(state) = main.and_then(MainFolder::saved_state) else {
            return self.has_data || !self.is_disk_marked;
        };
        let names_folder = cache
            .memory_folder()
            .is_some_and(|it| state.ends_with(&mark_of(it)));
        has_same_secrets(&state, &self.disk_state) && (names_folder || !self.is_disk_marked)
    }
}

/// The memory folder's state as found at startup.
#[derive(Debug, Default)]
pub(crate) struct FoundMemory {
    /// `None` unless the folder is from this node's last run.
    saved: Option<MemoryState>,
    token_path: Option<PathBuf>,
}

impl FoundMemory {
    /// Checks whose the folder is, and records this run in the token. `member_run` is a member's last run in its metadata. It blocks.
    pub(crate) fn read(
        cache: &CacheHandle,
        data: Option<&Path>,
        main: Option<&MainFolder>,
        member_run: Option<BootId>,
        run: BootId,
    ) -> io::Result<Self> {
        let token_path = data.map(|data| data.join(TOKEN_FILE));
        let token = token_path
            .as_ref()
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        let member_run = member_run.map(|it| it.to_string());
        let saved = cache
            .memory_folder()
            .and_then(|folder| rmp_serde::from_slice::<MemoryState>(&folder.saved_state()?).ok());
        let saved = saved.filter(|saved| {
            saved.is_last_run(token.as_deref(), member_run.as_deref(), cache, main)
        });
        let had_folder = token.as_ref().is_some_and(|token| !token.is_empty());
        if had_folder && cache.memory_folder().is_some_and(MemoryFolder::is_new) {
            cache.note_lost_cache(LostStore::Memory, LossReason::Missing);
        }
        if let Some(path) = &token_path {
            if saved.is_none() && path.exists() {
                fs::remove_file(path)?;
            }
            match (&saved, member_run) {
                (Some(saved), Some(member_run)) => {
                    write_token(path, &format!("{} {member_run} {run}", saved.run))
                }
                (None, _) if cache.memory_folder().is_some() => write_token(path, &run.to_string()),
                _ => {}
            }
        }
        Ok(Self { saved, token_path })
    }

    pub(crate) fn cursor(&self) -> Option<Cursor> {
        self.saved.as_ref()?.cursor
    }

    /// The last run's state, for a standalone node that has no state file.
    pub(super) fn disk_state(&self) -> Option<Vec<u8>> {
        Some(self.saved.as_ref()?.disk_state.clone())
    }
}

/// The token needs no sync, since the memory does not outlast the machine either.
fn write_token(path: &Path, runs: &str) {
    // In place, which a full disk still allows.
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut options = fs::File::options();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        file.write_all(runs.as_bytes())?;
        file.set_len(to_u64(runs.len()))
    };
    if let Err(error) = write() {
        tracing::error!(code = "data_folder_unwritable", %error, "node.data cannot be written, so the memory will not outlast this run");
    }
}

impl Stores {
    /// Restores the memory folder's blocks, except for those of these deletions.
    pub(crate) async fn restore_memory(&self, deletions: &[Deletion]) {
        if self.memory.saved.is_none() {
            return self.discard_memory().await;
        }
        self.renew_token().await;
        let mut arenas = self.local.domains.load().arenas().clone();
        arenas.retain(|domain, _| !deletions.contains(&Deletion::Domain(*domain)));
        self.local.cache.restore_memory(&arenas, deletions).await;
    }

    /// Starts without the memory folder's blocks, any of which may have been deleted.
    pub(crate) async fn discard_memory(&self) {
        let mut reason = LossReason::NotLastRun;
        if self.memory.saved.is_some() {
            self.renew_token().await;
            reason = LossReason::UnknownLog;
        }
        let text = reason.to_string();
        self.local.cache.note_lost_cache(LostStore::Memory, reason);
        self.local.cache.discard_memory(&text).await;
    }

    /// Records that this run has used the folder.
    async fn renew_token(&self) {
        if let Some(path) = self.memory.token_path.clone() {
            let run = self.local.boot.to_string();
            let write = tokio::task::spawn_blocking(move || write_token(&path, &run));
            let _slow = tokio::time::timeout(STEP_TIMEOUT, write).await;
        }
    }

    /// The state for the next start; `None` if there is no folder, or it is still sealed.
    pub(super) async fn memory_state(&self) -> Option<Vec<u8>> {
        self.local
            .cache
            .memory_folder()
            .filter(|it| it.saved_state().is_none())?;
        // A restore that has begun waits for nothing but the shard.
        self.local
            .cache
            .memory_restored(Deadline::NEVER)
            .await
            .ok()?;
        let state = MemoryState {
            run: self.local.boot.to_string(),
            is_member: self.local.transports.is_some(),
            has_data: self.memory.token_path.is_some(),
            is_disk_marked: self.disk.is_saved(),
            disk_state: self.disk_state(),
            cursor: self.cursor(&self.local.consensus.view(), self.replay.forgotten()),
        };
        rmp_serde::to_vec(&state).ok()
    }
}
