//! Lookups and changes of the tokens and quotas in the replicated metadata.
//!
//! A change is in effect on every node when it is acknowledged, and a token lookup never trusts metadata older than its lease.
//! Only token digests are handled here, and limits are enforced elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_protocol::metadata::{
    Access, Command, Done, MemberRecord, Outcome, QuotaRecord, QuotaSet, Refusal, TokenDigest,
    TokenRecord, TokenSet,
};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use super::Admin;

/// Interval between polls of the other nodes' applied index. They receive a change with the next heartbeat.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long one poll waits for an unresponsive node.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// The requested name, scopes and expiry of an access token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenGrant {
    /// The access token's human-readable name, which need not be unique.
    pub name: String,
    /// The token's scopes, which the code that checks them interprets: at most 64, of 255 bytes each.
    pub scopes: BTreeSet<String>,
    /// When the token expires; `None` if it never does.
    pub expires_unix_ms: Option<u64>,
}

/// The result of looking up an access token on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenStatus {
    /// The token may be used.
    Valid(Arc<TokenRecord>),
    /// The token exists, but has expired.
    Expired(Arc<TokenRecord>),
    /// There is no such access token.
    Unknown,
    /// This node's metadata lease has expired, so the token may have been revoked or created since. Neither accept the token nor
    /// report it as invalid: tell the client to retry.
    Unsure,
}

/// Why a change of tokens or quotas failed, or was not confirmed on every node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The metadata state machine refused the change: an invalid field, an exceeded limit or an unknown service.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The change was not committed, or its outcome is unknown.
    #[error("the change could not be confirmed as committed: {0}")]
    Unordered(#[from] ControlError),
    /// The change was committed, but some nodes may not have applied it yet.
    #[error("the change was committed, but these nodes may not have applied it yet: {}", names(.waiting))]
    Unconfirmed {
        /// The nodes that have not confirmed the change.
        waiting: Vec<NodeId>,
    },
    /// A standalone node has applied the change, but its disk does not have it.
    #[error("the change is in effect, but could not be saved for the next start")]
    Unsaved,
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    names.join(", ")
}

impl AccessError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Refused(refusal) => refusal.code(),
            Self::Unordered(error) => error.code(),
            Self::Unconfirmed { .. } => "access_unconfirmed",
            Self::Unsaved => "change_unsaved",
        }
    }
}

impl Admin {
    /// Makes the committed changes of tokens, pins, quotas and strategies outlast this run.
    pub async fn save_changes(&self, deadline: Deadline) -> Result<(), AccessError> {
        let is_saved = self.stores.save_changes(deadline).await;
        is_saved.then_some(()).ok_or(AccessError::Unsaved)
    }

    /// Looks up a token's status. The lookup is local and cheap enough for every request.
    #[must_use]
    pub fn token(&self, digest: &TokenDigest) -> TokenStatus {
        if !self.metadata_fresh() {
            return TokenStatus::Unsure;
        }
        let local = &self.local;
        let view = local.consensus.view();
        let Some(token) = view.access().token(digest) else {
            return TokenStatus::Unknown;
        };
        let now_ms = local.clock.unix().0;
        let is_expired = token
            .expires_unix_ms
            .is_some_and(|expires_ms| expires_ms <= now_ms);
        let token = Arc::clone(token);
        if is_expired {
            TokenStatus::Expired(token)
        } else {
            TokenStatus::Valid(token)
        }
    }

    /// Returns whether this node is in contact with a majority, and so has everything that was committed up to 5 s ago. If not, it
    /// must not authenticate clients from its metadata. Always true for a single-node cluster.
    #[must_use]
    pub fn metadata_fresh(&self) -> bool {
        self.local.transports.is_none() || self.tenures.metadata_fresh()
    }

    /// Returns all tokens in this node's metadata by digest, including expired ones.
    #[must_use]
    pub fn tokens(&self) -> BTreeMap<TokenDigest, Arc<TokenRecord>> {
        let view = self.local.consensus.view();
        let tokens = view.access().tokens();
        tokens
            .map(|(digest, token)| (*digest, Arc::clone(token)))
            .collect()
    }

    /// Creates a token, or replaces the grant of an existing one. Every serving node has applied the change when this returns.
    ///
    /// # Errors
    /// [`AccessError`]; retrying is safe.
    pub async fn token_set(
        &self,
        digest: TokenDigest,
        grant: TokenGrant,
        deadline: Deadline,
    ) -> Result<(), AccessError> {
        let set = |access: &Access| {
            Command::TokenSet(TokenSet {
                digest,
                name: grant.name.clone(),
                scopes: grant.scopes.clone(),
                expires_unix_ms: grant.expires_unix_ms,
                replaces: access.token(&digest).map(|token| token.written_index),
            })
        };
        let (_, index) = self.change_access(set, deadline).await?;
        self.wait_for_propagation(index, Propagation::Serving, deadline)
            .await
    }

