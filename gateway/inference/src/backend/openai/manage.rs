//! Keeps the list of servers current, and lets operators change it for the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cluster::{ClusterHandle, EntryAck, EntryError, EntryOptions, OnlyIf, RouterHandler};
use ultrakv_gateway_core::problem::Problem;
use xxhash_rust::xxh3::xxh3_64;

use super::Servers;
use super::fleet::{Override, Overrides, Server, ServerReport};

/// The limit on the model servers that operators add or drain.
const OVERRIDES_MAX: usize = 256;
const OVERRIDES_EVERY: Duration = Duration::from_secs(1);
const DISCOVER_EVERY: Duration = Duration::from_secs(5);
/// The entry with the [`Overrides`] as JSON. Its name has the format's version.
const OVERRIDES_KEY: &[u8] = b"overrides-v1";

impl Servers {
    /// Discovers servers and models once, and from then on in the background, where it also shares routing with the other nodes.
    pub async fn start(self: &Arc<Self>, cluster: ClusterHandle, stop: CancellationToken) {
        self.refresh(&cluster).await;
        self.discover(&cluster).await;
        self.fleet.epoch.follow();
        self.refresh(&cluster).await;
        let servers = Arc::clone(self);
        let routing = Arc::clone(&self.routing);
        let boot = xxh3_64(cluster.admin().boot_id().to_string().as_bytes());
        let handler: Arc<RouterHandler> =
            Arc::new(move |request| Arc::clone(&routing).serve(boot, request).boxed());
        cluster.peers().serve_router(Arc::downgrade(&handler));
        tokio::spawn(stop.run_until_cancelled_owned(async move {
            let _served = handler;
            let refresh = async {
                loop {
                    tokio::time::sleep(OVERRIDES_EVERY).await;
                    servers.refresh(&cluster).await;
                }
            };
            let discover = async {
                loop {
                    tokio::time::sleep(DISCOVER_EVERY).await;
                    servers.discover(&cluster).await;
                }
            };
            tokio::join!(refresh, discover, servers.routing.follow_all(&cluster));
        }));
    }

    async fn discover(&self, cluster: &ClusterHandle) {
        let before = self.fleet.servers.load_full();
        self.fleet.resolve().await;
        self.fleet.apply(&self.overrides.lock().await.1);
        let present = self.fleet.servers.load_full();
        // Forget a drained server that has disappeared: a later server at its address is a different one.
        for drained in before.iter().filter(|it| it.is_draining()) {
            if present.iter().all(|it| it.id != drained.id) {
                let forget = |overrides: &mut Overrides| {
                    overrides.remove(&drained.id);
                    overrides.remove(drained.target.name());
                    Ok(())
                };
                drop(
                    self.change(cluster, forget, cluster.clock().deadline(DISCOVER_EVERY))
                        .await,
                );
            }
        }
        self.fleet.list_models().await;
    }

    async fn refresh(&self, cluster: &ClusterHandle) {
        // Held across the read, so that an older value cannot replace a newer one.
        let mut overrides = self.overrides.lock().await;
        let deadline = cluster.clock().deadline(OVERRIDES_EVERY);
        if let Ok(stored) = read(cluster, deadline).await
            && stored != *overrides
        {
            self.fleet.apply(&stored.1);
            *overrides = stored;
        }
        drop(overrides);
        if let Err(error) = self.fleet.epoch.share(cluster, deadline).await {
            tracing::debug!(%error, "failed to share the epoch of the model servers' weights");
        }
        self.fleet.update_target_circuits();
        let servers = self.fleet.servers.load_full();
        let has_lookups = !cluster.admin().model_savings().is_empty();
        // A server that stopped has lost its cache.
        let running = servers.iter().filter(|it| it.listing().is_current);
        let cache_tokens: BTreeMap<u64, Option<u64>> = running
            .flat_map(Server::ranks)
            .map(|it| (it.address.server, it.engine().cache_tokens))
            .collect();
        let loads = self.routing.with(|router, now_ms| {
            if has_lookups {
                router.assume_shared_cache();
            }
            router.retain(|server| cache_tokens.contains_key(&server));
            for (server, tokens) in cache_tokens {
                router.set_cache_tokens(server, tokens);
            }
            router.loads(now_ms)
        });
        for server in servers.iter() {
            server.publish_load(server.load(&loads));
        }
    }

