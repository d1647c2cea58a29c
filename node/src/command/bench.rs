//! `ultrakv bench`: stores prompts as an engine does, looks them up, loads them, and checks their bytes.

mod connection;
mod tls;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::Serialize;
use ultrakv_actors::Clock;

use self::connection::{Connection, Member, Options, Prompt};
use super::config::shape;
use crate::args::BenchArguments;
use crate::client::read_token;
use crate::exit::{Failure, Status};
use crate::{format, output};

/// The tokens per block in the benchmark, which is vLLM's default.
const BLOCK_TOKENS: u32 = 16;
/// The maximum size of a prompt, which is held in memory three times.
const PROMPT_BYTES_MAX: u32 = 2 << 30;

#[derive(Serialize)]
struct Report {
    /// The prompts that were stored.
    prompts: usize,
    block_bytes: u32,
    blocks_per_prompt: u32,
    /// The transport to each node that took blocks, by its address.
    nodes: BTreeMap<String, &'static str>,
    /// Blocks that were declined, or evicted before their load.
    missed_blocks: u64,
    lookup_ms: f64,
    store: Rate,
    load: Rate,
}

#[derive(Serialize)]
struct Rate {
    gb_per_second: f64,
    tokens_per_second: f64,
}

/// For each prompt, the lookup time in seconds, and the store and load rates in blocks per second.
#[derive(Default)]
struct Samples {
    lookups: Vec<f64>,
    stores: Vec<f64>,
    loads: Vec<f64>,
    missed_blocks: u64,
}

struct Cluster<'a> {
    options: &'a Options,
    seed: Connection,
    /// The connections to cluster members, by node id.
    members: BTreeMap<String, Connection>,
}

pub(super) fn run(arguments: &BenchArguments) -> Result<(), Failure> {
    let client = &arguments.client;
    let blocks = arguments.tokens / BLOCK_TOKENS;
    let block_bytes = block_bytes(arguments, blocks)?;
    let token = client.token_file.as_deref().map(|it| read_token(it, None));
    let (address, is_tls) = address(&client.url)?;
    let options = Options {
        tls: is_tls.then(|| tls::config(&client.trust)).transpose()?,
        token: token.transpose()?,
        timeout: client.timeout,
        may_share: !arguments.tcp,
    };
    let mut cluster = Cluster {
        options: &options,
        seed: Connection::open(&address, &options)?,
        members: BTreeMap::new(),
    };
    let mut prompt = Prompt::new(blocks, block_bytes)?;
    let mut samples = Samples::default();
    for _ in 0..arguments.prompts {
        prompt.renew()?;
        let (_, target) = cluster.seed.locate(&prompt)?;
        if !arguments.evict && !cluster.connection(&target)?.has_space_for(&prompt) {
            break;
        }
        cluster.measure(&mut prompt, &target, &mut samples)?;
    }
    if samples.lookups.is_empty() {
        let message = "a prompt does not fit the node's free memory, and would evict others";
        let hint = "lower --tokens, wait a minute after an earlier run, or pass --evict";
        return Err(Failure::new(Status::Failed, message)
            .code("bench_node_full")
            .hint(hint));
    }
    if samples.loads.is_empty() {
        let failure = Failure::new(Status::Failed, "the cache kept none of the blocks");
        return Err(failure
            .code("bench_nothing_stored")
            .hint("check the budget and the service's quota with `ultrakv doctor`"));
    }
    let rate = |samples: Vec<f64>| {
        let blocks_per_second = median(samples);
        Rate {
            gb_per_second: blocks_per_second * f64::from(block_bytes) / 1e9,
            tokens_per_second: blocks_per_second * f64::from(BLOCK_TOKENS),
        }
    };
    let report = Report {
        prompts: samples.lookups.len(),
        block_bytes,
        blocks_per_prompt: blocks,
        nodes: cluster.members.values().map(Connection::describe).collect(),
        missed_blocks: samples.missed_blocks,
        lookup_ms: median(samples.lookups) * 1e3,
        store: rate(samples.stores),
        load: rate(samples.loads),
    };
    output::result(client.output, &report, || print(&report))
}

