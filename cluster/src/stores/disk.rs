//! Keeps this node's disk tier consistent with the metadata: it is loaded only once the node knows which domains exist and which
//! deletions it missed.
//!
//! A node without a cluster keeps its metadata in memory, so it saves its domains' secrets beside its entries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_actors::LossReason;
use ultrakv_actors::{CacheHandle, Deadline, Disk, MainFolder, MemoryFolder};
use ultrakv_cluster_protocol::metadata::{Command, ErasedUsers, KeySource, Secret, Sharing, View};
use ultrakv_cluster_protocol::metadata::{Cursor, ErasureMark, RevokedTokens, UserErasures};
use ultrakv_config::TIER_SKIPPED_FILE;
use ultrakv_wire::{BootId, DomainTag};

use super::FoundMemory;
use super::changes::EarlierChanges;
use super::erasure_file::ErasureFile;
use crate::plan::ClusterPlan;
use crate::stores::{Stores, saved_cursor};

/// How long a reconciliation pass waits for the domains' secrets to be saved.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(5);

/// The file in a member's data folder that holds the id that ties the folder to its disk tier.
const TOKEN_FILE: &str = "disk-token";

/// The contents of the state file, as MessagePack. A standalone node's [`ShareGroups`], [`ErasedUsers`], [`Withdrawn`] and the
/// commands of its changes follow as further values, which earlier releases ignore. The path of its memory folder, if any, comes last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct DiskState {
    /// The random id that ties the disk tier to a member's data folder; `None` on a standalone node.
    token: Option<String>,
    /// The secret and generation of each domain of a node without a cluster.
    domains: Vec<(Sharing, Secret, u64)>,
    /// The keys of the standalone node's domains that were restored from a backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    restored: Vec<(Sharing, KeySource)>,
}

/// The share group of each service that has one.
type ShareGroups = BTreeMap<String, String>;

/// What no restore may bring back, from the cluster's log of deletions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Withdrawn {
    /// Those of runs without an [`ErasureFile`].
    users: UserErasures,
    tokens: RevokedTokens,
}

/// The state file as found at startup.
#[derive(Debug, Default)]
pub(crate) struct FoundDisk {
    /// Its folder. A member has the file only with a disk tier.
    folder: Option<MainFolder>,
    saved: DiskState,
    erased: ErasedUsers,
    withdrawn: Withdrawn,
    /// Only a standalone node with a folder has one.
    pub(crate) erasures: Option<Arc<ErasureFile>>,
    pub(crate) changes: EarlierChanges,
    pub(crate) cursor: Option<Cursor>,
    /// The id in the data folder that ties it to its disk tier. If it differs from the saved one, the member ran without this disk tier,
    /// whose blocks may have been deleted meanwhile.
    token: Option<String>,
    /// Whether the data folder had such an id before this run.
    had_token: bool,
    /// The paths that have a [`TIER_SKIPPED_FILE`].
    skipped: Vec<PathBuf>,
    /// Whether this process's last attempt to save left a state file; `None` before the first.
    is_saved: Mutex<Option<bool>>,
}

fn saved_state(folder: &MainFolder) -> DiskState {
    let saved = folder.saved_state().map(|it| rmp_serde::from_slice(&it));
    saved.and_then(Result::ok).unwrap_or_default()
}

/// The end of the state file of a standalone node with this memory folder.
pub(super) fn mark_of(folder: &MemoryFolder) -> Vec<u8> {
    rmp_serde::to_vec(&folder.path().to_string_lossy()).unwrap_or_default()
}

/// Whether two state files have the same domains.
pub(super) fn has_same_secrets(one: &[u8], other: &[u8]) -> bool {
    let domains = |state| {
        rmp_serde::from_slice::<DiskState>(state)
            .unwrap_or_default()
            .domains
    };
    domains(one) == domains(other)
}

/// The share groups in a state file.
pub(crate) fn saved_groups(mut state: &[u8]) -> ShareGroups {
    let skipped = rmp_serde::from_read::<_, DiskState>(&mut state);
    let groups = skipped.and_then(|_| rmp_serde::from_slice(state));
    groups.unwrap_or_default()
}

