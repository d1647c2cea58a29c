//! Tests of outbound calls against servers on loopback: requests, retries, refusals and the circuit breaker.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use ultrakv_config::TargetSettings;

use super::address::AllowedNetworks;
use super::*;

/// A test timeout that even a busy machine does not reach.
const WITHIN: std::time::Duration = std::time::Duration::from_secs(30);

/// A test server that responds by path and counts requests.
#[derive(Clone, Default)]
struct Server {
    requests: Arc<AtomicUsize>,
    /// The number of requests to `/flaky` that still fail.
    failures_left: Arc<AtomicUsize>,
}

async fn respond(State(server): State<Server>, request: Request) -> Response {
    server.requests.fetch_add(1, Ordering::SeqCst);
    let shown = |name| {
        let value = request.headers().get(name);
        value.map_or(String::new(), |value| value.to_str().unwrap().to_owned())
    };
    match request.uri().path() {
        "/base/flaky" => {
            let failures_left = &server.failures_left;
            let fails = failures_left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            });
            match fails {
                Ok(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
                Err(_) => "back".into_response(),
            }
        }
        "/base/fault" => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        "/base/elsewhere" => {
            let elsewhere = [(header::LOCATION, "/base/secret")];
            (StatusCode::FOUND, elsewhere).into_response()
        }
        "/base/long" => vec![b'a'; 4_096].into_response(),
        path => format!("{path}|{}", shown(header::AUTHORIZATION)).into_response(),
    }
}

async fn serve(server: Server) -> Url {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new().fallback(respond).with_state(server);
    tokio::spawn(async move { axum::serve(listener, router).await });
    format!("http://{address}/base/").parse().unwrap()
}

fn settings(url: &Url) -> TargetSettings {
    TargetSettings {
        url: Some(url.clone()),
        ..TargetSettings::default()
    }
}

fn target(settings: &TargetSettings, clock: &Clock) -> Target {
    Target::new("peer", settings, clock.clone(), Entropy::seeded(1)).unwrap()
}

fn get(path: &str, clock: &Clock) -> Call {
    Call::new(Method::GET, path, clock.deadline(WITHIN))
}

async fn text(reply: Result<Reply, OutboundError>) -> String {
    let whole = reply.expect("a reply").whole().await.expect("a body");
    String::from_utf8(whole.to_vec()).unwrap()
}

#[tokio::test]
async fn a_call_goes_below_its_target_and_shows_its_token() {
    let url = serve(Server::default()).await;
    let clock = Clock::machine();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    std::fs::write(&file, "secret-1\n").unwrap();
    let with_token = TargetSettings {
        token_file: Some(file.clone()),
        ..settings(&url)
    };
    let target = target(&with_token, &clock);
    let callers = "Bearer a-caller".parse().unwrap();
    let call = get("/a/b?c=d", &clock).header(header::AUTHORIZATION, callers);
    let body = text(target.call(&call).await).await;
    assert_eq!(body, "/base/a/b|Bearer secret-1");
    for outside in [
        "/../x",
        "..",
        "/%2e%2e/x",
        "/a/../../x",
        "/a%2f..%2F../x",
        "/a%5C%2e%2e",
        "/..;/x",
        "/a/..%3Bv=1/x",
    ] {
        let refused = target.call(&get(outside, &clock)).await.expect_err(outside);
        assert_eq!(refused.code(), "target_path", "{outside}");
    }
    assert!(!format!("{target:?}").contains("secret-1"));

    std::fs::write(&file, "two words").unwrap();
    let wrong = Target::new("peer", &with_token, clock, Entropy::seeded(1));
    assert_matches!(wrong, Err(TargetError::Token { .. }));
}

