//! The cluster handle, which hands the API layers the cluster's parts.
//!
//! Callers name services and keys, never nodes. The parts find the nodes.

mod enter;
mod stop;

use std::fmt;
use std::sync::Arc;

use ultrakv_actors::CacheHandle;
use ultrakv_actors::clock::Clock;
use ultrakv_wire::NodeId;

use crate::admin::Admin;
use crate::backup::Archives;
use crate::block::Blocks;
use crate::entry::EntryRouter;
use crate::peers::Peers;
use crate::prompt::Prompts;
use crate::rate::Rates;
use crate::services::ServiceDomains;
use crate::start::control::ControlRuntime;

/// The interface to the cluster for the API layers. Cheap to clone.
#[derive(Clone)]
pub struct ClusterHandle {
    pub(crate) inner: Arc<Parts>,
}

ultrakv_actors::impl_send_sync!(ClusterHandle: inner);

pub(crate) struct Parts {
    pub(crate) services: ServiceDomains,
    pub(crate) blocks: Blocks,
    pub(crate) entries: EntryRouter,
    pub(crate) prompts: Arc<Prompts>,
    pub(crate) rates: Rates,
    pub(crate) peers: Peers,
    pub(crate) archives: Archives,
    pub(crate) admin: Admin,
    pub(crate) _control: ControlRuntime,
}

impl ClusterHandle {
    /// The services and their domains. Every request for data begins with a domain.
    #[must_use]
    pub fn services(&self) -> &ServiceDomains {
        &self.inner.services
    }

    /// The blocks of the whole cluster.
    #[must_use]
    pub fn blocks(&self) -> &Blocks {
        &self.inner.blocks
    }

    /// The entries of the whole cluster. Writes wait until every copy has them in memory.
    #[must_use]
    pub fn entries(&self) -> &EntryRouter {
        &self.inner.entries
    }

    /// The reasons for misses, the capacity curve, and the retention and erasure of prompts.
    #[must_use]
    pub fn prompts(&self) -> &Arc<Prompts> {
        &self.inner.prompts
    }

    /// The limits on request rates across the cluster.
    #[must_use]
    pub fn rates(&self) -> &Rates {
        &self.inner.rates
    }

    /// The members, and this node's connections to them.
    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// Backup and restore.
    #[must_use]
    pub fn archives(&self) -> &Archives {
        &self.inner.archives
    }

    /// What operators see and change.
    #[must_use]
    pub fn admin(&self) -> &Admin {
        &self.inner.admin
    }

    /// This node's own cache.
    #[must_use]
    pub fn cache(&self) -> &CacheHandle {
        &self.admin().local.cache
    }

    /// The node's clock, for deadlines.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.admin().local.clock
    }

    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.admin().local.me
    }
}

impl fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterHandle")
            .field("node_id", &self.node_id())
            .finish_non_exhaustive()
    }
}
