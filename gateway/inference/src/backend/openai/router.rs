//! Chooses the server with the earliest predicted first token. A pure state machine: the time is an argument.
//!
//! Its estimates of caches and speeds are derived from [`Event`]s, which nodes exchange. Load is exchanged as current values.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use ultrakv_base::{DebugUnwrap as _, to_u64};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::prefix::{Cache, Match, Prefixes};

/// The extra weight of a request's uncached work in a server's routing cost: that work delays later requests and evicts their prefixes.
const WORK_WEIGHT: f64 = 3.0;
/// A further weight of uncached work, added when every server has a queue and a delay hits many requests. It fades with each idle server.
const SATURATION_WEIGHT: f64 = 16.0;
/// The cost of loading from the shared cache on the machine that computed the prefix, in percent of computing.
const LOCAL_LOAD_PERCENT: u64 = 5;
/// The same cost on another machine.
const REMOTE_LOAD_PERCENT: u64 = 15;
/// The prefill speed until one is measured: 10 000 tokens a second.
const BYTES_PER_MS: f64 = 40.0;
/// The measured prefill time after which a server's own speed counts as much as the average of all servers, in milliseconds.
const SPEED_EVIDENCE_MS: f64 = 1_000.0;
/// The approximate number of recent measurements in the moving average of a server's prefill speed.
const SPEED_SAMPLES: f64 = 64.0;
/// The bytes of a prompt's token until a server has reported some, and the approximate number of responses in their moving average.
const TOKEN_BYTES: f64 = 4.0;
const TOKEN_SAMPLES: f64 = 64.0;
/// The approximate number of moved requests in the moving average of their hits.
const MOVE_SAMPLES: f64 = 16.0;
/// The most prefix digests per generation of a server's cache model: some 200 prompts of 100 KiB.
const SERVER_DIGESTS_MAX: usize = 1 << 15;
/// The same for the shared cache: some 3 000 such prompts.
const SHARED_DIGESTS_MAX: usize = 1 << 19;
/// A failed request counts as one in progress for this long, and a server has at most this many of them.
const PENALTY_MS: u64 = 2_000;
const PENALTIES_MAX: u64 = 16;
/// Each data-parallel rank counts as a server.
pub(super) const SERVERS_MAX: usize = 4_096;
/// The most routing events that the log keeps for other nodes to fetch.
const EVENTS_MAX: usize = 8_192;

/// Identifies a model server in the router: the digests of its name and of its host's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Address {
    pub(super) server: u64,
    pub(super) host: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    Sent(Address, Prefixes),
    /// A model server on the host with this digest has computed the prompt, so a shared cache has the prompt.
    Computed(u64, Prefixes),
    /// A model server failed before it computed the prompt prefixes with these digests.
    Withdrawn(u64, Vec<u64>),
    /// A measurement of a server's prefill speed: it computed `bytes` of prompts in the `ms` until the first token.
    Timed {
        server: u64,
        bytes: u64,
        ms: u64,
    },
    /// An observed cache hit or miss on a prefix of this age, on a server or, if `server` is `None`, in the shared cache.
    Checked {
        server: Option<u64>,
        age: u64,
        is_hit: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Load {
    /// The uncached prompt bytes of a model server's requests that wait for their first token.
    pub(super) pending: u64,
    pub(super) active: u32,
}

/// The load of each model server, by the digest of its name.
pub(super) type Loads = BTreeMap<u64, Load>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    /// The chosen server's index in the list of candidates.
    pub(super) index: usize,
    /// The prompt bytes that neither the server's cache nor the shared cache holds.
    pub(super) uncached: u64,
    /// The bytes that the server must compute, plus the equivalent cost of those it must load.
    work: u64,
    pub(super) reason: &'static str,
    address: Address,
    pending: u64,
    own: Match,
    shared: Match,
    /// The longest prefix in the GPU cache of any candidate whose size is known.
    on_gpu: u64,
}

/// A prompt's size, and how much of it the server had cached or has loaded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) bytes: u64,
    /// At least 1.
    pub(super) tokens: u64,
    pub(super) cached_tokens: u64,
}

/// A request that this node sent to a model server and that is still in progress.
#[derive(Debug)]
struct Open {
    choice: Choice,
    sent_ms: u64,
}

