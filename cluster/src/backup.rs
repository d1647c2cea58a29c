//! Backup and restore of a running cluster, as a stream in the archive format of `docs/reference/formats.md`.
//!
//! [`Archives::export`] gathers an archive from all members, [`Verifier`] checks one, and [`Archives::restore`] applies
//! one. Where archives are stored is the caller's concern.

mod ancestry;
mod archive;
mod catalog;
mod clear;
mod cut;
mod erased;
mod error;
mod export;
mod lineage;
mod peer;
mod restore;
mod slots;
mod spool;
mod table;

use std::sync::Arc;
use std::time::Duration;

pub use archive::{Summary, Verifier};
use bytes::Bytes;
pub use cut::Cut;
pub use error::BackupError;
pub use export::GuardedValues;
use futures::stream::BoxStream;
pub(crate) use peer::{Request, serve, unpack};
pub use restore::Restored;
pub use spool::check_space;
use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::View;

use crate::block::Blocks;
use crate::entry::EntryRouter;
use crate::local::LocalNode;
use crate::plan::ClusterPlan;
use crate::stores::Stores;

/// The bytes of an archive, in order.
pub type Chunks = BoxStream<'static, Result<Bytes, BackupError>>;

/// The timeout of one request, which may carry the largest block.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failed request is repeated, which covers a failover.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Exports and restores the cluster's data. Cheap to clone.
#[derive(Clone)]
pub struct Archives {
    pub(crate) plan: Arc<ClusterPlan>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) entries: EntryRouter,
    pub(crate) blocks: Blocks,
}

impl Archives {
    fn request_deadline(&self) -> Deadline {
        self.local.clock.deadline(REQUEST_TIMEOUT)
    }

    /// Waits before a failed request is repeated. Returns false if the time for that has passed.
    async fn may_retry(&self, until: Deadline) -> bool {
        tokio::time::sleep(RETRY_AFTER).await;
        !until.passed(self.local.clock.now())
    }

    /// The current metadata, if this node serves.
    async fn current_view(&self) -> Result<View, BackupError> {
        let consensus = &self.local.consensus;
        let read = consensus
            .read_point(self.local.clock.deadline(RETRY_FOR))
            .await;
        read.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        let view = View::clone(&consensus.view());
        if !self.local.may_serve(&view) {
            let reason = "the upgrade of the members is not finished";
            return Err(BackupError::Unavailable(reason.to_owned()));
        }
        Ok(view)
    }

    /// As [`Self::current_view`], if every full member can take part.
    async fn backup_view(&self) -> Result<View, BackupError> {
        let view = self.current_view().await?;
        let members = view.members();
        let down = members.full().find(|(node, _)| !members.is_alive(*node));
        if let Some((node, member)) = down {
            return Err(BackupError::Unavailable(format!(
                "member {node} is {}",
                member.state
            )));
        }
        Ok(view)
    }
}
