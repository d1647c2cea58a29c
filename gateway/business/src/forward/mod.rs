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
use ultrakv_cluster::{ClusterHandle, EntryOptions, OnlyIf, trace};
use ultrakv_gateway_core::outbound::{Call, OutboundError, Reply, Target};
use ultrakv_gateway_inference::process::CacheControl;

use self::flights::{FlightResult, Flights, Joined, Lead};
pub(crate) use self::rules::{Defaults, is_hop};
use self::rules::{allowance, end_to_end};
use self::stored::{CachedResponse, answer, ms};

/// What keeps our entries apart from others of the same domain: it is not UTF-8, so no client's name begins with it.
const PREFIX: &[u8] = b"\xffultrakv:forward:";
/// The longest body that is kept: an entry holds a mebibyte, headers and name included.
const BODY_BYTES_MAX: usize = 1_000_000;
/// How long looking an answer up, or keeping one, may take before it is given up, and the service asked.
const KEEP_WITHIN: Duration = Duration::from_secs(2);
/// How long fetching aside may take.
const ASIDE_WITHIN: Duration = Duration::from_secs(60);

/// A cache in front of other services. Cheap to clone; clones share the calls in the air.
#[derive(Clone)]
pub struct Forwarder {
    cluster: ClusterHandle,
    flights: Flights,
    keep_within: Duration,
}

/// One request on its way through.
#[derive(Clone)]
pub(crate) struct Fetch {
    /// On whose behalf.
    pub(crate) domain: Domain,
    /// To whom.
    pub(crate) target: Target,
    /// How.
    pub(crate) method: Method,
    /// The path below the target, with its query.
    pub(crate) path: String,
    /// Headers that the answer may depend on. They are part of what an answer is kept under, so `Vary` holds by itself.
    pub(crate) headers: HeaderMap,
    /// The body.
    pub(crate) body: Bytes,
    /// What holds where the service says nothing.
    pub(crate) defaults: Defaults,
    /// How far the caller lets caches be used.
    pub(crate) cache: CacheControl,
    /// When the answer must be there.
    pub(crate) deadline: Deadline,
}

impl Fetch {
    fn call(&self) -> Call {
        Call::new(self.method.clone(), self.path.clone(), self.deadline)
            .headers(self.headers.clone())
            .body(self.body.clone())
    }

    /// The key of the marker of its path. The target's URL is part of it, because settings may give the name to another server.
    fn marker_key(&self) -> [u8; 32] {
        let path = self.path.split('?').next().unwrap_or_default();
        digest([self.target.name(), self.target.url(), path].map(str::as_bytes))
    }

    /// The key of its response, under this version of the marker.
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
        hash.update(&u64::try_from(part.len()).unwrap_or(u64::MAX).to_le_bytes());
        hash.update(part);
    }
    *hash.finalize().as_bytes()
}

impl Forwarder {
    /// A cache whose answers lie in the cluster's entries.
    pub fn new(cluster: ClusterHandle) -> Self {
        Self {
            cluster,
            flights: Flights::default(),
            keep_within: KEEP_WITHIN,
        }
    }

