//! Tests of the HTTP cache on one node with a real upstream server: the calls that reach it, and the responses while it is down.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use ultrakv_cluster::storage::Folders;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{Entropy, Node, NodePlan};
use ultrakv_cluster::ClusterPlan;
use ultrakv_config::{Devices, OutboundSettings, ServiceSettings, Settings, TargetSettings};
use ultrakv_gateway_core::outbound::Outbound;

use super::*;

/// A test timeout that even a busy machine does not reach.
const WITHIN: Duration = Duration::from_secs(300);

/// An upstream service that responds with its call count, and with caching headers chosen by the path.
#[derive(Clone, Default)]
struct Service {
    calls: Arc<AtomicUsize>,
    is_down: Arc<AtomicBool>,
    is_withdrawn: Arc<AtomicBool>,
    release: Arc<tokio::sync::Notify>,
}

async fn serve(State(service): State<Service>, request: Request) -> Response {
    let number = service.calls.fetch_add(1, Ordering::SeqCst) + 1;
    if request.uri().path() == "/stuck" && number == 1 {
        std::future::pending::<()>().await;
    }
    if request.uri().path() == "/slow" && number == 1 {
        service.release.notified().await;
    }
    if service.is_withdrawn.load(Ordering::SeqCst) {
        return StatusCode::NOT_FOUND.into_response();
    }
    if service.is_down.load(Ordering::SeqCst) {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    }
    let control = match request.uri().path() {
        "/kept" | "/slow" => "max-age=3600",
        "/strict" => "max-age=0, must-revalidate, stale-while-revalidate=3600, stale-if-error=3600",
        "/swift" => "max-age=0, stale-while-revalidate=3600",
        "/sturdy" => "max-age=0, stale-if-error=3600",
        _ => "private",
    };
    let headers = [
        ("cache-control", control),
        ("connection", "x-own"),
        ("x-own", "1"),
    ];
    (headers, number.to_string()).into_response()
}

struct Rig {
    _node: Node,
    cluster: ClusterHandle,
    forwarder: Forwarder,
    target: Target,
    service: Service,
}

async fn rig() -> Rig {
    let mut settings = Settings::default();
    settings.cache.bytes_max = 16 << 20;
    settings.cache.devices = Devices::Count(1);
    let other = ServiceSettings::default();
    settings.services.insert("other".to_owned(), other);
    let node = Node::start(NodePlan::from_settings(&settings.cache).unwrap());
    let node = node.await.expect("a node");
    let plan = ClusterPlan::from_settings(&settings, "0.0.0-test");
    let cluster = ClusterHandle::start(plan, Folders::default(), &node)
        .await
        .expect("a cluster");

    let service = Service::default();
    // A lookup that times out is a miss, and these tests count every upstream call.
    let forwarder = Forwarder {
        cache_timeout: WITHIN,
        ..Forwarder::new(cluster.clone())
    };
    Rig {
        forwarder,
        target: target(&service).await,
        _node: node,
        cluster,
        service,
    }
}

/// Starts a server and returns its target, which always has the same name.
async fn target(service: &Service) -> Target {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().fallback(serve).with_state(service.clone());
    tokio::spawn(async move { axum::serve(listener, router).await });
    let mut outbound = OutboundSettings::default();
    let target = TargetSettings {
        url: Some(url.parse().unwrap()),
        retries: 0,
        timeout: WITHIN,
        ..TargetSettings::default()
    };
    outbound.targets.insert("service".to_owned(), target);
    // Its clock stands still, so that a circuit which has opened stays open.
    let outbound = Outbound::new(&outbound, &Clock::manual(), &Entropy::seeded(1)).unwrap();
    outbound.target("service").unwrap().clone()
}

impl Rig {
    fn get(&self, path: &str) -> Fetch {
        Fetch {
            domain: self.cluster.services().domain("default", None).unwrap(),
            target: self.target.clone(),
            method: Method::GET,
            path: path.to_owned(),
            headers: HeaderMap::new(),
            body: Bytes::new(),
            defaults: Defaults::default(),
            cache: CacheControl::Normal,
            deadline: self.cluster.clock().deadline(WITHIN),
        }
    }

