//! Tests of key fetching against a JWKS server on loopback that rotates its keys, fails, stops and restarts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};
use parking_lot::Mutex;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use ultrakv_actors::clock::Clock;

use super::super::source::PAUSE;
use super::super::*;

/// A test timeout that even a busy machine does not reach.
const WITHIN: Duration = Duration::from_secs(60);

/// One of an issuer's keys.
struct Signing {
    id: &'static str,
    key: KeyPair,
}

/// The state of the issuer's server.
#[derive(Default)]
struct IssuerState {
    /// The published keys; `None` makes the server fail.
    keys: Mutex<Option<Value>>,
    fetches: AtomicUsize,
}

/// A running JWKS server.
struct Issuer {
    address: SocketAddr,
    state: Arc<IssuerState>,
    server: JoinHandle<()>,
}

impl Signing {
    fn new(id: &'static str) -> Self {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        Self { id, key }
    }

    /// The public key as a JWK. The raw key is an uncompressed point: a tag byte, then both coordinates.
    fn published(&self) -> Value {
        let point = self.key.public_key_raw();
        let coordinate = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
        json!({
            "kty": "EC", "crv": "P-256", "use": "sig", "kid": self.id,
            "x": coordinate(&point[1..33]), "y": coordinate(&point[33..65]),
        })
    }

    fn token(&self) -> String {
        let claims = json!({
            "iss": "https://login.example", "aud": "ultrakv", "sub": "ana", "scope": "bul:read",
            "exp": Clock::machine().unix().seconds() + 600,
        });
        let mut header = Header::new(Algorithm::ES256);
        header.kid = Some(self.id.to_owned());
        let key = EncodingKey::from_ec_pem(self.key.serialize_pem().as_bytes()).expect("a key");
        jsonwebtoken::encode(&header, &claims, &key).expect("signed")
    }
}

async fn publish(State(state): State<Arc<IssuerState>>) -> Response {
    state.fetches.fetch_add(1, Ordering::SeqCst);
    let keys = state.keys.lock().clone();
    let response = match keys {
        Some(keys) => axum::Json(json!({ "keys": keys })).into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    };
    // No connection outlives its server.
    ([(header::CONNECTION, "close")], response).into_response()
}

/// Reserves a port, so that it is not assigned at random but can be bound explicitly. A stopped issuer restarts on it.
fn reserve_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option");
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    socket.bind(any).expect("a port");
    let address = socket.local_addr().expect("its address");
    (socket, address)
}

impl Issuer {
    async fn open(address: SocketAddr, keys: &[&Signing]) -> Self {
        let listener = TcpListener::bind(address).await.expect("a port");
        let address = listener.local_addr().expect("its address");
        let state = Arc::new(IssuerState::default());
        let routes = Router::new().route("/jwks.json", get(publish));
        let routes = routes.with_state(Arc::clone(&state));
        let server = tokio::spawn(async move {
            axum::serve(listener, routes).await.expect("it serves");
        });
        let issuer = Self {
            address,
            state,
            server,
        };
        issuer.set_keys(keys);
        issuer
    }

    fn set_keys(&self, keys: &[&Signing]) {
        let keys = keys.iter().map(|key| key.published());
        *self.state.keys.lock() = Some(keys.collect());
    }

    /// Stops the server.
    async fn stop(self) {
        self.server.abort();
        let ended = self.server.await;
        assert!(ended.is_err_and(|error| error.is_cancelled()));
    }

    fn fetches(&self) -> usize {
        self.state.fetches.load(Ordering::SeqCst)
    }
}

/// Builds a verifier that trusts this issuer.
fn verifier(issuer: &Issuer) -> Jwt {
    let settings = AuthSettings {
        jwt_keys: Some(format!("http://{}/jwks.json", issuer.address)),
        jwt_issuer: Some("https://login.example".to_owned()),
        jwt_audience: Some("ultrakv".to_owned()),
        ..AuthSettings::default()
    };
    let jwt = Jwt::new(&settings).expect("well formed");
    jwt.expect("asked for")
}

fn code(jwt: &Jwt, token: &str) -> Option<&'static str> {
    jwt.read(token).err().map(|problem| problem.code())
}

