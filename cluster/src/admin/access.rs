//! Lookups and changes of the tokens and quotas in the replicated metadata.
//!
//! A change is in effect on every node when it is acknowledged, and a token lookup never trusts metadata older than its lease.
//! Only token digests are handled here, and limits are enforced elsewhere.
//!
//! A single-node cluster without a data folder keeps tokens and quotas in memory, like all its metadata, and loses them on exit.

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

use crate::handle::ClusterHandle;

/// Between two looks at how far the other nodes are: they are told of a change with the next heartbeat.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long one look waits for a node that does not answer.
const LOOK_WITHIN: Duration = Duration::from_millis(500);

/// What a token allows, as it is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenGrant {
    /// A name for people; tokens may share one.
    pub name: String,
    /// What it allows, in the words of whoever asks for it later: at most 64, of 255 bytes each.
    pub scopes: BTreeSet<String>,
    /// From when on it is refused; none for never.
    pub expires_unix_ms: Option<u64>,
}

/// How a token stands, as far as this node may say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenStanding {
    /// It may be used.
    Valid(Arc<TokenRecord>),
    /// It could be used once; its time is over.
    Expired(Arc<TokenRecord>),
    /// There is no such token.
    Unknown,
    /// This node's metadata are older than their lease. The token may have been revoked, or made, since: neither let its
    /// bearer in nor call it wrong, but say that it is to try again.
    Unsure,
}

/// Why a change of tokens or quotas was not carried out, or not everywhere.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The metadata refused it: a field, a bound, or a service that is not there.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// It was not agreed on, or nobody knows whether it was.
    #[error("the change could not be confirmed as committed: {0}")]
    Unordered(#[from] ControlError),
    /// It was agreed on, and these nodes may not know it yet.
    #[error("the change was committed, but these nodes may not have applied it yet: {}", names(.waiting))]
    Unconfirmed {
        /// Who may not.
        waiting: Vec<NodeId>,
    },
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    names.join(", ")
}

impl AccessError {
    /// A stable name for machines.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Refused(refusal) => refusal.code(),
            Self::Unordered(error) => error.code(),
            Self::Unconfirmed { .. } => "access_unconfirmed",
        }
    }

    /// What the caller can do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Refused(refusal) => refusal.hint(),
            Self::Unordered(error) => error.hint(),
            Self::Unconfirmed { .. } => {
                "repeat the request to confirm the change, which is safe; a node that is cut off accepts no token after 5 s"
            }
        }
    }
}

impl ClusterHandle {
    /// How a token stands: local, and cheap enough for every request.
    #[must_use]
    pub fn token(&self, digest: &TokenDigest) -> TokenStanding {
        if !self.metadata_fresh() {
            return TokenStanding::Unsure;
        }
        let directed = &self.inner.directed;
        let view = directed.consensus.view();
        let Some(token) = view.access().token(digest) else {
            return TokenStanding::Unknown;
        };
        let now_ms = directed.clock.unix().0;
        let is_over = token
            .expires_unix_ms
            .is_some_and(|expires_ms| expires_ms <= now_ms);
        let token = Arc::clone(token);
        match is_over {
            true => TokenStanding::Expired(token),
            false => TokenStanding::Valid(token),
        }
    }

    /// Whether this node knows everything that was agreed on up to 5 s ago: it hears of a majority. Without that it must
    /// let nobody in by what the metadata say. A cluster of one always does.
    #[must_use]
    pub fn metadata_fresh(&self) -> bool {
        self.inner.directed.lanes.is_none() || self.inner.tenures.metadata_fresh()
    }

    /// Every token by its digest, expired ones among them, as this node knows them.
    #[must_use]
    pub fn tokens(&self) -> BTreeMap<TokenDigest, Arc<TokenRecord>> {
        let view = self.inner.directed.consensus.view();
        let tokens = view.access().tokens();
        tokens
            .map(|(digest, token)| (*digest, Arc::clone(token)))
            .collect()
    }

