//! From a `cache_salt` to the keys of its user's blocks, and to the salt that model servers get for it.

use ultrakv_cache::{UserId, UserKeys};
use ultrakv_cluster_protocol::metadata::{ERASURES_SINCE, Erasure, TENANTS_SINCE};

use crate::Prompts;

/// Ends a salt whose blocks are never written to a disk or a backup. They belong to the user of the salt without it.
pub const IN_MEMORY_SUFFIX: &str = "-ultrakv-in-memory";

pub(crate) fn user_of(cache_salt: &str) -> UserId {
    UserId::of(
        cache_salt
            .strip_suffix(IN_MEMORY_SUFFIX)
            .unwrap_or(cache_salt),
    )
}

impl Prompts {
    /// How the keys of the blocks that a service stores under a `cache_salt` are derived; `None` until all members can erase them.
    #[must_use]
    pub fn user_keys(&self, service: &str, cache_salt: &str) -> Option<UserKeys> {
        let view = self.node.consensus.view();
        let (_, keyring) = view.services().find(service)?;
        if view.version() < ERASURES_SINCE || cache_salt.is_empty() {
            return None;
        }
        let user = user_of(cache_salt);
        let is_own = |it: Erasure| it.user_in(keyring.tag(keyring.generation)) == Some(user);
        let pending = view
            .pending_deletions()
            .filter(|(_, missed)| missed.erasures().any(is_own));
        let epoch = pending.map(|(_, missed)| missed.index).max().unwrap_or(0);
        let keys = UserKeys::new(user.mark(&keyring.effective(b"")), epoch);
        match cache_salt.ends_with(IN_MEMORY_SUFFIX) && view.version() >= TENANTS_SINCE {
            true => Some(keys.in_memory()),
            false => Some(keys),
        }
    }

    /// The salt for model servers by which nodes charge the blocks to this service; `None` if it still has an earlier release's salts.
    #[must_use]
    pub fn named_salt(&self, service: &str, cache_salt: &str) -> Option<String> {
        let view = self.node.consensus.view();
        let keys = view.services().find(service)?.1.key_source();
        let is_named = keys.secret.has_named_salts() || self.settings.load().upgrade_salts;
        (is_named && view.version() >= TENANTS_SINCE).then(|| keys.server_salt(cache_salt))
    }
}
