//! Erases all that was stored under one `cache_salt`.
//!
//! The erasure is committed as a deletion that every member has missed, so a member that is down applies it when it returns. While a
//! running member has yet to apply it, the user's blocks have other keys on all nodes, so that none is read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_actors::{CacheHandle, Deadline, Deletion, DomainTag, RequestError};
use ultrakv_cache::{BlockKey, EffectiveDomain, UserId, UserMark};
use ultrakv_cluster_protocol::metadata::{
    Command, DeletedBlock, ERASURES_SINCE, ErasedName, Erasure, MissedDeletions, View,
};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::users::user_of;

/// The erasures that a node remembers, to refuse the late stores of requests that began before them.
const RECENT_MAX: usize = 16_384;
/// The generations of a service whose salts on model servers are erased. They must fit one command.
const GENERATIONS_MAX: usize = 100;
const COMMAND_NAMES_MAX: usize = 128;

/// Why an erasure is not confirmed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EraseError {
    /// A member runs a release without this kind of erasure.
    #[error("a member runs a release that cannot do this")]
    Unsupported,
    /// Parts of the user's data may remain.
    #[error("the erasure is not confirmed: {0}")]
    Unconfirmed(String),
}

impl From<ControlError> for EraseError {
    fn from(error: ControlError) -> Self {
        Self::Unconfirmed(error.to_string())
    }
}

/// The result of an erasure.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ErasureReport {
    /// The cached responses and conversations that were deleted.
    pub entries: usize,
    /// The members that are down, or whose main folder fails. They finish the erasure when they return.
    pub pending_nodes: Vec<NodeId>,
    /// The former members that left without erasing their files.
    pub former_nodes: Vec<NodeId>,
    /// The blocks that were erased, counted on each node that had them. [`Prompts::add_coverage`] sets this and the next fields.
    pub blocks: usize,
    /// The members that have erased the user, but did not send their count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uncounted_nodes: Vec<NodeId>,
    /// The engines that store blocks without their user.
    #[serde(skip)]
    pub engines_without_users: BTreeSet<String>,
    #[serde(skip)]
    pub(crate) erasures: Vec<DeletedBlock>,
}

#[derive(Debug)]
struct Recent {
    erasure: Erasure,
    at_unix_ms: u64,
    /// The erased blocks that no report has yet.
    blocks: usize,
}

/// The marks of the blocks that these deletions erase.
fn marks_of(view: &View, missed: &MissedDeletions) -> BTreeMap<UserMark, Erasure> {
    let mut marks = BTreeMap::new();
    for (.., keyring) in view.services().iter() {
        let tag = keyring.tag(keyring.generation);
        let domain = keyring.effective(b"");
        for erasure in missed.erasures() {
            if let Some(mark) = erasure.user_in(tag).map(|user| user.mark(&domain)) {
                marks.insert(mark, erasure);
                marks.insert(mark.in_memory(), erasure);
            }
        }
    }
    marks
}

/// The users that this node has erased lately.
#[derive(Debug, Default)]
pub struct Erased {
    recent: Mutex<VecDeque<Recent>>,
    /// The time of the last erasure that was dropped from `recent`, in Unix milliseconds.
    forgotten_unix_ms: AtomicU64,
}

impl Erased {
    /// Erases the blocks of the users whose erasure this node has missed, and returns whether there were such erasures.
    ///
    /// # Errors
    /// If the cache did not respond.
    pub async fn apply(
        &self,
        cache: &CacheHandle,
        view: &View,
        missed: &MissedDeletions,
        now_unix_ms: u64,
    ) -> Result<bool, RequestError> {
        let Some(deletion) = self.begin(view, missed, now_unix_ms) else {
            return Ok(false);
        };
        cache.forget_all(&deletion).await?;
        cache.scrub(&deletion).await?;
        Ok(true)
    }

    /// Remembers the erasures that this node has missed, and returns the blocks that it must erase, if any.
    pub fn begin(
        &self,
        view: &View,
        missed: &MissedDeletions,
        now_unix_ms: u64,
    ) -> Option<Deletion> {
        let marks = BTreeSet::from_iter(marks_of(view, missed).into_keys());
        // Any user may be among the deletions that are not listed.
        let is_all = missed.blocks().is_none() && view.version() >= ERASURES_SINCE;
        if marks.is_empty() && !is_all {
            return None;
        }
        let mut recent = self.recent.lock();
        recent.extend(missed.erasures().map(|erasure| Recent {
            erasure,
            at_unix_ms: now_unix_ms,
            blocks: 0,
        }));
        let excess = recent.len().saturating_sub(RECENT_MAX);
        if let Some(dropped) = recent.drain(..excess).next_back() {
            self.forgotten_unix_ms
                .store(dropped.at_unix_ms, Ordering::SeqCst);
        }
        Some(if is_all {
            Deletion::All
        } else {
            Deletion::Users(marks)
        })
    }

