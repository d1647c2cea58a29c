//! The per-service actor and its handle: a service's statistics and its concurrency limit.
//!
//! The actor is notified of each finished request and reports its counts since it last started; the node-wide statistics are kept
//! elsewhere and survive its restarts. Permits are taken at the handle, so a service at its limit rejects requests immediately
//! and cannot use another service's capacity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use ultrakv_actors::telemetry::ROUTE;
use ultrakv_config::{Settings, WAIT_MAX_DEFAULT};
use utoipa::ToSchema;

use crate::process::CacheUse;
use crate::stats::ratio;

/// How long a service's actor may take to answer. It only counts, so this is long, even where the machine is busy.
const STATS_WITHIN: Duration = Duration::from_secs(5);

/// One service's request statistics since its actor started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct ServiceStats {
    /// Finished inference requests.
    pub requests: u64,
    /// Of these, served from the response cache.
    pub response_hits: u64,
    /// Of these, served with a cached prefix.
    pub prefix_hits: u64,
    /// Of these, failed.
    pub errors: u64,
    /// Prompt tokens that did not have to be computed.
    pub tokens_reused: u64,
    /// Prompt tokens that were computed.
    pub tokens_computed: u64,
    /// Tokens generated for this service.
    pub tokens_generated: u64,
    /// Finished requests to the routes of the service's profile.
    pub asked: u64,
    /// Of these, rejected because they were invalid or the service was busy.
    pub refused: u64,
    /// Of these, failed with a server error.
    pub failed: u64,
    /// Their total duration, in microseconds.
    pub asked_us: u64,
    /// Successful responses by route.
    pub routes: BTreeMap<&'static str, u64>,
}

/// How one request ended, for its service's statistics.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequestOutcome {
    /// With an answer.
    Answered {
        cache: CacheUse,
        reused: u32,
        computed: u32,
        generated: u32,
    },
    /// Without one.
    Failed,
}

/// How one request to a service's own routes ended.
#[derive(Debug, Clone, Copy)]
pub struct Visit {
    /// Which of them: its method and path, as the profile has them.
    pub route: &'static str,
    /// The status that it was answered with.
    pub status: u16,
    /// How long it took.
    pub elapsed_us: u64,
}

/// What a service's actor is told.
#[derive(Debug)]
pub(crate) enum ServiceMessage {
    /// A request ended.
    Ended(RequestOutcome),
    /// A request to the service's own routes ended.
    Visited(Visit),
    /// Somebody wants the figures.
    Stats(oneshot::Sender<ServiceStats>),
}

impl ractor::Message for ServiceMessage {}

/// Where the services' actors are found, in their present lives. Cheap to clone; clones share.
#[derive(Debug, Clone, Default)]
pub struct Services {
    actors: Arc<ArcSwap<BTreeMap<String, ActorRef<ServiceMessage>>>>,
    terms: Arc<BTreeMap<String, ServiceLimits>>,
}

/// The configured limits of one service.
#[derive(Debug)]
struct ServiceLimits {
    /// Places for requests to its own routes.
    free: Arc<Semaphore>,
    places_max: usize,
    response_ttl: Duration,
    /// How long its callers may wait for a generation slot; none for as long as they have time.
    wait_max: Option<Duration>,
}

impl Services {
    /// The services of the settings, each on its own terms.
    #[must_use]
    pub fn new(settings: &Settings) -> Self {
        let terms = settings.services.iter().map(|(name, service)| {
            let max = service.requests_concurrent_max;
            let max = max.unwrap_or(settings.limits.requests_concurrent_max);
            let places_max = usize::try_from(max).unwrap_or(usize::MAX);
            let places_max = places_max.min(Semaphore::MAX_PERMITS);
            let terms = ServiceLimits {
                free: Arc::new(Semaphore::new(places_max)),
                places_max,
                response_ttl: service
                    .response_ttl
                    .unwrap_or(settings.process.response_ttl),
                wait_max: service
                    .wait_max
                    .or_else(|| service.profile.as_ref().map(|_| WAIT_MAX_DEFAULT)),
            };
            (name.clone(), terms)
        });
        Self {
            actors: Arc::default(),
            terms: Arc::new(terms.collect()),
        }
    }