    /// Returns the status of every model server, in order of name.
    #[must_use]
    pub fn reports(&self) -> Vec<ServerReport> {
        let loads = self.routing.with(|router, now_ms| router.loads(now_ms));
        let servers = self.fleet.servers.load();
        servers
            .iter()
            .map(|it| it.report(it.load(&loads)))
            .collect()
    }

    /// Adds a server unless it is known, and sets whether it is draining.
    ///
    /// # Errors
    /// If no server can have this name, or the change cannot be stored.
    pub async fn put(
        &self,
        cluster: &ClusterHandle,
        name: &str,
        draining: bool,
        deadline: Deadline,
    ) -> Result<(), Problem> {
        let known = self.fleet.servers.load_full();
        let find = |name: &str| {
            known
                .iter()
                .find(|it| it.name == name || it.id == name)
                .cloned()
        };
        let server = find(name)
            .or_else(|| self.fleet.named(name))
            .ok_or_else(|| {
                Problem::bad_request("model_server_invalid", "no model server can have this name")
            })?;
        let change = |overrides: &mut Overrides| {
            let before = overrides
                .remove(&server.id)
                .or(overrides.remove(&server.name));
            let added = before.map_or(find(&server.id).is_none(), |it| it.added);
            // Earlier releases know a target's only server by the target's name.
            if server.name != server.id || !added && !draining {
                overrides.insert(
                    server.target.name().to_owned(),
                    Override {
                        added: false,
                        draining,
                    },
                );
            }
            overrides.insert(server.id.clone(), Override { added, draining });
            overrides.retain(|_, it| it.added || it.draining);
            if overrides.len() <= OVERRIDES_MAX {
                return Ok(());
            }
            Err(Problem::bad_request(
                "model_servers_full",
                "256 model servers are added or draining",
            ))
        };
        self.change(cluster, change, deadline).await?;
        self.fleet.list_models().await;
        Ok(())
    }

    /// Removes a server that [`Self::put`] added. Its requests in progress continue.
    ///
    /// # Errors
    /// If there is no such server, or the change cannot be stored.
    pub async fn remove(
        &self,
        cluster: &ClusterHandle,
        name: &str,
        deadline: Deadline,
    ) -> Result<(), Problem> {
        let change = |overrides: &mut Overrides| match overrides.remove(name) {
            Some(Override { added: true, .. }) => Ok(()),
            _ => Err(Problem::not_found(
                "model_server_not_added",
                "no model server was added under this name",
            )),
        };
        self.change(cluster, change, deadline).await
    }

    async fn change(
        &self,
        cluster: &ClusterHandle,
        change: impl Fn(&mut Overrides) -> Result<(), Problem>,
        deadline: Deadline,
    ) -> Result<(), Problem> {
        let domain = domain(cluster)?;
        let entries = cluster.entries().with_ack(EntryAck::DiskIfWorking);
        // Ends with the deadline at the latest.
        loop {
            let (only_if, mut overrides) = read(cluster, deadline).await?;
            change(&mut overrides)?;
            let value = serde_json::to_vec(&overrides).unwrap_or_default().into();
            let options = EntryOptions {
                only_if,
                ..EntryOptions::kept(None)
            };
            match entries
                .put(&domain, OVERRIDES_KEY, value, options, deadline)
                .await
            {
                Ok(_) => break,
                Err(EntryError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.refresh(cluster).await;
        Ok(())
    }
}

pub(super) fn domain(cluster: &ClusterHandle) -> Result<Domain, EntryError> {
    Ok(cluster
        .services()
        .own_domain("ultrakv model servers")
        .ok_or(RequestError::Stopped)?)
}

/// Reads the operators' stored overrides of model servers, and returns them with the condition for replacing them.
async fn read(
    cluster: &ClusterHandle,
    deadline: Deadline,
) -> Result<(OnlyIf, Overrides), EntryError> {
    let found = cluster
        .entries()
        .get(&domain(cluster)?, OVERRIDES_KEY, deadline)
        .await?;
    Ok(found.map_or((OnlyIf::Absent, Overrides::new()), |found| {
        (
            OnlyIf::Version(found.version),
            serde_json::from_slice(&found.value).unwrap_or_default(),
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_of_version_1_keep_their_golden_text() {
        let golden = r#"{"vllm@10.0.0.9:8000":{"added":true,"draining":false}}"#;
        let overrides: Overrides = serde_json::from_str(golden).unwrap();
        assert!(overrides["vllm@10.0.0.9:8000"].added);
        assert_eq!(serde_json::to_string(&overrides).unwrap(), golden);
    }
}
