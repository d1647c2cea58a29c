//! The cluster-wide state that authentication uses: tokens, signing keys and used nonces.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::RequestError;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{ClusterHandle, EntryError, EntryOptions, OnlyIf, TokenDigest, TokenStatus};

use crate::problem::Problem;

/// The derivation context of the domain that stores used nonces.
const NONCE_DOMAIN: &str =
    "ultrakv 2026-12 domain of the entries that signed requests are remembered by";
/// The timeout for recording a nonce at its owner node.
const NONCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's authentication state. Token and key lookups are local to this node, since every request makes them.
pub trait Registry: Send + Sync {
    /// The current status of the token with this digest.
    fn standing(&self, digest: &TokenDigest) -> TokenStatus;

    /// The time by this node's clock, in seconds since 1970.
    fn now_seconds(&self) -> u64;

    /// A secret key for one purpose, the same on every node; none before the cluster is founded.
    fn key(&self, purpose: &'static str) -> Option<[u8; 32]>;

    /// Records a request's nonce `name` for `seconds`, and returns whether it was new across the whole cluster.
    fn is_first<'a>(&'a self, name: &'a str, seconds: u64) -> BoxFuture<'a, Result<bool, Problem>>;
}

impl Registry for ClusterHandle {
    fn standing(&self, digest: &TokenDigest) -> TokenStatus {
        self.admin().token(digest)
    }

    fn now_seconds(&self) -> u64 {
        self.clock().unix().seconds()
    }

    fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        self.services().key(purpose)
    }

    fn is_first<'a>(&'a self, name: &'a str, seconds: u64) -> BoxFuture<'a, Result<bool, Problem>> {
        Box::pin(async move {
            let domain = self
                .services()
                .own_domain(NONCE_DOMAIN)
                .ok_or(RequestError::Stopped)?;
            let options = EntryOptions {
                class: EntryClass::Kept,
                ttl_ms: Some(seconds * 1_000),
                only_if: OnlyIf::Absent,
            };
            let deadline = self.clock().deadline(NONCE_TIMEOUT);
            let written =
                self.entries()
                    .put(&domain, name.as_bytes(), Bytes::new(), options, deadline);
            match written.await {
                Ok(_) => Ok(true),
                Err(EntryError::Conflict { .. }) => Ok(false),
                Err(error) => Err(error.into()),
            }
        })
    }
}
