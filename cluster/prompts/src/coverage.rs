//! Collects from all members what an erasure has removed, which engines have applied it, and what it could not reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use ultrakv_actors::Deadline;
use ultrakv_cluster_protocol::metadata::DeletedBlock;
use ultrakv_wire::NodeId;

use crate::engines::{Confirmation, Progress};
use crate::message::{Request, Response};
use crate::{ErasureReport, Prompts};

/// How long an erasure waits for engines that report, but have not confirmed. One step of a large prefill can take seconds.
const ENGINES_WAIT: Duration = Duration::from_secs(10);

/// An engine that may still have an erased user's data, or has left some in the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct UncoveredEngine {
    /// The name of the engine, or of its server.
    pub engine: String,
    /// Why the erasure does not cover it.
    pub reason: UncoveredReason,
    /// The same in words.
    pub detail: String,
}

/// Why an erasure does not cover an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum UncoveredReason {
    /// It takes erasures, but has not confirmed this one.
    Unconfirmed,
    /// A node cannot say which engines it has.
    Unknown,
    /// Its blocks on the nodes are erased, but it has a cache that takes no erasures.
    OwnCache,
    /// The gateway does not tell it the user.
    NoSalt,
    /// It does not tell the nodes the user.
    NoUser,
}

/// The engines that all members know.
#[derive(Default)]
struct KnownEngines {
    /// By service and id. An engine that has changed nodes counts with its best progress.
    engines: BTreeMap<(String, String), Confirmation>,
    /// The members that did not respond, or have not run long enough to know their engines.
    unsure_nodes: Vec<NodeId>,
}

impl KnownEngines {
    fn add(&mut self, engine: Confirmation) {
        let key = (engine.service.clone(), engine.id.clone());
        let known = self.engines.get(&key);
        if known.is_none_or(|known| known.progress < engine.progress) {
            self.engines.insert(key, engine);
        }
    }

    fn are_awaited(&self) -> bool {
        let mut engines = self.engines.values();
        engines.any(|it| it.progress == Progress::Awaited)
    }
}

impl ErasureReport {
    /// Adds an engine to those that the erasure does not cover.
    pub fn add_uncovered(&mut self, engine: &str, reason: UncoveredReason, detail: &str) {
        self.uncovered_engines.push(UncoveredEngine {
            engine: engine.to_owned(),
            reason,
            detail: detail.to_owned(),
        });
    }

    fn add_engine(&mut self, engine: Confirmation) {
        match engine.progress {
            Progress::Stopped => {}
            Progress::Refused => {
                let detail = "its token is refused";
                self.add_uncovered(&engine.name, UncoveredReason::Unconfirmed, detail);
            }
            Progress::Unable => {
                let detail = "it takes no erasures";
                self.add_uncovered(&engine.name, UncoveredReason::OwnCache, detail);
            }
            Progress::Confirmed => self.confirmed_engines += 1,
            Progress::Awaited | Progress::Silent => {
                let detail = "it evicts the pages when it reports again";
                self.add_uncovered(&engine.name, UncoveredReason::Unconfirmed, detail);
            }
        }
        if !engine.other_caches.is_empty() {
            let detail = format!("not reached: {}", engine.other_caches.join(", "));
            self.add_uncovered(&engine.name, UncoveredReason::OwnCache, &detail);
        }
        if matches!(engine.progress, Progress::Awaited | Progress::Confirmed) {
            self.server_ids.extend(engine.server_id);
        }
    }
}

impl Prompts {
    /// Has the engines apply an erasure, and completes its report with what the members know.
    pub async fn add_coverage(self: &Arc<Self>, report: &mut ErasureReport, deadline: Deadline) {
        let request = Request::Coverage(report.erasures.clone());
        let mut without_users = Vec::new();
        for (node, response) in self.query_all(&request, deadline).await {
            if let Some(Response::Coverage(blocks, engines)) = response {
                report.blocks += blocks;
                without_users.extend(engines);
            } else if !report.pending_nodes.contains(&node) {
                report.uncounted_nodes.push(node);
            }
        }
        without_users.sort();
        without_users.dedup();
        for engine in without_users {
            let detail = "it has stored blocks without their user, which remain";
            report.add_uncovered(&engine, UncoveredReason::NoUser, detail);
        }
        let known = self.await_engines(report.position, deadline).await;
        for engine in known.engines.into_values() {
            report.add_engine(engine);
        }
        for node in known.unsure_nodes {
            let detail = "the node has just started, is of an earlier release, or did not respond";
            let engines = format!("any of node {node}");
            report.add_uncovered(&engines, UncoveredReason::Unknown, detail);
        }
    }

    async fn await_engines(self: &Arc<Self>, position: u64, deadline: Deadline) -> KnownEngines {
        let clock = &self.node.clock;
        let until = clock.deadline(ENGINES_WAIT.min(clock.remaining(deadline) / 2));
        let request = Request::Engines(position);
        loop {
            let mut known = KnownEngines::default();
            for (node, response) in self.query_all(&request, deadline).await {
                let Some(Response::Engines(knows_all, engines)) = response else {
                    known.unsure_nodes.push(node);
                    continue;
                };
                if !knows_all {
                    known.unsure_nodes.push(node);
                }
                for engine in engines {
                    known.add(engine);
                }
            }
            if !known.are_awaited() || until.passed(clock.now()) {
                return known;
            }
        }
    }

    pub(crate) fn coverage_here(&self, erasures: &[DeletedBlock]) -> Response {
        let engines = self.engines.without_users(self.node.clock.now());
        Response::Coverage(self.node.erased.take_count(erasures), engines)
    }
}