    /// Answers a request, from what is kept or from the service.
    ///
    /// # Errors
    /// [`OutboundError`] when the service does not answer and nothing that is kept may stand in.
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
            return Ok(passed(reply, "ultrakv; fwd=request"));
        };
        let found = self.found(&fetch, &key).await;
        if let Some((kept, age)) = &found
            && fetch.cache == CacheControl::Normal
        {
            let allowed = kept.allowance;
            if *age < allowed.fresh {
                return Ok(kept.response(*age, "ultrakv; hit"));
            }
            if *age < allowed.fresh.saturating_add(allowed.stale_while) {
                self.fetch_aside(fetch, key);
                return Ok(kept.response(*age, "ultrakv; hit; detail=stale-while-revalidate"));
            }
        }
        let fetched = self.ask(&fetch, key).await;
        let away = match &fetched {
            Ok(response) => response.status().is_server_error(),
            Err(_) => true,
        };
        match found {
            Some((kept, age))
                if away && age < kept.allowance.fresh.saturating_add(kept.allowance.stale_if) =>
            {
                Ok(kept.response(age, "ultrakv; hit; detail=stale-if-error"))
            }
            _ => fetched,
        }
    }

    /// Forwards a request that may change the resource. It runs as a task, so that a client that leaves skips no invalidation.
    async fn write(&self, fetch: Fetch) -> Result<Response, OutboundError> {
        let (forwarder, target) = (self.clone(), fetch.target.name().to_owned());
        let write = tokio::spawn(trace::carried(async move {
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
        Ok(passed(reply, "ultrakv; fwd=method"))
    }

    /// The version of the path's marker, which is created if there is none. `None` in doubt.
    async fn marker_version(&self, fetch: &Fetch) -> Option<u64> {
        let deadline = self
            .cluster
            .clock()
            .deadline(self.keep_within)
            .min(fetch.deadline);
        let (domain, name) = (&fetch.domain, name(&fetch.marker_key()));
        let read = async || {
            Some(
                self.cluster
                    .entry_get(domain, &name, deadline)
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
            .entry_put(domain, &name, Bytes::new(), options, deadline)
            .await
        {
            Ok(version) => Some(version),
            Err(_lost_the_race) => read().await,
        }
    }

    /// The answer of the service, with everybody who asks the same.
    async fn ask(&self, fetch: &Fetch, key: [u8; 32]) -> Result<Response, OutboundError> {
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
                    let landed = tokio::time::timeout(left, follower.landed()).await;
                    match landed {
                        Ok(Some(FlightResult::Kept(kept, age))) => {
                            return Ok(kept.response(age, "ultrakv; fwd=uri-miss; collapsed"));
                        }
                        Ok(Some(FlightResult::Failed(error))) => return Err(error),
                        Ok(Some(FlightResult::Own)) => {
                            let reply = fetch.target.call(&fetch.call()).await?;
                            return Ok(passed(reply, "ultrakv; fwd=uri-miss"));
                        }
                        // Whoever called went away; somebody else has to.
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

    /// Between the first look and the start of this flight an equal one may have landed. Lands with its answer, if so.
    async fn found_meanwhile(
        &self,
        fetch: &Fetch,
        key: &[u8; 32],
        lead: &Lead,
    ) -> Option<Response> {
        if fetch.cache != CacheControl::Normal {
            return None;
        }
        let (kept, age) = self.found(fetch, key).await?;
        if age >= kept.allowance.fresh {
            return None;
        }
        let response = kept.response(age, "ultrakv; hit");
        lead.land(FlightResult::Kept(Arc::new(kept), age));
        Some(response)
    }

    /// Calls the service on behalf of everybody who waits.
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
            lead.land(FlightResult::Own);
            return Ok(passed(reply, "ultrakv; fwd=uri-miss"));
        };
        let mut body = BytesMut::new();
        loop {
            let piece = reply.next().await;
            let piece = piece.inspect_err(|error| self.fail(fetch, &lead, error))?;
            let Some(piece) = piece else { break };
            body.extend_from_slice(&piece);
            if body.len() > BODY_BYTES_MAX {
                self.withdraw(fetch, key).await;
                lead.land(FlightResult::Own);
                return Ok(passed_after(body.freeze(), reply, "ultrakv; fwd=uri-miss"));
            }
        }
        let kept = Arc::new(CachedResponse {
            status: reply.status,
            headers: end_to_end(&reply.headers),
            body: body.freeze(),
            allowance,
        });
        self.keep(fetch, key, &kept).await;
        lead.land(FlightResult::Kept(Arc::clone(&kept), Duration::ZERO));
        Ok(kept.response(Duration::ZERO, "ultrakv; fwd=uri-miss; stored"))
    }

    /// Tells those who wait why nothing comes. Where only the time of whoever called is over, they are told nothing, and one of them calls.
    fn fail(&self, fetch: &Fetch, lead: &Lead, error: &OutboundError) {
        if !self.cluster.clock().remaining(fetch.deadline).is_zero() {
            lead.land(FlightResult::Failed(error.clone()));
        }
    }

    /// Fetches a new answer for those who come later, unless somebody does already.
    fn fetch_aside(&self, mut fetch: Fetch, key: [u8; 32]) {
        let Joined::Lead(lead) = self.flights.join((fetch.domain.effective, key)) else {
            return;
        };
        fetch.deadline = self.cluster.clock().deadline(ASIDE_WITHIN);
        let forwarder = self.clone();
        tokio::spawn(trace::carried(async move {
            // A failure is the circuit's business; the old answer stays as long as it may.
            let _fetched = forwarder.lead(&fetch, &key, lead).await;
        }));
    }

    /// What is kept, and how old it is. Doubt is a miss.
    async fn found(&self, fetch: &Fetch, key: &[u8; 32]) -> Option<(CachedResponse, Duration)> {
        let deadline = self
            .cluster
            .clock()
            .deadline(self.keep_within)
            .min(fetch.deadline);
        let found = self
            .cluster
            .entry_get(&fetch.domain, &name(key), deadline)
            .await;
        let found = found.ok()??;
        let kept = CachedResponse::decode(&found.value)?;
        let left = Duration::from_millis(found.ttl_ms?);
        let age = kept.allowance.whole().saturating_sub(left);
        Some((kept, age))
    }

    async fn keep(&self, fetch: &Fetch, key: &[u8; 32], kept: &CachedResponse) {
        let Some(value) = kept.encode() else {
            return self.withdraw(fetch, key).await;
        };
        let options = EntryOptions::cached(Some(ms(kept.allowance.whole())));
        let deadline = self.cluster.clock().deadline(self.keep_within);
        let name = name(key);
        let put = self
            .cluster
            .entry_put(&fetch.domain, &name, value, options, deadline);
        if let Err(error) = put.await {
            tracing::warn!(code = error.code(), "could not cache an upstream response");
            self.withdraw(fetch, key).await;
        }
    }

    /// Drops the cached response, if any, because the origin has a newer one that is not cached.
    async fn withdraw(&self, fetch: &Fetch, key: &[u8; 32]) {
        let deadline = self.cluster.clock().deadline(self.keep_within);
        if !matches!(
            self.cluster
                .entry_get(&fetch.domain, &name(key), deadline)
                .await,
            Ok(None)
        ) {
            self.forget(fetch, key).await;
        }
    }

    async fn forget(&self, fetch: &Fetch, key: &[u8; 32]) {
        let deadline = self.cluster.clock().deadline(self.keep_within);
        let name = name(key);
        let forgotten = self
            .cluster
            .entry_delete(&fetch.domain, &name, OnlyIf::Always, deadline);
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

/// An answer that goes through as it comes.
fn passed(reply: Reply, how: &'static str) -> Response {
    passed_after(Bytes::new(), reply, how)
}

/// The same, some of whose body has been read.
fn passed_after(read: Bytes, reply: Reply, how: &'static str) -> Response {
    let (status, headers) = (reply.status, end_to_end(&reply.headers));
    let first = (!read.is_empty()).then_some(Ok(read));
    let rest = stream::unfold(reply, async |mut reply| {
        let piece = reply.next().await.transpose()?;
        Some((piece, reply))
    });
    let body = Body::from_stream(stream::StreamExt::chain(stream::iter(first), rest));
    answer(status, headers, body, how)
}
