//! An outbound target: its URL, connections, limits and statistics.

mod send;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::{HeaderValue, Method, StatusCode, header};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Semaphore;
use ultrakv_actors::Entropy;
use ultrakv_actors::clock::Clock;
use ultrakv_base::{to_millis, to_usize};
use ultrakv_config::TargetSettings;
use url::Url;
use utoipa::ToSchema;

use super::address::AllowedNetworks;
use super::breaker::{Breaker, Breakers, Circuit};
use super::call::Policy;
use super::clients::Clients;
use super::endpoint::Endpoint;
use super::error::{OutboundError, TargetError};
use super::path::{has_traversal, normal};
use super::sign::Secrets;

/// The maximum length of a token.
const TOKEN_BYTES_MAX: usize = 8_192;
/// The largest token file that is read.
const TOKEN_FILE_BYTES_MAX: u64 = 1 << 20;

/// A server that may be called. Cheap to clone; clones share its connections, permits and circuit.
#[derive(Clone, Debug)]
pub struct Target {
    inner: Arc<Inner>,
    /// A separate circuit breaker, for one path or address of the server.
    apart: Option<Arc<Mutex<Breaker>>>,
    endpoint: Arc<Endpoint>,
}

#[derive(Debug)]
struct Inner {
    name: String,
    networks: Arc<AllowedNetworks>,
    token: Option<HeaderValue>,
    secrets: Secrets,
    timeout: Duration,
    retries: u32,
    calls_max: u32,
    response_bytes_max: u64,
    is_system: bool,
    permits: Arc<Semaphore>,
    /// Counts the relayed calls in progress.
    relayed: Arc<Semaphore>,
    breaker: Mutex<Breaker>,
    breakers_apart: Mutex<Breakers>,
    calls: AtomicU64,
    responses: OnceLock<metrics::Counter>,
    failures: AtomicU64,
    repeats: AtomicU64,
    refused: AtomicU64,
    last_error: Mutex<Option<&'static str>>,
    clock: Clock,
    entropy: Entropy,
}

/// The status and counters of a target since the node started.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct TargetReport {
    /// The target's name in the settings.
    #[schema(example = "vllm-0")]
    pub name: String,
    /// The target's base URL.
    #[schema(example = "http://10.0.0.7:8000/")]
    pub url: String,
    /// `closed`: calls are sent. `open`: calls are refused after repeated failures. `probing`: one trial call is sent.
    #[schema(value_type = String, example = "closed")]
    pub circuit: Circuit,
    /// Milliseconds until the next call is allowed; 0 if it is allowed now.
    pub pause_ms: u64,
    /// The number of calls to the target that are in progress.
    pub in_progress: usize,
    /// The number of calls sent to the target, including retries.
    pub calls: u64,
    /// Calls that got no response or a 5xx status.
    pub failures: u64,
    /// The number of retried requests.
    pub repeats: u64,
    /// Calls not sent, because the circuit was open or the concurrency limit was reached.
    pub refused: u64,
    /// The error code of the target's last failed call.
    #[schema(example = "target_unreachable")]
    pub last_error: Option<&'static str>,
}

impl Target {
    /// Creates a target that is restricted to the addresses that its settings allow.
    pub(super) fn new(
        name: &str,
        settings: &TargetSettings,
        clock: Clock,
        entropy: Entropy,
    ) -> Result<Self, TargetError> {
        let url = settings.url.clone().ok_or_else(|| TargetError::Setup {
            target: name.to_owned(),
            reason: "it has no url".to_owned(),
        })?;
        let networks = AllowedNetworks::new(&url, &settings.networks);
        Self::with_networks(name, url, networks, settings, clock, entropy)
    }

    pub(super) fn with_networks(
        name: &str,
        url: Url,
        networks: AllowedNetworks,
        settings: &TargetSettings,
        clock: Clock,
        entropy: Entropy,
    ) -> Result<Self, TargetError> {
        let setup = |reason: String| TargetError::Setup {
            target: name.to_owned(),
            reason,
        };
        let networks = Arc::new(networks);
        let clients = Clients::new(&url, None, &networks, settings.timeout);
        let clients = clients.map_err(|error| setup(with_causes(&error)))?;
        let token = settings.token_file.as_deref().map(token).transpose();
        let secrets = settings.secret_file.as_deref().map(Secrets::read);
        let inner = Inner {
            name: name.to_owned(),
            networks,
            token: token.map_err(|reason| TargetError::Token {
                target: name.to_owned(),
                reason,
            })?,
            secrets: secrets
                .transpose()
                .map_err(|reason| TargetError::Secret {
                    target: name.to_owned(),
                    reason,
                })?
                .unwrap_or_default(),
            timeout: settings.timeout,
            retries: settings.retries,
            calls_max: settings.calls_max,
            response_bytes_max: settings.answer_bytes_max,
            is_system: settings.system,
            permits: Arc::new(Semaphore::new(to_usize(settings.calls_max))),
            relayed: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            breaker: Mutex::new(Breaker::default()),
            breakers_apart: Mutex::default(),
            calls: AtomicU64::new(0),
            responses: OnceLock::new(),
            failures: AtomicU64::new(0),
            repeats: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            last_error: Mutex::new(None),
            clock,
            entropy,
        };
        let target = Self {
            inner: Arc::new(inner),
            apart: None,
            endpoint: Arc::new(Endpoint::new(url, clients)),
        };
        target.show_circuit(Circuit::Closed);
        Ok(target)
    }

