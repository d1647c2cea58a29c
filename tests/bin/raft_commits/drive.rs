//! The driver: starts the members, runs them in step and aggregates their results.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hdrhistogram::Histogram;
use serde_json::{Value, json};
use ultrakv_actors::Clock;
use ultrakv_cluster::NodeId;
use ultrakv_cluster::transport::tls::{Authority, ClusterName, Credentials, Subject};

/// The timeout for all members to become voters.
const VOTERS_WITHIN: Duration = Duration::from_secs(30);
/// The timeout for a started snapshot to be written.
const SNAPSHOTS_WITHIN: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Blocks that are listed all the time.
    #[arg(long, default_value_t = 1_000_000)]
    live: u64,
    /// Records per second that all shards together report, half of them additions.
    #[arg(long, default_value_t = 110_000)]
    pace: u64,
    /// How long that is measured.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// How long they then report as fast as they can; 0 for not at all.
    #[arg(long, default_value_t = 10)]
    most_seconds: u64,
    /// The number of members.
    #[arg(long, default_value_t = 3)]
    members: u16,
    /// Shards of each member.
    #[arg(long, default_value_t = 2)]
    shards: u16,
    /// Where the members keep their logs, in a folder of its own; on a real disk.
    #[arg(long, default_value = ".")]
    folder: PathBuf,
    /// A snapshot is made when this many bytes were logged since the last.
    #[arg(long, default_value_t = 256 << 20)]
    log_bytes_min: u64,
}

/// A Raft member's process, which ends when its standard input closes.
struct Member {
    process: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
}

impl Member {
    fn start(folder: &Path, number: u16, arguments: &Arguments) -> Result<Self> {
        let mut process = Command::new(std::env::current_exe()?)
            .arg("member")
            .args(["--number", &number.to_string()])
            .args(["--shards", &arguments.shards.to_string()])
            .args(["--log-bytes-min", &arguments.log_bytes_min.to_string()])
            .arg("--folder")
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdin = process.stdin.take();
        let stdout = process.stdout.take().context("no output")?;
        Ok(Self {
            process,
            stdin,
            stdout: BufReader::new(stdout),
        })
    }

    fn send(&mut self, command: &Value) -> Result<()> {
        let stdin = self
            .stdin
            .as_mut()
            .context("the member's stdin is closed")?;
        writeln!(stdin, "{command}").context("a member is gone")
    }

