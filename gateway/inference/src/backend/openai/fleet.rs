//! The model servers at present: those of the settings, those behind their host names, and those that an operator added.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use arc_swap::ArcSwap;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_config::PREFILL_PREFIX;
use ultrakv_gateway_core::outbound::{Circuit, Outbound, OutboundError, Target};
use xxhash_rust::xxh3::xxh3_64;

use super::attempt::list_models;
use super::router::{Address, Load};
use crate::backend::ModelCard;
use crate::process::ModelOutput;

/// The limit on the model servers that one host name resolves to, and on those that operators add or drain.
pub(super) const SERVERS_MAX: usize = 256;
/// How many failed DNS lookups a host's addresses are kept through. After that they may belong to another machine.
const FAILED_LOOKUPS_MAX: u32 = 3;

/// An operator's override for a model server: whether the server was added, and whether it is draining.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Override {
    pub(super) added: bool,
    pub(super) draining: bool,
}

/// The operators' overrides of model servers, by server name.
pub(super) type Overrides = BTreeMap<String, Override>;

/// A model server, as one node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerReport {
    /// The server's name: that of its outbound target, or `TARGET@ADDRESS` if the target has several addresses.
    pub name: String,
    /// The model server's state: `up`, `draining` or `down`.
    pub state: String,
    /// Whether the model server only prefills.
    pub prefill: bool,
    /// The models that the server lists.
    pub models: Vec<String>,
    /// The requests in progress on the model server, from all nodes.
    pub active: u32,
    /// The estimated uncached tokens of the requests that are waiting for their first token.
    pub pending_tokens: u64,
    /// The requests from this node that the server completed.
    pub requests: u64,
    /// The prompt tokens of the requests from this node that the server completed.
    pub prompt_tokens: u64,
    /// The prompt tokens that the server reported as cached.
    pub cached_tokens: u64,
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) address: Address,
    pub(super) target: Target,
    pub(super) is_prefill: bool,
    is_draining: AtomicBool,
    /// Whether the last request for the server's model list got no response.
    is_unresponsive: AtomicBool,
    /// The server's models; empty until it has listed them.
    pub(super) models: Mutex<Vec<ModelCard>>,
    counts: Mutex<ServerReport>,
}

impl Server {
    fn new(name: String, target: Target, is_prefill: bool) -> Arc<Self> {
        Arc::new(Self {
            address: Address {
                server: xxh3_64(name.as_bytes()),
                host: xxh3_64(target.host().as_bytes()),
            },
            name,
            target,
            is_prefill,
            is_draining: AtomicBool::new(false),
            is_unresponsive: AtomicBool::new(false),
            models: Mutex::default(),
            counts: Mutex::default(),
        })
    }

    pub(super) fn lists(&self, model: &str) -> bool {
        self.models.lock().iter().any(|card| card.name == model)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self, output: &ModelOutput, reason: &'static str) {
        let [prompt, cached] = [output.prompt_tokens, output.reused_tokens].map(u64::from);
        let mut counts = self.counts.lock();
        counts.requests += 1;
        counts.prompt_tokens += prompt;
        counts.cached_tokens += cached;
        drop(counts);
        metrics::counter!("ultrakv_model_server_requests_total", "server" => self.name.clone(), "reason" => reason).increment(1);
        for (result, tokens) in [("hit", cached), ("miss", prompt - cached)] {
            metrics::counter!("ultrakv_model_server_tokens_total", "server" => self.name.clone(), "result" => result).increment(tokens);
        }
    }

    pub(super) fn publish_load(&self, load: Load) {
        let pending = u32::try_from(load.pending / 4).unwrap_or(u32::MAX);
        metrics::gauge!("ultrakv_model_server_active", "server" => self.name.clone())
            .set(load.active);
        metrics::gauge!("ultrakv_model_server_pending_tokens", "server" => self.name.clone())
            .set(pending);
    }

    pub(super) fn report(&self, load: Load) -> ServerReport {
        let state = match self.target.circuit() {
            _ if self.is_draining() => "draining",
            Circuit::Closed if !self.is_unresponsive.load(Ordering::Relaxed) => "up",
            _ => "down",
        };
        let models = self
            .models
            .lock()
            .iter()
            .map(|it| it.name.clone())
            .collect();
        ServerReport {
            name: self.name.clone(),
            state: state.to_owned(),
            prefill: self.is_prefill,
            models,
            active: load.active,
            pending_tokens: load.pending / 4,
            ..self.counts.lock().clone()
        }
    }
}

/// An entry of `model.servers`.
#[derive(Debug)]
struct Group {
    server: Arc<Server>,
    /// The addresses that the target's host name last resolved to. If there are several, each is a model server.
    addresses: Mutex<Vec<SocketAddr>>,
    failed_lookups: AtomicU32,
}

#[derive(Debug)]
pub(super) struct Fleet {
    groups: Vec<Group>,
    pub(super) servers: ArcSwap<Vec<Arc<Server>>>,
}

