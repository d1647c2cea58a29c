//! Test fixture: a small, fast-starting node with its listeners open.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use ultrakv_cluster::storage::Folders;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use reqwest::{Client, Method, RequestBuilder, Response};
use serde_json::Value;
use ultrakv_actors::{Node, NodePlan};
use ultrakv_cluster::{ClusterHandle, ClusterPlan, NodeId};
use ultrakv_config::{FlagValue, Rate, ServiceSettings, Settings, Sources, Warning};
use ultrakv_gateway::{Gateway, GatewayParts, StartError};
use ultrakv_model::{Engine, EngineOptions, ReferenceConfig};

/// A node with its listeners open.
pub(crate) struct Fixture {
    gateway: Gateway,
    cluster: ClusterHandle,
    engine: Engine,
    node: Node,
    node_id: NodeId,
    client: Client,
}

/// Settings for a test: free ports, little memory, three services of which two share.
pub(crate) fn settings() -> Settings {
    let mut settings = Settings::default();
    settings.http.bind.set_port(0);
    settings.admin.bind.set_port(0);
    settings.cache.bytes_max = 64 << 20;
    settings.cache.entry_bytes_max = 8 << 20;
    settings.cache.block_tokens = 16;
    // Tests send requests faster than the default rate limit allows.
    settings.limits.service_rate = Rate::per_minute(1_000_000);
    settings.cache.devices = ultrakv_config::Devices::Count(2);
    let group = |name: &str| ServiceSettings {
        share_group: Some(name.to_owned()),
        ..ServiceSettings::default()
    };
    settings.services = BTreeMap::from([
        ("default".to_owned(), ServiceSettings::default()),
        ("left".to_owned(), group("pair")),
        ("right".to_owned(), group("pair")),
    ]);
    settings
}

/// Limits failed authentications to `requests` per day, a rate so slow that the bucket does not refill during a test.
pub(crate) fn limit_failed_attempts(settings: &mut Settings, requests: u32) {
    let window = Duration::from_secs(86_400);
    settings.limits.proof_rate = Rate { requests, window };
}

/// As [`settings`], plus the built-in services, each with its own listener on a free port.
pub(crate) fn settings_with_services(profiles: Option<&Path>) -> Settings {
    let flag = |key: &str, value: &str| FlagValue {
        key: key.to_owned(),
        value: value.to_owned(),
        flag: "--set".to_owned(),
    };
    let mut flags = vec![flag("service_doors.open", "true")];
    flags.extend(profiles.map(|folder| {
        flag(
            "service_doors.profiles",
            folder.to_str().expect("a path of text"),
        )
    }));
    let sources = Sources {
        flags,
        ..Sources::default()
    };
    let loaded = ultrakv_config::load(&sources).unwrap_or_else(|error| panic!("{error}"));
    let mut settings = settings();
    settings.model.names_built_in = true;
    settings.service_doors = loaded.settings.service_doors;
    for (name, mut service) in loaded.settings.services {
        service.port = service.port.map(|_| 0);
        settings.services.entry(name).or_insert(service);
    }
    settings
}

fn recorder() -> PrometheusHandle {
    PrometheusBuilder::new().build_recorder().handle()
}

impl Fixture {
    pub(crate) async fn open(settings: Settings) -> Self {
        Self::try_open(settings, Vec::new())
            .await
            .expect("the doors open")
    }

    pub(crate) async fn try_open(
        settings: Settings,
        warnings: Vec<Warning>,
    ) -> Result<Self, StartError> {
        let model = ReferenceConfig {
            layers: 2,
            hidden: 32,
            intermediate: 64,
            heads: 2,
            kv_heads: 1,
            head_size: 16,
            ..ReferenceConfig::standard(7)
        };
        Self::build(settings, warnings, &model).await
    }

    /// Sends a request to a service, for which the text of an earlier, equal one will do.
    pub(crate) async fn post_stale(&self, service: &str, path: &str, body: &Value) -> (u16, Value) {
        let request = self.service(service, Method::POST, path).json(body);
        json(request.header("cache-control", "max-stale")).await
    }

    /// A node with this model.
    pub(crate) async fn open_with(settings: Settings, model: &ReferenceConfig) -> Self {
        Self::build(settings, Vec::new(), model)
            .await
            .expect("the doors open")
    }