    /// Returns the target with a separate circuit breaker for a caller-chosen path, so that failures there do not block other calls.
    /// Equal names share a circuit.
    pub fn apart(&self, name: &str) -> Self {
        Self {
            apart: Some(self.inner.breakers_apart.lock().of(name)),
            ..self.clone()
        }
    }

    /// The server at one address, with this target's credentials and limits but a circuit of its own. `None` unless the target's
    /// `url` or `networks` include the address, so that its token goes nowhere else.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Option<Self> {
        let endpoint = self
            .endpoint
            .at(address, &self.inner.networks, self.inner.timeout)?;
        Some(Self {
            inner: Arc::clone(&self.inner),
            apart: Some(Arc::new(Mutex::new(Breaker::default()))),
            endpoint: Arc::new(endpoint),
        })
    }

    /// The same target, without this suffix of its URL's path.
    #[must_use]
    pub fn without_suffix(&self, suffix: &str) -> Self {
        let endpoint = Arc::new(self.endpoint.without_suffix(suffix));
        Self {
            endpoint,
            ..self.clone()
        }
    }

    /// Resolves the target's host name to its addresses within `networks`, in one address family; empty if the lookup fails.
    pub async fn addresses(&self) -> Vec<SocketAddr> {
        self.endpoint.addresses(&self.inner.networks).await
    }

    /// Sends a GET that bypasses the target's permits, counters and circuit breaker, and returns the body whatever the status. The caller
    /// must apply a timeout.
    pub async fn peek(&self, path: &str) -> Option<Vec<u8>> {
        self.peek_with_status(path).await.map(|(_, body)| body)
    }

    /// As [`Self::peek`], with the response's status.
    pub async fn peek_with_status(&self, path: &str) -> Option<(StatusCode, Vec<u8>)> {
        self.endpoint.pool.close_expired();
        let mut request = reqwest::Request::new(Method::GET, self.url_of(path).ok()?);
        if let Some(token) = &self.inner.token {
            request
                .headers_mut()
                .insert(header::AUTHORIZATION, token.clone());
        }
        let sent = self.endpoint.clients.send(request, Duration::MAX);
        let mut response = sent.await.ok()?;
        let mut body = Vec::new();
        while let Some(piece) = response.chunk().await.ok()? {
            body.extend_from_slice(&piece);
            if u64::try_from(body.len()).ok()? > self.inner.response_bytes_max {
                return None;
            }
        }
        Some((response.status(), body))
    }

    /// The host name or IP address of the target's server.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    fn breaker(&self) -> &Mutex<Breaker> {
        self.apart.as_deref().unwrap_or(&self.inner.breaker)
    }

    /// The target's name in the settings.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The target's base URL.
    #[must_use]
    pub fn url(&self) -> &str {
        self.endpoint.url.as_str()
    }

    /// Whether callers may use this target, in services that let them choose one.
    #[must_use]
    pub(crate) fn is_system(&self) -> bool {
        self.inner.is_system
    }

    /// Whether the path of the target's URL ends with `path`.
    #[must_use]
    pub fn ends_with(&self, path: &str) -> bool {
        self.endpoint
            .url
            .path()
            .trim_end_matches('/')
            .ends_with(path)
    }

    /// Whether the target's circuit breaker would let a call through now.
    #[must_use]
    pub fn is_available(&self) -> bool {
        let now = self.inner.clock.now();
        self.breaker().lock().pause(now).is_zero()
    }

    /// The longest wait for a response or for the next piece of its body.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    /// Opens or closes the circuit, for a caller that judges the server by [relayed](super::Call::relayed) calls.
    pub fn set_circuit(&self, is_open: bool) {
        let now = self.inner.clock.now();
        self.change(|breaker| {
            if is_open {
                breaker.open(now)
            } else {
                breaker.succeeded()
            }
        });
    }

    /// The limit on concurrent calls.
    #[must_use]
    pub fn calls_max(&self) -> usize {
        to_usize(self.inner.calls_max)
    }

    /// The number of calls to the target that are in progress.
    #[must_use]
    pub fn in_progress(&self) -> usize {
        let relayed = Semaphore::MAX_PERMITS - self.inner.relayed.available_permits();
        relayed
            + self
                .calls_max()
                .saturating_sub(self.inner.permits.available_permits())
    }

    /// Returns the target's status and counters.
    #[must_use]
    pub fn report(&self) -> TargetReport {
        let inner = &self.inner;
        let breaker = self.breaker().lock().clone();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let pause = breaker.pause(inner.clock.now());
        TargetReport {
            name: inner.name.clone(),
            url: self.url().to_owned(),
            circuit: breaker.circuit(),
            pause_ms: to_millis(pause),
            in_progress: self.in_progress(),
            calls: count(&inner.calls),
            failures: count(&inner.failures),
            repeats: count(&inner.repeats),
            refused: count(&inner.refused),
            last_error: *inner.last_error.lock(),
        }
    }

    fn failed(&self, code: &'static str, is_counted: bool) {
        let inner = &self.inner;
        inner.failures.fetch_add(1, Ordering::Relaxed);
        *inner.last_error.lock() = Some(code);
        calls_counter(&inner.name, code).increment(1);
        if is_counted {
            let now = inner.clock.now();
            self.change(|breaker| {
                breaker.failed(now);
            });
        }
    }

    fn abandoned(&self, policy: Policy) {
        if !policy.is_relayed {
            let now = self.inner.clock.now();
            self.change(|breaker| breaker.abandoned(now));
        }
    }

    /// Updates the breaker, and logs any change of the circuit's state.
    fn change(&self, change: impl FnOnce(&mut Breaker)) {
        let mut breaker = self.breaker().lock();
        let before = breaker.circuit();
        change(&mut breaker);
        let after = breaker.circuit();
        drop(breaker);
        if before != after {
            let name = &self.inner.name;
            let is_apart = self.apart.is_some();
            let circuit = after.name();
            if after == Circuit::Open {
                tracing::warn!(code = "circuit_changed", target_name = %name, is_apart, circuit, "circuit breaker changed state");
            } else {
                tracing::info!(target_name = %name, is_apart, circuit, "circuit breaker changed state");
            }
            if !is_apart {
                self.show_circuit(after);
            }
        }
    }

    fn show_circuit(&self, circuit: Circuit) {
        let open = if circuit == Circuit::Closed { 0.0 } else { 1.0 };
        metrics::gauge!("ultrakv_outbound_circuit_open", "target" => self.inner.name.clone())
            .set(open);
    }

    /// Resolves a path below the target's URL to a full URL.
    pub fn url_of(&self, path: &str) -> Result<Url, OutboundError> {
        let base = self.endpoint.url.as_str().trim_end_matches('/');
        let slash = if path.is_empty() || path.starts_with(['/', '?']) {
            ""
        } else {
            "/"
        };
        let url = Url::parse(&format!("{base}{slash}{path}")).ok();
        // The parser has resolved every `..` by now.
        url.filter(|url| self.relative_path(url).is_some())
            .ok_or_else(|| OutboundError::Outside {
                target: self.inner.name.clone(),
            })
    }

    /// Returns a URL's path and query relative to the target's, if it is below it after normalization.
    pub(super) fn relative_path(&self, url: &Url) -> Option<String> {
        let own = &self.endpoint.url;
        let path = normal(url.path());
        let own_path = normal(own.path());
        let same = url.scheme() == own.scheme()
            && url.host() == own.host()
            && url.port_or_known_default() == own.port_or_known_default()
            && url.username().is_empty()
            && url.password().is_none();
        let rest = path.strip_prefix(own_path.trim_end_matches('/'))?;
        if !same || !(rest.is_empty() || rest.starts_with('/')) || has_traversal(rest) {
            return None;
        }
        Some(match url.query() {
            Some(query) => format!("{rest}?{query}"),
            None => rest.to_owned(),
        })
    }
}

fn calls_counter(target: &str, outcome: &'static str) -> metrics::Counter {
    let labels = [
        ("target", target.to_owned()),
        ("outcome", outcome.to_owned()),
    ];
    metrics::counter!("ultrakv_outbound_calls_total", &labels)
}

/// Reads a token file into an `authorization` header value.
fn token(path: &Path) -> Result<HeaderValue, String> {
    let text = ultrakv_config::text::read(path, TOKEN_FILE_BYTES_MAX)
        .map_err(|error| error.to_string())?;
    let token = text.trim();
    let plain = !token.is_empty()
        && token.len() <= TOKEN_BYTES_MAX
        && token.bytes().all(|byte| byte.is_ascii_graphic());
    let header = HeaderValue::from_str(&format!("Bearer {token}"));
    let mut header = header
        .ok()
        .filter(|_| plain)
        .ok_or("it does not contain exactly one token")?;
    header.set_sensitive(true);
    Ok(header)
}

/// Formats an error with its chain of causes, for the log.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text = format!("{text}: {inner}");
        cause = inner.source();
    }
    text
}
