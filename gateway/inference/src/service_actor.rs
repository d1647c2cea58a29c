//! The per-service actor and its handle: a service's statistics and its concurrency limit.
//!
//! The actor reports the counts since it last started; the node-wide statistics are kept elsewhere and survive its restarts.
//! Requests add to the counts directly, because a message would wake another thread for each. Permits are taken at the handle, so
//! a service at its limit rejects requests immediately and cannot use another service's capacity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_base::to_usize;
use ultrakv_config::{Settings, WAIT_MAX_DEFAULT};
use utoipa::ToSchema;

use crate::process::CacheUse;
use crate::stats::ratio;

/// The timeout for a service actor's reply. The actor only counts, so this is generous even on a busy machine.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

/// One service's request statistics since its actor started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct ServiceStats {
    /// Finished inference requests.
    pub requests: u64,
    /// Requests that were served from the response cache.
    pub response_hits: u64,
    /// Requests that were served with a cached prefix.
    pub prefix_hits: u64,
    /// Requests that failed.
    pub errors: u64,
    /// Prompt tokens that did not have to be computed.
    pub tokens_reused: u64,
    /// Prompt tokens that were computed.
    pub tokens_computed: u64,
    /// Tokens generated for this service.
    pub tokens_generated: u64,
    /// Finished requests to the routes of the service's profile.
    pub asked: u64,
    /// The requests to the service's own routes that were rejected because they were invalid or the service was busy.
    pub refused: u64,
    /// Requests that failed with a server error.
    pub failed: u64,
    /// The total duration of the requests to the service's own routes, in microseconds.
    pub asked_us: u64,
    /// Successful responses by route.
    pub routes: BTreeMap<&'static str, u64>,
}

/// How one request ended, for its service's statistics.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequestOutcome {
    /// The request succeeded.
    Succeeded {
        cache: CacheUse,
        reused: u32,
        computed: u32,
        generated: u32,
    },
    /// The request failed.
    Failed,
}

/// How one request to a service's own routes ended.
#[derive(Debug, Clone, Copy)]
pub struct RouteOutcome {
    /// The route's method and path, as the profile lists them.
    pub route: &'static str,
    /// The HTTP status of the response.
    pub status: u16,
    /// The duration of the HTTP request.
    pub elapsed_us: u64,
}

/// A message to a service's actor.
#[derive(Debug)]
pub(crate) enum ServiceMessage {
    /// A request for the service's statistics.
    Stats(oneshot::Sender<ServiceStats>),
}

impl ractor::Message for ServiceMessage {}

/// The registry of the services' current actors, and their limits. Cheap to clone; clones share state.
#[derive(Debug, Clone, Default)]
pub struct Services {
    actors: Arc<ArcSwap<BTreeMap<String, Registered>>>,
    limits: Arc<BTreeMap<String, ServiceLimits>>,
}

/// The current incarnation of a service's actor, and its state.
#[derive(Debug, Clone)]
struct Registered {
    actor: ActorRef<ServiceMessage>,
    stats: Arc<Mutex<ServiceStats>>,
}

/// The configured limits of one service.
#[derive(Debug)]
struct ServiceLimits {
    /// The permits for requests to the service's own routes.
    free: Arc<Semaphore>,
    permits_max: usize,
    response_ttl: Duration,
    /// How long callers may wait for a generation slot; `None` if only their deadline limits it.
    wait_max: Option<Duration>,
    /// Whether a duration in `prompt_cache_retention` leaves a prompt to the eviction policy.
    is_retention_hint: bool,
}

