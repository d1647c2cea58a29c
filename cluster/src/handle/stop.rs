//! Why a node's cluster components must stop, and how they do.

use std::time::Duration;

use tokio::time::timeout;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster_raft::ControlError;

use super::ClusterHandle;
use crate::membership::ClusterTooOld;

/// How long a stop waits for Raft, which has synced all that it acknowledged.
pub(super) const RAFT_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stop waits for its peers to learn that the connections are closed.
const TRANSPORTS_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl ClusterHandle {
    /// Waits until Raft has stopped permanently on this node, and returns the reason: its removal, a full or failing disk, or a log of a
    /// newer build. The node must then exit, since it gets no more metadata and restarting its actors does not help.
    pub async fn failed(&self) -> ControlError {
        let admin = self.admin();
        let tenure = admin.tenures.cell();
        let mut fatal = self.admin().local.consensus.fatal();
        let reason = tokio::select! {
            reason = fatal.wait_for(Option::is_some) => reason.ok().and_then(|reason| reason.clone()),
            reason = admin.joining.discard_when_replaced(&admin.plan, &tenure) => Some(reason),
            () = self.admin().joining.forgotten() => {
                Some("the cluster removed this node while it was down; after a restart it joins again".to_owned())
            }
        };
        ControlError::Fatal {
            reason: reason.unwrap_or_default(),
        }
    }

    /// Waits until this node finds that its cluster runs on a release that is too old. The node must then exit.
    pub async fn refused(&self) -> ClusterTooOld {
        let mut phase = self.admin().joining.phase.subscribe();
        loop {
            if let Some(error) = self.admin().joining.refusal() {
                return error;
            }
            // The sender lives as long as `self`.
            let _open = phase.changed().await;
        }
    }

    /// Stops Raft and the transports on this node, seals its memory folder, and syncs its entry log. Call it after the listeners are closed
    /// and before the actors stop. The seal waits for no disk, and nothing is waited for beyond the deadline.
    pub async fn shut_down(&self, deadline: Deadline) {
        let seal_and_sync = async {
            self.close_transports(deadline).await;
            tokio::join!(self.seal_memory(deadline), self.close_entry_log(deadline));
        };
        tokio::join!(self.stop_raft(deadline), seal_and_sync);
    }

    async fn stop_raft(&self, deadline: Deadline) {
        let stop = async {
            self.admin().tenures.shutdown().await;
            self.admin().local.consensus.shutdown().await;
        };
        let within = self.clock().remaining(deadline).min(RAFT_STOP_TIMEOUT);
        if timeout(within, stop).await.is_err() {
            tracing::warn!(
                code = "stop_timed_out",
                "Raft did not stop in time; the disk of node.data may hang"
            );
        }
    }

    async fn close_transports(&self, deadline: Deadline) {
        if let Some(transports) = &self.admin().local.transports {
            let deadline = deadline.min(self.clock().deadline(TRANSPORTS_CLOSE_TIMEOUT));
            transports.quic.close(deadline).await;
            transports.bulk.close(deadline).await;
        }
    }

    async fn close_entry_log(&self, deadline: Deadline) {
        let close = self.admin().local.host.close_log();
        if timeout(self.clock().remaining(deadline), close)
            .await
            .is_err()
        {
            tracing::warn!(
                code = "entry_log_not_synced",
                "the last writes of entries did not reach the disk"
            );
        }
    }

    /// Seals the memory folder, if there is one, and returns `false` if that fails. Requests for blocks fail from then on.
    pub async fn seal_memory(&self, deadline: Deadline) -> bool {
        self.admin().stores.seal_memory(deadline).await
    }

    /// Stops the node's actors after [`Self::shut_down`], and waits up to `within` for them. Returns whether they stopped in time, and the
    /// memory folder is sealed.
    pub async fn stop_node(&self, within: Duration) -> bool {
        self.admin()
            .stores
            .stop_node(&self.admin().node, within)
            .await
    }
}
