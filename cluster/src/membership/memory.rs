//! Keeps this node's memory folder consistent with the metadata: as with a disk, its blocks return only once the node knows which
//! domains exist and which deletions it missed.
//!
//! A run without the folder confirms deletions that never reach it. So a stop writes the id of its run both into the folder and into a
//! *witness*, a file that every other run overwrites. The blocks return only if the two agree.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use ultrakv_actors::{CacheHandle, Deadline, Deletion, Node};
use ultrakv_cluster_protocol::metadata::View;

use super::ReconcilerShared;
use super::catch_up::keys_of;
use super::disk::{STEP_TIMEOUT, TOKEN_FILE};

/// The witness in a standalone node's data folder. A member has the disk tier's token there, which earlier releases overwrite too.
const STANDALONE_TOKEN_FILE: &str = "memory-token";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Witness {
    /// The end of the disk tier's state file.
    Disk,
    /// The token in the data folder.
    Token,
    /// The node has neither.
    None,
}

/// What this crate saves in a memory folder, as MessagePack.
#[derive(Debug, Serialize, Deserialize)]
struct MemoryState {
    run: String,
    witness: Witness,
    is_member: bool,
    /// What a disk tier's state file would have, such as a standalone node's secrets.
    disk_state: Vec<u8>,
}

/// The memory folder's state as found at startup.
#[derive(Debug, Default)]
pub(crate) struct FoundMemory {
    /// `None` unless the folder is from this node's last run.
    saved: Option<MemoryState>,
    token_path: Option<PathBuf>,
}

impl FoundMemory {
    /// Compares the folder with its witness. Does blocking I/O.
    pub(crate) fn read(
        cache: &CacheHandle,
        data: Option<&Path>,
        is_member: bool,
    ) -> io::Result<Self> {
        let token_path = data.map(|data| {
            data.join(if is_member {
                TOKEN_FILE
            } else {
                STANDALONE_TOKEN_FILE
            })
        });
        let token = token_path.as_ref().and_then(|path| fs::read(path).ok());
        let is_witnessed = |saved: &MemoryState| match saved.witness {
            Witness::Disk => cache
                .disk()
                .and_then(|disk| disk.saved_state())
                .is_some_and(|it| it.ends_with(saved.run.as_bytes())),
            Witness::Token => token.as_deref() == Some(saved.run.as_bytes()),
            Witness::None => true,
        };
        let saved = cache
            .memory_folder()
            .and_then(|folder| rmp_serde::from_slice::<MemoryState>(&folder.saved_state()?).ok());
        let saved = saved.filter(|saved| saved.is_member == is_member && is_witnessed(saved));
        if let Some(path) = token_path
            .as_ref()
            .filter(|_| token.is_some() && saved.is_none() && !is_member)
        {
            fs::remove_file(path)?;
        }
        Ok(Self { saved, token_path })
    }

    /// The disk tier's state as a last run without a disk tier left it.
    pub(super) fn disk_state(&self) -> Option<Vec<u8>> {
        let saved = self
            .saved
            .as_ref()
            .filter(|saved| saved.witness != Witness::Disk)?;
        Some(saved.disk_state.clone())
    }

    pub(super) fn has_token(&self) -> bool {
        self.saved
            .as_ref()
            .is_some_and(|saved| saved.witness == Witness::Token)
    }
}

impl ReconcilerShared {
    /// Restores the memory folder's blocks, without those whose deletion this node has missed.
    pub(super) async fn restore_memory(&self, view: &View) {
        let saved = self.memory.saved.as_ref();
        if saved.is_none_or(|saved| saved.witness == Witness::Disk && !self.disk.is_own()) {
            return self
                .cache
                .discard_memory("the folder is not from this node's last run");
        }
        // From here on, a copy of the folder is outdated. A disk tier has replaced the token already.
        if self.memory.has_token() && self.cache.disk().is_none() {
            self.write_token(String::new(), self.clock.deadline(STEP_TIMEOUT))
                .await;
        }
        let domains = self.domains.load().tags().into_iter();
        let mut arenas = BTreeMap::from_iter(domains.map(|(arena, tag)| (tag, arena)));
        let mut deletions = Vec::new();
        if let Some(missed) = view.missed_deletions(self.me) {
            let Some(keys) = keys_of(missed) else {
                return self
                    .cache
                    .discard_memory("the node missed deletions that the cluster does not list");
            };
            deletions.push(Deletion::of(&keys));
            deletions.extend(self.erased.begin(view, missed, self.clock.unix().0));
            for cleared in missed.erasures().filter_map(|it| it.cleared_domain()) {
                arenas.remove(&cleared);
            }
        }
        self.cache.restore_memory(&arenas, &deletions).await;
    }

    /// As [`crate::ClusterHandle::stop_node`].
    pub(crate) async fn stop_node(&self, node: &Node, within: Duration) -> bool {
        let deadline = || self.clock.deadline(within);
        let state = self.write_witness(deadline()).await;
        let domains = self.domains.load().tags();
        let is_clean = node.stop(deadline()).await;
        if let Some(state) = state
            && let Err(error) = self.cache.save_memory(domains, state, deadline()).await
        {
            tracing::error!(%error, "the memory is not saved; the next start will be empty");
            return false;
        }
        is_clean
    }

    /// Returns the state that goes with the witness; `None` if there is no memory to save.
    async fn write_witness(&self, deadline: Deadline) -> Option<Vec<u8>> {
        // A folder that is still sealed stays as it is, and so does its witness.
        let folder = self
            .cache
            .memory_folder()
            .filter(|it| it.saved_state().is_none())?;
        self.cache
            .memory_restored(Deadline::NEVER)
            .await
            .ok()
            .filter(|()| folder.is_in_use())?;
        let run = self.boot.to_string();
        let (witness, is_written) = if self.cache.disk().is_some() {
            (Witness::Disk, self.save_final_disk_state(deadline).await)
        } else if self.memory.token_path.is_some() {
            (
                Witness::Token,
                self.write_token(run.clone(), deadline).await,
            )
        } else {
            (Witness::None, true)
        };
        if !is_written {
            tracing::error!(
                "the stop cannot be recorded in persistence.path or node.data; the next start may be empty"
            );
        }
        let state = MemoryState {
            run,
            witness,
            is_member: self.transports.is_some(),
            disk_state: self.disk_state(),
        };
        rmp_serde::to_vec(&state).ok()
    }

    /// Returns whether it succeeded. The file needs no sync, since the memory does not outlast the machine either.
    async fn write_token(&self, token: String, deadline: Deadline) -> bool {
        let Some(path) = self.memory.token_path.clone() else {
            return false;
        };
        let write = tokio::task::spawn_blocking(move || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(path, token)
        });
        matches!(
            tokio::time::timeout(self.clock.remaining(deadline), write).await,
            Ok(Ok(Ok(())))
        )
    }
}
