//! Network faults between simulated hosts: partitions, loss and rate limits, with kernel counters as evidence.
//!
//! Rules apply on ingress (`nft`, input hook) or egress (`tc`: tbf, netem) inside the hosts' namespaces. One direction can
//! therefore be cut alone, and the machine's own rules stay untouched.

use std::fmt;

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use super::netns::{Host, INTERFACE, Network};
use super::relay::Disorder;

/// The name of the nftables table that holds the fault rules in each network namespace.
const TABLE: &str = "chaos";
/// One million: probabilities are given in parts per million.
const PPM: u32 = 1_000_000;
/// How long the rate limiter's queue may hold a packet before it is dropped.
const RATE_QUEUE_MS: u32 = 200;
/// The rate limiter's burst size. It must exceed the largest packet that the kernel coalesces, or nothing passes.
const RATE_BURST_BYTES: u32 = 128 * 1024;

/// A network fault: how packets between hosts are treated. Hosts are counted from 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shape {
    /// A partition between two sides. Hosts on neither side can reach all others.
    Split {
        /// The hosts on one side of the partition.
        left: Vec<usize>,
        /// The hosts on the other side of the partition.
        right: Vec<usize>,
    },
    /// A one-way partition: what host `from` sends never reaches `to`; the other way is open.
    OneWay {
        /// The sender whose packets are dropped.
        from: usize,
        /// The receiving host that drops the sender's packets.
        to: usize,
    },
    /// A partition between two sides, with one host that can communicate with both.
    Bridge {
        /// The hosts on one side of the partition.
        left: Vec<usize>,
        /// The host that reaches both sides.
        middle: usize,
        /// The hosts on the other side of the partition.
        right: Vec<usize>,
    },
    /// Some packets between any two hosts are lost.
    Loss {
        /// The loss rate, in parts per million.
        ppm: u32,
    },
    /// Every host sends at most so fast; excess waits, then is dropped.
    Rate {
        /// The rate limit, in kibibits per second.
        kibit: u32,
    },
    /// Every host's outgoing packets are delayed, reordered, duplicated, corrupted or lost. Not every kernel supports this: see
    /// [`lacks_netem`].
    Netem(Disorder),
}

impl Shape {
    /// The egress qdisc that implements this network fault; `None` for faults that drop packets on ingress.
    const fn queue(&self) -> Option<&'static str> {
        match self {
            Self::Rate { .. } => Some("tbf"),
            Self::Netem(_) => Some("netem"),
            _ => None,
        }
    }
}

/// The kernel's counters for an active fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Evidence {
    /// Packets that the fault affected: those dropped, those delayed by a rate limit, or all that passed through netem.
    pub packets: u64,
}

impl fmt::Display for Evidence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} packets", self.packets)
    }
}

/// An active network fault. It is removed by [`Fault::heal`] or on drop.
#[derive(Debug)]
pub struct Fault<'network> {
    network: &'network Network,
    shape: Shape,
    healed: bool,
}

impl<'network> Fault<'network> {
    /// Injects a fault. Only one can be active: a second one replaces the first one's rules.
    ///
    /// # Errors
    /// If the shape names hosts that do not exist or overlap, or a tool fails.
    pub fn inject(network: &'network Network, shape: Shape) -> Result<Self> {
        let fault = Self {
            network,
            shape,
            healed: false,
        };
        match &fault.shape {
            Shape::Rate { kibit } => {
                for host in network.hosts() {
                    limit(host, *kibit)?;
                }
            }
            Shape::Netem(disorder) => {
                for host in network.hosts() {
                    apply_netem(host, *disorder)?;
                }
            }
            shape => {
                for at in 0..network.hosts().len() {
                    let rules = rules_of(network, shape, at)?;
                    if !rules.is_empty() {
                        network.host(at)?.fed("nft", &["-f", "-"], &table(&rules))?;
                    }
                }
            }
        }
        Ok(fault)
    }

    /// Returns the packets affected so far.
    ///
    /// # Errors
    /// If the kernel's counters cannot be read.
    pub fn evidence(&self) -> Result<Evidence> {
        let mut packets = 0;
        for (at, host) in self.network.hosts().iter().enumerate() {
            packets += if let Some(queue) = self.shape.queue() {
                queued(host, queue)?
            } else if rules_of(self.network, &self.shape, at)?.is_empty() {
                0
            } else {
                dropped(host)?
            };
        }
        Ok(Evidence { packets })
    }

    /// Removes the fault and returns its evidence.
    ///
    /// # Errors
    /// If no packet was affected, since such a run proves nothing, or if a tool fails.
    pub fn heal(mut self) -> Result<Evidence> {
        let evidence = self.evidence();
        self.remove()?;
        let evidence = evidence?;
        if evidence.packets == 0 {
            bail!(
                "the fault {:?} hit no packet, so the run proves nothing",
                self.shape
            );
        }
        Ok(evidence)
    }

    fn remove(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.healed, true) {
            return Ok(());
        }
        for (at, host) in self.network.hosts().iter().enumerate() {
            if self.shape.queue().is_some() {
                host.run("tc", &["qdisc", "del", "dev", INTERFACE, "root"])?;
            } else if !rules_of(self.network, &self.shape, at)?.is_empty() {
                host.run("nft", &["delete", "table", "inet", TABLE])?;
            }
        }
        Ok(())
    }
}

impl Drop for Fault<'_> {
    fn drop(&mut self) {
        let _the_network_goes_with_its_rules = self.remove();
    }
}

