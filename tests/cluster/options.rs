//! Options of a test cluster, its CA, and the command line of each node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use crate::endpoint::{BULK_PORT, CLUSTER_PORT, NodeEndpoint};
use crate::process::Process;
use crate::ultrakv;

/// How long a command that makes certificates may take.
const COMMAND_WITHIN: Duration = Duration::from_secs(120);

/// The setting that enables the listeners of the business services.
const SERVICE_LISTENERS: &str = "service_doors.open=true";

/// The configuration of a test cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// The cluster's name in its certificates.
    pub name: String,
    /// Settings of every node, as `--set` takes them.
    pub settings: Vec<String>,
    /// The model's folder; `None` selects the built-in model.
    pub model: Option<PathBuf>,
    /// The nodes' network endpoints, in order; further nodes get loopback addresses.
    pub seats: Vec<NodeEndpoint>,
    /// The number of copies of each entry in a healthy cluster that has enough nodes.
    pub copies: usize,
}

impl Default for Options {
    /// Small nodes that start quickly: the smallest fixture as the model, a few megabytes, two shards.
    fn default() -> Self {
        let settings = [
            "cache.bytes_max=64MiB",
            "cache.entry_bytes_max=16MiB",
            "cache.devices=2",
            "cache.block_tokens=16",
            "model.threads=1",
            "cluster.repair_delay=1s",
            "cluster.directory_bytes_max=16MiB",
            "log.format=text",
        ];
        Self {
            name: "test".to_owned(),
            settings: settings.map(str::to_owned).to_vec(),
            model: Some(fixture()),
            seats: Vec::new(),
            copies: 3,
        }
    }
}

impl Options {
    /// Uses timeouts that suit a loaded machine and unoptimised nodes, where a pause of half a second is not a failure. Failover
    /// takes at most five seconds, and a stopping node has time to hand over all its slots.
    #[must_use]
    pub fn patient(self) -> Self {
        self.set("cluster.heartbeat_ms=250")
            .set("cluster.election_ms_min=800")
            .set("cluster.election_ms_max=2000")
            .set("limits.drain_timeout=90s")
    }

    /// Enables the listeners of the business services.
    #[must_use]
    pub fn with_services(self) -> Self {
        self.set(SERVICE_LISTENERS)
    }

    /// Whether the listeners of the business services are enabled.
    pub(super) fn serves_business(&self) -> bool {
        self.settings
            .iter()
            .any(|setting| setting == SERVICE_LISTENERS)
    }

    /// Adds a setting; a later one with the same key wins. `{address}` stands for each node's IP address.
    #[must_use]
    pub fn set(mut self, setting: &str) -> Self {
        self.settings.push(setting.to_owned());
        self
    }
}

/// The folder of a tiny model with real weights and 512 tokens of context.
#[must_use]
pub fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixtures/llama")
}

/// A certificate authority in a folder.
#[derive(Debug, Clone)]
pub struct Authority {
    folder: PathBuf,
}

impl Authority {
    /// Creates a CA with `ultrakv certs init`.
    ///
    /// # Errors
    /// If the command fails.
    pub fn create(folder: PathBuf, cluster: &str) -> Result<Self> {
        certs(&[
            "init",
            "--out",
            &folder.to_string_lossy(),
            "--cluster",
            cluster,
        ])?;
        Ok(Self { folder })
    }

    /// Issues a node's certificates with `ultrakv certs node`, for this id or a random one, and returns the id.
    ///
    /// # Errors
    /// If the command fails.
    pub fn node(&self, folder: &Path, id: Option<&str>) -> Result<String> {
        let (ca, out) = (self.folder.to_string_lossy(), folder.to_string_lossy());
        let mut arguments = vec!["node", "--ca", &*ca, "--out", &*out, "--force"];
        arguments.extend(id.iter().flat_map(|id| ["--id", *id]));
        let made = certs(&arguments)?;
        let id = made.get("node_id").and_then(Value::as_str);
        Ok(id
            .with_context(|| format!("no node_id in {made}"))?
            .to_owned())
    }

