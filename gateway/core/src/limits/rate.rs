//! Per-client rate limiting and its response headers, as a layer between authentication and the routes.
//!
//! It decides what counts as one client and which rate applies. Requests are counted cluster-wide, so spreading them over nodes
//! gains nothing. Routes that need no token are not counted.
//!
//! # Source
//! The fields `RateLimit-Limit`, `-Remaining`, `-Reset` and `-Policy`: draft-ietf-httpapi-ratelimit-headers-07.

use std::collections::BTreeMap;
use std::fmt::NumBuffer;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use ultrakv_base::to_u64;
use ultrakv_cluster::{Allowance, ClientKey, ClusterHandle};
use ultrakv_config::{Rate, Settings};

use super::quota::{Bucket, ByteMeter, buckets, meter_bytes};
use crate::auth::{Caller, ListenerKind, Measure};
use crate::problem::Problem;

const LIMIT: HeaderName = HeaderName::from_static("ratelimit-limit");
const REMAINING: HeaderName = HeaderName::from_static("ratelimit-remaining");
const RESET: HeaderName = HeaderName::from_static("ratelimit-reset");
const POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// The routes that count against `limits.block_rate`.
const BLOCK_ROUTES: &str = "/v1/kv/";

/// Counter: requests beyond their client's rate. Labels: `door` (the listener), `service`.
const LIMITED: &str = "ultrakv_rate_limited_total";

/// The counter behind rate limits and quotas.
pub trait Counting: Send + Sync {
    /// Counts one request of a client.
    fn count<'a>(&'a self, client: &'a ClientKey, rate: Rate) -> BoxFuture<'a, Allowance>;

    /// Charges usage that has already happened, overdrawing the bucket if necessary, and returns the remaining allowance.
    fn charge<'a>(
        &'a self,
        client: &'a ClientKey,
        rate: Rate,
        used: u32,
    ) -> BoxFuture<'a, Allowance>;

    /// The rate limit on all clients of a service together, if there is one.
    fn rate_of_all(&self, _service: &str) -> Option<Rate> {
        None
    }
}

impl Counting for ClusterHandle {
    fn count<'a>(&'a self, client: &'a ClientKey, rate: Rate) -> BoxFuture<'a, Allowance> {
        Box::pin(self.rates().count(client, rate))
    }

    fn charge<'a>(
        &'a self,
        client: &'a ClientKey,
        rate: Rate,
        used: u32,
    ) -> BoxFuture<'a, Allowance> {
        Box::pin(self.rates().charge(client, rate, used))
    }

    fn rate_of_all(&self, service: &str) -> Option<Rate> {
        let requests = self.admin().quota(service).requests_per_minute_max?;
        Some(Rate::per_minute(
            u32::try_from(requests).unwrap_or(u32::MAX),
        ))
    }
}

/// The rate limiter of one listener.
#[derive(Clone)]
pub struct RateGate {
    listener: ListenerKind,
    rates: Option<Arc<Rates>>,
    counting: Arc<dyn Counting>,
}

/// The rate limit buckets that a request counts against.
pub(crate) struct Claim {
    service: String,
    first: Bucket,
    /// Further rate limit buckets, all of which must also admit the request.
    more: Vec<Bucket>,
}

/// The configured request rate limits.
struct Rates {
    service: Rate,
    engine: Rate,
    blocks: Rate,
    admin: Rate,
    services: BTreeMap<String, Rate>,
}

impl std::fmt::Debug for RateGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RateGate({})", self.listener.name())
    }
}

impl RateGate {
    /// Builds a listener's rate limiter from the settings.
    pub fn new(listener: ListenerKind, settings: &Settings, counting: Arc<dyn Counting>) -> Self {
        let limits = &settings.limits;
        let own = settings.services.iter();
        let own = own.filter_map(|(name, service)| Some((name.clone(), service.rate?)));
        let rates = Rates {
            service: limits.service_rate,
            engine: limits.engine_rate,
            blocks: limits.block_rate,
            admin: limits.admin_rate,
            services: own.collect(),
        };
        Self {
            listener,
            rates: limits.rates.then(|| Arc::new(rates)),
            counting,
        }
    }

    /// Returns the buckets of a caller's request; `None` if rate limiting is off.
    fn claim(&self, caller: &Caller, path: &str) -> Option<Claim> {
        let rates = self.rates.as_ref()?;
        let mut own = buckets(caller, Measure::Requests).into_iter();
        let first = own.next().unwrap_or_else(|| {
            let (class, rate) = rates.of(self.listener, path, &caller.service);
            let client = client(class, &caller.service, caller.identity.as_str());
            (client, rate)
        });
        Some(Claim {
            service: caller.service.clone(),
            first,
            more: own.collect(),
        })
    }

