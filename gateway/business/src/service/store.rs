//! A service's store for small values: cluster entries in the service's domain, under names that cannot collide with a client's.
//!
//! Every node sees what any node has stored. `cached` values may be evicted at any time; `kept` values stay until they are deleted or expire.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::to_millis;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{ClusterHandle, EntryAck, EntryError, EntryOptions, OnlyIf};
use ultrakv_config::{Keep, Profile};
use ultrakv_gateway_core::problem::Problem;

use super::action::view;
use crate::names;

/// The key prefix that separates a service's own keys from its clients': it is not UTF-8, and theirs are.
const PREFIX: &[u8] = b"\xffultrakv:service:";

/// One service's stored values, accessed for one request.
pub(crate) struct ServiceStore<'a> {
    cluster: &'a ClusterHandle,
    domain: Domain,
    deadline: Deadline,
}

/// A stored value with its version.
pub(crate) struct Found {
    /// The stored JSON value.
    pub(crate) value: Value,
    /// The stored value's version, for a conditional replace.
    pub(crate) version: u64,
    /// The time until the stored value expires, if it does.
    ttl: Option<Duration>,
}

/// How a value is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PutOptions {
    /// Whether the stored value may be evicted when space is needed.
    pub(crate) class: EntryClass,
    /// The time after which the stored value expires, if it does.
    pub(crate) ttl: Option<Duration>,
    /// The condition that the current entry must meet for the write to happen.
    pub(crate) only_if: OnlyIf,
}

impl<'a> ServiceStore<'a> {
    /// Returns the store of a service.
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
            domain: cluster.services().domain(service, None)?,
            deadline,
        })
    }

    /// Reads the value under a name.
    ///
    /// # Errors
    /// If the cluster did not respond, which must not be treated as absence.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Found>, EntryError> {
        let found = self
            .cluster
            .entries()
            .get(&self.domain, &key(name), self.deadline)
            .await?;
        // An unreadable value was written by other code or in another format, and counts as absent.
        Ok(found.and_then(|entry| {
            let value = serde_json::from_slice(&entry.value).ok()?;
            Some(Found {
                value,
                version: entry.version,
                ttl: entry.ttl_ms.map(Duration::from_millis),
            })
        }))
    }

    /// Stores a value under a name.
    ///
    /// # Errors
    /// When the write was refused, or its outcome is unknown.
    pub(crate) async fn put(
        &self,
        name: &str,
        value: &Value,
        put_options: PutOptions,
    ) -> Result<(), EntryError> {
        let options = EntryOptions {
            class: put_options.class,
            ttl_ms: put_options.ttl.map(to_millis),
            only_if: put_options.only_if,
        };
        let value = Bytes::from(value.to_string());
        let key = key(name);
        let entries = self.cluster.entries().with_ack(match put_options.class {
            EntryClass::Kept => EntryAck::DiskIfWorking,
            EntryClass::Cached => EntryAck::All,
        });
        let put = entries.put(&self.domain, &key, value, options, self.deadline);
        put.await.map(|_version| ())
    }

    /// Deletes the value under a name, and returns whether there was one.
    pub(crate) async fn delete(&self, name: &str) -> Result<bool, EntryError> {
        self.cluster
            .entries()
            .delete(&self.domain, &key(name), OnlyIf::Always, self.deadline)
            .await
    }

    /// The names of the `kept` values that some of a profile's routes have written, recognized by their prefixes.
    pub(crate) async fn kept_names(
        &self,
        profile: &Profile,
        is_wanted: impl Fn(&Keep) -> bool,
    ) -> Result<Vec<String>, EntryError> {
        let keeps = profile
            .routes
            .iter()
            .filter_map(|route| route.keep.as_ref());
        let starts = Vec::from_iter(
            keeps
                .filter(|keep| keep.firmly && is_wanted(keep))
                .filter_map(|keep| keep.name.split('{').next()),
        );
        let select = |key: &[u8]| {
            let name = str::from_utf8(key.strip_prefix(PREFIX)?).ok()?;
            let is_kept = starts.iter().any(|start| name.starts_with(start));
            is_kept.then(|| name.to_owned())
        };
        names::scan(self.cluster, &self.domain, select, self.deadline).await
    }

    /// Gives a `kept` value a TTL, and the `expires_at` that states it, unless its own TTL is longer.
    pub(crate) async fn retain(&self, name: &str, ttl: Option<Duration>) -> Result<(), EntryError> {
        let Some(mut found) = self.find(name).await? else {
            return Ok(());
        };
        if found.ttl == ttl || ttl.is_some() && found.ttl > ttl {
            return Ok(());
        }
        if let Some(time) = found.value.get_mut("expires_at") {
            *time = expires_at(self.cluster, ttl);
        }
        let options = PutOptions {
            class: EntryClass::Kept,
            ttl,
            only_if: OnlyIf::Version(found.version),
        };
        self.put(name, &found.value, options).await
    }
}

/// The time at which a value that is stored now expires, or null.
pub(super) fn expires_at(cluster: &ClusterHandle, ttl: Option<Duration>) -> Value {
    let now_ms = cluster.clock().unix().0;
    ttl.map(|ttl| view::instant(now_ms.saturating_add(to_millis(ttl))))
        .into()
}

fn key(name: &str) -> Vec<u8> {
    [PREFIX, name.as_bytes()].concat()
}
