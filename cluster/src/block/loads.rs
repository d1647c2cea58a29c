//! The loads that placement compares: this node's own, and the last report of each peer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Now;
use ultrakv_actors::{Capacity, Domain, DomainTag};
use ultrakv_cache::ArenaId;
use ultrakv_cache::placement::LAG_MAX;
use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64;

/// How long a peer's load report is fresh. An older one is renewed before it is used to place a branch.
const FRESH_MS: u64 = 250;
/// For this long, a report shows how loaded its peer is at least. Turnover only grows, but a cache can be cleared.
const BOUND_MS: u64 = 30_000;
/// For this long, a peer that gave no report is not probed again and gets no new branch.
const SILENT_MS: u64 = 1_000;
/// The limit on stored load reports and per-domain turnovers. Beyond it they are cleared.
const ROWS_MAX: usize = 8_192;

/// A node's load, as one domain sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Load {
    /// The node's turnover: the bytes offered to it so far, divided by its capacity; see [`ultrakv_cache::placement`].
    pub(super) turnover: f64,
    pub(super) is_full: bool,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
    /// The mean size of the domain's blocks; 0 while it has none.
    pub(super) block_bytes: u64,
    /// The machine's id, equal on nodes whose Unix sockets the same clients can reach; `None` on a node without a Unix socket.
    pub(super) machine: Option<u64>,
}

impl Load {
    /// Returns `bytes` as a fraction of all that the node can hold.
    #[expect(clippy::as_conversions, reason = "an estimate needs no exact digits")]
    pub(super) fn share(&self, bytes: u64) -> f64 {
        bytes as f64 / self.capacity_bytes().max(1) as f64
    }

    pub(super) const fn capacity_bytes(&self) -> u64 {
        self.memory_bytes.saturating_add(self.disk_bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct Loads {
    pub(super) machine: Option<u64>,
    /// The node's turnover, and that of each domain which its quota limits first.
    turnovers: BTreeMap<Option<ArenaId>, f64>,
    /// Each peer's load report, if it gave one, and when the entry expires.
    peers: BTreeMap<(NodeId, DomainTag), (Option<Load>, Now)>,
    /// The same reports without the bytes that were expected since, and their times.
    reported: BTreeMap<(NodeId, DomainTag), (Load, Now)>,
}

/// What this node knows of a peer's load.
#[derive(Clone, Copy, Debug)]
pub(super) enum PeerLoad {
    Fresh(Load),
    /// Its last report is too old, or blocks of an unknown size have been sent to it since.
    Stale,
    /// It has just failed to report.
    Silent,
    Unknown,
}

impl Loads {
    fn turnover(&mut self, domain: &Domain, capacity: &Capacity) -> &mut f64 {
        if self.turnovers.len() > ROWS_MAX {
            self.turnovers.retain(|arena, _| arena.is_none());
        }
        let arena = capacity.is_quota.then_some(domain.arena);
        self.turnovers.entry(arena).or_default()
    }

    /// Adds `offered_bytes` to this node's load, and returns it. Declined bytes count too, or a node that declines everything would
    /// attract everything.
    pub(super) fn own(&mut self, domain: &Domain, capacity: &Capacity, offered_bytes: u64) -> Load {
        let mut load = Load {
            turnover: 0.0,
            is_full: capacity.is_full,
            memory_bytes: capacity.memory_bytes,
            disk_bytes: capacity.disk_bytes,
            block_bytes: capacity.block_bytes,
            machine: self.machine,
        };
        let turnover = self.turnover(domain, capacity);
        *turnover += load.share(offered_bytes).min(LAG_MAX);
        load.turnover = *turnover;
        load
    }

    /// Keeps a node that is new, or was idle, from lagging far behind a peer with this turnover.
    pub(super) fn catch_up(&mut self, domain: &Domain, capacity: &Capacity, peer: f64) {
        let turnover = self.turnover(domain, capacity);
        if peer.is_finite() {
            *turnover = turnover.max(peer - LAG_MAX);
        }
    }

    pub(super) fn peer(&self, node: NodeId, domain: &Domain, now: Now) -> PeerLoad {
        match self.peers.get(&(node, domain.tag)) {
            Some((Some(load), until)) if now < *until => PeerLoad::Fresh(*load),
            Some((Some(_), _)) => PeerLoad::Stale,
            Some((None, until)) if now < *until => PeerLoad::Silent,
            _ => PeerLoad::Unknown,
        }
    }

    /// A load that a peer has at least.
    pub(super) fn at_least(&self, node: NodeId, domain: &Domain, now: Now) -> Option<Load> {
        let (load, at) = self.reported.get(&(node, domain.tag))?;
        (now.since_ms(*at) < BOUND_MS).then_some(*load)
    }

    /// Records a peer's load report, or that it gave none.
    pub(super) fn record(&mut self, node: NodeId, domain: &Domain, load: Option<Load>, now: Now) {
        if self.peers.len() >= ROWS_MAX {
            self.peers.clear();
            self.reported.clear();
        }
        self.reported
            .extend(load.map(|load| ((node, domain.tag), (load, now))));
        let until = now.add_ms(if load.is_some() { FRESH_MS } else { SILENT_MS });
        self.peers.insert((node, domain.tag), (load, until));
    }

    /// Adds bytes that are about to be sent to a peer to its load, until its next report. If their number is unknown (0), the
    /// report is marked stale.
    pub(super) fn expect(&mut self, node: NodeId, domain: &Domain, bytes: u64) {
        if let Some((Some(load), until)) = self.peers.get_mut(&(node, domain.tag)) {
            load.turnover += load.share(bytes).min(LAG_MAX);
            if bytes == 0 {
                *until = Now::default();
            }
        }
    }
}

/// Identifies the running kernel and this process's network namespace, in which its Unix socket is named.
pub(super) fn machine_id() -> Option<u64> {
    let mut name = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    name.extend(namespace.as_os_str().as_encoded_bytes());
    Some(xxh3_64(&name))
}
