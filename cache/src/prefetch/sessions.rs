//! Tracks the conversations that clients name: the chain that each has reached, and when its next turn is announced.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{Arrival, SessionHint, SessionName};
use crate::event::ArenaId;
use crate::key::BlockAddress;
use crate::time::Now;

/// Maximum conversations tracked. The one that has been idle longest is dropped first.
const SESSIONS_MAX: usize = 4_096;

/// Maximum blocks of all conversations together: 16 MiB of addresses.
const BLOCKS_MAX: usize = 262_144;

/// Maximum blocks per conversation. The first ones are kept, since a prefix is useless without its beginning.
const CHAIN_BLOCKS_MAX: usize = 2_048;

/// Maximum prefetch attempts for a hint. Fetched blocks may be evicted again before the conversation resumes.
const ATTEMPTS_MAX: u8 = 8;

/// A hint expires after it is due, by its lead time divided by this, plus [`GRACE_MS`].
const GRACE_PART: u64 = 4;

/// The fixed part of the time for which an overdue hint stays valid; see [`GRACE_PART`].
const GRACE_MS: u64 = 1_000;

/// Fetching begins this long before a hinted turn.
const LEAD_MS: u64 = 1_000;

/// Hints further in the future than this are ignored.
const AHEAD_MS_MAX: u64 = 600_000;

type SessionId = (ArenaId, SessionName);

#[derive(Debug)]
struct Session {
    chain: Vec<BlockAddress>,
    block_tokens: u32,
    last: Now,
    attempts: u8,
    /// When the conversation is next fetched.
    due: Option<Now>,
    /// Expiry of the client's hint that the conversation continues.
    hinted_until: Now,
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
#[derive(Debug, Default)]
pub(super) struct Sessions {
    sessions: BTreeMap<SessionId, Session>,
    due: BTreeSet<(Now, SessionId)>,
    idle: BTreeSet<(Now, SessionId)>,
    blocks: usize,
}

impl Sessions {
    /// Records a request, which starts or continues a conversation.
    pub(super) fn arrive(&mut self, arrival: &Arrival, now: Now) {
        if arrival.chain.is_empty() {
            return;
        }
        let Some(name) = arrival.session else {
            return;
        };
        let id = (arrival.arena, name);
        self.remove(id);
        let chain = arrival.chain.iter().take(CHAIN_BLOCKS_MAX);
        let session = Session {
            chain: chain.copied().collect(),
            block_tokens: arrival.block_tokens,
            last: now,
            attempts: 0,
            due: None,
            hinted_until: now,
        };
        self.idle.insert((now, id));
        self.blocks += session.chain.len();
        self.sessions.insert(id, session);
        while (self.sessions.len() > SESSIONS_MAX || self.blocks > BLOCKS_MAX)
            && let Some((_, oldest)) = self.idle.pop_first()
        {
            self.remove(oldest);
        }
    }

    /// Applies a client's hint to a conversation.
    pub(super) fn hint(&mut self, arena: ArenaId, name: SessionName, hint: SessionHint, now: Now) {
        let id = (arena, name);
        match (hint, self.sessions.get_mut(&id)) {
            (SessionHint::Over, _) => self.remove(id),
            (SessionHint::Due { ms }, Some(session)) if ms <= AHEAD_MS_MAX => {
                session.hinted_until = now.add_ms(ms + ms / GRACE_PART + GRACE_MS);
                session.attempts = 0;
                self.schedule(id, Some(now.add_ms(ms.saturating_sub(LEAD_MS))));
            }
            (SessionHint::Due { .. }, _) => {}
        }
    }

    /// The next conversation to be fetched, if one is due by now.
    pub(super) fn due(&mut self, now: Now) -> Option<DueSession> {
        while let Some((_, id)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            self.schedule(id, None);
            let session = self.sessions.get_mut(&id);
            let Some(session) = session.filter(|session| session.hinted_until > now) else {
                continue;
            };
            session.attempts += 1;
            let again = session.attempts < ATTEMPTS_MAX;
            let due = DueSession {
                arena: id.0,
                chain: session.chain.clone(),
                block_tokens: session.block_tokens,
                until: session.hinted_until,
            };
            let pause_ms = (due.until.since_ms(now) / 4).max(1);
            self.schedule(id, again.then(|| now.add_ms(pause_ms)));
            return Some(due);
        }
        None
    }

    /// Removes a domain's sessions.
    pub(super) fn purge(&mut self, arena: ArenaId) {
        let ids = self.sessions.keys().copied();
        let purged: Vec<SessionId> = ids.filter(|id| id.0 == arena).collect();
        for id in purged {
            self.remove(id);
        }
    }

    fn schedule(&mut self, id: SessionId, at: Option<Now>) {
        if let Some(session) = self.sessions.get_mut(&id) {
            if let Some(before) = std::mem::replace(&mut session.due, at) {
                self.due.remove(&(before, id));
            }
            self.due.extend(at.map(|at| (at, id)));
        }
    }

    fn remove(&mut self, id: SessionId) {
        self.schedule(id, None);
        if let Some(session) = self.sessions.remove(&id) {
            self.idle.remove(&(session.last, id));
            self.blocks -= session.chain.len();
        }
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
        let blocks: usize = self.sessions.values().map(|of| of.chain.len()).sum();
        assert_eq!(blocks, self.blocks);
    }

    pub(super) fn tracked(&self) -> usize {
        self.sessions.len()
    }
}
