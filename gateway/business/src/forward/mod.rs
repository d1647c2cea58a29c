//! A read-through cache in front of an external HTTP service.
//!
//! Only responses to GET are cached, in the calling service's domain, so that no service can read another's responses. Identical
//! concurrent requests share one call. If the upstream service allows it, a stale response is served while it is revalidated or
//! while the service is down. The caller chooses which headers are forwarded.
//!
//! Every path has a small marker entry, whose version is part of the keys of its responses. A write deletes the marker, which
//! invalidates all of them on every node, including those that are being fetched at that moment.
//!
//! ```text
//! GET ── cached? ── fresh ───────────────────────────────► response
//!          │          └─ stale ── respond, and refresh in the background
//!          └─ no ── identical call in progress? ── share its response
//!                     └─ call ── store ──────────────────► response
//!                          └─ down ── stale copy? ───────► response
//! ```

mod flights;
mod rules;
mod stored;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, header};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::stream;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::{to_millis, to_u64};
use ultrakv_cluster::{ClusterHandle, EntryOptions, OnlyIf, trace};
use ultrakv_gateway_core::outbound::{Call, OutboundError, Reply, Target, end_to_end};
use ultrakv_gateway_inference::process::CacheControl;

use self::flights::{FlightResult, Flights, Joined, Lead};
pub(crate) use self::rules::Defaults;
use self::rules::allowance;
use self::stored::{CachedResponse, build_response};

/// The key prefix that separates cached upstream responses from the domain's other entries. It is not UTF-8,
/// so no client's key begins with it.
const PREFIX: &[u8] = b"\xffultrakv:forward:";
/// The longest response body that is cached: an entry holds a mebibyte, headers and name included.
const BODY_BYTES_MAX: usize = 1_000_000;
/// The timeout for reading or writing a cached response. A read that times out counts as a miss.
const CACHE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a background refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(60);

/// A cache in front of other services. Cheap to clone; clones share the calls in progress.
#[derive(Clone)]
pub struct Forwarder {
    cluster: ClusterHandle,
    flights: Flights,
    cache_timeout: Duration,
}

/// A request to forward.
#[derive(Clone)]
pub(crate) struct Fetch {
    /// The caller's domain.
    pub(crate) domain: Domain,
    /// The upstream service.
    pub(crate) target: Target,
    /// The HTTP method.
    pub(crate) method: Method,
    /// The path below the target, with its query.
    pub(crate) path: String,
    /// The headers that the response may depend on. They are part of the cache key, so `Vary` is always satisfied.
    pub(crate) headers: HeaderMap,
    /// The body of the request to forward.
    pub(crate) body: Bytes,
    /// The freshness that applies if the upstream response specifies none.
    pub(crate) defaults: Defaults,
    /// The caller's `Cache-Control`.
    pub(crate) cache: CacheControl,
    /// The deadline for the response.
    pub(crate) deadline: Deadline,
}

impl Fetch {
    fn call(&self) -> Call {
        Call::new(self.method.clone(), self.path.clone(), self.deadline)
            .headers(self.headers.clone())
            .body(self.body.clone())
    }

    /// The cache key of the path's marker: an entry whose version is part of each response key, so that a write invalidates them all. It
    /// includes the target's URL, because settings may give the target's name to another server.
    fn marker_key(&self) -> [u8; 32] {
        let path = self.path.split('?').next().unwrap_or_default();
        digest([self.target.name(), self.target.url(), path].map(str::as_bytes))
    }

    /// The cache key of this request's response, given the version of the path's invalidation marker.
    fn key(&self, version: u64) -> [u8; 32] {
        let headers = self
            .headers
            .iter()
            .filter(|(name, _)| **name != header::CONTENT_TYPE);
        let mut headers: Vec<[&[u8]; 2]> = headers
            .map(|(name, value)| [name.as_ref(), value.as_bytes()])
            .collect();
        headers.sort_by_key(|[name, _]| *name);
        let own: [&[u8]; 3] = [
            &self.marker_key(),
            &version.to_le_bytes(),
            self.path.as_bytes(),
        ];
        digest(own.into_iter().chain(headers.into_iter().flatten()))
    }
}

