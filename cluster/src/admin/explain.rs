//! Names the members that hold a block's chain.

use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::BlockKey;

use super::Admin;
use crate::block::ChainPart;

impl Admin {
    /// Returns the nodes that hold a local block or its local ancestors, this node first. Meant for operators: it probes every node
    /// that lists one of them.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn chain_parts(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Vec<ChainPart>, RequestError> {
        let name_of = |node| {
            let view = self.local.consensus.view();
            let member = view.members().get(node);
            member.map(|member| member.name.clone()).unwrap_or_default()
        };
        self.blocks.chain_parts(key, name_of, deadline).await
    }
}
