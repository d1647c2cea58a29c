//! The report of the services scenario, as tables or as one structured object.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::Serialize;

use super::super::Findings;
use super::super::cluster::DemoCluster;
use super::reuse::{CacheSample, Reuse};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// The results of the services scenario.
#[derive(Debug, Serialize)]
pub(in crate::command::demo) struct Report {
    /// The format version, incremented when a field changes its meaning.
    version: u32,
    /// Whether all checks passed.
    right: bool,
    /// The messages of the failed checks.
    complaints: Vec<String>,
    /// The nodes, in the order of their start.
    nodes: Vec<NodeLine>,
    /// What the cache saved each service that generates text.
    reuses: Vec<Reuse>,
    /// The time from the start of the first process to the last response.
    seconds: f64,
}

/// One node and the addresses of its services.
#[derive(Debug, Serialize)]
struct NodeLine {
    name: String,
    http: String,
    admin: String,
    services: BTreeMap<String, SocketAddr>,
}

impl Report {
    pub(super) fn new(cluster: &DemoCluster, reuses: Vec<Reuse>, seconds: f64) -> Self {
        let nodes: Vec<NodeLine> = cluster
            .nodes()
            .iter()
            .map(|node| NodeLine {
                name: node.name.clone(),
                http: format!("http://{}", node.announced.http),
                admin: format!("http://{}", node.announced.admin),
                services: node.announced.services.clone(),
            })
            .collect();
        let complaints: Vec<String> = reuses.iter().flat_map(Reuse::failed_checks).collect();
        Self {
            version: 1,
            right: complaints.is_empty(),
            complaints,
            nodes,
            reuses,
            seconds,
        }
    }

    fn savings(&self) -> Vec<Vec<String>> {
        let hit = |sample: &CacheSample| {
            let found = if sample.cache_hit { "hit" } else { "miss" };
            format!("{found}, {}", format::milliseconds(sample.milliseconds))
        };
        let row = |reuse: &Reuse| {
            vec![
                reuse.service.clone(),
                hit(&reuse.first),
                hit(&reuse.again),
                hit(&reuse.elsewhere),
                format::count(reuse.other.reused_tokens),
            ]
        };
        self.reuses.iter().map(row).collect()
    }

    fn listener_rows(&self) -> Vec<Vec<String>> {
        let first = self.nodes.first().into_iter();
        let services = first.flat_map(|node| node.services.keys());
        let row = |service: &String| {
            let urls = self.nodes.iter().map(|node| {
                let address = node.services.get(service);
                address.map_or_else(String::new, |address| format!("http://{address}"))
            });
            std::iter::once(service.clone()).chain(urls).collect()
        };
        services.map(row).collect()
    }
}

impl Findings for Report {
    fn print(&self) -> Result<(), Failure> {
        const SAVINGS: [&str; 5] = [
            "cache_hit",
            "first request",
            "repeated",
            "at another node",
            "tokens reused by a different request",
        ];
        let names = self.nodes.iter().map(|node| node.name.as_str());
        let names: Vec<&str> = std::iter::once("listeners").chain(names).collect();
        output::print_records(&names, &self.listener_rows(), usize::MAX)?;
        output::data("")?;
        output::print_number_table(&SAVINGS, &self.savings())?;
        output::data("")?;
        output::data(if self.right {
            "every service that generates text hit the cache on a repeated request and reused its shared prompt prefix"
        } else {
            "FAILED; see below"
        })
    }

    fn verdict(&self) -> Result<(), Failure> {
        if self.right {
            return Ok(());
        }
        let count = self.complaints.len();
        let message = format!("{count} checks failed:\n  {}", self.complaints.join("\n  "));
        Err(Failure::new(Status::Failed, message))
    }
}
