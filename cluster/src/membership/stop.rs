//! Stops this node's actors, and seals its memory folder.

use std::time::Duration;

use ultrakv_actors::Node;

use super::ReconcilerShared;

impl ReconcilerShared {
    /// As [`crate::ClusterHandle::stop_node`].
    pub(crate) async fn stop_node(&self, node: &Node, within: Duration) -> bool {
        let deadline = || self.clock.deadline(within);
        let state = self.memory_state().await;
        let domains = self.domains.load().tags();
        let is_clean = node.stop(deadline()).await;
        if let Some(state) = state
            && let Err(error) = self.cache.save_memory(domains, state, deadline()).await
        {
            tracing::error!(%error, "the memory is not saved; the next start will be empty");
            return false;
        }
        is_clean
    }
}