/// The erased users, the revoked tokens and the changes in a state file. A value that is absent is empty.
fn saved_rest(mut state: &[u8]) -> Option<(ErasedUsers, Withdrawn, Vec<Command>)> {
    rmp_serde::from_read::<_, DiskState>(&mut state).ok()?;
    rmp_serde::from_read::<_, ShareGroups>(&mut state).ok()?;
    let erased = rmp_serde::from_read(&mut state).ok()?;
    let withdrawn = rmp_serde::from_read(&mut state).unwrap_or_default();
    let changes = rmp_serde::from_slice(state).unwrap_or_default();
    Some((erased, withdrawn, changes))
}

/// The domains of a standalone node's last run. Does blocking I/O.
pub(crate) fn saved_tags(folder: &MainFolder) -> Vec<(Sharing, DomainTag)> {
    let domains = saved_state(folder).domains.into_iter();
    let tags = domains.map(|(sharing, secret, generation)| (sharing, secret.tag(generation)));
    tags.collect()
}

impl FoundDisk {
    /// Whether this run has saved the state file.
    pub(super) fn is_saved(&self) -> bool {
        *self.is_saved.lock() == Some(true)
    }

    /// Whether the node's last run had this disk tier.
    pub(crate) fn is_from_last_run(&self) -> bool {
        self.saved.token == self.token && self.skipped.is_empty()
    }

    /// Notes in a folder that a standalone node runs without a disk tier, or finds that an earlier run did. Does blocking I/O.
    pub(crate) fn check_skipped(&mut self, cache: &CacheHandle, folder: &Path) -> io::Result<()> {
        let path = folder.join(TIER_SKIPPED_FILE);
        if cache.disk().is_none() && folder.is_dir() && !path.exists() {
            fs::File::create(&path)?;
            fs::File::open(folder)?.sync_all()?;
        }
        self.skipped.extend(path.exists().then_some(path));
        Ok(())
    }

    /// Ends that note once the disk tier has been emptied. If it stays, the next start is empty too.
    pub(crate) async fn end_skipped(&self) {
        for path in self.skipped.clone() {
            let _stays = tokio::task::spawn_blocking(move || fs::remove_file(path)).await;
        }
    }

    /// Why the disk tier starts empty, given that it does; `None` if that is because it is new.
    pub(crate) fn loss(&self, disk: &Disk) -> Option<LossReason> {
        if !self.skipped.is_empty() && disk.report().segments_found == 0 {
            return None;
        }
        if self.saved == DiskState::default() {
            return self.had_token.then_some(LossReason::Missing);
        }
        Some(if self.is_from_last_run() {
            LossReason::UnknownLog
        } else {
            LossReason::NotLastRun
        })
    }

    /// Reads the saved state, and keeps the id in a member's data folder only if its disk tier has the same id. Does blocking I/O.
    pub(crate) fn read(
        plan: &ClusterPlan,
        cache: &CacheHandle,
        folder: Option<MainFolder>,
        boot: BootId,
        memory: &FoundMemory,
    ) -> io::Result<Self> {
        let Some(member) = &plan.member else {
            let on_disk = folder.as_ref().and_then(MainFolder::saved_state);
            let is_saved = Mutex::new(on_disk.is_none().then_some(false));
            let state = on_disk.or_else(|| memory.disk_state()).unwrap_or_default();
            let (erased, withdrawn, changes) = saved_rest(&state).unwrap_or_default();
            let erasures = folder.as_ref().map(ErasureFile::read).transpose()?;
            return Ok(Self {
                erasures: erasures.map(Arc::new),
                folder,
                saved: rmp_serde::from_slice(&state).unwrap_or_default(),
                erased,
                withdrawn,
                changes: EarlierChanges::new(changes, |it| plan.services.contains_key(it)),
                is_saved,
                ..Self::default()
            });
        };
        let path = member.data.join(TOKEN_FILE);
        let folder = folder.filter(|_| cache.disk().is_some());
        let saved = folder.as_ref().map(saved_state).unwrap_or_default();
        let mut token = fs::read_to_string(&path).ok();
        let had_token = token.is_some();
        if token != saved.token || token.is_none() && cache.disk().is_some() {
            fs::write(&path, token.insert(boot.to_string()))?;
            fs::File::open(&path)?.sync_all()?;
        }
        Ok(Self {
            folder,
            saved,
            token,
            had_token,
            cursor: cache.disk().and_then(saved_cursor),
            ..Self::default()
        })
    }
}

