//! The model servers at present: those of the settings, those behind their host names, and those that an operator added.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use ultrakv_base::to_millis;
use ultrakv_config::PREFILL_PREFIX;
use ultrakv_gateway_core::outbound::{Call, Outbound, OutboundError, Reply, Target};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::engine::{Engine, Half, RANK_HEADER};
use super::health::Health;
use super::listing::{LIST_TIMEOUT, Listed, Listing, list_models};
use super::router::{Address, Load, Loads, SERVERS_MAX};
use super::weights::Epoch;
use crate::process::ModelOutput;

/// The pause before the servers are asked for their models on behalf of requests, which bounds how often that happens.
const LIST_PAUSE: Duration = Duration::from_millis(100);
/// How many servers are asked for their models at once. With thousands, this node's own work would use up their time to respond.
const LISTINGS_MAX: usize = 256;
/// How many failed DNS lookups a host's addresses are kept through. After that they may belong to another machine.
const FAILED_LOOKUPS_MAX: u32 = 3;
/// The set-up of a running engine is read again after this many listings.
const ENGINE_LISTINGS: u32 = 12;
/// How long an engine may take to report its set-up. SGLang's scheduler responds between its steps, and a long prefill is one step.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);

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
pub struct ServerReport {
    /// The server's name: that of its outbound target, or `TARGET@ADDRESS` if the target has several addresses.
    pub name: String,
    /// The model server's state: `up`, `draining` or `down`.
    pub state: String,
    /// Whether the model server only prefills.
    pub prefill: bool,
    /// The models that the server lists.
    pub models: Vec<String>,
    /// Its data-parallel ranks, each of which is an engine.
    pub ranks: usize,
    /// The `server_id` with which its engines report, if it has the connector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_id: Option<String>,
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

/// A data-parallel rank of a model server. The fleet lists rank 0, which also stands for the whole server.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) name: String,
    /// `TARGET@ADDRESS` if the target's host name was resolved, and otherwise the name. It stays when the name changes.
    pub(super) id: String,
    pub(super) address: Address,
    pub(super) target: Target,
    pub(super) is_prefill: bool,
    pub(super) rank: usize,
    /// Only rank 0 has any.
    further_ranks: Mutex<Vec<Arc<Self>>>,
    health: Arc<Mutex<Health>>,
    state: Arc<State>,
    /// By their last label. They are kept, because looking one up costs as much as choosing a server.
    counters: Mutex<BTreeMap<&'static str, metrics::Counter>>,
}

/// What a server's ranks share, and what it keeps when its name changes.
#[derive(Debug, Default)]
struct State {
    is_draining: AtomicBool,
    listing: Mutex<Listing>,
    /// The task that reads the engine's set-up. It may outlast a listing.
    engine_read: tokio::sync::Mutex<Option<JoinHandle<Option<Engine>>>>,
    counts: Mutex<ServerReport>,
}

