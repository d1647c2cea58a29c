//! Collects from all members what an erasure has removed, and what it could not reach.

use std::sync::Arc;

use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::DeletedBlock;

use crate::message::{Request, Response};
use crate::{ErasureReport, Prompts};

/// The most engines without users that a node remembers.
const ENGINES_MAX: usize = 64;

impl Prompts {
    /// Notes an engine whose blocks have no user although their requests may have had one.
    pub fn note_engine_without_users(&self, engine: String) {
        let mut engines = self.engines_without_users.lock();
        if engines.contains(&engine) {
            return;
        }
        engines.truncate(ENGINES_MAX - 1);
        engines.push_front(engine);
    }

    /// Completes the report of an erasure with what the members know.
    pub async fn add_coverage(self: &Arc<Self>, report: &mut ErasureReport, deadline: Deadline) {
        let request = Request::Coverage(report.erasures.clone());
        for (node, response) in self.query_all(&request, deadline).await {
            if let Some(Response::Coverage(blocks, engines)) = response {
                report.blocks += blocks;
                report.engines_without_users.extend(engines);
            } else if !report.pending_nodes.contains(&node) {
                report.uncounted_nodes.push(node);
            }
        }
    }

    pub(crate) fn coverage_here(&self, erasures: &[DeletedBlock]) -> Response {
        let engines = self.engines_without_users.lock().clone();
        Response::Coverage(self.node.erased.take_count(erasures), engines.into())
    }
}