#[tokio::test]
async fn redirect_is_returned_and_not_followed() {
    let server = Server::default();
    let url = serve(server.clone()).await;
    let clock = Clock::machine();
    let reply = target(&settings(&url), &clock);
    let reply = reply.call(&get("/elsewhere", &clock)).await.unwrap();
    assert_eq!(reply.status, StatusCode::FOUND);
    assert_eq!(server.requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn name_that_resolves_to_loopback_is_refused_unless_listed() {
    let server = Server::default();
    let mut url = serve(server.clone()).await;
    url.set_host(Some("localhost")).unwrap();
    let clock = Clock::machine();
    // Simulates a public name that resolves to 127.0.0.1.
    let reach = AllowedNetworks::new(&"http://rebinding.example".parse().unwrap(), &[]);
    let elsewhere = Target::with_networks(
        "peer",
        url.clone(),
        reach,
        &settings(&url),
        clock.clone(),
        Entropy::seeded(1),
    )
    .unwrap();
    let refused = elsewhere
        .call(&get("/", &clock))
        .await
        .expect_err("refused");
    assert_eq!(refused.code(), "target_forbidden");
    assert_eq!(server.requests.load(Ordering::SeqCst), 0);
    let listed = target(&settings(&url), &clock);
    assert_eq!(text(listed.call(&get("/", &clock)).await).await, "/base/|");
}

#[tokio::test]
async fn only_harmless_calls_are_sent_again() {
    let server = Server::default();
    let url = serve(server.clone()).await;
    let clock = Clock::machine();
    let target = target(&settings(&url), &clock);
    let status = async |call: Call, failures_left| {
        server.requests.store(0, Ordering::SeqCst);
        server.failures_left.store(failures_left, Ordering::SeqCst);
        let status = target.call(&call).await.unwrap().status;
        (status.as_u16(), server.requests.load(Ordering::SeqCst))
    };
    let post = || Call::new(Method::POST, "/flaky", clock.deadline(WITHIN)).body("x");
    assert_eq!(status(get("/flaky", &clock), 2).await, (200, 3));
    assert_eq!(status(post(), 1).await, (503, 1));
    assert_eq!(status(post().repeatable(true), 1).await, (200, 2));
    assert_eq!(status(get("/flaky", &clock), 3).await, (503, 3));
    assert_eq!(target.report().repeats, 5);
}

#[tokio::test]
async fn failing_target_is_refused_until_it_recovers() {
    let server = Server::default();
    let url = serve(server.clone()).await;
    let clock = Clock::manual();
    let target = target(&settings(&url), &clock);
    while target.is_available() {
        let reply = target.call(&get("/fault", &clock)).await.unwrap();
        assert_eq!(reply.status, StatusCode::INTERNAL_SERVER_ERROR);
    }
    let requests = server.requests.load(Ordering::SeqCst);
    let refused = target.call(&get("/fine", &clock)).await.expect_err("open");
    assert_eq!(refused.code(), "target_left_alone");
    assert_eq!(server.requests.load(Ordering::SeqCst), requests);
    let report = target.report();
    assert_eq!((report.circuit, report.refused), (Circuit::Open, 1));
    assert_eq!(report.last_error, Some("target_fault"));

    clock.advance(std::time::Duration::from_millis(report.pause_ms));
    assert_eq!(
        text(target.call(&get("/fine", &clock)).await).await,
        "/base/fine|"
    );
    assert_eq!(target.report().circuit, Circuit::Closed);
}

#[tokio::test]
async fn failing_path_does_not_open_the_targets_circuit() {
    let url = serve(Server::default()).await;
    let clock = Clock::manual();
    let target = target(&settings(&url), &clock);
    let theirs = target.apart("theirs");
    while theirs.is_available() {
        let reply = theirs.call(&get("/fault", &clock)).await.unwrap();
        assert_eq!(reply.status, StatusCode::INTERNAL_SERVER_ERROR);
    }
    assert!(!target.apart("theirs").is_available(), "it is remembered");
    assert!(target.apart("another's").is_available());
    assert_eq!(target.report().circuit, Circuit::Closed);
    let own = target.call(&get("/fine", &clock)).await;
    assert_eq!(text(own).await, "/base/fine|");
    assert!(!theirs.is_available(), "nor does the rest open it");
}

#[tokio::test]
async fn responses_are_bounded_in_length_and_time() {
    let url = serve(Server::default()).await;
    let clock = Clock::machine();
    let short = TargetSettings {
        answer_bytes_max: 1_000,
        ..settings(&url)
    };
    let reply = target(&short, &clock).call(&get("/long", &clock)).await;
    let refused = reply.unwrap().whole().await.expect_err("too long");
    assert_eq!(refused.code(), "target_answer_too_long");

    // Accepts connections and never responds.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("http://{}", listener.local_addr().unwrap());
    let silent = target(&settings(&silent.parse().unwrap()), &clock);
    let soon = clock.deadline(std::time::Duration::from_millis(100));
    let refused = silent.call(&Call::new(Method::GET, "/", soon)).await;
    assert_eq!(refused.expect_err("silence").code(), "target_silent");
}

#[tokio::test]
async fn short_deadlines_do_not_open_the_circuit() {
    // Accepts connections and never responds.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let clock = Clock::machine();
    let target = target(&settings(&url.parse().unwrap()), &clock);
    for _ in 0..10 {
        let soon = clock.deadline(std::time::Duration::from_millis(5));
        let silence = target.call_once(&Call::new(Method::GET, "/", soon)).await;
        assert_eq!(silence.expect_err("silence").code(), "target_silent");
    }
    assert!(target.is_available());
    assert_eq!(target.report().failures, 0);
}

#[tokio::test]
async fn a_relayed_call_that_meets_a_closing_connection_is_sent_again() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (closing, mut closed) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let _read = socket.read(&mut [0; 1_024]).await;
            let _sent = socket.write_all(b"HTTP/1.1 204 None\r\n\r\n").await;
            if let Ok(1..) = socket.read(&mut [0; 1_024]).await {
                closing.send(()).await.unwrap();
            }
        }
    });
    let clock = Clock::machine();
    let target = target(&settings(&url.parse().unwrap()), &clock);
    // On a busy machine, one attempt may be too late to count.
    let is_served = async {
        loop {
            let reply = target.call_once(&get("/", &clock).relayed()).await;
            let is_closed = closed.try_recv().is_ok();
            if let Ok(reply) = reply
                && reply.whole().await.is_ok()
                && is_closed
            {
                return;
            }
        }
    };
    tokio::time::timeout(WITHIN, is_served).await.unwrap();
}

