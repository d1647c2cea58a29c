//! The cluster-wide state that authentication uses: tokens, signing keys and used nonces.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::RequestError;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{
    ClusterHandle, EntryError, EntryOptions, OnlyIf, TokenDigest, TokenStanding,
};

use crate::problem::Problem;

/// What the domain of names that are heard once is derived for.
const NAMES: &str = "ultrakv 2026-12 domain of the entries that signed requests are remembered by";
/// How long the owner of a name may take to say whether it is new.
const FIRST_WITHIN: Duration = Duration::from_secs(5);

/// What the whole cluster knows about callers. Never a look further than this node: every request asks.
pub trait Registry: Send + Sync {
    /// How the token with this digest stands now.
    fn standing(&self, digest: &TokenDigest) -> TokenStanding;

    /// The time by this node's clock, in seconds since 1970.
    fn now_seconds(&self) -> u64;

    /// A secret key for one purpose, the same on every node; none before the cluster is founded.
    fn key(&self, purpose: &'static str) -> Option<[u8; 32]>;

    /// Whether a name is heard for the first time in `seconds`, anywhere in the cluster.
    fn is_first<'a>(&'a self, name: &'a str, seconds: u64) -> BoxFuture<'a, Result<bool, Problem>>;
}

impl Registry for ClusterHandle {
    fn standing(&self, digest: &TokenDigest) -> TokenStanding {
        self.token(digest)
    }

    fn now_seconds(&self) -> u64 {
        self.clock().unix().seconds()
    }

    fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        Self::key(self, purpose)
    }

    fn is_first<'a>(&'a self, name: &'a str, seconds: u64) -> BoxFuture<'a, Result<bool, Problem>> {
        Box::pin(async move {
            let domain = self.own_domain(NAMES).ok_or(RequestError::Stopped)?;
            let options = EntryOptions {
                class: EntryClass::Kept,
                ttl_ms: Some(seconds * 1_000),
                only_if: OnlyIf::Absent,
            };
            let deadline = self.clock().deadline(FIRST_WITHIN);
            let written = self.entry_put(&domain, name.as_bytes(), Bytes::new(), options, deadline);
            match written.await {
                Ok(_) => Ok(true),
                Err(EntryError::Conflict { .. }) => Ok(false),
                Err(error) => Err(error.into()),
            }
        })
    }
}