impl Services {
    /// Creates the registry with each service's limits from the settings.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        let limits = settings.services.iter().map(|(name, service)| {
            let max = service.requests_concurrent_max;
            let max = max.unwrap_or(settings.limits.requests_concurrent_max);
            let permits_max = to_usize(max);
            let permits_max = permits_max.min(Semaphore::MAX_PERMITS);
            let limits = ServiceLimits {
                free: Arc::new(Semaphore::new(permits_max)),
                permits_max,
                is_retention_hint: service
                    .retention_is_hint
                    .unwrap_or(settings.cache.retention_is_hint),
                response_ttl: service
                    .response_ttl
                    .unwrap_or(settings.process.response_ttl),
                wait_max: service
                    .wait_max
                    .or_else(|| service.profile.as_ref().map(|_| WAIT_MAX_DEFAULT)),
            };
            (name.clone(), limits)
        });
        Self {
            actors: Arc::default(),
            limits: Arc::new(limits.collect()),
        }
    }

    /// Returns the TTL of a service's cached responses, if the service is configured.
    pub fn response_ttl(&self, service: &str) -> Option<Duration> {
        self.limits.get(service).map(|limits| limits.response_ttl)
    }

    pub(crate) fn is_retention_hint(&self, service: &str) -> bool {
        self.limits
            .get(service)
            .is_some_and(|it| it.is_retention_hint)
    }

    /// How long callers of a service may wait for a generation slot, where that is bounded.
    pub(crate) fn wait_max(&self, service: &str) -> Option<Duration> {
        self.limits.get(service)?.wait_max
    }

    /// Acquires a permit for a request to a service's own routes; `None` for an unknown service.
    ///
    /// # Errors
    /// The total number of permits, if none is free.
    pub fn enter(&self, service: &str) -> Result<Option<OwnedSemaphorePermit>, usize> {
        let Some(limits) = self.limits.get(service) else {
            return Ok(None);
        };
        let permit = Arc::clone(&limits.free).try_acquire_owned();
        let admitted = permit.is_ok();
        let permits_free = limits.free.available_permits();
        tracing::debug!(target: ROUTE, service, admitted, permits_free, "service request received");
        permit.map(Some).map_err(|_full| limits.permits_max)
    }

    /// Requests to a service's own routes that are in progress.
    pub fn in_progress(&self, service: &str) -> usize {
        self.limits.get(service).map_or(0, |limits| {
            let free = limits.free.available_permits();
            limits.permits_max.saturating_sub(free)
        })
    }

    /// Records how a request to a service's own routes ended.
    pub fn visited(&self, service: &str, outcome: RouteOutcome) {
        if let Some(registered) = self.actors.load().get(service) {
            registered.stats.lock().record_route(outcome);
        }
    }

    /// Records how one of a service's inference requests ended. The record is lost while the actor restarts, as are its earlier counts.
    pub(crate) fn ended(&self, service: &str, ended: RequestOutcome) {
        if let Some(registered) = self.actors.load().get(service) {
            registered.stats.lock().add(ended);
        }
    }

    /// Returns a service's statistics; `None` if its actor does not reply in time.
    pub async fn stats(&self, service: &str) -> Option<ServiceStats> {
        let (reply, stats) = oneshot::channel();
        let actor = self.actors.load().get(service)?.actor.clone();
        actor.cast(ServiceMessage::Stats(reply)).ok()?;
        tokio::time::timeout(STATS_TIMEOUT, stats).await.ok()?.ok()
    }

    fn register_actor(&self, service: &str, registered: &Registered) {
        self.actors.rcu(|current| {
            let mut next = BTreeMap::clone(current);
            next.insert(service.to_owned(), registered.clone());
            next
        });
    }
}

/// The actor of one service.
#[derive(Debug)]
pub(crate) struct ServiceActor;

impl ServiceStats {
    /// Returns the mean duration of requests to the service's own routes, in seconds.
    pub fn mean_seconds(&self) -> f64 {
        ratio(self.asked_us, self.asked) / 1e6
    }

    fn record_route(&mut self, outcome: RouteOutcome) {
        self.asked += 1;
        self.asked_us += outcome.elapsed_us;
        match outcome.status {
            400..=499 => self.refused += 1,
            500.. => self.failed += 1,
            _ => *self.routes.entry(outcome.route).or_default() += 1,
        }
    }

    fn add(&mut self, ended: RequestOutcome) {
        self.requests += 1;
        match ended {
            RequestOutcome::Failed => self.errors += 1,
            RequestOutcome::Succeeded {
                cache,
                reused,
                computed,
                generated,
            } => {
                self.tokens_reused += u64::from(reused);
                self.tokens_computed += u64::from(computed);
                match cache {
                    CacheUse::Response => self.response_hits += 1,
                    CacheUse::Prefix => self.prefix_hits += 1,
                    CacheUse::None => {}
                }
                if cache != CacheUse::Response {
                    self.tokens_generated += u64::from(generated);
                }
            }
        }
    }
}

impl Actor for ServiceActor {
    type Msg = ServiceMessage;
    type State = Arc<Mutex<ServiceStats>>;
    type Arguments = (Services, String);

    async fn pre_start(
        &self,
        myself: ActorRef<ServiceMessage>,
        (services, service): Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        let registered = Registered {
            actor: myself,
            stats: Arc::default(),
        };
        services.register_actor(&service, &registered);
        Ok(registered.stats)
    }

    async fn handle(
        &self,
        _myself: ActorRef<ServiceMessage>,
        ServiceMessage::Stats(reply): ServiceMessage,
        stats: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let _receiver_gone = reply.send(stats.lock().clone());
        Ok(())
    }
}