    /// The CA's folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }
}

fn certs(arguments: &[&str]) -> Result<Value> {
    let all = [&["certs"], arguments, &["-o", "json"]].concat();
    let output = ultrakv(&all, &[], COMMAND_WITHIN)?;
    if output.code != Some(0) {
        bail!("ultrakv {}: {}", all.join(" "), output.err);
    }
    serde_json::from_str(&output.out).with_context(|| format!("ultrakv {}", all.join(" ")))
}

/// Returns a node's command line, except for its HTTP listeners and tokens.
pub(super) fn arguments(
    options: &Options,
    process: &Process,
    is_founder: bool,
    seeds: &[String],
) -> Vec<String> {
    let endpoint = process.endpoint();
    let mut own = vec![
        format!("node.name={}", process.name()),
        format!("node.data={}", process.data().display()),
        format!("cluster.certs={}", process.folder().join("certs").display()),
        format!("service_doors.host={}", endpoint.address),
        format!("cluster.bind={}", endpoint.address(CLUSTER_PORT)),
        format!("cluster.bulk_bind={}", endpoint.address(BULK_PORT)),
        format!("cluster.advertise={}", endpoint.cluster),
        format!("cluster.bulk_advertise={}", endpoint.bulk),
    ];
    if is_founder {
        own.push("cluster.found=true".to_owned());
    }
    if !seeds.is_empty() {
        own.push(format!("cluster.join={}", seeds.join(",")));
    }
    if let Some(model) = &options.model {
        own.push(format!("model.folder={}", model.display()));
    } else if options.serves_business() {
        own.push("model.folder=built-in".to_owned());
    }
    let (all, address) = (
        own.iter().chain(&options.settings),
        endpoint.address.to_string(),
    );
    all.flat_map(|setting| ["--set".to_owned(), setting.replace("{address}", &address)])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_include_the_nodes_addresses_and_seeds() {
        let folder = tempfile::tempdir().unwrap();
        let mut endpoint = NodeEndpoint::loopback().unwrap();
        endpoint.cluster = "10.1.2.3:9".parse().unwrap();
        let process = Process::new("n2", folder.path().join("n2"), endpoint.clone()).unwrap();
        let options = Options::default().set("cache.bytes_max=1MiB");
        let seeds = ["10.0.0.1:7802", "10.0.0.2:7802"].map(str::to_owned);
        let all = arguments(&options, &process, false, &seeds).join(" ");
        for part in [
            "--set cluster.join=10.0.0.1:7802,10.0.0.2:7802 --set model.folder=",
            "--set node.name=n2 ",
            "--set cluster.advertise=10.1.2.3:9 ",
            &format!("--set cluster.bind={}:7802 ", endpoint.address),
            &format!(
                "--set node.data={} ",
                folder.path().join("n2/data").display()
            ),
        ] {
            assert!(all.contains(part), "{part}: {all}");
        }
        assert!(all.ends_with("--set cache.bytes_max=1MiB"), "{all}");
        assert!(!all.contains("cluster.found"));
        let founder = arguments(&options, &process, true, &seeds).join(" ");
        assert!(
            founder.contains("cluster.found=true --set cluster.join=10.0.0.1:7802,"),
            "{founder}"
        );
        let alone = arguments(&options, &process, true, &[]).join(" ");
        assert!(
            alone.contains("cluster.found=true") && !alone.contains("cluster.join"),
            "{alone}"
        );
    }

    #[test]
    fn authority_issues_a_unique_or_the_requested_node_id() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::create(folder.path().join("ca"), "blue").unwrap();
        let one = authority.node(&folder.path().join("one"), None).unwrap();
        let two = authority.node(&folder.path().join("two"), None).unwrap();
        assert_ne!(one, two);
        let again = authority
            .node(&folder.path().join("one"), Some(&two))
            .unwrap();
        assert_eq!(again, two);
        assert!(Authority::create(folder.path().join("bad"), "No Name").is_err());
    }
}
