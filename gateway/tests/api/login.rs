//! Tests of password login and of the tokens that it issues.

use std::fs;
use std::path::Path;

use reqwest::Method;
use serde_json::{Value, json as body};
use ultrakv_gateway::auth::users;

use crate::fixture::{
    Fixture, failure, json, retry_while_unavailable, send, settings, settings_with_services,
};

const PASSWORD: &str = "a long enough one";

async fn fixture(folder: &Path, scope: &str) -> Fixture {
    let file = folder.join("users");
    let line = users::line("ana", &[scope.to_owned()], PASSWORD).expect("a line");
    fs::write(&file, line).expect("written");
    let mut settings = settings();
    settings.auth.user_file = Some(file);
    Fixture::open(settings).await
}

fn sign_in(fixture: &Fixture, name: &str, password: &str) -> reqwest::RequestBuilder {
    let sent = body!({"username": name, "password": password});
    fixture.http(Method::POST, "/api/v1/auth/login").json(&sent)
}

#[tokio::test]
async fn correct_password_gets_a_token_for_an_hour() {
    let folder = tempfile::tempdir().expect("a folder");
    let fixture = fixture(folder.path(), "left:read").await;
    let entry = fixture.http(Method::GET, "/v1/kv/entries/a");
    assert_eq!(failure(entry).await, (401, "token_missing".to_owned()));
    for (name, password) in [("ana", "a long enough two"), ("eva", PASSWORD)] {
        let refused = failure(sign_in(&fixture, name, password)).await;
        assert_eq!(refused, (401, "login_wrong".to_owned()), "{name}");
    }
    let response = send(sign_in(&fixture, "ana", PASSWORD)).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["cache-control"], "no-store");
    let response: Value = response.json().await.expect("JSON");
    assert_eq!(response["token_type"], "bearer");
    assert_eq!(response["expires_in"], 3600);
    let token = response["access_token"].as_str().expect("a token");
    let entry = |method: Method| {
        let request = fixture.http(method, "/v1/kv/entries/a").body("value");
        request.bearer_auth(token)
    };
    let (status, problem) = json(entry(Method::GET)).await;
    assert_eq!(
        (status, &problem["code"]),
        (404, &"entry_missing".into()),
        "{problem}"
    );
    assert_eq!(
        failure(entry(Method::PUT)).await,
        (403, "read_only".to_owned())
    );
}

#[tokio::test]
async fn login_fails_without_a_user_file() {
    let fixture = Fixture::open(settings()).await;
    let refused = failure(sign_in(&fixture, "ana", PASSWORD)).await;
    assert_eq!(refused, (404, "login_off".to_owned()));
}

#[tokio::test]
async fn login_at_a_service_listener_reads_only_services_in_its_scopes() {
    let folder = tempfile::tempdir().expect("a folder");
    let (file, gateway_service) = (folder.path().join("users"), "integration_system");
    let scopes = [gateway_service, "gamma_app"].map(|service| format!("{service}:write"));
    let lines = [("ana", &scopes[..]), ("eva", &scopes[..1])]
        .map(|(name, scopes)| users::line(name, scopes, PASSWORD).expect("a line"));
    fs::write(&file, lines.join("\n")).expect("written");
    let mut settings = settings_with_services(None);
    settings.auth.user_file = Some(file);
    let fixture = Fixture::open(settings).await;
    let token = async |name: &str| {
        let login = fixture.service(gateway_service, Method::POST, "/api/v1/auth/login");
        let (_, response) =
            json(login.json(&body!({"username": name, "password": PASSWORD}))).await;
        response["access_token"]
            .as_str()
            .expect("a token")
            .to_owned()
    };
    let (ana, eva) = (token("ana").await, token("eva").await);
    let wanted = body!({"source_system": "bul", "target_system": "gamma_app", "operation": "content_types", "data": {}});
    let route = || {
        fixture.service(
            gateway_service,
            Method::POST,
            "/api/v1/gateway/systems/route",
        )
    };
    let done = retry_while_unavailable(|| route().bearer_auth(&ana).json(&wanted)).await;
    let done: Value = done.json().await.expect("JSON");
    let path = format!(
        "/api/v1/gateway/requests/{}",
        done["request_id"].as_str().expect("an id")
    );
    for (token, status) in [(&ana, 200), (&eva, 403)] {
        let read = || {
            fixture
                .service(gateway_service, Method::GET, &path)
                .bearer_auth(token)
        };
        assert_eq!(retry_while_unavailable(read).await.status(), status);
    }
}
