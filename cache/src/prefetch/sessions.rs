//! Tracks conversations: the chain that each has reached, its idle time, and when to consider prefetching it.
//!
//! A conversation is identified by the client, or else inferred when a request extends the end of a chain. A prompt's last block
//! is rarely full and changes when it fills, so a chain may also be extended from its second-to-last block.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{Arrival, SessionHint, SessionName};
use super::hazard::{BINS, Class, Hazard, bin_start_ms};
use crate::event::ArenaId;
use crate::key::{BlockAddress, BlockKey};
use crate::time::Now;

/// Maximum conversations tracked. The one that has been idle longest is dropped first.
pub(super) const SESSIONS_MAX: usize = 4_096;

/// Maximum blocks of all conversations together: 16 MiB of addresses.
const BLOCKS_MAX: usize = 262_144;

/// Maximum blocks per conversation. The first ones are kept, since a prefix is useless without its beginning.
const CHAIN_BLOCKS_MAX: usize = 2_048;

/// The number of conversation turns between two estimates of the resume probabilities.
const ESTIMATE_TURNS: u32 = 64;

/// Maximum prefetch attempts per idle period. Fetched blocks may be evicted again before the conversation resumes.
const ATTEMPTS_MAX: u8 = 8;

/// Minimum resume probability for a prefetch. Twice the throttle's break-even accuracy, so that these guesses need no throttling.
pub(super) const PROBABILITY_MIN: f64 = 0.5;

/// A hint expires after it is due, by its lead time divided by this, plus [`GRACE_MS`].
const GRACE_PART: u64 = 4;

/// The fixed part of the time for which an overdue hint stays valid; see [`GRACE_PART`].
const GRACE_MS: u64 = 1_000;

/// Fetching begins this long before a hinted turn.
const LEAD_MS: u64 = 1_000;

/// Hints further in the future than this are ignored.
const AHEAD_MS_MAX: u64 = 600_000;

#[derive(Debug)]
struct Session {
    arena: ArenaId,
    name: Option<SessionName>,
    chain: Vec<BlockAddress>,
    block_tokens: u32,
    turns: u32,
    last: Now,
    attempts: u8,
    /// When the conversation is next considered for a prefetch.
    due: Option<Now>,
    /// Expiry of the client's hint that the conversation continues.
    hinted_until: Option<Now>,
}

impl Session {
    fn class(&self) -> Class {
        Class::of(self.turns, self.chain.len())
    }

    /// The keys of the conversation's last two blocks, either of which its next turn may extend.
    fn ends(&self) -> impl Iterator<Item = BlockKey> {
        self.chain.iter().rev().take(2).map(|block| block.key)
    }
}

/// A conversation that is to be fetched.
#[derive(Debug)]
pub(super) struct DueSession {
    pub(super) arena: ArenaId,
    pub(super) chain: Vec<BlockAddress>,
    pub(super) block_tokens: u32,
    /// Until when the fetched blocks may be used before they count as wasted.
    pub(super) until: Now,
}

/// The tracked conversations and their prefetch schedule.
#[derive(Debug)]
pub(super) struct Sessions {
    hold_ms: u64,
    sessions: BTreeMap<u64, Session>,
    ends: BTreeMap<(ArenaId, BlockKey), u64>,
    names: BTreeMap<(ArenaId, SessionName), u64>,
    due: BTreeSet<(Now, u64)>,
    idle: BTreeSet<(Now, u64)>,
    blocks: usize,
    next: u64,
    hazard: Hazard,
    turns_seen: u32,
}

impl Sessions {
    pub(super) const fn new(hold_ms: u64) -> Self {
        Self {
            hold_ms,
            sessions: BTreeMap::new(),
            ends: BTreeMap::new(),
            names: BTreeMap::new(),
            due: BTreeSet::new(),
            idle: BTreeSet::new(),
            blocks: 0,
            next: 0,
            hazard: Hazard::new(),
            turns_seen: 0,
        }
    }

    /// Records a request, which starts or continues a conversation.
    pub(super) fn arrive(&mut self, arrival: &Arrival, now: Now) {
        let Arrival {
            arena,
            chain,
            block_tokens,
            session: name,
        } = arrival;
        if chain.is_empty() {
            return;
        }
        let named = name.and_then(|name| self.names.get(&(*arena, name)).copied());
        let is_anonymous = |id: &u64| {
            let session = self.sessions.get(id);
            name.is_none() || session.is_some_and(|session| session.name.is_none())
        };
        let found = named.or_else(|| {
            let mut ends = chain.iter().rev();
            ends.find_map(|block| self.ends.get(&(*arena, block.key)).copied())
                .filter(is_anonymous)
        });
        let before = found.and_then(|id| self.take(id));
        let turns = before.as_ref().map_or(1, |session| {
            let idle_ms = now.since_ms(session.last);
            self.hazard.record_resume(session.class(), idle_ms);
            session.turns.saturating_add(1)
        });
        let id = found.unwrap_or(self.next);
        self.next = self.next.max(id.saturating_add(1));
        let session = Session {
            arena: *arena,
            name: name.or_else(|| before.and_then(|session| session.name)),
            chain: chain.iter().take(CHAIN_BLOCKS_MAX).copied().collect(),
            block_tokens: *block_tokens,
            turns,
            last: now,
            attempts: 0,
            due: None,
            hinted_until: None,
        };
        self.put(id, session);
        self.turns_seen += 1;
        if self.turns_seen >= ESTIMATE_TURNS {
            self.turns_seen = 0;
            let sessions = self.sessions.values();
            let idle = sessions.map(|session| (session.class(), now.since_ms(session.last)));
            self.hazard.rebuild(idle);
        }
        self.plan(id);
        while self.sessions.len() > SESSIONS_MAX || self.blocks > BLOCKS_MAX {
            let Some((_, oldest)) = self.idle.first().copied() else {
                break;
            };
            if let Some(session) = self.take(oldest) {
                let idle_ms = now.since_ms(session.last);
                self.hazard.record_censored(session.class(), idle_ms);
            }
        }
    }