impl Stores {
    /// The secret, generation and restored keys that a domain had in the last run of a node without a cluster.
    pub(crate) fn saved_domain(
        &self,
        sharing: &Sharing,
    ) -> Option<(Secret, u64, Option<KeySource>)> {
        let mut domains = self
            .disk
            .saved
            .domains
            .iter()
            .filter(|_| self.local.transports.is_none());
        let (_, secret, generation) = domains.find(|(saved, ..)| saved == sharing)?;
        let mut restored = self.disk.saved.restored.iter();
        let restored = restored.find(|(saved, _)| saved == sharing);
        Some((*secret, *generation, restored.map(|(_, keys)| *keys)))
    }

    /// The erased users, with those of a standalone node's earlier runs.
    pub(crate) fn erased_users(&self) -> ErasedUsers {
        let mut erased = self.disk.erased.clone();
        erased.merge(self.local.consensus.view().erased_users());
        erased
    }

    /// The users that the log of deletions has erased, with those of a standalone node's earlier runs.
    pub(crate) fn user_erasures(&self, view: &View) -> UserErasures {
        let current = view.user_erasures().cloned().unwrap_or_default();
        if self.local.is_member() {
            return current;
        }
        let in_file = self.disk.erasures.as_ref().map(|it| it.earlier.clone());
        let in_state = self.disk.withdrawn.users.clone();
        UserErasures::joined(&[in_state, in_file.unwrap_or_default(), current])
    }

    /// The last erasures of these services that all running members have applied, so that a backup which begins now lacks their data.
    pub(crate) fn erasure_marks(
        &self,
        view: &View,
        secrets: impl Iterator<Item = Secret>,
    ) -> Vec<ErasureMark> {
        let all = self.user_erasures(view);
        let pending = view
            .user_erasures()
            .map(|it| it.after(view.deletions_settled()));
        let pending = pending.unwrap_or_default();
        secrets
            .flat_map(|it| all.marks(it, pending.count(it)))
            .collect()
    }

    /// The revoked tokens, with those of a standalone node's earlier runs.
    pub(crate) fn revoked_tokens(&self) -> RevokedTokens {
        let mut tokens = self.disk.withdrawn.tokens.clone();
        if let Some(current) = self.local.consensus.view().revoked_tokens() {
            tokens.append(current);
        }
        tokens
    }

    /// The current contents of the state file.
    pub(super) fn disk_state(&self) -> Vec<u8> {
        let view = self.local.consensus.view();
        let mut state = DiskState {
            token: self.disk.token.clone(),
            ..DiskState::default()
        };
        for (_, sharing, keyring) in view
            .services()
            .iter()
            .filter(|_| self.local.transports.is_none())
        {
            state
                .domains
                .push((sharing.clone(), keyring.secret(), keyring.generation));
            state
                .restored
                .extend(keyring.restored().map(|keys| (sharing.clone(), keys)));
        }
        let mut state = rmp_serde::to_vec(&state).unwrap_or_default();
        if !self.local.is_member() {
            self.append_standalone_state(&mut state);
        }
        state
    }

