//! Tests of webhooks: signatures, retries and the operator's delivery report.

use std::mem::DropGuard;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use aws_lc_rs::hmac;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::Method;
use serde_json::{Value, json as body};
use tokio::sync::mpsc;
use ultrakv_config::TargetSettings;

use crate::fixture::{Fixture, json, retry_while_unavailable, settings_with_services};

/// A timeout that is long enough for the busiest machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The path on which the receiver never responds.
const STUCK: &str = "/stuck";

/// A request that the receiver got.
struct Message {
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

/// A mock webhook receiver that fails its first message.
#[derive(Clone)]
struct Hooks {
    sender: mpsc::UnboundedSender<Message>,
    is_ready: Arc<AtomicBool>,
    /// The number of deliveries that the sender abandoned while waiting for a response.
    given_up: Arc<AtomicUsize>,
}

async fn receive(
    State(hooks): State<Hooks>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> StatusCode {
    let path = uri.path().to_owned();
    let is_stuck = path.ends_with(STUCK);
    let message = Message {
        path,
        headers,
        body,
    };
    hooks.sender.send(message).expect("heard");
    if is_stuck {
        let _waits = DropGuard::new(hooks.given_up, |given_up| {
            given_up.fetch_add(1, Ordering::SeqCst);
        });
        std::future::pending::<()>().await;
    }
    if hooks.is_ready.swap(true, Ordering::SeqCst) {
        StatusCode::NO_CONTENT
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    }
}

impl Message {
    fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name).unwrap_or_else(|| panic!("{name}"));
        value.to_str().expect("text")
    }

    /// Verifies the signature as the book describes, and parses the message.
    fn checked(&self, secret: &[u8]) -> Value {
        let (id, sent) = (self.header("webhook-id"), self.header("webhook-timestamp"));
        let mut signed = format!("{id}.{sent}.").into_bytes();
        signed.extend_from_slice(&self.body);
        let signature = self.header("webhook-signature").strip_prefix("v1,");
        let signature = STANDARD.decode(signature.expect("version 1"));
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        hmac::verify(&key, &signed, &signature.expect("base64")).expect("our signature");
        serde_json::from_slice(&self.body).expect("JSON")
    }
}

/// Starts a fixture whose service `bul` sends task notifications to a mock receiver.
async fn fixture(secret: &[u8]) -> (Fixture, mpsc::UnboundedReceiver<Message>) {
    fixture_with(secret, Arc::default(), None).await
}