impl Server {
    pub(super) fn listing(&self) -> MutexGuard<'_, Listing> {
        self.state.listing.lock()
    }

    pub(super) fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock()
    }

    pub(super) fn engine(&self) -> Engine {
        self.listing().engine
    }

    pub(super) fn bootstrap_port(&self) -> Option<u16> {
        match self.engine().half? {
            Half::Prefill { bootstrap_port } => Some(bootstrap_port),
            Half::Decode => None,
        }
    }

    /// This rank, if the server has several.
    pub(super) fn chosen_rank(&self) -> Option<usize> {
        (self.engine().ranks > 1).then_some(self.rank)
    }

    pub(super) fn ranks(self: &Arc<Self>) -> impl Iterator<Item = Arc<Self>> + use<> {
        std::iter::once(Arc::clone(self)).chain(self.further_ranks.lock().clone())
    }

    /// Creates as many ranks as the engine has. They keep the health of those of `former`.
    fn update_ranks(&self, former: &Self) {
        let former = former.further_ranks.lock().clone();
        let ranks = (1..self.engine().ranks).zip(1..).map(|(rank, seed)| {
            Arc::new(Self {
                name: self.name.clone(),
                id: self.id.clone(),
                address: Address {
                    server: xxh3_64_with_seed(self.id.as_bytes(), seed),
                    ..self.address
                },
                target: self.target.clone(),
                is_prefill: self.is_prefill,
                rank,
                further_ranks: Mutex::default(),
                health: former
                    .get(rank - 1)
                    .map(|it| Arc::clone(&it.health))
                    .unwrap_or_default(),
                state: Arc::clone(&self.state),
                counters: Mutex::default(),
            })
        });
        *self.further_ranks.lock() = ranks.collect();
    }

    /// Reads the engine's set-up if that is due. Returns false if it stays due.
    async fn update_engine(&self, owner: &str) -> bool {
        let is_due = {
            let mut listing = self.listing();
            listing.engine_listings_left =
                listing.engine_listings_left.saturating_sub(1) * u32::from(listing.is_current);
            listing.engine_listings_left == 0
        };
        if !is_due {
            return true;
        }
        // A slow engine must not delay the next listing of the others.
        let Ok(Some(engine)) = tokio::time::timeout(LIST_TIMEOUT, self.read_engine(owner)).await
        else {
            return false;
        };
        self.listing().engine = engine;
        self.listing().engine_listings_left = ENGINE_LISTINGS;
        self.update_ranks(self);
        true
    }

    /// Awaits the engine's set-up. If the future is dropped, the next call awaits the same response.
    async fn read_engine(&self, owner: &str) -> Option<Engine> {
        let mut pending = self.state.engine_read.lock().await;
        let task = pending.get_or_insert_with(|| {
            let target = self.target.clone();
            let owner = owner.to_owned();
            tokio::spawn(async move {
                let read = tokio::time::timeout(ENGINE_TIMEOUT, Engine::read(&target, &owner));
                read.await.ok()?
            })
        });
        let engine = task.await.ok().flatten();
        *pending = None;
        engine
    }

    /// Discards a response that may come from before the server's restart.
    async fn forget_engine_read(&self) {
        let pending = self.state.engine_read.lock().await.take();
        if let Some(task) = pending {
            task.abort();
        }
    }

    /// This rank's share of the target's limit.
    pub(super) fn calls_max(&self) -> usize {
        self.target.calls_max().div_ceil(self.engine().ranks)
    }

    pub(super) async fn call(&self, call: &Call) -> Result<Reply, OutboundError> {
        let with_rank = self
            .chosen_rank()
            .map(|rank| call.clone().header(RANK_HEADER, rank.into()));
        self.target
            .call_once(with_rank.as_ref().unwrap_or(call))
            .await
    }

    /// The load of all ranks together.
    pub(super) fn load(self: &Arc<Self>, loads: &Loads) -> Load {
        let loads = self.ranks().filter_map(|it| loads.get(&it.address.server));
        loads.fold(Load::default(), |sum, it| Load {
            pending: sum.pending.saturating_add(it.pending),
            active: sum.active.saturating_add(it.active),
        })
    }

    pub(super) fn timeout_ms(&self) -> u64 {
        to_millis(self.target.timeout())
    }

    pub(super) fn is_draining(&self) -> bool {
        self.state.is_draining.load(Ordering::Relaxed)
    }

    /// As [`Listing::update`], and logs when the server goes down or returns.
    pub(super) fn record(&self, listed: Listed) -> bool {
        let mut listing = self.listing();
        let was_up = listing.is_current;
        let was_down = listing.was_listed && !was_up;
        let may_have_changed = listing.update(listed);
        let is_up = listing.is_current;
        drop(listing);
        if was_up && !is_up {
            tracing::warn!(
                code = "model_server_down",
                server = self.name,
                "a model server is down"
            );
        } else if was_down && is_up {
            tracing::info!(server = self.name, "a model server is back");
        }
        may_have_changed
    }

    pub(super) fn is_down(&self) -> bool {
        let is_current = self.listing().is_current;
        !is_current
            || self.is_ejected() && self.further_ranks.lock().iter().all(|it| it.is_ejected())
    }

    pub(super) fn count(&self, output: &ModelOutput, reason: &'static str) {
        let [prompt, cached] = [output.prompt_tokens, output.reused_tokens].map(u64::from);
        let mut counts = self.state.counts.lock();
        counts.requests += 1;
        counts.prompt_tokens += prompt;
        counts.cached_tokens += cached;
        drop(counts);
        let mut counters = self.counters.lock();
        for (name, label, count) in [
            ("ultrakv_model_server_requests_total", ("reason", reason), 1),
            (
                "ultrakv_model_server_tokens_total",
                ("result", "hit"),
                cached,
            ),
            (
                "ultrakv_model_server_tokens_total",
                ("result", "miss"),
                prompt - cached,
            ),
        ] {
            let counter =
                || metrics::counter!(name, "server" => self.name.clone(), label.0 => label.1);
            counters
                .entry(label.1)
                .or_insert_with(counter)
                .increment(count);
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
        let state = if self.is_draining() {
            "draining"
        } else if self.is_down() || self.listing().is_slow {
            "down"
        } else {
            "up"
        };
        let models = self
            .listing()
            .models
            .iter()
            .map(|it| it.name.clone())
            .collect();
        let engine = self.engine();
        ServerReport {
            name: self.name.clone(),
            state: state.to_owned(),
            prefill: self.is_prefill,
            models,
            ranks: engine.ranks,
            server_id: engine.server_id.map(|id| format!("{id:016x}")),
            active: load.active,
            pending_tokens: load.pending / 4,
            ..self.state.counts.lock().clone()
        }
    }
}