    /// Makes a token, or gives the one that is there other rights. Every node that serves knows it when this returns.
    ///
    /// # Errors
    /// [`AccessError`]; doing it again is harmless.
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
        self.spread(index, Propagation::Serving, deadline).await
    }

    /// Revokes a token: when this returns no node lets anybody in with it. Whether there was one.
    ///
    /// # Errors
    /// [`AccessError`]; doing it again is harmless.
    pub async fn token_remove(
        &self,
        digest: TokenDigest,
        deadline: Deadline,
    ) -> Result<bool, AccessError> {
        let remove = |_: &Access| Command::TokenRemove { digest };
        let (done, index) = self.change_access(remove, deadline).await?;
        self.spread(index, Propagation::Everybody, deadline).await?;
        Ok(done == Done::Set)
    }

    /// The quota of every service that has one.
    #[must_use]
    pub fn quotas(&self) -> BTreeMap<String, QuotaRecord> {
        let view = self.inner.directed.consensus.view();
        let quotas = view.access().quotas();
        quotas
            .map(|(service, quota)| (service.to_owned(), *quota))
            .collect()
    }

    /// The quota of a service; without one it has no limits. Local, and cheap enough for every request.
    #[must_use]
    pub fn quota(&self, service: &str) -> QuotaRecord {
        let view = self.inner.directed.consensus.view();
        view.access().quota(service).copied().unwrap_or_default()
    }

    /// Gives a service a quota in place of the one that it had; none takes it away. Every node that serves knows it when this
    /// returns. [`QuotaRecord::written_index`] is ignored.
    ///
    /// # Errors
    /// [`AccessError`], also when there is no such service; doing it again is harmless.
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
        self.spread(index, Propagation::Serving, deadline).await
    }

    /// Has a change agreed on that is made from the records as they are: made anew when somebody else was faster. What it did,
    /// and the log item that whoever knows it has applied.
    async fn change_access(
        &self,
        change: impl Fn(&Access) -> Command,
        deadline: Deadline,
    ) -> Result<(Done, u64), AccessError> {
        let consensus = &self.inner.directed.consensus;
        loop {
            consensus.read_point(deadline).await?;
            let command = change(consensus.view().access());
            let outcomes = consensus.propose(vec![command], deadline).await?;
            match outcomes.into_iter().next() {
                Some(Outcome::Applied(done)) => {
                    return Ok((done, consensus.read_point(deadline).await?));
                }
                Some(Outcome::Refused(refusal)) => return Err(refusal.into()),
                // Each turn means that another change went through.
                Some(Outcome::Stale(_)) | None => {}
            }
        }
    }

    /// Waits until other nodes have applied the log up to here. Who does not say so within the metadata lease has lost it:
    /// that one trusts nothing any more that it does not learn anew.
    async fn spread(
        &self,
        index: u64,
        whom: Propagation,
        deadline: Deadline,
    ) -> Result<(), AccessError> {
        let directed = &self.inner.directed;
        let lease_over = directed.clock.deadline(self.inner.tenures.metadata_lease());
        loop {
            let look = deadline.min(directed.clock.deadline(LOOK_WITHIN));
            let reports = self.reports(look).await.into_iter();
            let knows: BTreeSet<NodeId> = reports
                .filter_map(|answer| answer.report)
                .filter(|report| report.applied_index >= index)
                .map(|report| report.node_id)
                .collect();
            let view = directed.consensus.view();
            let members = view.members().present();
            let waiting: Vec<NodeId> = members
                .filter(|(node, record)| whom.counts(record) && !knows.contains(node))
                .map(|(node, _)| node)
                .collect();
            if waiting.is_empty() || directed.clock.remaining(lease_over).is_zero() {
                return Ok(());
            }
            let left = directed.clock.remaining(deadline);
            if left.is_zero() {
                return Err(AccessError::Unconfirmed { waiting });
            }
            tokio::time::sleep(left.min(LOOK_EVERY)).await;
        }
    }
}

/// Which nodes must know of a change before it is acknowledged.
#[derive(Clone, Copy)]
enum Propagation {
    /// Members that serve: others learn it before they do.
    Serving,
    /// Every member: one that is called down may still let callers in.
    Everybody,
}

impl Propagation {
    const fn counts(self, record: &MemberRecord) -> bool {
        match self {
            Self::Serving => record.state.is_alive(),
            Self::Everybody => true,
        }
    }
}

#[cfg(test)]
mod tests;