    /// Applies a client's hint to a named conversation.
    pub(super) fn hint(&mut self, arena: ArenaId, name: SessionName, hint: SessionHint, now: Now) {
        let Some(id) = self.names.get(&(arena, name)).copied() else {
            return;
        };
        match hint {
            SessionHint::Over => {
                if let Some(session) = self.take(id) {
                    let idle_ms = now.since_ms(session.last);
                    self.hazard.record_censored(session.class(), idle_ms);
                }
            }
            SessionHint::Due { ms } if ms <= AHEAD_MS_MAX => {
                let until = now.add_ms(ms + ms / GRACE_PART + GRACE_MS);
                if let Some(session) = self.sessions.get_mut(&id) {
                    session.hinted_until = Some(until);
                    session.attempts = 0;
                }
                self.schedule(id, Some(now.add_ms(ms.saturating_sub(LEAD_MS))));
            }
            SessionHint::Due { .. } => {}
        }
    }

    /// The next conversation to be fetched, if one is due by now.
    pub(super) fn due(&mut self, now: Now) -> Option<DueSession> {
        // Each iteration removes one from the queue, or reschedules it for later than now.
        while let Some((_, id)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            self.schedule(id, None);
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            let until = match session.hinted_until {
                Some(until) if until > now => until,
                Some(_) => {
                    // The hint expired without a new turn. Fall back to the statistical estimate.
                    session.hinted_until = None;
                    self.plan(id);
                    continue;
                }
                None => {
                    let idle_ms = now.since_ms(session.last);
                    let probability = self.hazard.within(session.class(), idle_ms, self.hold_ms);
                    if probability < PROBABILITY_MIN {
                        continue;
                    }
                    now.add_ms(self.hold_ms)
                }
            };
            session.attempts += 1;
            let again = session.attempts < ATTEMPTS_MAX;
            let due = DueSession {
                arena: session.arena,
                chain: session.chain.clone(),
                block_tokens: session.block_tokens,
                until,
            };
            let pause_ms = (until.since_ms(now) / 4).max(1);
            self.schedule(id, again.then(|| now.add_ms(pause_ms)));
            return Some(due);
        }
        None
    }

    /// Removes a domain's sessions.
    pub(super) fn purge(&mut self, arena: ArenaId) {
        let of = |(id, session): (&u64, &Session)| (session.arena == arena).then_some(*id);
        let purged: Vec<u64> = self.sessions.iter().filter_map(of).collect();
        for id in purged {
            self.take(id);
        }
    }

    /// Schedules a conversation's check for the earliest time at which it is likely enough to resume.
    fn plan(&mut self, id: u64) {
        let Some(session) = self.sessions.get(&id) else {
            return;
        };
        let class = session.class();
        let last = session.last;
        let mut idle_times = (0..BINS).map(bin_start_ms);
        let due_ms = idle_times.find(|idle_ms| {
            let probability = self.hazard.within(class, *idle_ms, self.hold_ms);
            probability >= PROBABILITY_MIN
        });
        self.schedule(id, due_ms.map(|ms| last.add_ms(ms)));
    }

    fn schedule(&mut self, id: u64, at: Option<Now>) {
        if let Some(session) = self.sessions.get_mut(&id) {
            if let Some(before) = std::mem::replace(&mut session.due, at) {
                self.due.remove(&(before, id));
            }
            self.due.extend(at.map(|at| (at, id)));
        }
    }

    fn put(&mut self, id: u64, session: Session) {
        for end in session.ends() {
            self.ends.insert((session.arena, end), id);
        }
        if let Some(name) = session.name {
            self.names.insert((session.arena, name), id);
        }
        self.idle.insert((session.last, id));
        self.blocks += session.chain.len();
        self.sessions.insert(id, session);
    }

    fn take(&mut self, id: u64) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        for end in session.ends() {
            // A later conversation may have come to the same end.
            if self.ends.get(&(session.arena, end)) == Some(&id) {
                self.ends.remove(&(session.arena, end));
            }
        }
        if let Some(name) = session.name {
            self.names.remove(&(session.arena, name));
        }
        if let Some(due) = session.due {
            self.due.remove(&(due, id));
        }
        self.idle.remove(&(session.last, id));
        self.blocks -= session.chain.len();
        Some(session)
    }
}

#[cfg(test)]
impl Sessions {
    /// Asserts the invariants that hold after every event.
    pub(super) fn check(&self) {
        assert!(self.sessions.len() <= SESSIONS_MAX && self.blocks <= BLOCKS_MAX);
        assert_eq!(self.idle.len(), self.sessions.len());
        let due = self.sessions.values().filter(|of| of.due.is_some()).count();
        assert_eq!(self.due.len(), due);
        assert!(self.ends.len() <= 2 * self.sessions.len());
        assert!(self.names.len() <= self.sessions.len());
        let blocks: usize = self.sessions.values().map(|of| of.chain.len()).sum();
        assert_eq!(blocks, self.blocks);
    }

    pub(super) fn tracked(&self) -> usize {
        self.sessions.len()
    }
}
