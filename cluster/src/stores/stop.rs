//! Seals this node's memory folder, and stops its actors.

use std::time::Duration;

use tokio::time::timeout;
use ultrakv_actors::{Deadline, Node};

use crate::stores::Stores;

impl Stores {
    /// Seals the memory folder, if there is one, and returns `false` if that fails.
    pub(crate) async fn seal_memory(&self, deadline: Deadline) -> bool {
        let seal = async {
            let left = self.local.clock.remaining(deadline);
            let Some(state) = timeout(left, self.memory_state()).await? else {
                return Ok(());
            };
            let domains = self.local.domains.load().tags();
            self.local.cache.save_memory(domains, state, deadline).await
        };
        let sealed = seal.await;
        if let Err(error) = &sealed {
            tracing::error!(code = "memory_not_saved", %error, "the memory is not saved; the next start will be empty");
        }
        sealed.is_ok()
    }

    /// Returns whether the actors stopped in time, and the memory folder is sealed.
    pub(crate) async fn stop_node(&self, node: &Node, within: Duration) -> bool {
        let deadline = self.local.clock.deadline(within);
        // A restore may have begun since the first attempt.
        let is_sealed = self.seal_memory(deadline).await;
        let is_clean = node.stop(deadline).await;
        is_sealed && is_clean
    }
}