/// An entry of `model.servers`.
#[derive(Debug)]
struct Group {
    /// The target, without the `/v1` that its URL commonly ends with.
    target: Target,
    is_prefill: bool,
    /// The addresses that the target's host name last resolved to. If there are several, each is a model server.
    addresses: Mutex<Vec<SocketAddr>>,
    failed_lookups: AtomicU32,
    /// How many addresses of the last lookup were beyond the limit.
    unused_addresses: AtomicUsize,
}

impl Group {
    /// Drops the addresses beyond the limit, and warns whenever their number changes.
    fn limit(&self, addresses: &mut Vec<SocketAddr>) {
        let unused = addresses.len().saturating_sub(SERVERS_MAX);
        addresses.truncate(SERVERS_MAX);
        let before = self.unused_addresses.swap(unused, Ordering::Relaxed);
        if unused > 0 && unused != before {
            tracing::warn!(
                code = "model_servers_too_many",
                name = self.target.name(),
                unused,
                limit = SERVERS_MAX,
                "a host name has too many model servers, so some get no requests"
            );
        }
    }
}

#[derive(Debug)]
pub(super) struct Fleet {
    groups: Vec<Group>,
    /// Sorted by id.
    pub(super) servers: ArcSwap<Vec<Arc<Server>>>,
    /// Notified when a full server has capacity again.
    pub(super) freed: Notify,
    pub(super) epoch: Epoch,
    /// Held while the models are listed on behalf of requests, and the number of times that this has begun.
    listing: tokio::sync::Mutex<()>,
    listings: AtomicU64,
    /// Whether the servers have been asked for their models. Until then, none is known to be down.
    was_listed: AtomicBool,
}

impl Fleet {
    pub(super) fn new(names: &[String], outbound: &Outbound) -> Result<Self, OutboundError> {
        let mut groups = Vec::new();
        for entry in names {
            let name = entry.trim_prefix(PREFILL_PREFIX);
            groups.push(Group {
                target: outbound.target(name)?.without_suffix("/v1"),
                is_prefill: name != entry,
                addresses: Mutex::default(),
                failed_lookups: AtomicU32::new(0),
                unused_addresses: AtomicUsize::new(0),
            });
        }
        let fleet = Self {
            groups,
            servers: ArcSwap::default(),
            freed: Notify::new(),
            epoch: Epoch::new(),
            listing: tokio::sync::Mutex::default(),
            listings: AtomicU64::new(0),
            was_listed: AtomicBool::new(false),
        };
        fleet.apply(&Overrides::new());
        Ok(fleet)
    }

    fn with_id(&self, id: &str) -> Option<Arc<Server>> {
        let servers = self.servers.load();
        let index = servers.binary_search_by(|it| it.id.as_str().cmp(id)).ok()?;
        servers.get(index).cloned()
    }