    /// Forwards a request, and returns the response's body and the `Cache-Status` header.
    async fn send(&self, fetch: Fetch) -> (String, String) {
        let response = self.forwarder.forward(fetch).await.expect("an answer");
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers().get("x-own"), None);
        let cache_status = response.headers()["cache-status"]
            .to_str()
            .unwrap()
            .to_owned();
        let body = axum::body::to_bytes(response.into_body(), 1 << 20).await;
        (
            String::from_utf8(body.unwrap().to_vec()).unwrap(),
            cache_status,
        )
    }

    async fn body(&self, path: &str) -> String {
        self.send(self.get(path)).await.0
    }

    fn calls(&self) -> usize {
        self.service.calls.load(Ordering::SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cacheable_response_is_fetched_once() {
    let rig = rig().await;
    assert_eq!(rig.body("/kept").await, "1");
    let (again, cache_status) = rig.send(rig.get("/kept")).await;
    assert_eq!(
        (again.as_str(), cache_status.as_str()),
        ("1", "ultrakv; hit")
    );
    assert_eq!(rig.body("/kept?page=2").await, "2");

    let mut spanish = rig.get("/kept");
    let language = (header::ACCEPT_LANGUAGE, "es".parse().unwrap());
    spanish.headers = HeaderMap::from_iter([language]);
    assert_eq!(rig.send(spanish).await.0, "3");
    let mut fresh = rig.get("/kept");
    fresh.cache = CacheControl::NoCache;
    assert_eq!(rig.send(fresh).await.0, "4");
    assert_eq!(
        rig.body("/kept").await,
        "4",
        "and the others get the new one"
    );
    for number in ["5", "6"] {
        assert_eq!(rig.body("/own").await, number);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_do_not_share_cached_responses() {
    let rig = rig().await;
    assert_eq!(rig.body("/kept").await, "1");
    let mut other = rig.get("/kept");
    other.domain = rig.cluster.services().domain("other", None).unwrap();
    assert_eq!(rig.send(other).await.0, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn targets_with_the_same_name_and_different_urls_share_nothing() {
    let rig = rig().await;
    assert_eq!(rig.body("/kept").await, "1");
    let another = Service::default();
    another.calls.store(6, Ordering::SeqCst);
    let mut moved = rig.get("/kept");
    moved.target = target(&another).await;
    assert_eq!(moved.target.name(), rig.target.name());
    assert_eq!(rig.send(moved).await.0, "7");
    assert_eq!(
        rig.body("/kept").await,
        "1",
        "nor does it answer for the first"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_requests_at_the_same_time_are_one_call() {
    let rig = rig().await;
    let calls = (0..20).map(|_| rig.body("/kept"));
    let bodies = futures::future::join_all(calls).await;
    assert_eq!(bodies, ["1"; 20]);
    assert_eq!(rig.calls(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_timeout_does_not_fail_its_followers() {
    let rig = rig().await;
    let mut hasty = rig.get("/stuck");
    // Long enough for the call to reach the service on a busy machine; the other caller waits for that.
    hasty.deadline = rig.cluster.clock().deadline(Duration::from_secs(5));
    let patient = async {
        while rig.calls() == 0 {
            tokio::task::yield_now().await;
        }
        rig.body("/stuck").await
    };
    let (hasty, patient) = tokio::join!(rig.forwarder.forward(hasty), patient);
    assert_eq!(hasty.expect_err("no time").code(), "target_silent");
    assert_eq!(patient, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_response_is_served_while_revalidating() {
    let rig = rig().await;
    assert_eq!(rig.body("/swift").await, "1");
    let (stale, cache_status) = rig.send(rig.get("/swift")).await;
    assert_eq!(stale, "1");
    assert!(
        cache_status.ends_with("stale-while-revalidate"),
        "{cache_status}"
    );
    let renewed = async { while rig.body("/swift").await == "1" {} };
    tokio::time::timeout(WITHIN, renewed)
        .await
        .expect("renewed");
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_response_is_served_while_the_service_is_down_and_its_circuit_open() {
    let rig = rig().await;
    assert_eq!(rig.body("/sturdy").await, "1");
    assert_eq!(rig.body("/sturdy").await, "2");
    rig.service.is_down.store(true, Ordering::SeqCst);
    while rig.target.is_available() {
        assert_eq!(rig.body("/sturdy").await, "2");
    }
    let calls = rig.calls();
    let (stale, cache_status) = rig.send(rig.get("/sturdy")).await;
    assert_eq!(stale, "2");
    assert!(cache_status.ends_with("stale-if-error"), "{cache_status}");
    assert_eq!(rig.calls(), calls, "the circuit is open");
    let refused = rig.forwarder.forward(rig.get("/other")).await;
    assert_eq!(
        refused.expect_err("nothing is kept").code(),
        "target_left_alone"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn write_invalidates_the_cached_response() {
    let rig = rig().await;
    assert_eq!(rig.body("/kept").await, "1");
    let mut change = rig.get("/kept");
    change.method = Method::PUT;
    let json = (header::CONTENT_TYPE, "application/json".parse().unwrap());
    change.headers = HeaderMap::from_iter([json]);
    assert_eq!(rig.send(change).await.0, "2");
    assert_eq!(rig.body("/kept").await, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_at_another_node_invalidates_every_variant_and_a_fetch_under_way() {
    let rig = rig().await;
    let spanish = || Fetch {
        headers: HeaderMap::from_iter([(header::ACCEPT_LANGUAGE, "es".parse().unwrap())]),
        ..rig.get("/slow?page=2")
    };
    let write = async {
        while rig.calls() == 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(rig.send(spanish()).await.0, "2");
        let other = Forwarder {
            cache_timeout: WITHIN,
            ..Forwarder::new(rig.cluster.clone())
        };
        other
            .forward(Fetch {
                method: Method::PUT,
                ..rig.get("/slow")
            })
            .await
            .unwrap();
        assert_eq!(
            rig.body("/slow").await,
            "4",
            "it does not join the older fetch"
        );
        rig.service.release.notify_one();
    };
    assert_eq!(tokio::join!(rig.body("/slow"), write).0, "1");
    assert_eq!(rig.body("/slow").await, "4");
    assert_eq!(rig.send(spanish()).await.0, "5");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withdrawn_response_is_not_served_stale() {
    let rig = rig().await;
    let status = async |path| rig.forwarder.forward(rig.get(path)).await.unwrap().status();
    for path in ["/sturdy", "/swift", "/strict"] {
        assert_eq!(status(path).await, StatusCode::OK);
    }
    rig.service.is_withdrawn.store(true, Ordering::SeqCst);
    assert_eq!(status("/strict").await, StatusCode::NOT_FOUND);
    assert_eq!(status("/sturdy").await, StatusCode::NOT_FOUND);
    let refreshed = async { while status("/swift").await == StatusCode::OK {} };
    tokio::time::timeout(WITHIN, refreshed)
        .await
        .expect("the refresh drops it");
    rig.service.is_down.store(true, Ordering::SeqCst);
    rig.service.is_withdrawn.store(false, Ordering::SeqCst);
    assert_eq!(status("/sturdy").await, StatusCode::INTERNAL_SERVER_ERROR);
}