    /// Counts the blocks that were erased after [`Self::begin`].
    pub fn count(&self, view: &View, missed: &MissedDeletions, erased: &[BlockKey]) {
        let marks = marks_of(view, missed);
        let mut recent = self.recent.lock();
        for erasure in erased
            .iter()
            .filter_map(|key| marks.get(&UserMark::of(key)))
        {
            if let Some(latest) = recent.iter_mut().rfind(|it| it.erasure == *erasure) {
                latest.blocks += 1;
            }
        }
    }

    pub(crate) fn take_count(&self, erasures: &[DeletedBlock]) -> usize {
        let mut recent = self.recent.lock();
        let own = recent
            .iter_mut()
            .filter(|it| it.blocks > 0 && erasures.contains(&(&it.erasure).into()));
        own.map(|it| std::mem::take(&mut it.blocks)).sum()
    }
}

impl Prompts {
    /// Whether a service's user was erased after a request of that user began, so that the request must store nothing more.
    #[must_use]
    pub fn is_erased_since(&self, domain: DomainTag, cache_salt: &str, began_unix_ms: u64) -> bool {
        let user = user_of(cache_salt);
        let recent = self.node.erased.recent.lock();
        let mut later = recent
            .iter()
            .rev()
            .take_while(|it| it.at_unix_ms >= began_unix_ms);
        later.any(|it| it.erasure.user_in(domain) == Some(user))
    }

    /// Whether [`Self::is_erased_since`] still has every erasure that this node applied since that time.
    #[doc(hidden)]
    #[must_use]
    pub fn knows_erasures_since(&self, unix_ms: u64) -> bool {
        self.node.erased.forgotten_unix_ms.load(Ordering::SeqCst) < unix_ms
    }

    /// Erases the blocks that a service stored under a `cache_salt`, and those in any domain under the salts that stand for it on model
    /// servers. `delete_entries` deletes the rest. It returns when the bytes are gone from all members that are not down or sick.
    ///
    /// # Errors
    /// [`EraseError`]; repeating the call is safe.
    pub async fn erase(
        &self,
        service: &str,
        cache_salt: &str,
        server_salt: fn(&EffectiveDomain) -> String,
        delete_entries: impl Future<Output = Result<usize, String>>,
        deadline: Deadline,
    ) -> Result<ErasureReport, EraseError> {
        let view = self.node.consensus.view();
        let found = view
            .services()
            .find(service)
            .filter(|_| view.version() >= ERASURES_SINCE);
        let (_, keyring) = found.ok_or(EraseError::Unsupported)?;
        let own = Erasure::new(user_of(cache_salt), Some(keyring.tag(keyring.generation)));
        let named = UserId::of(&keyring.key_source().server_salt(cache_salt));
        let mut erasures = vec![own, Erasure::new(named, None)];
        let mut names = Vec::new();
        // A backup may be of any generation. So may blocks under the salts of earlier releases, which no clearing reaches.
        for keys in keyring.all_key_sources().take(GENERATIONS_MAX) {
            let domain = keys.effective(cache_salt.as_bytes());
            let unnamed = UserId::of(&server_salt(&domain));
            erasures.push(Erasure::new(unnamed, None));
            names.push(ErasedName::Salt(unnamed.0));
            names.push(ErasedName::Salt(
                UserId::of(&keys.server_salt(cache_salt)).0,
            ));
            names.push(ErasedName::Mark(
                user_of(cache_salt).mark(&keys.effective(b"")).0,
            ));
            names.push(ErasedName::Entries(domain.entry_name()));
        }
        let only_one = self.lock_erasures(deadline).await?;
        // The second round finds what was being stored or backed up during the first, and compacts the logs after the deletions.
        self.remember(&names, deadline).await?;
        self.commit_erasures(&erasures, deadline).await?;
        let entries = delete_entries.await.map_err(EraseError::Unconfirmed)?;
        self.remember(&names, deadline).await?;
        self.commit_erasures(&erasures, deadline).await?;
        drop(only_one);
        let pending_nodes = self
            .await_erasures(|it| erasures.contains(&it), deadline)
            .await?;
        Ok(ErasureReport {
            entries,
            pending_nodes,
            former_nodes: self.node.consensus.view().unerased_members().to_vec(),
            blocks: 0,
            uncounted_nodes: Vec::new(),
            engines_without_users: BTreeSet::new(),
            erasures: erasures.iter().map(Into::into).collect(),
        })
    }