/// Returns the ingress rules of one host.
fn rules_of(network: &Network, shape: &Shape, receiver: usize) -> Result<Vec<String>> {
    let blocked: Vec<usize> = match shape {
        Shape::Split { left, right } => across(left, right, None, receiver)?,
        Shape::Bridge {
            left,
            middle,
            right,
        } => across(left, right, Some(*middle), receiver)?,
        Shape::OneWay { from, to } if receiver == *to => vec![*from],
        Shape::OneWay { .. } | Shape::Rate { .. } | Shape::Netem(_) => Vec::new(),
        Shape::Loss { ppm } => {
            if *ppm > PPM {
                bail!("a loss rate of {ppm} ppm is out of range");
            }
            let others = network
                .hosts()
                .iter()
                .enumerate()
                .filter(|(at, _)| *at != receiver);
            let rule = |host: &Host| {
                let from = host.address;
                format!("ip saddr {from} numgen random mod {PPM} < {ppm} counter drop")
            };
            return Ok(others.map(|(_, host)| rule(host)).collect());
        }
    };
    let drop_from = |at: &usize| {
        let from = network.host(*at)?.address;
        Ok(format!("ip saddr {from} counter drop"))
    };
    blocked.iter().map(drop_from).collect()
}

/// Returns the hosts whose packets a host drops in a partition.
fn across(
    left: &[usize],
    right: &[usize],
    middle: Option<usize>,
    receiver: usize,
) -> Result<Vec<usize>> {
    let both = |at: &usize| right.contains(at) || middle == Some(*at);
    if left.iter().any(both) || right.iter().any(|at| middle == Some(*at)) {
        bail!("a host can be on one side only: {left:?}, {middle:?}, {right:?}");
    }
    Ok(
        match (left.contains(&receiver), right.contains(&receiver)) {
            (true, _) => right.to_vec(),
            (_, true) => left.to_vec(),
            _ => Vec::new(),
        },
    )
}

fn table(rules: &[String]) -> String {
    let rules = rules.join("\n");
    // The table is declared empty first, so that deleting a previous table never fails.
    format!(
        "table inet {TABLE} {{ }}\ndelete table inet {TABLE}\n\
         table inet {TABLE} {{ chain ears {{ type filter hook input priority 0; policy accept;\n{rules}\n}}\n}}\n"
    )
}

/// The packets that a host's fault rules dropped: the sum of their counters.
fn dropped(host: &Host) -> Result<u64> {
    let text = host.run("nft", &["-j", "list", "table", "inet", TABLE])?;
    let json: Value = serde_json::from_str(&text).context("the output of nft")?;
    let objects = json.get("nftables").and_then(Value::as_array);
    let rules = objects
        .into_iter()
        .flatten()
        .filter_map(|object| object.get("rule"));
    let parts = rules.filter_map(|rule| rule.get("expr")?.as_array());
    let counts = parts
        .flatten()
        .filter_map(|part| part.pointer("/counter/packets")?.as_u64());
    Ok(counts.sum())
}

fn limit(host: &Host, kibit: u32) -> Result<()> {
    let rate = format!("{kibit}kibit");
    let burst = RATE_BURST_BYTES.to_string();
    let latency = format!("{RATE_QUEUE_MS}ms");
    let before = ["qdisc", "replace", "dev", INTERFACE, "root", "tbf"];
    let mut arguments = before.to_vec();
    arguments.extend(["rate", &rate, "burst", &burst, "latency", &latency]);
    host.run("tc", &arguments).map(drop)
}

/// Configures netem to act like our relays: every packet gets its own random delay, so that packets overtake each other.
fn apply_netem(host: &Host, disorder: Disorder) -> Result<()> {
    let micros = |time: u64| format!("{time}us");
    let percent = |ppm: u32| format!("{}.{:04}%", ppm / 10_000, ppm % 10_000);
    // The kernel applies jitter on both sides of the delay.
    let half = disorder.jitter_us / 2;
    let delay = micros(disorder.delay_us + half);
    let jitter = micros(half);
    let [twice, damaged, lost] = [
        disorder.duplicate_ppm,
        disorder.corrupt_ppm,
        disorder.loss_ppm,
    ]
    .map(percent);
    let before = ["qdisc", "replace", "dev", INTERFACE, "root", "netem"];
    let mut arguments = before.to_vec();
    arguments.extend(["delay", &delay, &jitter, "duplicate", &twice]);
    arguments.extend(["corrupt", &damaged, "loss", &lost]);
    host.run("tc", &arguments).map(drop)
}

/// Returns why this kernel cannot use netem, or `None` if it can. Our relays inject the same faults into all traffic between nodes.
#[must_use]
pub(crate) fn lacks_netem() -> Option<String> {
    let tried =
        Network::new(1).and_then(|network| apply_netem(network.host(0)?, Disorder::default()));
    tried.err().map(|error| format!("{error:#}"))
}

/// Counts the packets that a host's qdisc of this kind affected; for a rate limit, those that were delayed or dropped.
fn queued(host: &Host, kind: &str) -> Result<u64> {
    let text = host.run("tc", &["-s", "-j", "qdisc", "show", "dev", INTERFACE])?;
    let json: Value = serde_json::from_str(&text).context("the output of tc")?;
    let queues = json.as_array().into_iter().flatten();
    let ours = queues.filter(|queue| queue.get("kind").and_then(Value::as_str) == Some(kind));
    let counts = ours.map(|queue| {
        let field = |name| queue.get(name).and_then(Value::as_u64).unwrap_or(0);
        match kind {
            "tbf" => field("overlimits") + field("drops"),
            _ => field("packets"),
        }
    });
    Ok(counts.sum())
}