/// Hashes the parts with their lengths, so that none runs into the next.
fn digest<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> [u8; 32] {
    let mut hash = blake3::Hasher::new();
    for part in parts {
        hash.update(&to_u64(part.len()).to_le_bytes());
        hash.update(part);
    }
    *hash.finalize().as_bytes()
}

impl Forwarder {
    /// Creates a cache that stores responses as entries in the cluster.
    pub fn new(cluster: ClusterHandle) -> Self {
        Self {
            cluster,
            flights: Flights::default(),
            cache_timeout: CACHE_TIMEOUT,
        }
    }

    /// Serves a request from the cache or from the upstream service.
    ///
    /// # Errors
    /// [`OutboundError`] if the service does not respond and no cached response may be served instead.
    pub(crate) async fn forward(&self, fetch: Fetch) -> Result<Response, OutboundError> {
        if fetch.method != Method::GET {
            return self.write(fetch).await;
        }
        let version = match fetch.cache {
            CacheControl::NoStore => None,
            _ => self.marker_version(&fetch).await,
        };
        let Some(key) = version.map(|version| fetch.key(version)) else {
            let reply = fetch.target.call(&fetch.call()).await?;
            return Ok(pass_through(reply, "ultrakv; fwd=request"));
        };
        let found = self.found(&fetch, &key).await;
        if let Some((cached, age)) = &found
            && fetch.cache.reads()
        {
            let allowed = cached.allowance;
            if *age < allowed.fresh {
                return Ok(cached.response(*age, "ultrakv; hit"));
            }
            if *age < allowed.fresh.saturating_add(allowed.stale_while) {
                self.refresh_in_background(fetch, key);
                return Ok(cached.response(*age, "ultrakv; hit; detail=stale-while-revalidate"));
            }
        }
        let fetched = self.fetch_coalesced(&fetch, key).await;
        let is_unavailable = match &fetched {
            Ok(response) => response.status().is_server_error(),
            Err(_) => true,
        };
        match found {
            Some((cached, age))
                if is_unavailable
                    && age
                        < cached
                            .allowance
                            .fresh
                            .saturating_add(cached.allowance.stale_if) =>
            {
                Ok(cached.response(age, "ultrakv; hit; detail=stale-if-error"))
            }
            _ => fetched,
        }
    }

    /// Forwards a request that may change the resource. It runs as a task, so that a client that leaves skips no invalidation.
    async fn write(&self, fetch: Fetch) -> Result<Response, OutboundError> {
        let forwarder = self.clone();
        let target = fetch.target.name().to_owned();
        let write = tokio::spawn(trace::propagate(async move {
            let reply = fetch.target.call(&fetch.call()).await;
            // Without a response, or after a 5xx, the write may have been applied. So may an earlier try of an idempotent one.
            let is_refused = reply
                .as_ref()
                .map_or_else(is_unsent, |reply| reply.status.is_client_error());
            if fetch.method.is_idempotent() || !is_refused {
                forwarder.forget(&fetch, &fetch.marker_key()).await;
            }
            reply
        }));
        let reply = write
            .await
            .unwrap_or(Err(OutboundError::Broken { target }))?;
        Ok(pass_through(reply, "ultrakv; fwd=method"))
    }

    /// Returns the version of the path's invalidation marker, creating it if there is none; `None` if the cache is unavailable.
    async fn marker_version(&self, fetch: &Fetch) -> Option<u64> {
        let deadline = self
            .cluster
            .clock()
            .deadline(self.cache_timeout)
            .min(fetch.deadline);
        let domain = &fetch.domain;
        let name = name(&fetch.marker_key());
        let read = async || {
            Some(
                self.cluster
                    .entries()
                    .get(domain, &name, deadline)
                    .await
                    .ok()??
                    .version,
            )
        };
        if let Some(version) = read().await {
            return Some(version);
        }
        let options = EntryOptions {
            only_if: OnlyIf::Absent,
            ..EntryOptions::cached(None)
        };
        match self
            .cluster
            .entries()
            .put(domain, &name, Bytes::new(), options, deadline)
            .await
        {
            Ok(version) => Some(version),
            Err(_lost_the_race) => read().await,
        }
    }

