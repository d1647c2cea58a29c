//! From a `cache_salt` to the keys of its user's blocks, and to the salt that model servers get for it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use std::sync::atomic::Ordering;
use ultrakv_actors::DomainTag;
use ultrakv_cache::{UserId, UserKeys};
use ultrakv_cluster_protocol::metadata::{self, user_of};
use ultrakv_cluster_protocol::metadata::{Erasure, View};

use crate::Prompts;

/// Ends a salt whose blocks are never written to a disk or a backup. They belong to the user of the salt without it.
pub const IN_MEMORY_SUFFIX: &str = metadata::IN_MEMORY_SUFFIX;

/// An index of the erasures that a running member has yet to apply. A request must not read the whole log for them.
#[derive(Debug, Default)]
pub(crate) struct PendingErasures(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    /// The first and the last position of the log that are indexed.
    first: u64,
    last: u64,
    /// The position of each erasure, by its [`Erasure::target`].
    positions: BTreeMap<([u8; 16], Option<DomainTag>), u64>,
}

impl PendingErasures {
    /// The position of a user's pending erasure in a domain; 0 if there is none.
    fn position(&self, view: &View, user: UserId, domain: DomainTag) -> u64 {
        let lists = view.pending_deletions();
        let is_own = |it: Erasure| it.user_in(domain) == Some(user);
        let listed = lists.filter(|(_, missed)| missed.erasures().any(is_own));
        let listed = listed.map(|(_, missed)| missed.index).max().unwrap_or(0);
        let Some(pending) = view.pending_positions() else {
            return listed;
        };
        let mut index = self.0.lock();
        let first = *pending.start();
        // A member that returns makes earlier records pending again.
        if first < index.first || first > index.last {
            *index = Pending::default();
        }
        if first > index.first {
            index.positions.retain(|_, position| *position >= first);
            index.first = first;
        }
        let unread = first.max(index.last + 1)..=*pending.end();
        if !unread.is_empty() {
            let erasures = view.erasures_at(&unread).into_iter();
            index
                .positions
                .extend(erasures.map(|(it, at)| (it.target(), at)));
            index.last = *unread.end();
        }
        let logged = [Some(domain), None].map(|scope| index.positions.get(&(user.0, scope)));
        logged.into_iter().flatten().copied().fold(listed, u64::max)
    }
}

impl Prompts {
    /// How the keys of the blocks that a service stores under a `cache_salt` are derived; `None` without a salt.
    #[must_use]
    pub fn user_keys(&self, service: &str, cache_salt: &str) -> Option<UserKeys> {
        let view = self.node.consensus.view();
        let (_, keyring) = view.services().find(service)?;
        if cache_salt.is_empty() {
            return None;
        }
        let user = user_of(cache_salt);
        let domain = keyring.tag(keyring.generation);
        let epoch = self.pending_erasures.position(&view, user, domain);
        let keys = UserKeys::new(user.mark(&keyring.effective(b"")), epoch);
        if cache_salt.ends_with(IN_MEMORY_SUFFIX) {
            return Some(keys.in_memory());
        }
        Some(keys)
    }

    /// The salt for model servers by which nodes charge the blocks to this service; `None` if it still has an earlier release's salts.
    #[must_use]
    pub fn named_salt(&self, service: &str, cache_salt: &str) -> Option<String> {
        let view = self.node.consensus.view();
        let keys = view.services().find(service)?.1.key_source();
        let is_named = keys.secret.has_named_salts() || self.upgrades_salts.load(Ordering::Relaxed);
        is_named.then(|| keys.server_salt(cache_salt))
    }
}