    fn read_reply(&mut self) -> Result<Value> {
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        serde_json::from_str(&line).context("a member did not answer; see above")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.stdin = None;
        // The process is no longer needed, whatever it is doing.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The processes of all Raft members in the benchmark.
struct Members(Vec<Member>);

impl Members {
    fn start(folder: &Path, arguments: &Arguments) -> Result<Self> {
        let now = Clock::machine().unix();
        let name = ClusterName::parse("measured").context("a good name")?;
        let (authority, issued) = Authority::create(name, now)?;
        let mut members = Vec::new();
        for number in 1..=arguments.members {
            let folder = folder.join(number.to_string());
            let certs = folder.join("certs");
            std::fs::create_dir_all(&certs)?;
            let subject = Subject::Node(NodeId::from_u128(number.into()));
            let of_node = authority.issue(&subject, 1, now)?;
            Credentials::write(&certs, &issued.cert_pem, &of_node, false)?;
            members.push(Member::start(&folder, number, arguments)?);
        }
        let mut members = Self(members);
        let book: Vec<Value> = members
            .read_replies()?
            .iter()
            .map(|reply| reply["address"].clone())
            .collect();
        // Sequentially, because the first member creates the cluster that the others join.
        for member in &mut members.0 {
            member.send(&json!({"do": "enter", "book": book}))?;
            member.read_reply()?;
        }
        Ok(members)
    }

    fn read_replies(&mut self) -> Result<Vec<Value>> {
        self.0.iter_mut().map(Member::read_reply).collect()
    }

    /// Sends a command to all members at once, and returns their replies.
    fn broadcast(&mut self, command: &Value) -> Result<Vec<Value>> {
        for member in &mut self.0 {
            member.send(command)?;
        }
        self.read_replies()
    }

    fn wait_for_voters(&mut self) -> Result<()> {
        let clock = Clock::machine();
        let deadline = clock.deadline(VOTERS_WITHIN);
        let wanted = u64::try_from(self.0.len())?;
        loop {
            let replies = self.broadcast(&json!({"do": "tell"}))?;
            let settled = |reply: &Value| reply["voters"] == wanted && reply["is_joint"] == false;
            if replies.iter().all(settled) {
                return Ok(());
            }
            ensure!(!clock.remaining(deadline).is_zero(), "{replies:?}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Counts the members that have a snapshot between two log indexes; waits for snapshots that are still being written.
    fn snapshots(&mut self, from: u64, to: u64) -> Result<usize> {
        let clock = Clock::machine();
        let deadline = clock.deadline(SNAPSHOTS_WITHIN);
        loop {
            let replies = self.broadcast(&json!({"do": "tell"}))?;
            let made = |reply: &&Value| {
                let index = reply["snapshot_index"].as_u64();
                index.is_some_and(|index| index > from && index <= to)
            };
            let count = replies.iter().filter(made).count();
            if count == self.0.len() || clock.remaining(deadline).is_zero() {
                return Ok(count);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the members' status once all have applied the highest index that any of them has.
    fn settled(&mut self) -> Result<Vec<Value>> {
        let replies = self.broadcast(&json!({"do": "tell"}))?;
        let index = replies
            .iter()
            .filter_map(|reply| reply["applied_index"].as_u64());
        let index = index.max().context("no member reported an index")?;
        let replies = self.broadcast(&json!({"do": "tell", "index": index}))?;
        for reply in &replies {
            ensure!(
                reply["applied_index"] == index,
                "{reply} is not at index {index}"
            );
            ensure!(
                reply["digest"] == replies[0]["digest"],
                "directories differ: {replies:?}"
            );
        }
        let live: u64 = replies
            .iter()
            .filter_map(|reply| reply["live"].as_u64())
            .sum();
        ensure!(
            replies[0]["records"] == live,
            "expected {live} live records: {replies:?}"
        );
        Ok(replies)
    }
}

/// The aggregated results of all shards.
struct Sum {
    per_second: f64,
    failures: u64,
    slowest_at_ms: u64,
    proposed: Histogram<u64>,
    due: Histogram<u64>,
}

#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "a rate for people"
)]
fn churn(members: &mut Members, pace: Option<u64>, seconds: u64) -> Result<Sum> {
    let clock = Clock::machine();
    let took = clock.stopwatch();
    let replies = members.broadcast(&json!({"do": "churn", "pace": pace, "seconds": seconds}))?;
    let took = took.elapsed().as_secs_f64();
    let mut proposed = Histogram::new(3)?;
    let mut due = Histogram::new(3)?;
    let (mut records, mut failures, mut slowest) = (0, 0, (0, 0));
    for reply in &replies {
        records += reply["records"].as_u64().context("records")?;
        failures += reply["failures"].as_u64().context("failures")?;
        let part = |index: usize| reply["slowest"][index].as_u64().context("slowest");
        slowest = slowest.max((part(0)?, part(1)?));
        for (name, histogram) in [("proposed", &mut proposed), ("due", &mut due)] {
            for step in reply[name].as_array().context("figures")? {
                let part = |index: usize| step[index].as_u64().context("figures");
                histogram.record_n(part(0)?, part(1)?)?;
            }
        }
    }
    Ok(Sum {
        per_second: records as f64 / took,
        failures,
        slowest_at_ms: slowest.1,
        proposed,
        due,
    })
}

#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "milliseconds for people"
)]
fn milliseconds(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1e3
}

/// Returns the greatest value of a field in the members' replies.
fn greatest(replies: &[Value], name: &str) -> u64 {
    replies
        .iter()
        .filter_map(|reply| reply[name].as_u64())
        .max()
        .unwrap_or(0)
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let folder = tempfile::tempdir_in(&arguments.folder)?;
    let mut members = Members::start(folder.path(), arguments)?;
    members.wait_for_voters()?;
    let shards = u64::from(arguments.members) * u64::from(arguments.shards);
    members.broadcast(&json!({"do": "fill", "blocks": arguments.live / shards}))?;
    let before = members.settled()?;
    let paced = churn(
        &mut members,
        Some(arguments.pace / shards),
        arguments.seconds,
    )?;
    let after = members.settled()?;
    let began_at = greatest(&before, "applied_index");
    let ended_at = greatest(&after, "applied_index");
    let snapshots = members.snapshots(began_at, ended_at)?;
    let mut printed = json!({
        "live": after[0]["records"],
        "records_per_second": paced.per_second,
        "p50_ms": milliseconds(&paced.proposed, 0.5),
        "p99_ms": milliseconds(&paced.proposed, 0.99),
        "p999_ms": milliseconds(&paced.proposed, 0.999),
        "max_ms": milliseconds(&paced.proposed, 1.0),
        "due_p50_ms": milliseconds(&paced.due, 0.5),
        "due_p99_ms": milliseconds(&paced.due, 0.99),
        "slowest_at_ms": paced.slowest_at_ms,
        "failures": paced.failures,
        "log_items": ended_at - began_at,
        "members_with_a_snapshot": snapshots,
        "terms": greatest(&after, "term") - greatest(&before, "term"),
    });
    if arguments.most_seconds > 0 {
        let most = churn(&mut members, None, arguments.most_seconds)?;
        members.settled()?;
        printed["most_per_second"] = json!(most.per_second);
        printed["most_p99_ms"] = json!(milliseconds(&most.proposed, 0.99));
    }
    println!("{printed}");
    Ok(())
}