    /// Fetches the response from the upstream service, coalesced with identical requests.
    async fn fetch_coalesced(
        &self,
        fetch: &Fetch,
        key: [u8; 32],
    ) -> Result<Response, OutboundError> {
        loop {
            let flight = fetch.domain.effective;
            match self.flights.join((flight, key)) {
                Joined::Lead(lead) => {
                    if let Some(response) = self.found_meanwhile(fetch, &key, &lead).await {
                        return Ok(response);
                    }
                    return self.lead(fetch, &key, lead).await;
                }
                Joined::Follow(follower) => {
                    let left = self.cluster.clock().remaining(fetch.deadline);
                    let result = tokio::time::timeout(left, follower.result()).await;
                    match result {
                        Ok(Some(FlightResult::Shared(cached, age))) => {
                            return Ok(cached.response(age, "ultrakv; fwd=uri-miss; collapsed"));
                        }
                        Ok(Some(FlightResult::Failed(error))) => return Err(error),
                        Ok(Some(FlightResult::Private)) => {
                            let reply = fetch.target.call(&fetch.call()).await?;
                            return Ok(pass_through(reply, "ultrakv; fwd=uri-miss"));
                        }
                        // The leader was dropped; retry, so that another request leads.
                        Ok(None) => {}
                        Err(_elapsed) => {
                            let target = fetch.target.name().to_owned();
                            return Err(OutboundError::Silent { target });
                        }
                    }
                }
            }
        }
    }

    /// Rechecks the cache, because an identical call may have finished since the first lookup. A fresh hit goes to all waiting callers.
    async fn found_meanwhile(
        &self,
        fetch: &Fetch,
        key: &[u8; 32],
        lead: &Lead,
    ) -> Option<Response> {
        if !fetch.cache.reads() {
            return None;
        }
        let (cached, age) = self.found(fetch, key).await?;
        if age >= cached.allowance.fresh {
            return None;
        }
        let response = cached.response(age, "ultrakv; hit");
        lead.finish(FlightResult::Shared(Arc::new(cached), age));
        Some(response)
    }

    /// Calls the upstream service on behalf of all identical requests, and caches the response if allowed.
    async fn lead(
        &self,
        fetch: &Fetch,
        key: &[u8; 32],
        lead: Lead,
    ) -> Result<Response, OutboundError> {
        let called = fetch.target.call(&fetch.call()).await;
        let mut reply = called.inspect_err(|error| self.fail(fetch, &lead, error))?;
        let authorized = [header::AUTHORIZATION, header::COOKIE];
        let authorized = authorized
            .iter()
            .any(|name| fetch.headers.contains_key(name));
        let allowed = allowance(reply.status, &reply.headers, authorized, fetch.defaults);
        let Some(allowance) = allowed else {
            let is_outage =
                reply.status.is_server_error() || matches!(reply.status.as_u16(), 408 | 429);
            if !is_outage {
                self.withdraw(fetch, key).await;
            }
            lead.finish(FlightResult::Private);
            return Ok(pass_through(reply, "ultrakv; fwd=uri-miss"));
        };
        let mut body = BytesMut::new();
        loop {
            let piece = reply.next().await;
            let piece = piece.inspect_err(|error| self.fail(fetch, &lead, error))?;
            let Some(piece) = piece else { break };
            body.extend_from_slice(&piece);
            if body.len() > BODY_BYTES_MAX {
                self.withdraw(fetch, key).await;
                lead.finish(FlightResult::Private);
                return Ok(pass_through_after(
                    body.freeze(),
                    reply,
                    "ultrakv; fwd=uri-miss",
                ));
            }
        }
        let cached = Arc::new(CachedResponse {
            status: reply.status,
            headers: end_to_end(&reply.headers),
            body: body.freeze(),
            allowance,
        });
        self.store(fetch, key, &cached).await;
        lead.finish(FlightResult::Shared(Arc::clone(&cached), Duration::ZERO));
        Ok(cached.response(Duration::ZERO, "ultrakv; fwd=uri-miss; stored"))
    }

