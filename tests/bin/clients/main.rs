//! `ultrakv-clients`: HTTP load generator for the business services. Each client has its own token, and the clients of one
//! service can flood. Node addresses come from the announce files.
//!
//! Before measuring, it calls every service on every node once and then prints a first line.

#![expect(
    clippy::disallowed_methods,
    clippy::as_conversions,
    reason = "a measuring program reads the wall's clock and draws by chance"
)]

mod client;
mod service;
mod stats;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use self::client::{Client, Plan, Subjects, TRY_WITHIN};
use self::service::SERVICES;
use self::stats::RequestStats;

/// Runs clients of the business services for a while, and prints one JSON object with the statistics of each service.
#[derive(Parser)]
struct Arguments {
    /// The files in which the nodes announced their listeners.
    #[arg(required = true)]
    nodes: Vec<PathBuf>,
    /// A token file: every line that begins with one of the services is a client of it.
    #[arg(long)]
    tokens: PathBuf,
    /// The duration of the load, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The mean time between a response and the client's next request.
    #[arg(long, default_value_t = 3_000)]
    think_ms: u64,
    /// The number of different subjects in each service's requests.
    #[arg(long, default_value_t = 240)]
    subjects: u32,
    /// Subject `k` is requested in proportion to `1 / k^skew`; 0 makes all equally frequent.
    #[arg(long, default_value_t = 0.9)]
    skew: f64,
    /// The service whose clients flood.
    #[arg(long)]
    flood: Option<String>,
    /// Requests a minute that these clients send together, whatever the responses are.
    #[arg(long, default_value_t = 24_000)]
    flood_per_minute: u32,
    /// The random seed. Equal seeds give equal requests.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let clients = tokio::task::block_in_place(|| clients(&arguments))?;
    for service in &SERVICES {
        let mut clients = clients.iter();
        let first = clients.find(|client| client.service.name == service.name);
        let first = first.with_context(|| format!("no token for {}", service.name))?;
        first.clone().warm().await?;
    }
    println!("{}", json!({"clients": clients.len()}));

    let is_flooding = |name: &str| arguments.flood.as_deref() == Some(name);
    let flooding = clients.iter();
    let flooding = flooding.filter(|client| is_flooding(client.service.name));
    let flooding = u32::try_from(flooding.count())?;
    if arguments.flood.is_some() && flooding == 0 {
        bail!("no client belongs to the service that should flood");
    }
    let every = Duration::from_secs(60) * flooding / arguments.flood_per_minute.max(1);
    let began = Instant::now();
    let until = began + Duration::from_secs(arguments.seconds);
    let mut running = JoinSet::new();
    for client in clients {
        if is_flooding(client.service.name) {
            running.spawn(client.flood(every, until));
        } else {
            running.spawn(client.run(until));
        }
    }
    let mut services: BTreeMap<&str, RequestStats> = BTreeMap::new();
    let mut others = RequestStats::new()?;
    while let Some(ended) = running.join_next().await {
        let (service, stats) = ended??;
        if !is_flooding(service) {
            others.add(&stats)?;
        }
        match services.get_mut(service) {
            Some(sum) => sum.add(&stats)?,
            None => {
                services.insert(service, stats);
            }
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    let services: BTreeMap<&str, Value> = services
        .iter()
        .map(|(service, stats)| (*service, stats.report(seconds)))
        .collect();
    let report = json!({"seconds": seconds, "services": services, "all_but_flooding": others.report(seconds)});
    println!("{report}");
    Ok(())
}

/// Creates a client for each token, and spreads each service's clients over the nodes.
fn clients(arguments: &Arguments) -> Result<Vec<Client>> {
    let nodes = arguments.nodes.iter().map(|path| -> Result<Value> {
        let announced = read(path)?;
        serde_json::from_str(&announced).with_context(|| format!("{}: no JSON", path.display()))
    });
    let nodes: Vec<Value> = nodes.collect::<Result<_>>()?;
    let plan = Arc::new(Plan {
        http: reqwest::Client::builder().timeout(TRY_WITHIN).build()?,
        think: Duration::from_millis(arguments.think_ms),
        subjects: Subjects::new(arguments.subjects, arguments.skew),
    });
    let seeds = arguments.seed.wrapping_mul(1_000_003)..;
    let mut clients = Vec::new();
    for (seed, line) in seeds.zip(read(&arguments.tokens)?.lines()) {
        let Some((scopes, token)) = line.split_once(' ') else {
            continue;
        };
        let name = scopes.split([':', ',']).next().unwrap_or_default();
        let Some(service) = SERVICES.iter().find(|service| service.name == name) else {
            continue;
        };
        let addresses = nodes.iter().map(|node| service_address(node, name));
        let mut addresses = addresses.collect::<Result<Vec<String>>>()?;
        let offset = clients.len() / SERVICES.len() % addresses.len();
        addresses.rotate_left(offset);
        clients.push(Client::new(&plan, service, addresses, token.trim(), seed));
    }
    Ok(clients)
}

/// Returns a service's listener address from a node's announcement.
fn service_address(announced: &Value, service: &str) -> Result<String> {
    let address = announced.pointer(&format!("/services/{service}"));
    let address = address.and_then(Value::as_str).map(str::to_owned);
    address.with_context(|| format!("a node has no listener for {service}"))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}
