//! Tests of creating, using and revoking tokens at run time.

use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json as body};
use ultrakv_config::Settings;

use crate::fixture::{
    Fixture, failure, json, limit_failed_attempts, retry_while_unavailable, send, settings,
    settings_with_services,
};

pub(crate) const ADMIN: &str = "admin-token-0123456789";

/// Starts a node whose token file has only the admin token.
pub(crate) async fn locked() -> Fixture {
    locked_with(settings()).await
}

async fn locked_with(mut settings: Settings) -> Fixture {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("tokens");
    std::fs::write(&file, format!("admin {ADMIN}\n")).expect("written");
    settings.auth.token_file = Some(file);
    Fixture::open(settings).await
}

pub(crate) fn create(fixture: &Fixture, sent: &Value) -> RequestBuilder {
    let request = fixture.admin(Method::POST, "/v1/tokens");
    request.bearer_auth(ADMIN).json(sent)
}

#[tokio::test]
async fn token_is_shown_once_and_valid_until_revoked() {
    let fixture = locked().await;
    let sent = body!({"name": "ci", "scopes": ["left:write", "right:read"]});
    let (status, made) = json(create(&fixture, &sent)).await;
    assert_eq!(status, 201, "{made}");
    assert_eq!(made["enforced"], true);
    let token = made["token"].as_str().expect("the token");
    assert!(token.starts_with("ukv_") && token.len() > 40, "{token}");

    let entry = |method: Method, service: &str| {
        let request = fixture.http(method, "/v1/kv/entries/a").bearer_auth(token);
        request.header("x-ultrakv-service", service).body("value")
    };
    assert!(send(entry(Method::PUT, "left")).await.status().is_success());
    assert_eq!(send(entry(Method::GET, "left")).await.status(), 200);
    let read_only = failure(entry(Method::PUT, "right")).await;
    assert_eq!(read_only, (403, "read_only".to_owned()));
    let another = failure(entry(Method::GET, "default")).await;
    assert_eq!(another, (403, "service_mismatch".to_owned()));

    let again = failure(create(&fixture, &sent)).await;
    assert_eq!(again, (409, "token_exists".to_owned()));
    let list = || fixture.admin(Method::GET, "/v1/tokens").bearer_auth(ADMIN);
    let listed = send(list()).await.text().await.expect("a list");
    assert!(
        listed.contains("\"ci\"") && !listed.contains(token),
        "{listed}"
    );

    let revoke = fixture.admin(Method::DELETE, "/v1/tokens/ci");
    let (status, revoked) = json(revoke.bearer_auth(ADMIN)).await;
    assert_eq!((status, &revoked["id"]), (200, &made["id"]));
    let refused = failure(entry(Method::GET, "left")).await;
    assert_eq!(refused, (401, "token_unknown".to_owned()));
    assert_eq!(json(list()).await.1, body!({"tokens": []}));
    let twice = fixture.admin(Method::DELETE, "/v1/tokens/ci");
    let twice = failure(twice.bearer_auth(ADMIN)).await;
    assert_eq!(twice, (404, "no_such_token".to_owned()));
}

#[tokio::test]
async fn admin_read_token_changes_nothing() {
    let fixture = locked().await;
    let sent = body!({"name": "prometheus", "scopes": ["admin:read"]});
    let (_, made) = json(create(&fixture, &sent)).await;
    let token = made["token"].as_str().expect("the token");
    let metrics = fixture.admin(Method::GET, "/metrics").bearer_auth(token);
    assert_eq!(send(metrics).await.status(), 200);
    let another = fixture.admin(Method::POST, "/v1/tokens").bearer_auth(token);
    let refused = failure(another.json(&sent)).await;
    assert_eq!(refused, (403, "read_only".to_owned()));
}

#[tokio::test]
async fn invalid_token_request_is_refused_with_its_field() {
    let fixture = locked().await;
    for (sent, code, param) in [
        (
            body!({"name": "", "scopes": ["left:read"]}),
            "token_name",
            "name",
        ),
        (
            body!({"name": "file:1", "scopes": ["left:read"]}),
            "token_name",
            "name",
        ),
        (body!({"name": "a", "scopes": []}), "scope_count", "scopes"),
        (
            body!({"name": "a", "scopes": ["left"]}),
            "scope_invalid",
            "scopes",
        ),
        (
            body!({"name": "a", "scopes": ["gamma:read"]}),
            "service_unknown",
            "scopes",
        ),
        (
            body!({"name": "a", "scopes": ["left:read"], "expires_in_seconds": 0}),
            "field_invalid",
            "expires_in_seconds",
        ),
    ] {
        let (status, problem) = json(create(&fixture, &sent)).await;
        assert_eq!(status, 400, "{sent}");
        assert_eq!(
            (&problem["code"], &problem["param"]),
            (&code.into(), &param.into()),
            "{sent}"
        );
    }
}

