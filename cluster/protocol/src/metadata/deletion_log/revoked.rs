//! Remembers which access tokens were revoked, so that no restore brings one back.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::metadata::{ClusterId, TokenDigest, View};

/// The most tokens that are remembered. The oldest goes first.
const TOKENS_MAX: usize = 65_536;
const PREDECESSORS_MAX: usize = 64;

/// The tokens that a cluster or its predecessors have revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedTokens {
    /// Those since the deletion log began, oldest first.
    tokens: Arc<Vec<TokenDigest>>,
    /// The ids that the cluster had before it lost its majority. It knows all tokens of those, so any other in their backups is revoked.
    predecessors: Vec<ClusterId>,
}

fn push_bounded<T: PartialEq>(list: &mut Vec<T>, item: T, len_max: usize) {
    if list.contains(&item) {
        return;
    }
    if list.len() >= len_max {
        list.remove(0);
    }
    list.push(item);
}

impl RevokedTokens {
    /// Whether nothing is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.predecessors.is_empty()
    }

    pub(in crate::metadata) fn add(&mut self, token: TokenDigest) {
        push_bounded(Arc::make_mut(&mut self.tokens), token, TOKENS_MAX);
    }

    pub(super) fn add_predecessor(&mut self, cluster: ClusterId) {
        push_bounded(&mut self.predecessors, cluster, PREDECESSORS_MAX);
    }

    /// Adds the tokens of a later run of a standalone node.
    pub fn append(&mut self, later: &Self) {
        if self.is_empty() {
            return self.clone_from(later);
        }
        later.tokens.iter().for_each(|token| self.add(*token));
    }

    /// Whether a token that the cluster does not have, in a backup of another cluster id, was revoked.
    #[must_use]
    pub fn contains(&self, token: &TokenDigest, backup_of: ClusterId) -> bool {
        self.predecessors.contains(&backup_of) || self.tokens.contains(token)
    }
}

impl View {
    /// The tokens that were revoked; `None` before the deletion log begins.
    #[must_use]
    pub fn revoked_tokens(&self) -> Option<&RevokedTokens> {
        Some(&self.core.log.as_ref()?.revoked)
    }
}