    async fn build(
        settings: Settings,
        warnings: Vec<Warning>,
        model: &ReferenceConfig,
    ) -> Result<Self, StartError> {
        let plan = NodePlan::from_settings(&settings.cache).expect("a registered policy");
        let node = Node::start(plan).await.expect("a node");
        let plan = ClusterPlan::from_settings(&settings, "test");
        let cluster = ClusterHandle::start(plan, Folders::default(), &node)
            .await
            .expect("a cluster of one");
        let options = EngineOptions {
            block_tokens: usize::try_from(settings.cache.block_tokens).expect("small"),
            threads: Some(1),
            ..EngineOptions::default()
        };
        let engine = Engine::load_reference(model, &options).expect("a small model");
        let node_id = cluster.admin().status().node_id;
        let parts = GatewayParts {
            node: node.clone(),
            cluster: cluster.clone(),
            engine: Some(engine.clone()),
            settings,
            warnings,
            recorded: recorder(),
        };
        let gateway = ultrakv_gateway::start(parts).await?;
        Ok(Self {
            gateway,
            cluster,
            engine,
            node,
            node_id,
            client: Client::new(),
        })
    }

    /// Returns the address of the main listener.
    pub(crate) const fn http_address(&self) -> std::net::SocketAddr {
        self.gateway.http()
    }

    /// Builds a request to the main listener.
    pub(crate) fn http(&self, method: Method, path: &str) -> RequestBuilder {
        self.client
            .request(method, format!("http://{}{path}", self.gateway.http()))
    }

    /// Builds a request to the admin listener.
    pub(crate) fn admin(&self, method: Method, path: &str) -> RequestBuilder {
        self.client
            .request(method, format!("http://{}{path}", self.gateway.admin()))
    }

    /// Builds a request to a service's own listener.
    pub(crate) fn service(&self, service: &str, method: Method, path: &str) -> RequestBuilder {
        let addresses = self.gateway.services();
        let address = addresses.get(service).expect("a service with a door");
        self.client
            .request(method, format!("http://{address}{path}"))
    }

    /// Returns the services that have a listener.
    pub(crate) fn services(&self) -> Vec<String> {
        self.gateway.services().into_keys().collect()
    }

    /// Returns the cluster handle that the gateway uses.
    pub(crate) const fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    /// The node's inference engine.
    pub(crate) const fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Kills an actor, and returns whether it existed.
    pub(crate) fn kill(&self, path: &str) -> bool {
        self.node.kill(path)
    }

    /// The id of the fixture's node.
    pub(crate) const fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Makes the node report that it is about to stop.
    pub(crate) fn announce_stop(&self) {
        self.gateway.announce_stop();
    }

    /// Closes the listeners; true if every request finished.
    pub(crate) async fn close(self) -> bool {
        let deadline = self.node.clock().deadline(Duration::from_secs(60));
        self.gateway.shutdown(deadline).await
    }
}

/// Sends a request and reads the whole response as JSON.
pub(crate) async fn json(request: RequestBuilder) -> (u16, Value) {
    let response = send(request).await;
    let status = response.status().as_u16();
    (status, response.json().await.expect("the answer is JSON"))
}

pub(crate) async fn send(request: RequestBuilder) -> Response {
    request.send().await.expect("an answer")
}

/// Sends a request that should fail, and returns its status and stable code.
pub(crate) async fn failure(request: RequestBuilder) -> (u16, String) {
    let (status, body) = json(request).await;
    (status, body["code"].as_str().unwrap_or_default().to_owned())
}

/// Sends `request(n)` for attempt n until the response satisfies `predicate`. On a busy machine, a lookup can time out as a miss,
/// and a response may not be admitted to the cache.
pub(crate) async fn retry_until<F: Future<Output = (u16, Value)>>(
    request: impl Fn(usize) -> F,
    predicate: impl Fn(&Value) -> bool,
) -> Value {
    let mut last = Value::Null;
    for attempt in 0..100 {
        let (status, response) = request(attempt).await;
        assert!((200..300).contains(&status) || status == 503, "{response}");
        if predicate(&response) {
            return response;
        }
        last = response;
    }
    panic!("it never came to that: {last}");
}

/// Repeats a request until the response is a cache hit.
pub(crate) async fn retry_until_cached<F: Future<Output = (u16, Value)>>(
    request: impl Fn() -> F,
) -> Value {
    let is_hit =
        |response: &Value| response["cache_hit"] == true || response["data"]["cache_hit"] == true;
    retry_until(|_| request(), is_hit).await
}

/// Waits until the audit log has this many lines, and returns it. Lines are written after their requests.
pub(crate) async fn wait_for_audit_log(log: &Path, lines: usize) -> String {
    for _ in 0..1_200 {
        let written = std::fs::read_to_string(log).expect("the audit log");
        if written.lines().count() >= lines && written.ends_with('\n') {
            return written;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the audit log never had {lines} lines");
}

/// Sends a request, retrying on 503: on an overloaded machine the node can briefly lose its tenure and refuse entry operations.
pub(crate) async fn retry_while_unavailable(request: impl Fn() -> RequestBuilder) -> Response {
    const ATTEMPTS_MAX: u32 = 2_000;
    for _ in 0..ATTEMPTS_MAX {
        let response = send(request()).await;
        if response.status() != 503 {
            return response;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the node never kept entries");
}