async fn fixture_with(
    secret: &[u8],
    given_up: Arc<AtomicUsize>,
    token_file: Option<PathBuf>,
) -> (Fixture, mpsc::UnboundedReceiver<Message>) {
    let (sender, received) = mpsc::unbounded_channel();
    let hooks = Hooks {
        sender,
        is_ready: Arc::default(),
        given_up,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let url = format!(
        "http://{}/hooks",
        listener.local_addr().expect("its address")
    );
    let router = Router::new().fallback(receive).with_state(hooks);
    tokio::spawn(async move { axum::serve(listener, router).await });

    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("secret");
    std::fs::write(&file, format!("whsec_{}\n", STANDARD.encode(secret))).expect("written");
    let target = TargetSettings {
        url: Some(url.parse().expect("a URL")),
        secret_file: Some(file),
        system: true,
        ..TargetSettings::default()
    };
    let mut settings = settings_with_services(None);
    settings.auth.token_file = token_file;
    settings.outbound.targets.insert("hooks".to_owned(), target);
    let bul = settings.services.get_mut("bul").expect("a service");
    bul.webhook = Some("hooks".to_owned());
    (Fixture::open(settings).await, received)
}

async fn next(received: &mut mpsc::UnboundedReceiver<Message>) -> Message {
    let message = tokio::time::timeout(TIMEOUT, received.recv()).await;
    message.expect("in time").expect("the receiver lives")
}

#[tokio::test(flavor = "multi_thread")]
async fn task_end_is_redelivered_until_accepted_and_reported_to_operators() {
    let secret = [7; 32];
    let (fixture, mut received) = fixture(&secret).await;
    let order = body!({"query": "A plan that nobody else reads", "max_length": 4});
    let queued =
        retry_while_unavailable(|| fixture.service("bul", Method::POST, "/query").json(&order));
    let queued = queued.await;
    let request_id = queued.headers()["x-request-id"].clone();
    let queued: Value = queued.json().await.expect("JSON");
    let id = queued["task_id"].as_str().expect("a task");

    let (first, second) = (next(&mut received).await, next(&mut received).await);
    let payload = first.checked(&secret);
    assert_eq!(payload, second.checked(&secret), "the same message again");
    assert_eq!(first.header("webhook-id"), id);
    assert_eq!(second.header("webhook-id"), id);
    assert_eq!(second.headers["x-request-id"], request_id);
    assert!(second.headers.contains_key("traceparent"));
    assert_eq!(payload["type"], "task.completed");
    assert_eq!(payload["data"]["service"], "bul");
    assert_eq!(payload["data"]["task_id"], id);
    assert!(!payload.to_string().contains("nobody else"), "{payload}");

    let seen = async {
        loop {
            let (status, seen) = json(fixture.admin(Method::GET, "/v1/webhooks")).await;
            let service = &seen["services"][0];
            // A delivery is counted before it is removed from the waiting list.
            if status == 200 && service["delivered"] == 1 && service["waiting"] == 0 {
                return service.clone();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let seen = tokio::time::timeout(TIMEOUT, seen)
        .await
        .expect("delivered");
    assert_eq!(
        (&seen["service"], &seen["target"]),
        (&body!("bul"), &body!("hooks"))
    );
    assert_eq!(seen["failed"], 0);
    let delivery = &seen["deliveries"][0];
    assert_eq!(
        (&delivery["id"], &delivery["event"]),
        (&body!(id), &payload["type"])
    );
    assert_eq!(
        (&delivery["status"], &delivery["attempts"]),
        (&body!("completed"), &body!(2))
    );
    let refusal = delivery["last_error"]
        .as_str()
        .expect("why it was sent again");
    assert!(refusal.contains("500"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn notifications_of_workflows_are_signed_too() {
    let secret = [9; 24];
    let (fixture, mut received) = fixture(&secret).await;
    let call = async |path: &str, sent: &Value| {
        let pending = retry_while_unavailable(|| {
            fixture
                .service("business_agents", Method::POST, path)
                .json(sent)
        });
        let response: Value = pending.await.json().await.expect("JSON");
        response
    };
    let step = body!({
        "name": "tell", "step_type": "notification",
        "parameters": {"target": "hooks", "message": "It is done."},
    });
    let definition = body!({"name": "Tell", "steps": [step]});
    let kept = call("/business-agents/workflows", &definition).await;
    let workflow = kept["workflow_id"].as_str().expect("a workflow");
    let path = format!("/business-agents/workflows/{workflow}/execute");
    call(&path, &body!({})).await;

    let (first, second) = (next(&mut received).await, next(&mut received).await);
    assert_eq!(first.checked(&secret)["message"], "It is done.");
    assert_eq!(second.checked(&secret)["message"], "It is done.");
    let name = first.header("webhook-id");
    assert!(name.starts_with("msg_"), "{name}");
    assert_eq!(second.header("webhook-id"), name);
}

/// Sends a request that needs entries, retrying on 503, and returns its response.
async fn call(
    fixture: &Fixture,
    service: &str,
    request: (Method, &str),
    sent: &Value,
) -> (u16, Value) {
    let (method, path) = request;
    let build = || {
        let build = fixture.service(service, method.clone(), path);
        if sent.is_null() {
            build
        } else {
            build.json(sent)
        }
    };
    let response = retry_while_unavailable(build).await;
    let status = response.status().as_u16();
    (status, response.json().await.expect("JSON"))
}

/// Returns a registration body for the receiver, with a path of its own.
async fn registration(fixture: &Fixture) -> Value {
    let (_, targets) = json(fixture.admin(Method::GET, "/v1/outbound")).await;
    let url = targets["targets"][0]["url"].as_str().expect("a URL");
    body!({"url": format!("{url}/mine"), "events": ["task.completed"], "secret": "webhook-secret"})
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_covers_all_services_of_its_listener_until_removed() {
    let (fixture, mut received) = fixture(&[7; 32]).await;
    let (gateway, path) = ("integration_system", "/api/v1/webhooks");
    let mut wanted = registration(&fixture).await;
    let url = wanted["url"].as_str().expect("a URL").to_owned();
    wanted["url"] = body!(format!("{url}?key=secret"));
    let (status, registered) = call(&fixture, gateway, (Method::POST, path), &wanted).await;
    assert_eq!(status, 201, "{registered}");
    let services = registered["services"].as_array().expect("services");
    assert!(services.contains(&body!("export_ia")), "{registered}");

    let content = body!({"title": "Hours", "sections": [{"content": "Never on Sundays."}]});
    let order = body!({"content": content, "format": "txt"});
    let export = (Method::POST, "/api/v1/export");
    let (_, queued) = call(&fixture, "export_ia", export, &order).await;
    let (first, second) = (next(&mut received).await, next(&mut received).await);
    let payload = first.checked(b"webhook-secret");
    assert_eq!(payload, second.checked(b"webhook-secret"), "again");
    assert_eq!(first.header("webhook-id"), second.header("webhook-id"));
    assert_eq!(payload["type"], "task.completed");
    assert_eq!(payload["data"]["task_id"], queued["task_id"]);

    let nothing = Value::Null;
    let (_, listed) = call(&fixture, gateway, (Method::GET, path), &nothing).await;
    assert_eq!(listed["webhooks"], body!([registered]));
    let (_, elsewhere) = call(&fixture, "export_ia", (Method::GET, path), &nothing).await;
    assert_eq!(elsewhere["webhooks"], body!([]), "not its own");
    let (_, seen) = json(fixture.admin(Method::GET, "/v1/webhooks")).await;
    assert!(!seen.to_string().contains("secret"), "{seen}");
    let services = seen["services"].as_array().expect("services");
    let export = services.iter().find(|it| it["service"] == "export_ia");
    let payload = body!([{
        "webhook_id": registered["webhook_id"], "url": url,
        "created_by": "address 127.0.0.1", "created_at": registered["created_at"],
    }]);
    assert_eq!(export.expect("its service")["registered"], payload);
    let id = registered["webhook_id"].as_str().expect("a name");
    let path = format!("{path}/{id}");
    for expected in [200, 404] {
        let (status, payload) = call(&fixture, gateway, (Method::DELETE, &path), &nothing).await;
        assert_eq!(status, expected, "{payload}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_remove_what_callers_have_registered() {
    let (fixture, _received) = fixture(&[7; 32]).await;
    let wanted = registration(&fixture).await;
    let (_, made) = call(&fixture, "bul", (Method::POST, "/webhooks"), &wanted).await;
    let id = made["webhook_id"].as_str().expect("a name");
    let path = format!("/v1/webhooks/{id}");
    for expected in [200, 404] {
        let removed = retry_while_unavailable(|| fixture.admin(Method::DELETE, &path)).await;
        assert_eq!(removed.status(), expected);
    }
    let listed = call(&fixture, "bul", (Method::GET, "/webhooks"), &Value::Null);
    assert_eq!(listed.await.1["webhooks"], body!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_ends_with_the_token_that_it_was_registered_with() {
    const ADMIN: &str = "admin-token-0123456789";
    const BUL: &str = "bul-token-0123456789";
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("tokens");
    std::fs::write(&file, format!("admin {ADMIN}\nbul {BUL}\n")).expect("written");
    let (fixture, mut received) = fixture_with(&[7; 32], Arc::default(), Some(file)).await;
    let admin = |method, path: &str| fixture.admin(method, path).bearer_auth(ADMIN);
    let bul = async |token: &str, path: &str, sent: &Value| {
        let build = || {
            fixture
                .service("bul", Method::POST, path)
                .bearer_auth(token)
        };
        let response = retry_while_unavailable(|| build().json(sent)).await;
        assert!(response.status().is_success(), "{}", response.status());
        response.json::<Value>().await.expect("JSON")
    };
    let partner = body!({"name": "guest", "scopes": ["bul:write"]});
    let (_, partner) = json(admin(Method::POST, "/v1/tokens").json(&partner)).await;
    let (_, targets) = json(admin(Method::GET, "/v1/outbound")).await;
    let url = targets["targets"][0]["url"].as_str().expect("a URL");
    let wanted = body!({
        "url": format!("{url}/guest"), "events": ["task.completed"], "secret": "webhook-secret",
    });
    let token = partner["token"].as_str().expect("a token");
    let made = bul(token, "/webhooks", &wanted).await;
    let (status, _) = json(admin(Method::DELETE, "/v1/tokens/guest")).await;
    assert_eq!(status, 200);

    bul(BUL, "/query", &body!({"query": "A plan", "max_length": 4})).await;
    let failed = async {
        loop {
            let (_, seen) = json(admin(Method::GET, "/v1/webhooks")).await;
            let deliveries = seen["services"][0]["deliveries"].as_array();
            let mut deliveries = deliveries.into_iter().flatten();
            let theirs = deliveries.find(|it| it["webhook_id"] == made["webhook_id"]);
            if let Some(theirs) = theirs.filter(|it| it["status"] == "failed") {
                return theirs["last_error"].to_string();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let failed = tokio::time::timeout(TIMEOUT, failed).await.expect("failed");
    assert!(failed.contains("the token is unknown"), "{failed}");
    while let Ok(message) = received.try_recv() {
        assert!(!message.path.ends_with("/guest"), "{}", message.path);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_caller_webhooks_do_not_delay_the_operators_webhook() {
    let given_up = Arc::new(AtomicUsize::new(0));
    let (fixture, mut received) = fixture_with(&[7; 32], Arc::clone(&given_up), None).await;
    let mut wanted = registration(&fixture).await;
    let url = wanted["url"]
        .as_str()
        .expect("a URL")
        .replace("/mine", STUCK);
    wanted["url"] = body!(url);
    // As many as the deliveries that a service may run at once on a node.
    for _ in 0..4 {
        let request = (Method::POST, "/api/v1/webhooks");
        let (status, registered) = call(&fixture, "bul", request, &wanted).await;
        assert_eq!(status, 201, "{registered}");
    }
    let order = async |query: &str| {
        let order = body!({"query": query, "max_length": 4});
        let (_, queued) = call(&fixture, "bul", (Method::POST, "/query"), &order).await;
        queued["task_id"].clone()
    };
    order("The first document").await;
    let mut stuck = 0;
    while stuck < 4 {
        stuck += u32::from(next(&mut received).await.path.ends_with(STUCK));
    }
    let second = order("The second document").await;
    loop {
        let message = next(&mut received).await;
        if !message.path.ends_with(STUCK) && message.header("webhook-id") == second {
            break;
        }
    }
    assert_eq!(given_up.load(Ordering::SeqCst), 0, "nobody had to give way");
}

#[tokio::test(flavor = "multi_thread")]
async fn detector_batches_are_notified_and_then_readable() {
    let (fixture, mut received) = fixture(&[7; 32]).await;
    let (detector, wanted) = ("content_redundancy", registration(&fixture).await);
    let (status, _) = call(&fixture, detector, (Method::POST, "/webhooks"), &wanted).await;
    assert_eq!(status, 201);
    let input = body!({"content": "a text that is long enough"});
    let jobs = body!({"jobs": [{"operation": "analyze", "input": input}]});
    let (_, batch) = call(&fixture, detector, (Method::POST, "/batch/process"), &jobs).await;
    let payload = next(&mut received).await.checked(b"webhook-secret");
    assert_eq!(payload["data"]["kind"], "batch");
    assert_eq!(payload["data"]["task_id"], batch["data"]["batch_id"]);
    let id = payload["data"]["task_id"].as_str().expect("an id");
    let version = id.as_bytes().get(14);
    assert_eq!(version, Some(&b'7'), "names are in the order of time: {id}");
    let path = format!("/batch/{id}");
    let (status, found) = call(&fixture, detector, (Method::GET, &path), &Value::Null).await;
    assert_eq!((status, &found), (200, &batch));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_urls_of_servers_that_callers_may_name_are_registered() {
    let (fixture, _received) = fixture(&[7; 32]).await;
    let good = registration(&fixture).await;
    let rows = [
        (
            "url",
            body!("https://example.com/"),
            "target_not_configured",
        ),
        (
            "url",
            body!("http://169.254.169.254/"),
            "target_not_configured",
        ),
        ("secret", body!("short"), "field_invalid"),
        ("events", body!([]), "field_invalid"),
        ("events", body!(["task.eaten"]), "field_invalid"),
    ];
    for (field, value, code) in rows {
        let mut wrong = good.clone();
        wrong[field] = value;
        let request = (Method::POST, "/api/v1/webhooks");
        let (status, refused) = call(&fixture, "bul", request, &wrong).await;
        assert_eq!((status, &refused["code"]), (400, &body!(code)), "{refused}");
    }
}