    /// Counts an HTTP request, and passes it on if it is within its rates.
    pub(crate) async fn handle(&self, request: Request, next: Next) -> Response {
        let caller = request.extensions().get::<Caller>();
        let Some(claim) = caller.and_then(|caller| self.claim(caller, request.uri().path())) else {
            return next.run(request).await;
        };
        let (rate, allowance) = self.count(&claim).await;
        if !allowance.is_granted {
            super::discard(request.into_body());
            return rate_limited(rate, allowance).into_response();
        }
        let mut response = meter_bytes(&self.counting, request, next).await;
        // If a service further in refused the request for its rate, keep that service's headers.
        let is_ours = response.extensions().get::<Problem>().is_some();
        if !(is_ours && response.headers().contains_key(LIMIT)) {
            add_rate_headers(response.headers_mut(), rate, allowance);
        }
        response
    }

    /// Counts a request that another service's listener forwarded against this listener's service.
    ///
    /// # Errors
    /// 429 beyond the service's rate per client, or for all clients together.
    pub async fn count_passed(&self, caller: &Caller) -> Result<(), Problem> {
        let (Some(rates), ListenerKind::Service(service)) = (&self.rates, self.listener) else {
            return Ok(());
        };
        let (class, rate) = rates.of(self.listener, "", service);
        // The caller's own rates replace the service's, and were counted at the first listener.
        let of_client = buckets(caller, Measure::Requests)
            .is_empty()
            .then(|| (client(class, service, caller.identity.as_str()), rate));
        for (client, rate) in of_client.into_iter().chain(self.of_all(service)) {
            let allowance = self.counting.count(&client, rate).await;
            if !allowance.is_granted {
                self.count_limited(service.to_owned());
                return Err(rate_limited(rate, allowance));
            }
        }
        Ok(())
    }

    /// Returns the rate buckets for a caller's block and entry requests; `None` if rate limiting is off.
    pub(crate) fn block_claim(&self, caller: &Caller) -> Option<Claim> {
        self.claim(caller, BLOCK_ROUTES)
    }

    /// Counts a request for blocks that did not come by HTTP. A refusal comes with the time until the rate allows another.
    pub(crate) async fn count_blocks(&self, claim: &Claim) -> Result<(), (Problem, Duration)> {
        let (rate, allowance) = self.count(claim).await;
        if allowance.is_granted {
            return Ok(());
        }
        let wait = Duration::from_millis(allowance.wait_ms.max(1));
        Err((rate_limited(rate, allowance), wait))
    }

    /// Starts metering the bytes of a request that did not come by HTTP; `None` if the caller has no byte quota.
    pub(crate) async fn byte_meter(&self, caller: &Caller) -> Result<Option<ByteMeter>, Problem> {
        ByteMeter::open(&self.counting, caller).await
    }

    /// Charges requests for blocks or entries that have already run.
    pub(crate) async fn charge_blocks(&self, claim: &Claim, requests: u32) {
        let of_all = self.of_all(&claim.service);
        for (client, rate) in [&claim.first].into_iter().chain(&claim.more).chain(&of_all) {
            let _allowance = self.counting.charge(client, *rate, requests).await;
        }
    }

    /// Returns a rate limiter with the same limits for another listener.
    pub fn at(&self, listener: ListenerKind) -> Self {
        Self {
            listener,
            ..self.clone()
        }
    }

    fn of_all(&self, service: &str) -> Option<Bucket> {
        let rate = self.counting.rate_of_all(service)?;
        Some((client("all", service, ""), rate))
    }

    fn count_limited(&self, service: String) {
        let labels = [
            ("door", self.listener.name().to_owned()),
            ("service", service),
        ];
        metrics::counter!(LIMITED, &labels).increment(1);
    }

    /// Counts a request against its client's rates, then against its service's. Returns the rate that refused it, or else the
    /// client's rate with the least remaining.
    async fn count(&self, claim: &Claim) -> (Rate, Allowance) {
        let service = &claim.service;
        let (client, rate) = &claim.first;
        let mut counted = (*rate, self.counting.count(client, *rate).await);
        for (client, rate) in &claim.more {
            if !counted.1.is_granted {
                break;
            }
            let allowance = self.counting.count(client, *rate).await;
            if !allowance.is_granted || allowance.left < counted.1.left {
                counted = (*rate, allowance);
            }
        }
        if counted.1.is_granted
            && let Some((all, rate)) = self.of_all(service)
        {
            let of_all = self.counting.count(&all, rate).await;
            if !of_all.is_granted {
                counted = (rate, of_all);
            }
        }
        if !counted.1.is_granted {
            self.count_limited(service.clone());
        }
        counted
    }
}

impl Rates {
    /// The rate of a request, and the name of the bucket that it is counted in.
    fn of(&self, listener: ListenerKind, path: &str, service: &str) -> (&'static str, Rate) {
        let (class, rate) = match listener {
            ListenerKind::Http if path.starts_with(BLOCK_ROUTES) => ("blocks", self.blocks),
            ListenerKind::Http => ("engine", self.engine),
            ListenerKind::Service(_) => ("service", self.service),
            ListenerKind::Admin => return ("admin", self.admin),
        };
        (class, self.services.get(service).copied().unwrap_or(rate))
    }
}