#[tokio::test]
async fn token_guessing_is_throttled_and_verified_tokens_keep_working() {
    let mut settings = settings();
    limit_failed_attempts(&mut settings, 3);
    let fixture = locked_with(settings).await;
    let sent = body!({"name": "ci", "scopes": ["default:read"]});
    let (_, made) = json(create(&fixture, &sent)).await;
    let unused = made["token"].as_str().expect("the token");

    let models = |token: &str| fixture.http(Method::GET, "/v1/models").bearer_auth(token);
    let list = |token: &str| fixture.admin(Method::GET, "/v1/tokens").bearer_auth(token);
    for guess in 0..3 {
        let response = send(models(&format!("a-wrong-token-{guess}"))).await;
        assert_eq!(response.status(), 401, "{guess}");
    }
    let response = send(models("a-wrong-token-3")).await;
    assert_eq!(response.status(), 429);
    let wait = response.headers()["retry-after"].to_str().expect("text");
    let wait: u32 = wait.parse().expect("seconds");
    assert!((1..=86_400 / 3).contains(&wait), "{wait}");
    let held_back = (429, "proofs_held_back".to_owned());
    assert_eq!(failure(list("a-wrong-token-4")).await, held_back);
    assert_eq!(failure(list(unused)).await, held_back, "as good as a guess");

    assert_eq!(send(list(ADMIN)).await.status(), 200);
    assert_eq!(
        send(fixture.http(Method::GET, "/health")).await.status(),
        200
    );
}