impl Fleet {
    pub(super) fn new(names: &[String], outbound: &Outbound) -> Result<Self, OutboundError> {
        let mut groups = Vec::new();
        for entry in names {
            let name = entry.strip_prefix(PREFILL_PREFIX).unwrap_or(entry);
            let server = Server::new(
                name.to_owned(),
                outbound.target(name)?.clone(),
                name != entry,
            );
            groups.push(Group {
                server,
                addresses: Mutex::default(),
                failed_lookups: AtomicU32::new(0),
            });
        }
        let servers = groups.iter().map(|it| Arc::clone(&it.server)).collect();
        Ok(Self {
            groups,
            servers: ArcSwap::from_pointee(servers),
        })
    }

    /// The server that a name of the form `TARGET@ADDRESS` stands for, if its target allows that address.
    pub(super) fn named(&self, name: &str) -> Option<Arc<Server>> {
        let (target, address) = name.split_once('@')?;
        let group = &self
            .groups
            .iter()
            .find(|it| it.server.name == target)?
            .server;
        let address: SocketAddr = address.parse().ok()?;
        let name = format!("{target}@{address}");
        let known = self
            .servers
            .load()
            .iter()
            .find(|it| it.name == name)
            .cloned();
        known.or_else(|| {
            Some(Server::new(
                name,
                group.target.at(address)?,
                group.is_prefill,
            ))
        })
    }

    pub(super) fn apply(&self, overrides: &Overrides) {
        let mut servers = BTreeMap::new();
        let mut add =
            |server: Option<Arc<Server>>| servers.extend(server.map(|it| (it.name.clone(), it)));
        for Group {
            server, addresses, ..
        } in &self.groups
        {
            let addresses = addresses.lock().clone();
            if addresses.len() < 2 {
                add(Some(Arc::clone(server)));
                continue;
            }
            for address in addresses {
                add(self.named(&format!("{}@{address}", server.name)));
            }
        }
        for (name, _) in overrides.iter().filter(|(_, it)| it.added) {
            add(self.named(name));
        }
        for (name, server) in &servers {
            let is_draining = overrides.get(name).is_some_and(|it| it.draining);
            server.is_draining.store(is_draining, Ordering::Relaxed);
        }
        let present = Arc::new(servers.values().cloned().collect());
        let before = self.servers.swap(present);
        let removed = before.iter().filter(|it| !servers.contains_key(&it.name));
        removed.for_each(|server| server.publish_load(Load::default()));
    }

    /// Resolves the host names of the model servers.
    pub(super) async fn resolve(&self) {
        let resolve = async |group: &Group| {
            let mut found = group.server.target.addresses().await;
            found.truncate(SERVERS_MAX);
            if !found.is_empty()
                || group.failed_lookups.fetch_add(1, Ordering::Relaxed) >= FAILED_LOOKUPS_MAX
            {
                group.failed_lookups.store(0, Ordering::Relaxed);
                *group.addresses.lock() = found;
            }
        };
        join_all(self.groups.iter().map(resolve)).await;
    }

    /// Fetches each server's model list. A server that lists none keeps its last list.
    pub(super) async fn list_models(&self) {
        let list = async |server: Arc<Server>| {
            let models = list_models(&server.target).await;
            server
                .is_unresponsive
                .store(models.is_none(), Ordering::Relaxed);
            if let Some(models) = models.filter(|models| !models.is_empty()) {
                *server.models.lock() = models;
            }
        };
        join_all(self.servers.load_full().to_vec().into_iter().map(list)).await;
    }

    /// Opens the circuit of a target with several addresses while the circuits of all its addresses are open, so that its metric
    /// and report show the outage.
    pub(super) fn update_target_circuits(&self) {
        for Group {
            server, addresses, ..
        } in &self.groups
        {
            if addresses.lock().len() > 1 {
                let servers = self.by_name(&server.name);
                server.target.judge(
                    servers
                        .iter()
                        .any(|it| it.target.circuit() == Circuit::Closed),
                );
            }
        }
    }

    /// Returns every name that a current server may have had when it stored a response. A server is named `TARGET` or `TARGET@ADDRESS`,
    /// depending on how many addresses its target has.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<_> = self
            .servers
            .load()
            .iter()
            .map(|it| it.name.clone())
            .collect();
        for Group {
            server, addresses, ..
        } in &self.groups
        {
            names.insert(server.name.clone());
            names.extend(
                addresses
                    .lock()
                    .iter()
                    .map(|it| format!("{}@{it}", server.name)),
            );
        }
        names
    }

    /// Returns the server with this name from [`Self::names`], or else all servers of the name's target.
    pub(super) fn by_name(&self, name: &str) -> Vec<Arc<Server>> {
        let mut servers = self.servers.load().to_vec();
        match servers.iter().any(|it| it.name == name) {
            true => servers.retain(|it| it.name == name),
            false => servers.retain(|it| name.split('@').next() == Some(it.target.name())),
        }
        servers
    }

    /// The servers that take new requests for a model. Some servers list no models, and some accept names that they do not list.
    pub(super) fn candidates(&self, model: &str, is_default: bool) -> Vec<Arc<Server>> {
        let mut servers = self.servers.load().to_vec();
        if !is_default || servers.iter().any(|server| server.lists(model)) {
            servers.retain(|it| it.lists(model) || is_default && it.models.lock().is_empty());
        }
        servers.retain(|server| !server.is_draining());
        servers
    }
}