/// 429, with the time after which one more request is within the rate.
fn rate_limited(rate: Rate, allowance: Allowance) -> Problem {
    let detail = format!("the rate limit of {rate} is exceeded");
    let wait = u32::try_from(seconds(allowance.wait_ms)).unwrap_or(u32::MAX);
    let problem = Problem::new(StatusCode::TOO_MANY_REQUESTS, "rate_limited", detail)
        .retry_after(wait.max(1));
    let mut headers = HeaderMap::new();
    add_rate_headers(&mut headers, rate, allowance);
    headers.iter().fold(problem, |problem, (name, value)| {
        problem.header(name.clone(), value.clone())
    })
}

/// Adds the `RateLimit` headers to a response.
fn add_rate_headers(headers: &mut HeaderMap, rate: Rate, allowance: Allowance) {
    let mut requests = NumBuffer::new();
    let mut window = NumBuffer::new();
    let policy = [
        rate.requests.format_into(&mut requests),
        ";w=",
        rate.window.as_secs().format_into(&mut window),
    ]
    .concat();
    headers.insert(LIMIT, HeaderValue::from(rate.requests));
    headers.insert(REMAINING, HeaderValue::from(allowance.left));
    headers.insert(RESET, HeaderValue::from(seconds(allowance.full_ms)));
    if let Ok(policy) = HeaderValue::from_str(&policy) {
        headers.insert(POLICY, policy);
    }
}

const fn seconds(ms: u64) -> u64 {
    ms.div_ceil(1_000)
}

/// Derives a bucket key from the request class, the service and the client's identity.
pub fn client(class: &str, service: &str, identity: &str) -> ClientKey {
    let mut hasher = blake3::Hasher::new_derive_key("ultrakv client of a rate v1");
    for part in [class, service, identity] {
        hasher.update(&to_u64(part.len()).to_le_bytes());
        hasher.update(part.as_bytes());
    }
    let mut key = [0; 16];
    hasher.finalize_xof().fill(&mut key);
    ClientKey(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::ScopeItem;

    #[test]
    fn clients_are_counted_separately_per_service_and_request_class() {
        let one = client("engine", "bul", "token ci");
        assert_eq!(one, client("engine", "bul", "token ci"));
        assert_ne!(one, client("engine", "bul", "address 10.0.0.1"));
        assert_ne!(one, client("engine", "default", "token ci"));
        assert_ne!(one, client("blocks", "bul", "token ci"));
        assert_ne!(client("ab", "c", ""), client("a", "bc", ""));
    }

    #[test]
    fn credential_quota_is_one_bucket_for_all_its_uses() {
        let (minute, day) = (Rate::per_minute(7), Rate::per_minute(9));
        let of_requests = |rate: Rate| ScopeItem::Quota(rate.into());
        let caller = |service: &str, name: &str| Caller {
            identity: crate::auth::Identity::token(name),
            scopes: Arc::new([minute, day].map(of_requests).into_iter().collect()),
            ..Caller::itself(service)
        };
        let buckets = |caller: &Caller| buckets(caller, Measure::Requests);
        let one = buckets(&caller("bul", "ci"));
        assert_eq!((one.len(), one[0].1, one[1].1), (2, minute, day));
        assert_ne!(one[0].0, one[1].0);
        assert_eq!(one, buckets(&caller("default", "ci")));
        assert_ne!(one[0].0, buckets(&caller("bul", "other"))[0].0);
        assert!(buckets(&Caller::itself("bul")).is_empty());
    }

    #[test]
    fn a_service_has_its_own_rate_and_blocks_another_than_the_model() {
        let services = BTreeMap::from([("bul".to_owned(), Rate::per_minute(7))]);
        let rates = Rates {
            service: Rate::per_minute(4),
            engine: Rate::per_minute(1),
            blocks: Rate::per_minute(2),
            admin: Rate::per_minute(3),
            services,
        };
        let check =
            |listener: ListenerKind, path: &str, service: &str, class: &str, requests: u32| {
                let expected = (class, Rate::per_minute(requests));
                assert_eq!(rates.of(listener, path, service), expected, "{path}");
            };
        check(
            ListenerKind::Http,
            "/v1/chat/completions",
            "default",
            "engine",
            1,
        );
        check(ListenerKind::Http, "/v1/kv/exists", "default", "blocks", 2);
        check(ListenerKind::Http, "/v1/kv/exists", "bul", "blocks", 7);
        check(ListenerKind::Admin, "/status", "bul", "admin", 3);
        check(
            ListenerKind::Service("export"),
            "/v1/kv/exists",
            "export",
            "service",
            4,
        );
        check(ListenerKind::Service("bul"), "/query", "bul", "service", 7);
    }
}