/// Verifies a token repeatedly until it is accepted, or refused with the expected code.
async fn until(jwt: &Jwt, key: &Signing, expected: Option<&str>) {
    let token = key.token();
    let reached = async {
        while code(jwt, &token) != expected {
            tokio::time::sleep(PAUSE / 10).await;
        }
    };
    let reached = tokio::time::timeout(WITHIN, reached).await;
    assert!(reached.is_ok(), "{:?}", code(jwt, &token));
}

#[tokio::test]
async fn keys_follow_the_issuer_and_survive_its_outage() {
    let (first, second, third) = (Signing::new("a"), Signing::new("b"), Signing::new("c"));
    let (_kept, address) = reserve_port();
    let issuer = Issuer::open(address, &[&first]).await;
    let jwt = verifier(&issuer);
    assert_eq!(code(&jwt, &first.token()), Some("jwt_keys_missing"));
    let stop = CancellationToken::new();
    jwt.follow(stop.clone());
    until(&jwt, &first, None).await;
    assert_eq!(code(&jwt, &second.token()), Some("jwt_refused"));

    // The issuer rotates its key. A token of the new key triggers a fetch.
    issuer.set_keys(&[&second]);
    until(&jwt, &second, None).await;
    until(&jwt, &first, Some("jwt_refused")).await;

    // The issuer fails, and the keys fetched earlier stay in use.
    *issuer.state.keys.lock() = None;
    let fetches = issuer.fetches();
    let failed_fetches = async {
        while issuer.fetches() < fetches + 2 {
            assert_eq!(code(&jwt, &third.token()), Some("jwt_refused"));
            assert_eq!(code(&jwt, &second.token()), None);
            tokio::time::sleep(PAUSE / 10).await;
        }
    };
    let failed_fetches = tokio::time::timeout(WITHIN, failed_fetches).await;
    failed_fetches.expect("the issuer is asked again");

    // The issuer stops, and restarts with a new key.
    issuer.stop().await;
    assert_eq!(code(&jwt, &second.token()), None);
    assert_eq!(code(&jwt, &third.token()), Some("jwt_refused"));
    let _issuer = Issuer::open(address, &[&second, &third]).await;
    until(&jwt, &third, None).await;
    assert_eq!(code(&jwt, &second.token()), None);
    stop.cancel();
}

#[tokio::test]
async fn the_first_tokens_of_a_new_key_wait_for_one_fetch() {
    let (old, new) = (Signing::new("a"), Signing::new("b"));
    let issuer = Issuer::open(SocketAddr::from(([127, 0, 0, 1], 0)), &[&old]).await;
    let jwt = verifier(&issuer);
    let stop = CancellationToken::new();
    jwt.follow(stop.clone());
    let check = async |key: &Signing| {
        let token = key.token();
        jwt.await_key(&token).await;
        code(&jwt, &token)
    };
    assert_eq!(check(&old).await, None);

    issuer.set_keys(&[&old, &new]);
    let codes = futures::future::join_all((0..8).map(|_| check(&new))).await;
    assert_eq!(codes, [None; 8]);
    assert_eq!(issuer.fetches(), 2);
    assert_eq!(check(&Signing::new("z")).await, Some("jwt_refused"));
    stop.cancel();
}

#[tokio::test]
async fn forged_tokens_do_not_each_cause_a_fetch() {
    let (own, forged) = (Signing::new("a"), Signing::new("z"));
    let issuer = Issuer::open(SocketAddr::from(([127, 0, 0, 1], 0)), &[&own]).await;
    let jwt = verifier(&issuer);
    let stop = CancellationToken::new();
    jwt.follow(stop.clone());
    until(&jwt, &own, None).await;

    let clock = Clock::machine();
    let (began, fetches, token) = (clock.now(), issuer.fetches(), forged.token());
    let three = async {
        while issuer.fetches() < fetches + 3 {
            assert_eq!(code(&jwt, &token), Some("jwt_refused"));
            tokio::task::yield_now().await;
        }
    };
    let three = tokio::time::timeout(WITHIN, three).await;
    three.expect("the issuer is asked");
    // Three fetches have two full pauses between them.
    let pauses = clock.now().since_ms(began);
    let two = u64::try_from(2 * PAUSE.as_millis()).expect("short");
    assert!(pauses >= two, "{pauses} ms");
    stop.cancel();
}
