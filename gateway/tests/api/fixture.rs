//! Test fixture: a small, fast-starting node with its listeners open.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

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
    // A test asks more than people do.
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

/// The same, and the services of the house with doors of their own on free ports.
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
        let cluster = ClusterHandle::start(plan, &node)
            .await
            .expect("a cluster of one");
        let options = EngineOptions {
            block_tokens: usize::try_from(settings.cache.block_tokens).expect("small"),
            threads: Some(1),
            ..EngineOptions::default()
        };
        let engine = Engine::load_reference(model, &options).expect("a small model");
        let node_id = cluster.status().node_id;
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

    /// Where the main door listens.
    pub(crate) const fn http_address(&self) -> std::net::SocketAddr {
        self.gateway.http()
    }

    /// A request to the main door.
    pub(crate) fn http(&self, method: Method, path: &str) -> RequestBuilder {
        self.client
            .request(method, format!("http://{}{path}", self.gateway.http()))
    }

    /// A request to the admin door.
    pub(crate) fn admin(&self, method: Method, path: &str) -> RequestBuilder {
        self.client
            .request(method, format!("http://{}{path}", self.gateway.admin()))
    }

    /// A request to a service's own door.
    pub(crate) fn service(&self, service: &str, method: Method, path: &str) -> RequestBuilder {
        let doors = self.gateway.services();
        let door = doors.get(service).expect("a service with a door");
        self.client.request(method, format!("http://{door}{path}"))
    }

    /// The services that have a door.
    pub(crate) fn services(&self) -> Vec<String> {
        self.gateway.services().into_keys().collect()
    }

    /// The cluster as the doors see it.
    pub(crate) const fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    /// Its model.
    pub(crate) const fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Kills an actor; whether there was one.
    pub(crate) fn kill(&self, path: &str) -> bool {
        self.node.kill(path)
    }

    /// The id of its node.
    pub(crate) const fn node_id(&self) -> NodeId {
        self.node_id
    }

    /// Says that it is about to stop.
    pub(crate) fn announce_stop(&self) {
        self.gateway.announce_stop();
    }

    /// Closes the doors; true when nothing was cut off.
    pub(crate) async fn close(self) -> bool {
        let deadline = self.node.clock().deadline(Duration::from_secs(60));
        self.gateway.shutdown(deadline).await
    }
}

/// Sends a request and reads the whole answer as JSON.
pub(crate) async fn json(request: RequestBuilder) -> (u16, Value) {
    let answer = send(request).await;
    let status = answer.status().as_u16();
    (status, answer.json().await.expect("the answer is JSON"))
}

pub(crate) async fn send(request: RequestBuilder) -> Response {
    request.send().await.expect("an answer")
}

/// Sends a request that is to fail, and gives its status and stable code.
pub(crate) async fn failure(request: RequestBuilder) -> (u16, String) {
    let (status, body) = json(request).await;
    (status, body["code"].as_str().unwrap_or_default().to_owned())
}

/// Asks until the answer looks like this, the n-th time with `request(n)`: a look-up that a busy machine gives up is a miss, and an
/// answer may have found no place in the cache.
pub(crate) async fn in_the_end<F: Future<Output = (u16, Value)>>(
    request: impl Fn(usize) -> F,
    looks: impl Fn(&Value) -> bool,
) -> Value {
    let mut last = Value::Null;
    for turn in 0..100 {
        let (status, answer) = request(turn).await;
        assert!((200..300).contains(&status) || status == 503, "{answer}");
        if looks(&answer) {
            return answer;
        }
        last = answer;
    }
    panic!("it never came to that: {last}");
}

/// Asks until the answer is one that was remembered.
pub(crate) async fn remembered<F: Future<Output = (u16, Value)>>(request: impl Fn() -> F) -> Value {
    let is_hit =
        |answer: &Value| answer["cache_hit"] == true || answer["data"]["cache_hit"] == true;
    in_the_end(|_| request(), is_hit).await
}

/// The audit log, once it has so many lines: they are written behind the requests.
pub(crate) async fn audited(log: &Path, lines: usize) -> String {
    for _ in 0..1_200 {
        let written = std::fs::read_to_string(log).expect("the audit log");
        if written.lines().count() >= lines && written.ends_with('\n') {
            return written;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the audit log never had {lines} lines");
}

/// Asks until the node keeps entries: on a starved machine it may lose the right to for a moment, and says so with 503.
pub(crate) async fn once_it_keeps_entries(request: impl Fn() -> RequestBuilder) -> Response {
    const ASKED_MAX: u32 = 2_000;
    for _ in 0..ASKED_MAX {
        let answer = send(request()).await;
        if answer.status() != 503 {
            return answer;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the node never kept entries");
}