/// A request that waits for its first token.
#[derive(Debug)]
struct Prefill {
    server: u64,
    work: u64,
    /// When it stops counting as load. Without streaming, the time of the first token can only be predicted.
    until_ms: u64,
}

/// An event that other nodes may fetch.
#[derive(Debug)]
pub(super) struct LoggedEvent {
    pub(super) number: u64,
    /// Whether it happened on this node.
    pub(super) is_own: bool,
    pub(super) event: Event,
}

#[derive(Debug)]
struct Server {
    cache: Cache,
    /// The decaying sum of the bytes in this server's [`Event::Timed`] measurements; with `timed_ms`, it gives the prefill speed.
    timed_bytes: f64,
    timed_ms: f64,
    /// Whether the server has ever reported cached tokens. Only then does a zero or missing count mean a cache miss.
    reports_hits: bool,
    /// The size of its GPU cache, if it reported one and loads the rest from the shared cache. Otherwise it is estimated from responses.
    cache_tokens: Option<u64>,
    /// The decaying sums of its prompts' bytes and tokens.
    prompt_bytes: f64,
    prompt_tokens: f64,
}

impl Server {
    /// Converts the known size of the cache to bytes of prompts.
    fn update_capacity(&mut self) {
        if let Some(tokens) = self.cache_tokens {
            self.cache.capacity = whole(float(tokens) * self.prompt_bytes / self.prompt_tokens);
        }
    }

    fn learn_token_bytes(&mut self, usage: Usage) {
        let kept = 1.0 - 1.0 / TOKEN_SAMPLES;
        self.prompt_bytes = self.prompt_bytes * kept + float(usage.bytes);
        self.prompt_tokens = self.prompt_tokens * kept + float(usage.tokens);
        self.update_capacity();
    }

    fn find(&self, prompt: &Prefixes) -> Match {
        let mut found = self.cache.find(prompt);
        if self.cache_tokens.is_some() {
            // What has left the GPU is loaded like any other server's, and says nothing more about this one.
            found.given = found.held;
            found.check = None;
        }
        found
    }
}