    fn append_standalone_state(&self, state: &mut Vec<u8>) {
        let groups: ShareGroups = (self.local.services.iter())
            .filter_map(|(service, group)| Some((service.clone(), group.clone()?)))
            .collect();
        let erased = self.erased_users();
        let withdrawn = Withdrawn {
            users: match self.disk.erasures {
                Some(_) => self.disk.withdrawn.users.clone(),
                None => self.user_erasures(&self.local.consensus.view()),
            },
            tokens: self.revoked_tokens(),
        };
        // Empty values at the end are left out, so that an earlier release's file needs no write.
        let changes = self.changes();
        let has_withdrawn = !changes.is_empty() || withdrawn != Withdrawn::default();
        let has_erased = has_withdrawn || !erased.is_empty();
        if has_erased || !groups.is_empty() {
            state.extend(rmp_serde::to_vec(&groups).unwrap_or_default());
        }
        if has_erased {
            state.extend(rmp_serde::to_vec(&erased).unwrap_or_default());
        }
        if has_withdrawn {
            state.extend(rmp_serde::to_vec(&withdrawn).unwrap_or_default());
        }
        if !changes.is_empty() {
            state.extend(rmp_serde::to_vec(&changes).unwrap_or_default());
        }
        // A reader that expects one of the values above takes this for its absence.
        if let Some(folder) = self.local.cache.memory_folder() {
            state.extend(mark_of(folder));
        }
    }

    /// Saves the current [`DiskState`], and returns whether the next run is safe from reading an older one.
    pub(crate) async fn save_disk_state(&self, deadline: Deadline) -> bool {
        let Some(folder) = &self.disk.folder else {
            return true;
        };
        let saved = folder.save_state(|| self.disk_state(), deadline).await;
        *self.disk.is_saved.lock() = Some(matches!(saved, Ok(true)));
        saved.is_ok()
    }

    /// Saves a standalone node's domain secrets unless they are on disk, and returns whether they are. Members have them in Raft.
    pub(super) async fn save_secrets(&self, view: &View) -> bool {
        let services = view.services();
        // Saving earlier would drop the secrets of those that are missing.
        let are_all_set = self.local.has_registered_services(view);
        if self.local.transports.is_some() || !are_all_set {
            return true;
        }
        let is_saved = || {
            let mut sharings = services.iter().map(|(_, sharing, _)| sharing);
            let is_saved = *self.disk.is_saved.lock();
            is_saved.unwrap_or_else(|| sharings.all(|it| self.saved_domain(it).is_some()))
        };
        if !is_saved() {
            let deadline = self.local.clock.deadline(SECRETS_TIMEOUT);
            self.save_disk_state(deadline).await;
        }
        is_saved()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users' state files contain this format, so it must stay readable.
    #[test]
    fn the_state_of_version_1_is_read() {
        let golden = [
            &b"\x92\xc0\x91\x93\x81\xa5Alone\xa4chat\xdc\x00\x20"[..],
            &[5; 32],
            b"\x03",
        ]
        .concat();
        let domains = vec![(
            Sharing::Alone("chat".to_owned()),
            Secret::from_bytes([5; 32]),
            3,
        )];
        let state = DiskState {
            token: None,
            domains,
            restored: Vec::new(),
        };
        assert_eq!(rmp_serde::to_vec(&state).unwrap(), golden);
        assert_eq!(rmp_serde::from_slice::<DiskState>(&golden).unwrap(), state);
        assert!(saved_groups(&golden).is_empty());

        let grouped = [&golden[..], b"\x81\xa4chat\xa3all"].concat();
        assert_eq!(rmp_serde::from_slice::<DiskState>(&grouped).unwrap(), state);
        assert_eq!(saved_groups(&grouped)["chat"], "all");
    }

    #[test]
    fn the_changes_of_version_1_are_read() {
        let (.., changes) = saved_rest(include_bytes!("golden/state-changes-v1.bin")).unwrap();
        let [
            Command::TokenSet(token),
            Command::PinSet(_),
            Command::QuotaSet(quota),
            Command::StrategySet { strategy, .. },
        ] = changes.as_slice()
        else {
            panic!("{changes:?}");
        };
        assert_eq!(token.name, "till");
        assert_eq!(quota.quota.unwrap().bytes_max, Some(7_654_321));
        assert_eq!(strategy.as_deref(), Some("lru"));
    }
}