    /// The server of a group at an address, if its target allows that. The only one of its group has the target's name.
    fn server(
        &self,
        group: &Group,
        address: Option<SocketAddr>,
        is_only: bool,
    ) -> Option<Arc<Server>> {
        let target_name = group.target.name();
        let id = address.map_or_else(
            || target_name.to_owned(),
            |it| format!("{target_name}@{it}"),
        );
        let name = if is_only { target_name } else { &id }.to_owned();
        let known = self.with_id(&id);
        if known.as_ref().is_some_and(|it| it.name == name) {
            return known;
        }
        let host = address.map_or_else(|| group.target.host().to_owned(), |it| it.ip().to_string());
        let server = Server {
            address: Address {
                server: xxh3_64(id.as_bytes()),
                host: xxh3_64(host.as_bytes()),
            },
            target: match address.filter(|_| !is_only) {
                Some(address) => group.target.at(address)?,
                None => group.target.clone(),
            },
            is_prefill: group.is_prefill,
            rank: 0,
            further_ranks: Mutex::default(),
            health: known
                .as_ref()
                .map(|it| Arc::clone(&it.health))
                .unwrap_or_default(),
            state: known
                .as_ref()
                .map(|it| Arc::clone(&it.state))
                .unwrap_or_default(),
            counters: Mutex::default(),
            name,
            id,
        };
        if let Some(known) = known {
            server.update_ranks(&known);
        }
        Some(Arc::new(server))
    }

    /// The server that a name of the form `TARGET@ADDRESS` stands for, if its target allows that address.
    pub(super) fn named(&self, name: &str) -> Option<Arc<Server>> {
        let (target, address) = name.split_once('@')?;
        let group = self.groups.iter().find(|it| it.target.name() == target)?;
        self.server(group, Some(address.parse().ok()?), false)
    }

    pub(super) fn apply(&self, overrides: &Overrides) {
        let added = overrides.iter().filter(|(_, it)| it.added);
        let mut servers: Vec<_> = added.filter_map(|(name, _)| self.named(name)).collect();
        for group in &self.groups {
            let addresses = group.addresses.lock().clone();
            match addresses.as_slice() {
                [] => servers.extend(self.server(group, None, true)),
                all => servers.extend(
                    all.iter()
                        .filter_map(|it| self.server(group, Some(*it), all.len() == 1)),
                ),
            }
        }
        let servers: BTreeMap<_, _> = servers.into_iter().map(|it| (it.id.clone(), it)).collect();
        for server in servers.values() {
            let is_draining = [&server.id, &server.name]
                .iter()
                .any(|it| overrides.get(*it).is_some_and(|it| it.draining));
            server
                .state
                .is_draining
                .store(is_draining, Ordering::Relaxed);
        }
        for former in self
            .servers
            .swap(Arc::new(servers.values().cloned().collect()))
            .iter()
        {
            let present = servers.get(&former.id);
            if present.is_none() {
                self.epoch.renew();
            }
            if present.is_none_or(|it| it.name != former.name) {
                former.publish_load(Load::default());
            }
        }
    }

    /// Resolves the host names of the model servers.
    pub(super) async fn resolve(&self) {
        let resolve = async |group: &Group| {
            let mut found = group.target.addresses().await;
            group.limit(&mut found);
            if !found.is_empty()
                || group.failed_lookups.fetch_add(1, Ordering::Relaxed) >= FAILED_LOOKUPS_MAX
            {
                group.failed_lookups.store(0, Ordering::Relaxed);
                *group.addresses.lock() = found;
            }
        };
        join_all(self.groups.iter().map(resolve)).await;
    }

    pub(super) async fn list(&self, server: &Server) {
        let listed = list_models(&server.target).await;
        // A server that was away meanwhile must report its role first.
        if server.listing().is_current {
            self.record(server, listed);
        }
    }

    fn record(&self, server: &Server, listed: Listed) {
        if server.record(listed) {
            self.epoch.renew();
        }
    }

    /// Fetches each server's model list, and its engine's set-up before it gets requests.
    pub(super) async fn list_models(&self) {
        let servers = self.servers.load_full();
        stream::iter(servers.iter())
            .for_each_concurrent(LISTINGS_MAX, |it| self.list_with_engine(it))
            .await;
        self.was_listed.store(true, Ordering::Relaxed);
        self.update_target_circuits();
    }

