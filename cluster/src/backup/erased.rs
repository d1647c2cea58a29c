//! Finds the records of an archive that belong to users who were erased after it was made.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_cache::{BlockKey, INTERNAL_PREFIX, UserId, UserMark};
use ultrakv_cluster_protocol::metadata::{ErasedName, ErasedUsers};

use super::archive::{Item, Manifest};
use crate::membership::ReconcilerShared;

/// How far the clock of the node that made the archive may have been ahead.
const CLOCK_SKEW_MS: u64 = 5_000;

pub(super) struct ErasedFilter<'a> {
    node: &'a ReconcilerShared,
    manifest: &'a Manifest,
    /// The list from which `names` were taken. A user may be erased during the restore.
    source: Arc<ErasedUsers>,
    names: BTreeSet<ErasedName>,
    /// The archive's domains for which `names` has the marks of the erased salts.
    marked: BTreeSet<usize>,
    /// Whether the cluster remembers every erasure since the archive was made.
    pub(super) is_complete: bool,
}

impl<'a> ErasedFilter<'a> {
    pub(super) fn new(node: &'a ReconcilerShared, manifest: &'a Manifest) -> Self {
        let source = Arc::clone(node.consensus.view().erased_users());
        let erased = node.erased_users();
        let since_unix_ms = manifest.created_unix_ms.saturating_sub(CLOCK_SKEW_MS);
        Self {
            node,
            manifest,
            source,
            names: erased.since(since_unix_ms).collect(),
            marked: BTreeSet::new(),
            is_complete: erased.is_complete_since(since_unix_ms),
        }
    }

    pub(super) fn is_erased(&mut self, item: &Item) -> bool {
        if !Arc::ptr_eq(&self.source, self.node.consensus.view().erased_users()) {
            *self = Self::new(self.node, self.manifest);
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
