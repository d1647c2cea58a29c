//! A service's store for small values: cluster entries in the service's domain, under names that cannot collide with a client's.
//!
//! Every node sees what any node has stored. `cached` values may be evicted at any time; `kept` values stay until they expire.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{ClusterHandle, EntryError, EntryOptions, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

/// What keeps a service's own names apart from its clients': it is not UTF-8, and theirs are.
const PREFIX: &[u8] = b"\xffultrakv:service:";

/// One service's stored values, accessed for one request.
pub(crate) struct ServiceStore<'a> {
    cluster: &'a ClusterHandle,
    domain: Domain,
    deadline: Deadline,
}

/// Something found.
pub(crate) struct Found {
    /// What it is.
    pub(crate) value: Value,
    /// The version, for whoever wants to replace just this.
    pub(crate) version: u64,
}

/// How a value is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PutOptions {
    /// Whether it may go when room is needed.
    pub(crate) class: EntryClass,
    /// When it goes in any case.
    pub(crate) ttl: Duration,
    /// What must be there now.
    pub(crate) only_if: OnlyIf,
}

impl<'a> ServiceStore<'a> {
    /// The shelf of a service.
    ///
    /// # Errors
    /// When the cluster does not know the service.
    pub(crate) fn of(
        cluster: &'a ClusterHandle,
        service: &str,
        deadline: Deadline,
    ) -> Result<Self, Problem> {
        Ok(Self {
            cluster,
            domain: cluster.domain(service, None)?,
            deadline,
        })
    }

    /// What stands under a name.
    ///
    /// # Errors
    /// When no answer came, which is never to be taken for "nothing".
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Found>, EntryError> {
        let found = self
            .cluster
            .entry_get(&self.domain, &key(name), self.deadline)
            .await?;
        // What cannot be read was not written by us, or by a version of us that wrote it differently.
        Ok(found.and_then(|entry| {
            let value = serde_json::from_slice(&entry.value).ok()?;
            Some(Found {
                value,
                version: entry.version,
            })
        }))
    }

    /// Puts something under a name.
    ///
    /// # Errors
    /// When it was refused, or when it is not known whether it is there.
    pub(crate) async fn put(
        &self,
        name: &str,
        value: &Value,
        keeping: PutOptions,
    ) -> Result<(), EntryError> {
        let options = EntryOptions {
            class: keeping.class,
            ttl_ms: Some(u64::try_from(keeping.ttl.as_millis()).unwrap_or(u64::MAX)),
            only_if: keeping.only_if,
        };
        let value = Bytes::from(value.to_string());
        let key = key(name);
        let put = self
            .cluster
            .entry_put(&self.domain, &key, value, options, self.deadline);
        put.await.map(|_version| ())
    }
}

fn key(name: &str) -> Vec<u8> {
    [PREFIX, name.as_bytes()].concat()
}