    /// Records that backups made until now must be restored without these names.
    async fn remember(&self, names: &[ErasedName], deadline: Deadline) -> Result<(), EraseError> {
        let now_unix_ms = self.node.clock.unix().0;
        for names in names.chunks(COMMAND_NAMES_MAX) {
            let command = Command::DeletionsMissed {
                nodes: Vec::new(),
                blocks: names
                    .iter()
                    .map(|name| name.recorded(now_unix_ms))
                    .collect(),
            };
            self.node.consensus.propose(vec![command], deadline).await?;
        }
        Ok(())
    }

    /// Has every member drop a domain's blocks and cached entries. Returns the members that are down or sick, and do that later.
    ///
    /// # Errors
    /// [`EraseError`]; repeating the call is safe.
    pub async fn clear(
        &self,
        domain: DomainTag,
        deadline: Deadline,
    ) -> Result<Vec<NodeId>, EraseError> {
        let clearing = Erasure::clearing(domain);
        let only_one = self.lock_erasures(deadline).await?;
        self.commit_erasures(&[clearing], deadline).await?;
        drop(only_one);
        self.await_erasures(|it| it == clearing, deadline).await
    }

    async fn lock_erasures(
        &self,
        deadline: Deadline,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, EraseError> {
        let lock = tokio::time::timeout(self.node.clock.remaining(deadline), self.erasing.lock());
        lock.await
            .map_err(|_| EraseError::Unconfirmed("earlier erasures are still running".to_owned()))
    }

    async fn commit_erasures(
        &self,
        erasures: &[Erasure],
        deadline: Deadline,
    ) -> Result<(), EraseError> {
        // A member confirms its list only if that has not grown meanwhile. One that cannot confirm must not keep the others from erasing.
        let clock = &self.node.clock;
        let soon = clock.deadline(clock.remaining(deadline) / 4);
        let _unconfirmed = self.await_erasures(|_| true, soon).await;
        let consensus = &self.node.consensus;
        let command = Command::DeletionsMissed {
            nodes: consensus
                .view()
                .members()
                .present()
                .map(|(node, _)| node)
                .collect(),
            blocks: erasures.iter().map(Into::into).collect(),
        };
        consensus.propose(vec![command], deadline).await?;
        Ok(consensus
            .wait_applied(consensus.read_point(deadline).await?, deadline)
            .await?)
    }

    /// Waits until all members have applied the matching erasures or are down or sick, and returns the latter.
    async fn await_erasures(
        &self,
        is_awaited: impl Fn(Erasure) -> bool,
        deadline: Deadline,
    ) -> Result<Vec<NodeId>, EraseError> {
        let consensus = &self.node.consensus;
        let mut changes = consensus.changes();
        loop {
            changes.mark_unchanged();
            let view = consensus.view();
            let has_any = |missed: &MissedDeletions| {
                missed.blocks().is_none() || missed.erasures().any(&is_awaited)
            };
            let members = view.members().present().map(|(node, _)| node);
            let pending = members.filter(|node| view.missed_deletions(*node).is_some_and(has_any));
            // Only a listed erasure changes the user's keys, so that a sick member cannot serve the blocks.
            let is_excused = |node: NodeId| {
                view.is_sick(node)
                    && view
                        .missed_deletions(node)
                        .and_then(MissedDeletions::count)
                        .is_some()
            };
            let (waiting, down): (Vec<NodeId>, _) =
                pending.partition(|node| view.members().is_alive(*node) && !is_excused(*node));
            let Some(node) = waiting.first() else {
                return Ok(down);
            };
            let changed =
                tokio::time::timeout(self.node.clock.remaining(deadline), changes.changed());
            if !matches!(changed.await, Ok(Ok(()))) {
                return Err(EraseError::Unconfirmed(format!(
                    "node {node} is still erasing"
                )));
            }
        }
    }
}
