//! Erases all that was stored under one `cache_salt`.
//!
//! The erasure is committed as a deletion that every member has missed, so a member that is down applies it when it returns. While a
//! running member has yet to apply it, the user's blocks have other keys on all nodes, so that none is read.

use std::collections::{BTreeSet, VecDeque};

use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_actors::{CacheHandle, Deadline, Deletion, DomainTag, RequestError};
use ultrakv_cache::{EffectiveDomain, UserId, UserKeys};
use ultrakv_cluster_protocol::metadata::{Command, ERASURES_SINCE, Erasure, MissedDeletions, View};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use crate::Prompts;

/// The erasures that a node remembers, to refuse the late stores of requests that began before them.
const RECENT_MAX: usize = 16_384;
/// The generations of a service whose salts on model servers are erased. They must fit one command.
const GENERATIONS_MAX: usize = 100;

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
}

/// The users that this node has erased lately, each with the time.
#[derive(Debug, Default)]
pub struct Erased(Mutex<VecDeque<(Erasure, u64)>>);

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
        let mut marks = BTreeSet::new();
        for (.., keyring) in view.services().iter() {
            let (tag, domain) = (keyring.tag(keyring.generation), keyring.effective(b""));
            marks.extend(
                missed
                    .erasures()
                    .filter_map(|erasure| Some(erasure.user_in(tag)?.mark(&domain))),
            );
        }
        // Any user may be among the deletions that are not listed.
        let is_all = missed.blocks().is_none() && view.version() >= ERASURES_SINCE;
        if marks.is_empty() && !is_all {
            return None;
        }
        let mut recent = self.0.lock();
        recent.extend(missed.erasures().map(|erasure| (erasure, now_unix_ms)));
        let excess = recent.len().saturating_sub(RECENT_MAX);
        recent.drain(..excess);
        Some(if is_all {
            Deletion::All
        } else {
            Deletion::Users(marks)
        })
    }
}

impl Prompts {
    /// How the keys of the blocks that a service stores under a `cache_salt` are derived; `None` until all members can erase them.
    #[must_use]
    pub fn user_keys(&self, service: &str, cache_salt: &str) -> Option<UserKeys> {
        let view = self.node.consensus.view();
        let (_, keyring) = view.services().find(service)?;
        let user = (view.version() >= ERASURES_SINCE && !cache_salt.is_empty())
            .then(|| UserId::of(cache_salt))?;
        let is_own = |it: Erasure| it.user_in(keyring.tag(keyring.generation)) == Some(user);
        let pending = view
            .pending_deletions()
            .filter(|(_, missed)| missed.erasures().any(is_own));
        let epoch = pending.map(|(_, missed)| missed.index).max().unwrap_or(0);
        Some(UserKeys::new(user.mark(&keyring.effective(b"")), epoch))
    }

    /// Whether a service's user was erased after a request of that user began, so that the request must store nothing more.
    #[must_use]
    pub fn is_erased_since(&self, domain: DomainTag, cache_salt: &str, began_unix_ms: u64) -> bool {
        let (recent, user) = (self.node.erased.0.lock(), UserId::of(cache_salt));
        let mut later = recent
            .iter()
            .rev()
            .take_while(|(_, at)| *at >= began_unix_ms);
        later.any(|(erasure, _)| erasure.user_in(domain) == Some(user))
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
        // Clearing a service changes these salts, and leaves their blocks with the engines' service.
        let domains = keyring
            .all_effective(cache_salt.as_bytes())
            .take(GENERATIONS_MAX);
        let mut erasures =
            Vec::from_iter(domains.map(|it| Erasure::new(UserId::of(&server_salt(&it)), None)));
        erasures.push(Erasure::new(
            UserId::of(cache_salt),
            Some(keyring.tag(keyring.generation)),
        ));
        let only_one = self.lock_erasures(deadline).await?;
        // The second round finds what was being stored during the first, and compacts the logs after the deletions.
        self.commit_erasures(&erasures, deadline).await?;
        let entries = delete_entries.await.map_err(EraseError::Unconfirmed)?;
        self.commit_erasures(&erasures, deadline).await?;
        drop(only_one);
        let pending_nodes = self
            .await_erasures(|it| erasures.contains(&it), deadline)
            .await?;
        Ok(ErasureReport {
            entries,
            pending_nodes,
        })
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