    async fn list_with_engine(&self, server: &Server) {
        let mut listed = list_models(&server.target).await;
        match &listed {
            Listed::Models(models) => {
                let owner = models.first().map(|it| it.owner.as_str());
                if let Some(owner) = owner
                    && !server.update_engine(owner).await
                    && self.needs_role(server, owner)
                {
                    if !server.listing().is_slow {
                        tracing::warn!(
                            code = "model_server_role_unknown",
                            server = server.name,
                            "a model server gets no requests until its /server_info reports its role"
                        );
                    }
                    listed = Listed::Slow;
                }
            }
            Listed::Slow => {}
            Listed::Error | Listed::Down => server.forget_engine_read().await,
        }
        self.record(server, listed);
    }

    /// Whether a server whose set-up could not be read must get no requests. Without a prefill pool, its role changes nothing.
    fn needs_role(&self, server: &Server, owner: &str) -> bool {
        let has_pools = self.groups.iter().any(|group| group.is_prefill);
        has_pools && Engine::may_be_half(owner) && !server.listing().is_current
    }

    /// Fetches the model lists for a request that has no server. Requests that wait at the same time share one fetch.
    pub(super) async fn list_again(&self) {
        let before = self.listings.load(Ordering::SeqCst);
        let _listing = self.listing.lock().await;
        if self.listings.load(Ordering::SeqCst) == before {
            tokio::time::sleep(LIST_PAUSE).await;
            self.listings.fetch_add(1, Ordering::SeqCst);
            self.list_models().await;
        }
    }

    /// Opens a target's circuit while all its servers are down, so that its metric and report show the outage.
    pub(super) fn update_target_circuits(&self) {
        if !self.was_listed.load(Ordering::Relaxed) {
            return;
        }
        let servers = self.servers.load();
        for Group { target, .. } in &self.groups {
            let mut own = servers
                .iter()
                .filter(|it| it.target.name() == target.name());
            target.set_circuit(own.all(|it| it.is_down()));
        }
    }

    /// Returns every name that a current server may have had when it stored a response.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let targets = self.groups.iter().map(|it| it.target.name().to_owned());
        self.servers
            .load()
            .iter()
            .map(|it| it.id.clone())
            .chain(targets)
            .collect()
    }

    /// Returns the running server with this name from [`Self::names`], or else all of the name's target.
    pub(super) fn by_name(&self, name: &str) -> Vec<Arc<Server>> {
        let mut servers = self.servers.load().to_vec();
        if servers.iter().any(|it| it.id == name) {
            servers.retain(|it| it.id == name)
        } else {
            servers.retain(|it| name.split('@').next() == Some(it.target.name()))
        }
        servers.retain(|it| it.listing().is_current);
        servers
    }

    /// Whether a target that may get requests has never said which models it has.
    pub(super) fn has_unlisted(&self) -> bool {
        let servers = self.servers.load();
        self.groups.iter().any(|group| {
            let own = || {
                servers
                    .iter()
                    .filter(|it| it.target.name() == group.target.name())
            };
            own().all(|it| !it.listing().was_listed) && own().any(|it| !it.is_draining())
        })
    }

    pub(super) fn lists(&self, model: &str) -> bool {
        self.servers
            .load()
            .iter()
            .any(|it| it.listing().find(model).is_some())
    }

    /// The engines that list a model, by the names that they give themselves.
    pub(super) fn owners(&self, model: &str) -> BTreeSet<String> {
        let is_listed = self.lists(model);
        let owner = |server: &Arc<Server>| {
            let listing = server.listing();
            let served = listing.find_served(model)?;
            (!is_listed || listing.find(model).is_some()).then(|| served.owner.clone())
        };
        self.servers.load().iter().filter_map(owner).collect()
    }

    /// The servers that take new requests for a model. Some servers list no models, and some accept names that they do not list.
    pub(super) fn candidates(
        &self,
        model: &str,
        is_default: bool,
        is_usable: impl Fn(&Listing) -> bool,
    ) -> Vec<Arc<Server>> {
        let is_for_all = is_default && !self.lists(model) && !self.has_unlisted();
        let takes = |server: &&Arc<Server>| {
            let listing = server.listing();
            let has_model = is_for_all
                || listing.find(model).is_some()
                || is_default && listing.models.is_empty();
            has_model && is_usable(&listing) && !server.is_draining()
        };
        let servers = self.servers.load();
        let mut candidates = Vec::with_capacity(servers.len());
        candidates.extend(servers.iter().filter(takes).cloned());
        candidates
    }
}