#[tokio::test]
async fn token_rate_applies_across_services_and_listeners() {
    let fixture = locked().await;
    let scopes = ["left:read", "right:read", "admin:read", "rate:3/day"];
    let sent = body!({"name": "seldom", "scopes": scopes});
    let (status, made) = json(create(&fixture, &sent)).await;
    assert_eq!(status, 201, "{made}");
    assert!(made["scopes"].to_string().contains("rate:3/1day"), "{made}");
    let token = made["token"].as_str().expect("the token");
    let models = |service: &str| {
        let request = fixture.http(Method::GET, "/v1/models").bearer_auth(token);
        send(request.header("x-ultrakv-service", service))
    };
    let version = || send(fixture.admin(Method::GET, "/version").bearer_auth(token));
    for (response, left) in [
        (models("left").await, "2"),
        (models("right").await, "1"),
        (version().await, "0"),
    ] {
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["ratelimit-remaining"], left);
        assert_eq!(response.headers()["ratelimit-policy"], "3;w=86400");
    }
    assert_eq!(models("left").await.status(), 429);
    assert_eq!(version().await.status(), 429);
    let list = fixture.admin(Method::GET, "/v1/tokens").bearer_auth(ADMIN);
    assert_eq!(send(list).await.status(), 200, "another token");
    let wrong = body!({"name": "a", "scopes": ["left:read", "rate:0/day"]});
    let refused = failure(create(&fixture, &wrong)).await;
    assert_eq!(refused, (400, "scope_invalid".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn token_can_have_token_and_byte_quotas() {
    let fixture = locked().await;
    let token = async |name: &str, quota: &str| {
        let sent = body!({"name": name, "scopes": ["left:write", quota]});
        let (status, made) = json(create(&fixture, &sent)).await;
        assert_eq!(status, 201, "{made}");
        made["token"].as_str().expect("the token").to_owned()
    };
    let frugal = token("frugal", "rate:9tokens/day").await;
    let call = |text: &str| {
        let request = fixture.http(Method::POST, "/api/v1/kv-cache/process");
        let text = body!({"text": text, "max_length": 4, "temperature": 0});
        request.bearer_auth(&frugal).json(&text)
    };
    let (status, first) = json(call("the first of all")).await;
    assert_eq!(status, 200, "{first}");
    // Computed tokens are charged after the response.
    let mut refused = None;
    for number in 0..100 {
        let response = send(call(&format!("number {number}"))).await;
        if response.status() != 200 {
            refused = Some(response);
            break;
        }
    }
    let refused = refused.expect("the quota is used up");
    assert_eq!(refused.status(), 429);
    let after = refused.headers()["retry-after"].to_str().expect("text");
    assert!(after.parse::<u32>().expect("seconds") > 3_600, "{after}");
    let problem: Value = refused.json().await.expect("a problem");
    assert_eq!(problem["code"], "quota_used_up", "{problem}");

    let narrow = token("narrow", "rate:2KiB/day").await;
    let put = |name: usize| {
        let request = fixture.http(Method::PUT, &format!("/v1/kv/entries/{name}"));
        request.bearer_auth(&narrow).body("x".repeat(1_500))
    };
    assert!(send(put(0)).await.status().is_success());
    let mut last = (0, String::new());
    for name in 1..100 {
        let response = send(put(name)).await;
        if response.status() == 429 {
            let problem: Value = response.json().await.expect("a problem");
            last = (429, problem["code"].to_string());
            break;
        }
    }
    assert_eq!(last, (429, "\"quota_used_up\"".to_owned()));
    let list = fixture.admin(Method::GET, "/v1/tokens").bearer_auth(ADMIN);
    let listed = send(list).await.text().await.expect("a list");
    assert!(listed.contains("rate:9tokens/1day") && listed.contains("rate:2KiB/1day"));
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_without_quota_do_not_block_others() {
    let fixture = locked_with(settings_with_services(None)).await;
    let token = async |name: &str, scopes: &[&str]| {
        let (_, made) = json(create(&fixture, &body!({"name": name, "scopes": scopes}))).await;
        made["token"].as_str().expect("the token").to_owned()
    };
    let poor = token("poor", &["bul:write", "rate:1tokens/day"]).await;
    let rich = token("rich", &["bul:write"]).await;
    let order = async |token: &str, query: &str| {
        let wanted = body!({"query": query, "max_length": 4});
        let call = retry_while_unavailable(|| {
            let request = fixture.service("bul", Method::POST, "/query");
            request.bearer_auth(token).json(&wanted)
        });
        let queued: Value = call.await.json().await.expect("JSON");
        queued["task_id"].as_str().expect("a task").to_owned()
    };
    // Waits for a document's task to end. Tasks without quota must not occupy all running slots until then.
    let ended = async |id: &str| {
        let path = format!("/task/{id}/status");
        let end = async {
            loop {
                let call = || {
                    let request = fixture.service("bul", Method::GET, &path);
                    request.bearer_auth(&rich)
                };
                let response = retry_while_unavailable(call).await;
                let task: Value = response.json().await.expect("JSON");
                if ["completed", "failed"].contains(&task["status"].as_str().unwrap_or_default()) {
                    return task;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let end = tokio::time::timeout(Duration::from_secs(120), end).await;
        end.expect("it ends")
    };
    let first = ended(&order(&poor, "The first, which is computed").await).await;
    assert_eq!(first["status"], "completed", "{first}");
    let mut last = String::new();
    for number in 0..8 {
        last = order(&poor, &format!("Number {number}, which nobody pays for")).await;
    }
    let other = ended(&order(&rich, "Something that is paid for").await).await;
    assert_eq!(other["status"], "completed", "{other}");
    let last = ended(&last).await;
    assert_eq!(last["error"]["code"], "quota_used_up", "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_grants_no_access_to_the_target_service() {
    let fixture = locked_with(settings_with_services(None)).await;
    let token = async |name: &str, scopes: &[&str]| {
        let (_, made) = json(create(&fixture, &body!({"name": name, "scopes": scopes}))).await;
        made["token"].as_str().expect("the token").to_owned()
    };
    let narrow = token("narrow", &["integration_system:write"]).await;
    let reader = token("reader", &["integration_system:write", "bul:read"]).await;
    let call = |token: &str, method: Method, path: &str| {
        let request = fixture.service("integration_system", method, path);
        request.bearer_auth(token)
    };
    let pass = async |token: &str, method: &str, endpoint: &str| {
        let wanted = body!({"target_system": "bul", "endpoint": endpoint, "method": method});
        let request = call(token, Method::POST, "/api/v1/gateway/route").json(&wanted);
        let (status, response) = json(request).await;
        assert_eq!(status, 200, "{response}");
        let code = response["response"]["code"].as_str().unwrap_or_default();
        (response["status_code"].as_u64(), code.to_owned())
    };
    let refused = |code: &str| (Some(403), code.to_owned());
    assert_eq!(
        pass(&narrow, "GET", "/tasks").await,
        refused("service_mismatch")
    );
    assert_eq!(
        pass(&reader, "POST", "/processor/stop").await,
        refused("read_only")
    );

    let mounted = "/api/v1/bul/tasks";
    let mismatch = failure(call(&narrow, Method::GET, mounted)).await;
    assert_eq!(mismatch, (403, "service_mismatch".to_owned()));
    let tasks = retry_while_unavailable(|| call(&reader, Method::GET, mounted)).await;
    assert_eq!(tasks.status(), 200);

    for (token, seen) in [(&narrow, 0), (&reader, 2)] {
        let (_, passed) = json(call(token, Method::GET, "/api/v1/gateway/requests")).await;
        assert_eq!(passed.as_array().map(Vec::len), Some(seen), "{passed}");
    }
}
