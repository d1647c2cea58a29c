//! What a node needs to run Redis commands. Every node has it, with or without a listener, because commands go to their keys' owners.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::EntryAck;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_cluster::metadata::SERVICES_MAX;
use ultrakv_config::Settings;
use ultrakv_gateway_core::problem::Problem;

use super::decoded::DecodedCache;
use super::error::failed;
use super::memory::{Budget, total_bytes};
use super::policy::{self, Policy};
use super::service::Service;
use super::{Outcome, owner};
use crate::store::{self, Id, Moment, Store};
use crate::{KvParts, KvState};

const SWEEP_EVERY: Duration = Duration::from_secs(30);

pub(crate) struct Executor {
    /// The state of each service, in a fixed-size table that fills from the front as services are first used.
    services: Vec<OnceLock<Arc<Service>>>,
    pub(super) buffer_bytes: Arc<Semaphore>,
    pub(super) decoded: DecodedCache,
    has_listener: AtomicBool,
}

/// The context of an admitted command.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) state: &'a KvState,
    pub(super) service: &'a Arc<Service>,
    pub(super) policy: Policy,
    pub(super) database: u8,
    pub(super) domain: Domain,
    pub(super) slots: EntrySlots,
    pub(super) deadline: Deadline,
    pub(super) began: Moment,
    /// See [`Store::holder`].
    pub(super) holder: Option<Id>,
}

/// A [`Scope`] that another task or thread can own.
pub(super) struct OwnedScope {
    pub(super) state: KvState,
    pub(super) service: Arc<Service>,
    pub(super) policy: Policy,
    pub(super) database: u8,
    pub(super) deadline: Deadline,
    pub(super) holder: Option<Id>,
}

impl Executor {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            services: (0..SERVICES_MAX).map(|_| OnceLock::new()).collect(),
            buffer_bytes: Arc::new(Semaphore::new(total_bytes())),
            decoded: DecodedCache::new(settings.cache.entry_bytes_max),
            has_listener: AtomicBool::new(false),
        }
    }

    /// Serves other nodes' commands and cleans up, for as long as `state` exists.
    pub(crate) fn start(state: &KvState) {
        let parts = Arc::downgrade(&state.0);
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(sweep(Weak::clone(&parts)));
        }
        let serve =
            move |commands, deadline| owner::serve(KvState(parts.upgrade()?), commands, deadline);
        state
            .cluster
            .entries()
            .with_ack(EntryAck::All)
            .serve_forwarded(Box::new(serve));
    }

    pub(super) fn set_listening(&self) {
        self.has_listener.store(true, Ordering::Relaxed);
    }
}

async fn sweep(parts: Weak<KvParts>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        let Some(state) = parts.upgrade().map(KvState) else {
            return;
        };
        state.redis.decoded.drop_unused();
        if state.redis.has_listener.load(Ordering::Relaxed) {
            store::sweep(&state).await;
            policy::resume(&state);
        }
    }
}

pub(super) fn service<'a>(state: &'a KvState, name: &str) -> Result<&'a Arc<Service>, Problem> {
    let cells = state.redis.services.iter().enumerate();
    let mut services =
        cells.map(|(index, it)| it.get_or_init(|| Arc::new(Service::new(state, name, index))));
    services
        .find(|it| it.name == name)
        .ok_or_else(|| Problem::busy("too many services use this listener"))
}

impl<'a> Scope<'a> {
    pub(super) async fn new(
        state: &'a KvState,
        service: &'a Arc<Service>,
        database: u8,
        slots: EntrySlots,
    ) -> Outcome<Self> {
        let deadline = state.clock.deadline(state.settings.limits.request_timeout);
        let store = service.store(state, deadline);
        Ok(Self {
            state,
            service,
            domain: store.domain(database).map_err(failed)?,
            policy: policy::current(service, &store).await,
            database,
            slots,
            deadline,
            began: store.began,
            holder: None,
        })
    }

    pub(super) fn store(&self) -> Store<'_> {
        Store {
            state: self.state,
            entries: &self.service.entries,
            service: &self.service.name,
            deadline: self.deadline,
            holder: self.holder,
            began: self.began,
            known_domain: Some((self.database, &self.domain)),
        }
    }

    /// Returns the context with the present time and domain. During a wait, the clock may have been set, or the service purged.
    pub(super) fn renewed(&self) -> Outcome<Self> {
        let store = self.service.store(self.state, self.deadline);
        Ok(Self {
            domain: store.domain(self.database).map_err(failed)?,
            began: store.began,
            ..*self
        })
    }

    pub(super) fn budget(&self) -> Budget {
        Budget::new(&self.state.redis.buffer_bytes)
    }

    /// Returns the command's context for another database or key space.
    pub(super) fn in_space(&self, database: u8) -> Outcome<Self> {
        let domain = self.store().domain(database).map_err(failed)?;
        Ok(Self {
            database,
            domain,
            ..*self
        })
    }

    pub(super) fn owned(&self) -> OwnedScope {
        OwnedScope {
            state: self.state.clone(),
            service: Arc::clone(self.service),
            policy: self.policy,
            database: self.database,
            deadline: self.deadline,
            holder: self.holder,
        }
    }
}

impl OwnedScope {
    pub(super) fn scope(&self) -> Outcome<Scope<'_>> {
        let store = self.service.store(&self.state, self.deadline);
        Ok(Scope {
            state: &self.state,
            service: &self.service,
            policy: self.policy,
            database: self.database,
            domain: store.domain(self.database).map_err(failed)?,
            began: store.began,
            slots: EntrySlots::All,
            deadline: self.deadline,
            holder: self.holder,
        })
    }
}