    /// How long an answer for a service is good for, where the settings know the service.
    pub fn response_ttl(&self, service: &str) -> Option<Duration> {
        self.terms.get(service).map(|terms| terms.response_ttl)
    }

    /// How long callers of a service may wait for a generation slot, where that is bounded.
    pub(crate) fn wait_max(&self, service: &str) -> Option<Duration> {
        self.terms.get(service)?.wait_max
    }

    /// A place for a request to a service's own routes, held until it is dropped.
    ///
    /// # Errors
    /// How many places there are, when none is free.
    pub fn enter(&self, service: &str) -> Result<Option<OwnedSemaphorePermit>, usize> {
        let Some(terms) = self.terms.get(service) else {
            return Ok(None);
        };
        let place = Arc::clone(&terms.free).try_acquire_owned();
        let (admitted, places_free) = (place.is_ok(), terms.free.available_permits());
        tracing::debug!(target: ROUTE, service, admitted, places_free, "service request received");
        place.map(Some).map_err(|_full| terms.places_max)
    }

    /// Requests to a service's own routes that are in progress.
    pub fn in_progress(&self, service: &str) -> usize {
        self.terms.get(service).map_or(0, |terms| {
            let free = terms.free.available_permits();
            terms.places_max.saturating_sub(free)
        })
    }

    /// Tells a service how a request to its own routes ended.
    pub fn visited(&self, service: &str, visit: Visit) {
        if let Some(actor) = self.actors.load().get(service) {
            let _dead = actor.cast(ServiceMessage::Visited(visit));
        }
    }

    /// Tells a service how one of its requests ended. Between two lives of its actor the figure is
    /// lost, as all figures of a life are with it.
    pub(crate) fn ended(&self, service: &str, ended: RequestOutcome) {
        if let Some(actor) = self.actors.load().get(service) {
            let _dead = actor.cast(ServiceMessage::Ended(ended));
        }
    }

    /// What a service has counted; nothing when its actor does not answer in time.
    pub async fn stats(&self, service: &str) -> Option<ServiceStats> {
        let (reply, stats) = oneshot::channel();
        let actor = self.actors.load().get(service).cloned()?;
        actor.cast(ServiceMessage::Stats(reply)).ok()?;
        tokio::time::timeout(STATS_WITHIN, stats).await.ok()?.ok()
    }

    fn opened_by(&self, service: &str, actor: &ActorRef<ServiceMessage>) {
        self.actors.rcu(|current| {
            let mut next = BTreeMap::clone(current);
            next.insert(service.to_owned(), actor.clone());
            next
        });
    }
}

/// The actor of one service.
#[derive(Debug)]
pub(crate) struct ServiceActor;

impl ServiceStats {
    /// How long a request to the service's own routes took in the mean.
    pub fn mean_seconds(&self) -> f64 {
        ratio(self.asked_us, self.asked) / 1e6
    }

    fn visited(&mut self, visit: Visit) {
        self.asked += 1;
        self.asked_us += visit.elapsed_us;
        match visit.status {
            400..=499 => self.refused += 1,
            500.. => self.failed += 1,
            _ => *self.routes.entry(visit.route).or_default() += 1,
        }
    }

    fn add(&mut self, ended: RequestOutcome) {
        self.requests += 1;
        match ended {
            RequestOutcome::Failed => self.errors += 1,
            RequestOutcome::Answered {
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
    type State = ServiceStats;
    type Arguments = (Services, String);

    async fn pre_start(
        &self,
        myself: ActorRef<ServiceMessage>,
        (services, service): Self::Arguments,
    ) -> Result<ServiceStats, ActorProcessingErr> {
        services.opened_by(&service, &myself);
        Ok(ServiceStats::default())
    }

    async fn handle(
        &self,
        _myself: ActorRef<ServiceMessage>,
        message: ServiceMessage,
        stats: &mut ServiceStats,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            ServiceMessage::Ended(ended) => stats.add(ended),
            ServiceMessage::Visited(visit) => stats.visited(visit),
            ServiceMessage::Stats(reply) => {
                let _nobody_waits = reply.send(stats.clone());
            }
        }
        Ok(())
    }
}
