//! The erasures that this node has applied lately: the marks of their blocks, how many it found, and the late stores that they forbid.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ultrakv_actors::{CacheHandle, Deletion, DomainTag, RequestError};
use ultrakv_cache::{BlockKey, UserMark};
use ultrakv_cluster_protocol::metadata::internal::user_of;
use ultrakv_cluster_protocol::metadata::{
    DeletedBlock, ERASURES_SINCE, Erasure, MissedDeletions, View,
};

use crate::Prompts;

/// The erasures that a node remembers, to refuse the late stores of requests that began before them.
const RECENT_MAX: usize = 16_384;

#[derive(Debug)]
struct Recent {
    erasure: Erasure,
    at_unix_ms: u64,
    /// The erased blocks that no report has yet.
    blocks: usize,
}

/// The marks of the blocks that these erasures cover, each with its erasure.
fn marks_of<'a>(
    view: &View,
    erasures: &'a [Erasure],
) -> impl Iterator<Item = (UserMark, &'a Erasure)> {
    let keyrings = view.services().iter().map(|(.., keyring)| keyring);
    let domains = keyrings.map(|it| (it.tag(it.generation), it.effective(b"")));
    let domains = BTreeMap::from_iter(domains);
    domains.into_iter().flat_map(move |(tag, domain)| {
        let users = erasures
            .iter()
            .filter_map(move |it| Some((it.user_in(tag)?, it)));
        users.flat_map(move |(user, erasure)| {
            let mark = user.mark(&domain);
            [(mark, erasure), (mark.in_memory(), erasure)]
        })
    })
}

/// The users that this node has erased lately.
#[derive(Debug, Default)]
pub struct Erased {
    recent: Mutex<VecDeque<Recent>>,
    /// The time of the last erasure that was dropped from `recent`, in Unix milliseconds.
    forgotten_unix_ms: AtomicU64,
}

impl Erased {
    /// The blocks that these erasures cover, if there can be any.
    #[doc(hidden)]
    #[must_use]
    pub fn deletion(view: &View, erasures: &[Erasure]) -> Option<Deletion> {
        let marks = BTreeSet::from_iter(marks_of(view, erasures).map(|(mark, _)| mark));
        (!marks.is_empty()).then_some(Deletion::Users(marks))
    }

    /// Remembers erasures, before their blocks are searched.
    #[doc(hidden)]
    pub fn remember(&self, erasures: &[Erasure], now_unix_ms: u64) {
        let mut recent = self.recent.lock();
        for erasure in erasures {
            if recent.len() == RECENT_MAX
                && let Some(dropped) = recent.pop_front()
            {
                self.forgotten_unix_ms
                    .store(dropped.at_unix_ms, Ordering::SeqCst);
            }
            recent.push_back(Recent {
                erasure: *erasure,
                at_unix_ms: now_unix_ms,
                blocks: 0,
            });
        }
    }

    /// Counts the blocks that were found for erasures that this node remembers.
    #[doc(hidden)]
    pub fn count_found(&self, view: &View, erasures: &[Erasure], found: &[BlockKey]) {
        if found.is_empty() {
            return;
        }
        let mut by_mark = BTreeMap::<UserMark, usize>::new();
        for key in found {
            *by_mark.entry(UserMark::of(key)).or_default() += 1;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for (mark, erasure) in marks_of(view, erasures) {
            if let Some(blocks) = by_mark.remove(&mark) {
                *counts.entry(erasure.target()).or_default() += blocks;
            }
        }
        for latest in self.recent.lock().iter_mut().rev() {
            latest.blocks += counts.remove(&latest.erasure.target()).unwrap_or(0);
        }
    }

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
        let erasures = Vec::from_iter(missed.erasures());
        // Any user may be among the deletions that are not listed.
        let is_all = missed.count().is_none() && view.version() >= ERASURES_SINCE;
        let deletion = match is_all {
            true => Deletion::All,
            false => Self::deletion(view, &erasures)?,
        };
        self.remember(&erasures, now_unix_ms);
        Some(deletion)
    }

    /// Counts the blocks that were erased after [`Self::begin`].
    pub fn count(&self, view: &View, missed: &MissedDeletions, erased: &[BlockKey]) {
        self.count_found(view, &Vec::from_iter(missed.erasures()), erased);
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
}