    /// Passes the error to the waiting callers, unless the deadline of the failed call has passed. In that case one of them retries.
    fn fail(&self, fetch: &Fetch, lead: &Lead, error: &OutboundError) {
        if !self.cluster.clock().remaining(fetch.deadline).is_zero() {
            lead.finish(FlightResult::Failed(error.clone()));
        }
    }

    /// Refreshes the cached response in the background, unless an identical call is in progress.
    fn refresh_in_background(&self, mut fetch: Fetch, key: [u8; 32]) {
        let Joined::Lead(lead) = self.flights.join((fetch.domain.effective, key)) else {
            return;
        };
        fetch.deadline = self.cluster.clock().deadline(REFRESH_TIMEOUT);
        let forwarder = self.clone();
        tokio::spawn(trace::propagate(async move {
            // The circuit breaker records a failure; the stale response is served for as long as allowed.
            let _fetched = forwarder.lead(&fetch, &key, lead).await;
        }));
    }

    /// Returns the cached response and its age. A failed lookup is a miss.
    async fn found(&self, fetch: &Fetch, key: &[u8; 32]) -> Option<(CachedResponse, Duration)> {
        let deadline = self
            .cluster
            .clock()
            .deadline(self.cache_timeout)
            .min(fetch.deadline);
        let found = self
            .cluster
            .entries()
            .get(&fetch.domain, &name(key), deadline)
            .await;
        let found = found.ok()??;
        let cached = CachedResponse::decode(&found.value)?;
        let left = Duration::from_millis(found.ttl_ms?);
        let age = cached.allowance.total().saturating_sub(left);
        Some((cached, age))
    }

    async fn store(&self, fetch: &Fetch, key: &[u8; 32], cached: &CachedResponse) {
        let Some(value) = cached.encode() else {
            return self.withdraw(fetch, key).await;
        };
        let options = EntryOptions::cached(Some(to_millis(cached.allowance.total())));
        let deadline = self.cluster.clock().deadline(self.cache_timeout);
        let name = name(key);
        let put = self
            .cluster
            .entries()
            .put(&fetch.domain, &name, value, options, deadline);
        if let Err(error) = put.await {
            tracing::warn!(code = error.code(), "could not cache an upstream response");
            self.withdraw(fetch, key).await;
        }
    }

    /// Drops the cached response, if any, because the origin has a newer one that is not cached.
    async fn withdraw(&self, fetch: &Fetch, key: &[u8; 32]) {
        let deadline = self.cluster.clock().deadline(self.cache_timeout);
        if !matches!(
            self.cluster
                .entries()
                .get(&fetch.domain, &name(key), deadline)
                .await,
            Ok(None)
        ) {
            self.forget(fetch, key).await;
        }
    }

    async fn forget(&self, fetch: &Fetch, key: &[u8; 32]) {
        let deadline = self.cluster.clock().deadline(self.cache_timeout);
        let name = name(key);
        let forgotten =
            self.cluster
                .entries()
                .delete(&fetch.domain, &name, OnlyIf::Always, deadline);
        if let Err(error) = forgotten.await {
            tracing::warn!(
                code = error.code(),
                "could not delete a cached upstream response"
            );
        }
    }
}

const fn is_unsent(error: &OutboundError) -> bool {
    !matches!(
        error,
        OutboundError::Silent { .. } | OutboundError::Broken { .. }
    )
}

fn name(key: &[u8; 32]) -> Vec<u8> {
    [PREFIX, key].concat()
}

/// Streams an upstream response through without caching it.
fn pass_through(reply: Reply, cache_status: &'static str) -> Response {
    pass_through_after(Bytes::new(), reply, cache_status)
}

/// Like `pass_through`, for a response of which `read` has already been consumed.
fn pass_through_after(read: Bytes, reply: Reply, cache_status: &'static str) -> Response {
    let status = reply.status;
    let headers = end_to_end(&reply.headers);
    let first = (!read.is_empty()).then_some(Ok(read));
    let rest = stream::unfold(reply, async |mut reply| {
        let piece = reply.next().await.transpose()?;
        Some((piece, reply))
    });
    let body = Body::from_stream(stream::StreamExt::chain(stream::iter(first), rest));
    build_response(status, headers, body, cache_status)
}