impl Default for Server {
    fn default() -> Self {
        Self {
            cache: Cache::new(SERVER_DIGESTS_MAX, u64::MAX),
            timed_bytes: 0.0,
            timed_ms: 0.0,
            reports_hits: false,
            cache_tokens: None,
            prompt_bytes: TOKEN_BYTES,
            prompt_tokens: 1.0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Router {
    servers: BTreeMap<u64, Server>,
    shared: Cache,
    has_connectors: bool,
    /// How often the shared cache has had a prefix that was on another server's GPU. A full cache evicts those first.
    moved_hit_rate: f64,
    open: BTreeMap<u64, Open>,
    /// The number of open requests on each server.
    active: BTreeMap<u64, u32>,
    pending: BTreeMap<u64, Prefill>,
    /// For each server, when the last of its failures stops counting.
    penalized_until_ms: BTreeMap<u64, u64>,
    next_request: u64,
    /// The load that each other node puts on the model servers.
    pub(super) peers: BTreeMap<u64, Loads>,
    /// The latest routing events.
    pub(super) log: VecDeque<LoggedEvent>,
}

impl Default for Router {
    fn default() -> Self {
        Self {
            servers: BTreeMap::new(),
            shared: Cache::new(SHARED_DIGESTS_MAX, 0),
            has_connectors: false,
            moved_hit_rate: 1.0,
            open: BTreeMap::new(),
            active: BTreeMap::new(),
            pending: BTreeMap::new(),
            penalized_until_ms: BTreeMap::new(),
            next_request: 0,
            peers: BTreeMap::new(),
            log: VecDeque::new(),
        }
    }
}

impl Router {
    pub(super) const fn has_connectors(&self) -> bool {
        self.has_connectors
    }

    /// Assumes that the servers share a cache, until their responses show otherwise.
    pub(super) const fn assume_shared_cache(&mut self) {
        if !self.has_connectors {
            self.has_connectors = true;
            self.shared.capacity = u64::MAX;
        }
    }

    /// Sets the size of a server's GPU cache. Without a shared cache it is ignored, because the server may offload to a larger one.
    pub(super) fn set_cache_tokens(&mut self, server: u64, tokens: Option<u64>) {
        let tokens = tokens.filter(|_| self.has_connectors);
        if let Some(server) = self.server_mut(server) {
            server.cache_tokens = tokens;
            server.update_capacity();
        }
    }

    /// A server's state, which is created unless there are too many.
    fn server_mut(&mut self, server: u64) -> Option<&mut Server> {
        let has_room = self.servers.len() < SERVERS_MAX || self.servers.contains_key(&server);
        has_room.then(|| self.servers.entry(server).or_default())
    }

    /// Removes the state of all servers except the given ones.
    pub(super) fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.servers.retain(|server, _| is_kept(*server));
        self.active.retain(|_, count| *count > 0);
        self.penalized_until_ms.retain(|server, _| is_kept(*server));
    }

    /// Counts a failed request as load. Failures stop counting one after another.
    pub(super) fn penalize(&mut self, server: u64, now_ms: u64) {
        let until_ms = self.penalized_until_ms.entry(server).or_default();
        *until_ms = (now_ms.max(*until_ms) + PENALTY_MS).min(now_ms + PENALTIES_MAX * PENALTY_MS);
    }

    /// The load that this node puts on the model servers.
    pub(super) fn own_loads(&self, now_ms: u64) -> Loads {
        let load = |(&server, &active)| (server, Load { pending: 0, active });
        let mut loads: Loads = self.active.iter().map(load).collect();
        for prefill in self.pending.values().filter(|it| now_ms < it.until_ms) {
            loads.entry(prefill.server).or_default().pending += prefill.work;
        }
        loads
    }

    pub(super) fn loads(&self, now_ms: u64) -> Loads {
        let mut loads = self.own_loads(now_ms);
        for (server, other) in self.peers.values().flatten() {
            let load = loads.entry(*server).or_default();
            load.pending = load.pending.saturating_add(other.pending);
            load.active = load.active.saturating_add(other.active);
        }
        loads
    }

    /// Returns the average prefill time of these servers, in milliseconds per byte.
    fn pace<'a>(servers: impl Iterator<Item = &'a Server>) -> f64 {
        let add = |(ms, bytes), it: &Server| (ms + it.timed_ms, bytes + it.timed_bytes);
        let (ms, bytes) = servers.fold((1.0, BYTES_PER_MS), add);
        ms / bytes
    }

    /// A server's load, in which its recent failures count as active requests.
    fn penalized_load(&self, server: u64, loads: &Loads, now_ms: u64) -> Load {
        let mut load = loads.get(&server).copied().unwrap_or_default();
        if let Some(until_ms) = self.penalized_until_ms.get(&server) {
            let failures = until_ms.saturating_sub(now_ms).div_ceil(PENALTY_MS);
            let failures = u32::try_from(failures).debug_unwrap_or_default();
            load.active = load.active.saturating_add(failures);
        }
        load
    }

    /// Returns the candidate with the lowest cost, which is counted in bytes of prompt to compute.
    pub(super) fn choose(
        &self,
        prompt: &Prefixes,
        candidates: &[Address],
        now_ms: u64,
    ) -> Option<Choice> {
        let loads = self.loads(now_ms);
        let shared = self.shared.find(prompt);
        let load = |it: &Address| self.penalized_load(it.server, &loads, now_ms);
        let idlest = candidates.iter().map(|it| load(it).active).min()?;
        let pace = Self::pace(
            candidates
                .iter()
                .filter_map(|it| self.servers.get(&it.server)),
        );
        let queued = candidates.iter().filter(|it| load(it).pending > 0).count();
        let saturation = float(to_u64(queued)) / float(to_u64(candidates.len()));
        let weight = WORK_WEIGHT + SATURATION_WEIGHT * saturation.powi(8);
        let (matches, on_gpu) = self.find_on_servers(prompt, candidates);
        let matches = candidates.iter().zip(matches).enumerate();
        let choices = matches.map(|(index, (address, own))| {
            let server = self.servers.get(&address.server);
            let Load { pending, active } = load(address);
            let (mut work, reason) = work(prompt.bytes, &own, &shared, address.host);
            if on_gpu > own.held {
                let missed = (prompt.bytes - own.held).saturating_sub(work);
                work += whole((1.0 - self.moved_hit_rate) * float(missed));
            }
            let slowness = server.map_or(1.0, |it| {
                (it.timed_ms + SPEED_EVIDENCE_MS) / (it.timed_bytes * pace + SPEED_EVIDENCE_MS)
            });
            // A few more active requests only break near ties. Thirty more outweigh a whole cached prompt.
            let excess = f64::from(active - idlest);
            let decoding = float(prompt.bytes) * (excess / 32.0 + excess * excess / 256.0);
            let cost = slowness * (float(pending) + float(work)) + weight * float(work) + decoding;
            // Every node breaks a tie in the same way, so equal prompts meet on one server.
            let tie = xxh3_64_with_seed(
                &address.server.to_le_bytes(),
                prompt.digests.last().copied().unwrap_or(0),
            );
            let choice = Choice {
                index,
                uncached: prompt.bytes - own.held.max(shared.held),
                work,
                reason,
                address: *address,
                pending,
                own,
                shared,
                on_gpu,
            };
            (cost, tie, choice)
        });
        let best = choices.min_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
        best.map(|(.., choice)| choice)
    }

    /// Returns each candidate's match of a prompt, and the longest among those whose size is known.
    fn find_on_servers(&self, prompt: &Prefixes, candidates: &[Address]) -> (Vec<Match>, u64) {
        let mut matches = Vec::with_capacity(candidates.len());
        let mut on_gpu = 0;
        for address in candidates {
            let server = self.servers.get(&address.server);
            let found = server.map(|it| it.find(prompt)).unwrap_or_default();
            if server.is_some_and(|it| it.cache_tokens.is_some()) {
                on_gpu = on_gpu.max(found.held);
            }
            matches.push(found);
        }
        (matches, on_gpu)
    }

    /// Records a request as sent, and returns its number.
    pub(super) fn begin(
        &mut self,
        choice: Choice,
        prompt: &Prefixes,
        is_stream: bool,
        now_ms: u64,
    ) -> u64 {
        let pace = Self::pace(self.servers.get(&choice.address.server).into_iter());
        let predicted_ms = whole(float(choice.pending.saturating_add(choice.work)) * pace);
        let until_ms = if is_stream {
            u64::MAX
        } else {
            now_ms.saturating_add(predicted_ms)
        };
        let server = choice.address.server;
        let sent_ms = now_ms;
        self.next_request += 1;
        self.open
            .insert(self.next_request, Open { choice, sent_ms });
        *self.active.entry(server).or_default() += 1;
        self.pending.retain(|_, prefill| now_ms < prefill.until_ms);
        let prefill = Prefill {
            server,
            work: choice.work,
            until_ms,
        };
        self.pending.insert(self.next_request, prefill);
        self.apply(Event::Sent(choice.address, prompt.clone()), true);
        self.next_request
    }

    pub(super) fn first_token(&mut self, request: u64, now_ms: u64) {
        let Some(open) = self.open.get(&request) else {
            return;
        };
        self.pending.remove(&request);
        let event = Event::Timed {
            server: open.choice.address.server,
            bytes: open.choice.pending.saturating_add(open.choice.work),
            ms: now_ms.saturating_sub(open.sent_ms),
        };
        self.apply(event, true);
    }

    pub(super) fn computed(&mut self, request: u64, prompt: &Prefixes) {
        if let Some(Open { choice, .. }) = self.open.get(&request) {
            self.apply(Event::Computed(choice.address.host, prompt.clone()), true);
        }
    }

    /// Takes back what [`Self::begin`] recorded for a request that failed.
    pub(super) fn withdraw(&mut self, request: u64, prompt: &Prefixes) {
        if let Some(Open { choice, .. }) = self.open.get(&request) {
            let digests = prompt.digests.iter().skip(choice.own.steps).copied();
            self.apply(
                Event::Withdrawn(choice.address.server, digests.collect()),
                true,
            );
        }
    }

    /// Adjusts the estimates of the caches to what a request's server has reported.
    pub(super) fn check(&mut self, request: u64, usage: Usage) {
        let Some(Open { choice, .. }) = self.open.get(&request) else {
            return;
        };
        let Choice {
            address,
            own,
            shared,
            on_gpu,
            ..
        } = *choice;
        let Some(server) = self.servers.get_mut(&address.server) else {
            return;
        };
        let cached = usage.bytes * usage.cached_tokens / usage.tokens;
        server.reports_hits |= cached > 0;
        server.learn_token_bytes(usage);
        if !server.reports_hits {
            return;
        }
        // Only what the server lacked can show a hit in the shared cache.
        let is_beyond_own = |at: u64| at > own.given / 4 * 5;
        // Tokens are not spread evenly over bytes, so a hit need only reach well into the prefix.
        let inside_moved = on_gpu / 4 * 3;
        if is_beyond_own(inside_moved) && on_gpu >= usage.bytes / 4 {
            let hit = f64::from(u8::from(cached >= inside_moved));
            self.moved_hit_rate += (hit - self.moved_hit_rate) / MOVE_SAMPLES;
            return;
        }
        let (name, cache, check) = match shared.check.filter(|(at, _)| is_beyond_own(*at)) {
            Some(check) => (None, &self.shared, Some(check)),
            None => (Some(address.server), &server.cache, own.check),
        };
        if let Some((at, age)) = check
            && cache.is_unexpected(age, cached >= at)
        {
            let is_hit = cached >= at;
            self.apply(
                Event::Checked {
                    server: name,
                    age,
                    is_hit,
                },
                true,
            );
        }
    }

    pub(super) fn end(&mut self, request: u64) {
        self.pending.remove(&request);
        if let Some(open) = self.open.remove(&request)
            && let Some(active) = self.active.get_mut(&open.choice.address.server)
        {
            *active -= 1;
        }
    }

    pub(super) fn apply(&mut self, event: Event, is_own: bool) {
        match &event {
            Event::Sent(address, prompt) => {
                if let Some(server) = self.server_mut(address.server) {
                    server.cache.add(prompt, address.host);
                }
            }
            Event::Computed(host, prompt) => self.shared.add(prompt, *host),
            Event::Withdrawn(server, digests) => {
                if let Some(server) = self.servers.get_mut(server) {
                    server.cache.remove(digests);
                }
            }
            Event::Timed { server, bytes, ms } => {
                // All sums decay, so that a server that was slow once is tried again.
                let count = float(to_u64(self.servers.len()));
                let kept = 1.0 - 1.0 / (SPEED_SAMPLES * count);
                for known in self.servers.values_mut() {
                    known.timed_bytes *= kept;
                    known.timed_ms *= kept;
                }
                if let Some(timed) = self.servers.get_mut(server) {
                    timed.timed_bytes += float(*bytes);
                    timed.timed_ms += float(*ms);
                }
            }
            Event::Checked {
                server: None,
                age,
                is_hit,
            } => self.shared.learn(*age, *is_hit),
            Event::Checked {
                server: Some(server),
                age,
                is_hit,
            } => {
                if let Some(server) = self.servers.get_mut(server) {
                    server.cache.learn(*age, *is_hit);
                    // A node of an earlier release does not know the size.
                    server.update_capacity();
                }
            }
        }
        let number = self.log.back().map_or(0, |last| last.number + 1);
        if self.log.len() == EVENTS_MAX {
            self.log.pop_front();
        }
        self.log.push_back(LoggedEvent {
            number,
            is_own,
            event,
        });
    }
}

/// Returns a prompt's cost on a server, as bytes to compute plus a discounted cost for those loaded from the shared cache, and the routing
/// reason: `shared`, `prefix` or `load`.
fn work(bytes: u64, own: &Match, shared: &Match, host: u64) -> (u64, &'static str) {
    // A prefix that seems evicted still counts a little, so that an underestimated capacity gets corrected.
    let cached = own.held + own.given.saturating_sub(own.held) / 4;
    let percent = if shared.host == host {
        LOCAL_LOAD_PERCENT
    } else {
        REMOTE_LOAD_PERCENT
    };
    let loaded = shared.held.saturating_sub(cached);
    let reason = if loaded > bytes / 4 {
        "shared"
    } else if own.held > bytes / 4 {
        "prefix"
    } else {
        "load"
    };
    (bytes - cached - loaded + loaded * percent / 100, reason)
}

#[expect(clippy::as_conversions, reason = "estimates need no more precision")]
const fn float(number: u64) -> f64 {
    number as f64
}

#[expect(clippy::as_conversions, reason = "the conversion saturates")]
const fn whole(number: f64) -> u64 {
    number as u64
}
