//! One benchmark member: Raft over QUIC and shards that report blocks, controlled by JSON lines on stdin and stdout.

use std::collections::BTreeMap;
use std::io::{BufRead as _, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use serde_json::{Value, json};
use ultrakv_actors::{BootId, Clock, Entropy};
use ultrakv_cluster::directory::{BatchBuilder, DirectoryIncarnation, Section};
use ultrakv_cluster::metadata::{
    Addresses, COMMANDS_VERSION, ClusterId, Command, DirectoryBatch, Found, MemberCapacity,
    MemberJoin, MemberState, VersionRange,
};
use ultrakv_cluster::peer::{Callers, MessageStream, PeerMessage, Refused, Responder};
use ultrakv_cluster::raft::{
    Consensus, ConsensusPlan, RaftTiming, SnapshotRules, Storage, VoterRules,
};
use ultrakv_cluster::transport::tls::{Credentials, Identity};
use ultrakv_cluster::transport::{AddressBook, QuicLimits, QuicPlan, QuicTransport};
use ultrakv_cluster::{Incarnation, NodeId};

use crate::shard::{CommitStats, Shard};

/// The timeout of all operations that are not measured.
const WITHIN: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Which of the members this is, from 1.
    #[arg(long)]
    number: u16,
    /// Where its certificates are, and where it keeps its log.
    #[arg(long)]
    folder: PathBuf,
    /// Shards that report blocks.
    #[arg(long)]
    shards: u16,
    /// A snapshot is made when this many bytes were logged.
    #[arg(long)]
    log_bytes_min: u64,
}

/// The members' addresses, once they are known.
#[derive(Clone, Default)]
struct SharedAddresses(Arc<Mutex<BTreeMap<NodeId, SocketAddr>>>);

impl AddressBook for SharedAddresses {
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        self.0.lock().get(&node).copied().into_iter().collect()
    }
}

/// Passes peer requests to the Raft node, once that has started.
#[derive(Default)]
struct RaftResponder(OnceLock<Consensus>);

impl Responder for RaftResponder {
    fn answer(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<PeerMessage, Refused>> {
        async move {
            match self.0.get() {
                Some(consensus) => consensus.serve(peer, request).await,
                None => Err(Refused {
                    code: "node_starting".to_owned(),
                    message: "not yet".to_owned(),
                    hint: "ask again".to_owned(),
                }),
            }
        }
        .boxed()
    }

    fn take(&self, _peer: NodeId, _message: PeerMessage) {}

    fn stream(
        &self,
        peer: NodeId,
        first: PeerMessage,
        stream: Box<dyn MessageStream>,
    ) -> BoxFuture<'_, ()> {
        async move {
            if let Some(consensus) = self.0.get() {
                consensus.serve_stream(peer, first, stream).await;
            }
        }
        .boxed()
    }
}

struct Member {
    arguments_number: u16,
    incarnation: Incarnation,
    clock: Clock,
    book: SharedAddresses,
    transport: QuicTransport,
    consensus: Consensus,
    shards: Vec<Shard>,
}

/// Writes one JSON line to the driver.
fn write_reply(line: &Value) -> Result<()> {
    println!("{line}");
    std::io::stdout().flush().context("cannot flush stdout")
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let mut member = runtime.block_on(Member::start(arguments))?;
    write_reply(&json!({"address": member.transport.local_addr()?.to_string()}))?;
    for line in std::io::stdin().lock().lines() {
        let command: Value = serde_json::from_str(&line?)?;
        write_reply(&runtime.block_on(member.execute(&command))?)?;
    }
    runtime.block_on(member.consensus.shutdown());
    Ok(())
}

impl Member {
    async fn start(arguments: &Arguments) -> Result<Self> {
        let clock = Clock::machine();
        let entropy = Entropy::machine();
        let certs = arguments.folder.join("certs");
        let identity = Identity::new(&Credentials::load(&certs, clock.unix())?)?;
        let incarnation = Incarnation {
            node: identity.node(),
            boot: BootId::draw(&entropy)?,
        };
        let (book, raft_responder) = (
            SharedAddresses::default(),
            Arc::new(RaftResponder::default()),
        );
        let plan = QuicPlan {
            identity,
            boot: incarnation.boot,
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            limits: QuicLimits::default(),
            clock: clock.clone(),
        };
        let responder: Arc<dyn Responder> = Arc::<RaftResponder>::clone(&raft_responder);
        let transport = QuicTransport::start(plan, responder, Arc::new(book.clone()))?;
        let callers: Callers = Arc::new(transport.clone());
        let consensus = Consensus::start(ConsensusPlan {
            node: incarnation.node,
            storage: Storage::Folder(arguments.folder.join("raft")),
            timing: RaftTiming::default(),
            snapshots: SnapshotRules {
                log_bytes_min: arguments.log_bytes_min,
                ..SnapshotRules::default()
            },
            voters: VoterRules::default(),
            callers,
            clock: clock.clone(),
            entropy: entropy.clone(),
        })
        .await?;
        ensure!(raft_responder.0.set(consensus.clone()).is_ok(), "set twice");
        let number = |shard| u64::from(arguments.number) * 64 + u64::from(shard);
        let shards = (0..arguments.shards)
            .map(|shard| Ok(Shard::new(BootId::draw(&entropy)?, number(shard))))
            .collect::<Result<_>>()?;
        Ok(Self {
            arguments_number: arguments.number,
            incarnation,
            clock,
            book,
            transport,
            consensus,
            shards,
        })
    }

