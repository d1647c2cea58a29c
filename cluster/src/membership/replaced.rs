//! Lets a block member follow its seeds into a new cluster, as after a reinstallation or a lost majority. It has nothing that must last,
//! so no operator has to empty its folder.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use ultrakv_cluster_raft::tenure::TenureCell;

use super::Joining;
use super::join::ATTEMPT_TIMEOUT;
use crate::plan::{ClusterPlan, Origin, consensus_folder};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Joining {
    /// Waits until this block member's cluster has been replaced, and discards its metadata. Returns why the node must restart.
    pub(crate) async fn discard_when_replaced(
        &self,
        plan: &ClusterPlan,
        tenure: &TenureCell,
    ) -> String {
        let Some(member) = plan.member.as_ref().filter(|it| it.is_blocks_only) else {
            return std::future::pending().await;
        };
        while tenure.is_held() || !self.is_cluster_replaced().await {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        match discard(&consensus_folder(&member.data)) {
            Ok(()) => "the seeds are in a new cluster; after a restart this node joins it, without its blocks".to_owned(),
            Err(error) => format!("the seeds are in a new cluster, but node.data cannot be emptied: {error}"),
        }
    }

    /// Whether some seed is in another cluster than this block member, and none is in the same.
    async fn is_cluster_replaced(&self) -> bool {
        let view = self.local.consensus.view();
        // The store of a full member has a vote, whatever the settings say now.
        let was_full = view.members().full().any(|(node, _)| node == self.local.me);
        if was_full {
            return false;
        }
        let Some(own) = view.cluster() else {
            return false;
        };
        let Origin::Join(seeds) = self.origin.lock().clone() else {
            return false;
        };
        let seeds = self.dial_seeds(&seeds).await.unwrap_or_default();
        let deadline = self.local.clock.deadline(ATTEMPT_TIMEOUT);
        let clusters = join_all(
            seeds
                .into_iter()
                .map(|seed| self.local.consensus.cluster_of(seed, deadline)),
        )
        .await;
        clusters.iter().any(Option::is_some) && !clusters.contains(&Some(own))
    }
}

/// Renames the folder first, so that a crash leaves all of it or none.
fn discard(folder: &Path) -> io::Result<()> {
    let discarded = folder.with_extension("discarded");
    if discarded.exists() {
        fs::remove_dir_all(&discarded)?;
    }
    fs::rename(folder, &discarded)?;
    fs::remove_dir_all(&discarded)
}
