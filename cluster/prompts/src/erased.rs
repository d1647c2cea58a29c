//! The erasures that this node has applied lately: the marks of their blocks, how many it found, and the late stores that they forbid.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use parking_lot::Mutex;
use ultrakv_actors::{Deletion, DomainTag};
use ultrakv_cache::{BlockKey, Now, UserMark};
use ultrakv_cluster_protocol::metadata::{Backlog, user_of};
use ultrakv_cluster_protocol::metadata::{DeletedBlock, Erasure, View};

use crate::Prompts;

/// The erasures that a node remembers, to refuse the late stores of requests that began before them.
const RECENT_MAX: usize = 16_384;

#[derive(Debug)]
struct Recent {
    erasure: Erasure,
    at: Now,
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
    /// The time of the last erasure that was dropped from `recent`, or whose user is unknown.
    forgotten_at: Mutex<Option<Now>>,
}

impl Erased {
    /// The blocks that these erasures cover, if there can be any.
    #[must_use]
    pub fn deletion(view: &View, erasures: &[Erasure]) -> Option<Deletion> {
        let marks = BTreeSet::from_iter(marks_of(view, erasures).map(|(mark, _)| mark));
        (!marks.is_empty()).then_some(Deletion::Users(marks))
    }

    /// Remembers erasures, before their blocks are searched.
    pub fn remember(&self, backlog: &Backlog, now: Now) {
        let mut recent = self.recent.lock();
        let mut forgotten_at = self.forgotten_at.lock();
        if backlog.is_unknown || !backlog.overflowed.is_empty() {
            *forgotten_at = Some(now);
        }
        for erasure in &backlog.erasures {
            if recent.len() == RECENT_MAX {
                *forgotten_at = recent.pop_front().map(|it| it.at).max(*forgotten_at);
            }
            recent.push_back(Recent {
                erasure: *erasure,
                at: now,
                blocks: 0,
            });
        }
    }

    /// Counts the blocks that were found for erasures that this node remembers.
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

    pub(crate) fn take_count(&self, erasures: &[DeletedBlock]) -> usize {
        let mut recent = self.recent.lock();
        let own = recent
            .iter_mut()
            .filter(|it| it.blocks > 0 && erasures.contains(&(&it.erasure).into()));
        own.map(|it| std::mem::take(&mut it.blocks)).sum()
    }
}

impl Prompts {
    /// Whether a service's user may have been erased after a request of that user began, so that the request must store nothing more.
    /// `began` is on this node's monotonic clock, and `None` if that was before the node started.
    #[must_use]
    pub fn is_erased_since(&self, domain: DomainTag, cache_salt: &str, began: Option<Now>) -> bool {
        let erased = &self.node.erased;
        let user = user_of(cache_salt);
        let recent = erased.recent.lock();
        let mut later = recent.iter().rev().take_while(|it| Some(it.at) >= began);
        *erased.forgotten_at.lock() >= began
            || later.any(|it| it.erasure.user_in(domain) == Some(user))
    }
}