    async fn execute(&mut self, command: &Value) -> Result<Value> {
        let number = |name: &str| command[name].as_u64();
        match command["do"].as_str() {
            Some("enter") => self.enter(command).await,
            Some("fill") => {
                let each = number("blocks").context("blocks")?;
                let consensus = &self.consensus;
                let filling = self.shards.iter_mut();
                try_join_all(filling.map(|shard| shard.fill(consensus, each))).await?;
                Ok(json!({}))
            }
            Some("churn") => {
                let duration = Duration::from_secs(number("seconds").context("seconds")?);
                self.churn(number("pace"), duration).await
            }
            Some("tell") => {
                let index = number("index").unwrap_or(0);
                let deadline = self.clock.deadline(WITHIN);
                self.consensus.wait_applied(index, deadline).await?;
                self.status_json()
            }
            _ => bail!("not understood: {command}"),
        }
    }

    async fn enter(&mut self, command: &Value) -> Result<Value> {
        let addresses = command["book"].as_array().context("book")?;
        for (number, address) in (1_u128..).zip(addresses) {
            let address = address.as_str().context("address")?.parse()?;
            let mut book = self.book.0.lock();
            book.insert(NodeId::from_u128(number), address);
        }
        let deadline = self.clock.deadline(WITHIN);
        let member_join = self.join_request();
        if self.arguments_number == 1 {
            let found = Found {
                cluster: ClusterId(1),
                version: COMMANDS_VERSION,
                directory_bytes_max: 4 << 30,
                at_unix_ms: self.clock.unix().0,
            };
            let founded = self.consensus.found(found, member_join, deadline).await?;
            ensure!(founded.is_ok(), "{founded:?}");
        } else {
            let via = [NodeId::from_u128(1)];
            let joined = self.consensus.join(&via, member_join, deadline).await?;
            ensure!(joined.outcome.is_applied(), "{joined:?}");
        }
        let mut batch = BatchBuilder::new();
        for (shard, simulated) in (0_u16..).zip(&self.shards) {
            let (node, boot) = (self.incarnation.node, simulated.boot);
            let open = Section::Open(DirectoryIncarnation { node, shard, boot });
            ensure!(batch.push(&open), "too many shards");
        }
        let mut commands = vec![Command::Directory(DirectoryBatch(batch.finish()))];
        if self.arguments_number != 1 {
            commands.push(Command::member_state(
                self.incarnation,
                MemberState::Joining,
                MemberState::Up,
            ));
        }
        for outcome in self.consensus.propose(commands, deadline).await? {
            ensure!(outcome.is_applied(), "{outcome:?}");
        }
        Ok(json!({}))
    }

    fn join_request(&self) -> MemberJoin {
        MemberJoin {
            node: self.incarnation.node,
            disk: self.consensus.id().disk,
            boot: self.incarnation.boot,
            name: format!("node-{}", self.arguments_number),
            binary: "measured".to_owned(),
            versions: VersionRange {
                min: 1,
                max: COMMANDS_VERSION,
            },
            addresses: Addresses::default(),
            capacity: MemberCapacity {
                shards: u16::try_from(self.shards.len()).unwrap_or(u16::MAX),
                bytes_max: 1 << 30,
                tokens_max: None,
            },
            zone: String::new(),
            at_unix_ms: self.clock.unix().0,
        }
    }

    async fn churn(&mut self, pace: Option<u64>, duration: Duration) -> Result<Value> {
        let consensus = &self.consensus;
        let churning = self.shards.iter_mut();
        let churning = churning.map(|shard| shard.churn(consensus, pace, duration));
        let mut stats = CommitStats::new()?;
        for of_shard in try_join_all(churning).await? {
            stats.add(&of_shard)?;
        }
        let counted = |histogram: &hdrhistogram::Histogram<u64>| -> Vec<(u64, u64)> {
            let counted = histogram.iter_recorded();
            counted
                .map(|step| (step.value_iterated_to(), step.count_at_value()))
                .collect()
        };
        Ok(json!({
            "records": stats.records,
            "failures": stats.failures,
            "slowest": stats.slowest,
            "proposed": counted(&stats.proposed),
            "due": counted(&stats.due),
        }))
    }

    fn status_json(&self) -> Result<Value> {
        let status = self.consensus.status();
        let view = self.consensus.view();
        let directory = view.directory().context("no directory")?;
        let stats = directory.stats();
        let live: u64 = self.shards.iter().map(Shard::live).sum();
        Ok(json!({
            "voters": status.voters.len(),
            "is_joint": status.is_joint,
            "leads": self.consensus.leading().is_some(),
            "term": status.term,
            "applied_index": status.applied_index,
            "snapshot_index": status.snapshot_index,
            "records": stats.records,
            "live": live,
            "digest": format!("{:032x}", directory.digest()),
        }))
    }
}