/// A server that closes each connection at its second request, as if that had come at the end of the idle time.
async fn serve_one_request_a_connection() -> Url {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut request = [0; 1_024];
                let _ = stream.read(&mut request).await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
                let _ = stream.write_all(response).await;
                let _ = stream.read(&mut request).await;
            });
        }
    });
    url.parse().unwrap()
}

#[tokio::test]
async fn one_closed_connection_is_no_failure_of_a_peek() {
    let url = serve_one_request_a_connection().await;
    let target = target(&settings(&url), &Clock::machine());
    for _ in 0..3 {
        assert_eq!(target.peek("/v1/models").await.as_deref(), Some(&b"ok"[..]));
    }
}

#[tokio::test]
async fn a_call_that_cannot_be_repeated_takes_no_connection_that_is_kept_for_long() {
    let url = serve_one_request_a_connection().await;
    let clock = Clock::machine();
    let target = target(&settings(&url), &clock);
    for call in [get("/", &clock), get("/", &clock).repeatable(false)] {
        assert_eq!(text(target.call_once(&call).await).await, "ok");
    }
    assert_eq!(target.report().failures, 0);
}

#[tokio::test]
async fn truncated_response_is_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut head = [0; 1_024];
        let _read = socket.read(&mut head).await.unwrap();
        let half = b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhalf";
        socket.write_all(half).await.unwrap();
    });
    let clock = Clock::machine();
    let target = target(&settings(&url.parse().unwrap()), &clock);
    let reply = target.call(&get("/", &clock)).await.expect("a head");
    let broken = reply.whole().await.expect_err("broken off");
    assert_eq!(broken.code(), "target_broke_off");
    assert_eq!(target.report().failures, 1);
}

#[tokio::test]
async fn no_more_calls_are_in_progress_than_may_be() {
    let url = serve(Server::default()).await;
    let clock = Clock::machine();
    let one = TargetSettings {
        calls_max: 1,
        ..settings(&url)
    };
    let target = target(&one, &clock);
    let held = target.call(&get("/a", &clock)).await.expect("a reply");
    assert_eq!(target.in_progress(), 1);
    let refused = target.call(&get("/b", &clock)).await.expect_err("busy");
    assert_eq!(refused.code(), "target_busy");
    drop(held);
    assert_eq!(
        text(target.call(&get("/b", &clock)).await).await,
        "/base/b|"
    );
}

#[test]
fn caller_url_maps_to_the_target_that_contains_it() {
    let mut outbound = OutboundSettings::default();
    for (name, url, system) in [
        ("hooks", "http://hooks.example.com/in", true),
        ("deep", "http://hooks.example.com/in/deep/", true),
        ("own", "http://hooks.example.com/in/own", false),
    ] {
        let target = TargetSettings {
            system,
            ..settings(&url.parse().unwrap())
        };
        outbound.targets.insert(name.to_owned(), target);
    }
    let outbound = Outbound::new(&outbound, &Clock::machine(), &Entropy::seeded(1)).unwrap();
    let located = |url: &str| {
        let found = outbound.locate(url).ok();
        found.map(|(target, relative)| (target.name().to_owned(), relative))
    };
    let relative = |name: &str, path: &str| Some((name.to_owned(), path.to_owned()));
    assert_eq!(
        located("http://hooks.example.com/in/a?b=c"),
        relative("hooks", "/a?b=c")
    );
    assert_eq!(
        located("http://hooks.example.com:80/in/deep/a"),
        relative("deep", "/a")
    );
    assert_eq!(
        located("http://hooks.example.com/%69n/d%65ep/%c3%b1%2fa%"),
        relative("deep", "/%C3%B1%2Fa%")
    );
    for foreign in [
        "https://hooks.example.com/in/a",
        "http://hooks.example.com/inner",
        "http://hooks.example.com/in/../out",
        "http://hooks.example.com/in/own/a",
        "http://hooks.example.com/in/%6fwn/a",
        "http://hooks.example.com/in/o%77%6E",
        "http://user@hooks.example.com/in/a",
        "http://hooks.example.com.evil.example/in/a",
        "http://hooks.example.com:8443/in/a",
        "file:///etc/passwd",
        "no url",
    ] {
        assert_eq!(located(foreign), None, "{foreign}");
    }
}

#[test]
fn headers_of_a_call_add_up() {
    let headers = HeaderMap::from_iter([(header::ACCEPT, "text/plain".parse().unwrap())]);
    let call = get("/", &Clock::machine()).json(&1).headers(headers);
    assert_eq!(call.headers.len(), 2);
}