fn block_bytes(arguments: &BenchArguments, blocks: u32) -> Result<u32, Failure> {
    let mut token_bytes = u64::from(arguments.token_bytes);
    if let Some(model) = &arguments.model {
        let found = shape::of_model(model).map_err(|failure| match failure.hint {
            Some(_) => failure,
            None => failure.hint("give --token-bytes instead of --model"),
        });
        let found = found?;
        token_bytes = found
            .shape
            .token_bytes(arguments.dtype.unwrap_or(found.dtype));
        if let Some(warning) = found.warning() {
            output::message(&warning.message);
        }
    }
    let bytes = u32::try_from(token_bytes * u64::from(BLOCK_TOKENS)).ok();
    bytes
        .filter(|it| (1..=PROMPT_BYTES_MAX / blocks).contains(it))
        .ok_or_else(|| {
            let failure = Failure::new(Status::Usage, "a prompt's pages must take 1 byte to 2 GiB");
            failure
                .code("bench_prompt_size")
                .hint("lower --tokens or --token-bytes")
        })
}

/// The host and port of a URL, and whether it asks for TLS.
fn address(url: &str) -> Result<(String, bool), Failure> {
    crate::client::refuse_password(url)?;
    let scheme = if url.contains("://") { "" } else { "http://" };
    let parsed = reqwest::Url::parse(&format!("{scheme}{url}")).ok();
    let parsed = parsed.filter(|it| matches!(it.scheme(), "http" | "https"));
    let address = parsed.and_then(|it| {
        let address = format!("{}:{}", it.host_str()?, it.port_or_known_default()?);
        Some((address, it.scheme() == "https"))
    });
    address.ok_or_else(|| {
        let message = format!("{url}: is not an http:// or https:// address");
        Failure::new(Status::Usage, message)
            .code("bench_url_invalid")
            .hint("use a URL such as `--url http://127.0.0.1:7800`")
    })
}

impl Cluster<'_> {
    /// Returns the connection for a member. The first node contacted relays for a member that has no reachable address.
    fn connection(&mut self, member: &Member) -> Result<&mut Connection, Failure> {
        Ok(match self.members.entry(member.id.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let direct = Connection::open(&member.address, self.options).ok();
                new.insert(match direct.filter(|it| it.node == member.id) {
                    Some(direct) => direct,
                    None => Connection::open(&self.seed.address, self.options)?,
                })
            }
        })
    }

    fn measure(
        &mut self,
        prompt: &mut Prompt,
        target: &Member,
        samples: &mut Samples,
    ) -> Result<(), Failure> {
        let clock = Clock::machine();
        let connection = self.connection(target)?;
        connection.register(prompt)?;
        let watch = clock.stopwatch();
        let stored = connection.store(prompt)?;
        let store_seconds = watch.elapsed().as_secs_f64();

        let watch = clock.stopwatch();
        let (cached, holder) = self.seed.locate(prompt)?;
        samples.lookups.push(watch.elapsed().as_secs_f64());

        let connection = self.connection(&holder)?;
        connection.register(prompt)?;
        let watch = clock.stopwatch();
        let loaded = connection.load(prompt, cached)?;
        let load_seconds = watch.elapsed().as_secs_f64();
        connection.verify(prompt, loaded)?;
        samples.missed_blocks += u64::from(prompt.blocks.saturating_sub(loaded));
        if loaded > 0 {
            samples.stores.push(f64::from(stored) / store_seconds);
            samples.loads.push(f64::from(loaded) / load_seconds);
        }
        Ok(())
    }
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or(0.0)
}

fn print(report: &Report) -> Result<(), Failure> {
    let prompts = report.prompts;
    let blocks = report.blocks_per_prompt;
    let size = format::bytes(report.block_bytes.into());
    output::data(&format!(
        "{prompts} prompts of {blocks} blocks of {size}, one at a time on one connection; medians"
    ))?;
    for (address, transport) in &report.nodes {
        output::data(&format!("node {address} through {transport}"))?;
    }
    let rows = [("store", &report.store), ("load", &report.load)].map(|(name, rate)| {
        vec![
            name.to_owned(),
            format!("{:.2}", rate.gb_per_second),
            format!("{:.0}", rate.tokens_per_second),
        ]
    });
    output::print_number_table(&["", "GB/s", "tokens/s"], &rows)?;
    output::data(&format!("lookup {:.2} ms", report.lookup_ms))?;
    if report.missed_blocks > 0 {
        output::message(&format!(
            "the cache did not keep {} blocks; lower --tokens, or raise cache.bytes_max or the service's quota",
            report.missed_blocks
        ));
    }
    Ok(())
}
