//! Finds the records of an archive that belong to users who were erased after it was made.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_cache::{BlockKey, INTERNAL_PREFIX, UserId, UserMark};
use ultrakv_cluster_protocol::metadata::Since;
use ultrakv_cluster_protocol::metadata::{ErasedName, Keyring, View};

use super::archive::{Item, Manifest};
use crate::stores::Stores;

/// How far the clock of the node that made the archive may have been ahead. Only archives of version 1, and erasures from before the log of
/// deletions, are ordered by their times.
const CLOCK_SKEW_MS: u64 = 5_000;

pub(super) struct ErasedFilter<'a> {
    stores: &'a Stores,
    manifest: &'a Manifest,
    /// The view from which `names` were taken. A user may be erased during the restore.
    source: Arc<View>,
    names: BTreeSet<ErasedName>,
    /// The archive's domains for which `names` has the marks of the erased salts.
    marked: BTreeSet<usize>,
    /// Whether the cluster remembers every erasure since the archive was made.
    pub(super) is_complete: bool,
}

impl<'a> ErasedFilter<'a> {
    pub(super) fn new(stores: &'a Stores, manifest: &'a Manifest) -> Self {
        let source = stores.local.consensus.view();
        let since_unix_ms = manifest.created_unix_ms.saturating_sub(CLOCK_SKEW_MS);
        let listed = stores.erased_users();
        let mut names = BTreeSet::from_iter(listed.since(since_unix_ms));
        let mut is_complete = listed.is_complete_since(since_unix_ms);
        let logged = stores.user_erasures(&source);
        let marks = manifest.erasures.as_deref();
        let since = marks.map_or(Since::UnixMs(since_unix_ms), Since::Marks);
        for domain in &manifest.domains {
            // The service may have another secret than in the archive.
            let keyring = source.services().keyring(&domain.sharing);
            let other = keyring
                .map(Keyring::secret)
                .filter(|it| *it != domain.keys.secret);
            for secret in other.into_iter().chain([domain.keys.secret]) {
                let (later, are_all) = logged.names_since(secret, domain.keys, since);
                names.extend(later);
                is_complete &= are_all;
            }
        }
        Self {
            stores,
            manifest,
            source,
            names,
            marked: BTreeSet::new(),
            is_complete,
        }
    }

    fn is_current(&mut self) -> bool {
        let view = self.stores.local.consensus.view();
        if view.revision() == self.source.revision() {
            return true;
        }
        let is_current = Arc::ptr_eq(view.erased_users(), self.source.erased_users())
            && view.user_erasures() == self.source.user_erasures();
        self.source = view;
        is_current
    }

    pub(super) fn is_erased(&mut self, item: &Item) -> bool {
        if !self.is_current() {
            *self = Self::new(self.stores, self.manifest);
        }
        let name = match item {
            // An erasure leaves the entries that clients wrote themselves.
            Item::Entry(entry, name, _) if name.starts_with(INTERNAL_PREFIX) => {
                ErasedName::Entries(entry.namespace)
            }
            Item::Block(block, ..) => {
                if self.marked.insert(block.domain) {
                    self.add_marks(block.domain);
                }
                ErasedName::Mark(UserMark::of(&BlockKey::from_bytes(block.key)).0)
            }
            _ => return false,
        };
        self.names.contains(&name)
    }

    fn add_marks(&mut self, domain: usize) {
        let Some(domain) = self.manifest.domains.get(domain) else {
            return;
        };
        let domain = domain.keys.effective(b"");
        let marks = Vec::from_iter(self.names.iter().filter_map(|name| match name {
            ErasedName::Salt(user) => Some(ErasedName::Mark(UserId(*user).mark(&domain).0)),
            _ => None,
        }));
        self.names.extend(marks);
    }
}