    /// Revokes a token and returns whether it existed. No node accepts the token once this returns.
    ///
    /// # Errors
    /// [`AccessError`]; retrying is safe.
    pub async fn token_remove(
        &self,
        digest: TokenDigest,
        deadline: Deadline,
    ) -> Result<bool, AccessError> {
        let remove = |_: &Access| Command::TokenRemove { digest };
        let (done, index) = self.change_access(remove, deadline).await?;
        self.wait_for_propagation(index, Propagation::All, deadline)
            .await?;
        Ok(done == Done::Set)
    }

    /// The quota of every service that has one.
    #[must_use]
    pub fn quotas(&self) -> BTreeMap<String, QuotaRecord> {
        let view = self.local.consensus.view();
        let quotas = view.access().quotas();
        quotas
            .map(|(service, quota)| (service.to_owned(), *quota))
            .collect()
    }

    /// The quota of a service; without one it has no limits. Local, and cheap enough for every request.
    #[must_use]
    pub fn quota(&self, service: &str) -> QuotaRecord {
        let view = self.local.consensus.view();
        view.access().quota(service).copied().unwrap_or_default()
    }

    /// Sets or replaces a service's quota; `None` removes it. Every serving node has applied the change when this returns.
    /// [`QuotaRecord::written_index`] is ignored.
    ///
    /// # Errors
    /// [`AccessError`], including for an unknown service; retrying is safe.
    pub async fn quota_set(
        &self,
        service: &str,
        quota: Option<QuotaRecord>,
        deadline: Deadline,
    ) -> Result<(), AccessError> {
        let set = |access: &Access| {
            Command::QuotaSet(QuotaSet {
                service: service.to_owned(),
                quota,
                replaces: access.quota(service).map(|quota| quota.written_index),
            })
        };
        let (_, index) = self.change_access(set, deadline).await?;
        self.wait_for_propagation(index, Propagation::Serving, deadline)
            .await
    }

    /// Commits a command built from the current records, and rebuilds it if a concurrent change wins. Returns its result and a log
    /// index at which the change has been applied.
    async fn change_access(
        &self,
        change: impl Fn(&Access) -> Command,
        deadline: Deadline,
    ) -> Result<(Done, u64), AccessError> {
        let consensus = &self.local.consensus;
        loop {
            consensus.read_point(deadline).await?;
            let command = change(consensus.view().access());
            let outcomes = consensus.propose(vec![command], deadline).await?;
            match outcomes.into_iter().next() {
                Some(Outcome::Applied(done)) => {
                    self.save_changes(deadline).await?;
                    return Ok((done, consensus.read_point(deadline).await?));
                }
                Some(Outcome::Refused(refusal)) => return Err(refusal.into()),
                // Each retry means that another change was committed.
                Some(Outcome::Stale(_)) | None => {}
            }
        }
    }

    /// Waits until the nodes in `propagation` have applied the log up to `index`. A node that does not confirm within the metadata
    /// lease has lost its lease, and does not trust its metadata until it has caught up.
    async fn wait_for_propagation(
        &self,
        index: u64,
        propagation: Propagation,
        deadline: Deadline,
    ) -> Result<(), AccessError> {
        let local = &self.local;
        let lease_end = local.clock.deadline(self.tenures.metadata_lease());
        loop {
            let poll_deadline = deadline.min(local.clock.deadline(POLL_TIMEOUT));
            let reports = self.reports(poll_deadline).await.into_iter();
            let confirmed: BTreeSet<NodeId> = reports
                .filter_map(|response| response.report)
                .filter(|report| report.applied_index >= index)
                .map(|report| report.node_id)
                .collect();
            let view = local.consensus.view();
            let members = view.members().present();
            let waiting: Vec<NodeId> = members
                .filter(|(node, record)| propagation.includes(record) && !confirmed.contains(node))
                .map(|(node, _)| node)
                .collect();
            if waiting.is_empty() || local.clock.remaining(lease_end).is_zero() {
                return Ok(());
            }
            let left = local.clock.remaining(deadline);
            if left.is_zero() {
                return Err(AccessError::Unconfirmed { waiting });
            }
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }
}

/// Which nodes must apply a change before it is acknowledged.
#[derive(Clone, Copy)]
enum Propagation {
    /// Members that are serving. The others apply the change before they start to serve.
    Serving,
    /// Every member, because one that is marked down may still accept clients.
    All,
}

impl Propagation {
    const fn includes(self, record: &MemberRecord) -> bool {
        match self {
            Self::Serving => record.state.is_alive(),
            Self::All => true,
        }
    }
}

#[cfg(test)]
mod tests;
