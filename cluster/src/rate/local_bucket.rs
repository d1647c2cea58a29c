//! Local token buckets: the tokens that this node has borrowed for each client, and the lender's last refusal.
//!
//! They keep requests to the lender to a minimum.

use ultrakv_cache::Now;

use super::crowd::{Crowd, Record};
use super::meter::Draw;
use super::{Allowance, ClientKey};

/// How long what was borrowed is good for. A client that stays away longer finds its bucket filled again where it is kept, and
/// shall not find the rest of a loan beside it.
const LOAN_MS: u64 = 10_000;

/// How long a node goes by what the lender said of a client that pays afterwards.
const STANDING_MS: u64 = 1_000;

/// The first request in this last part of a loan's time has it renewed, while what is left is spent: longer than the lender may
/// take, so that whoever asks steadily never waits for one, least of all for one that has died.
const RENEW_MS: u64 = 1_500;

/// How long a node counts alone after the lender did not answer.
const ALONE_MS: u64 = 1_000;

/// This node's local token bucket for one client.
#[derive(Clone, Copy, Default)]
struct LocalBucket {
    tokens: u32,
    /// What the lender kept back when it lent last.
    lender_left: u32,
    good_until: Now,
    /// The lender was asked for the next loan already.
    is_renewed: bool,
    full_at: Now,
    refused_until: Now,
    alone_until: Now,
}

impl Record for LocalBucket {
    fn over_at(&self) -> Now {
        self.good_until
            .max(self.refused_until)
            .max(self.alone_until)
    }
}

impl LocalBucket {
    /// What was said when there was nothing, while that holds.
    fn refusal(&self, now: Now) -> Option<Allowance> {
        (now < self.refused_until).then(|| Allowance {
            is_granted: false,
            left: 0,
            wait_ms: self.refused_until.0.saturating_sub(now.0),
            full_ms: self.full_at.0.saturating_sub(now.0),
        })
    }
}

/// What can be said of a request without asking anybody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Known {
    /// This, and that is all.
    Settled(Allowance),
    /// This, and the lender is to be asked for more, though nobody waits for that. Said once a loan.
    Due(Allowance),
    /// The lender did not answer a moment ago: count alone.
    Alone,
    /// Nothing: ask the lender.
    Nothing,
}

/// The local token buckets of all clients, in a fixed amount of memory.
pub(super) struct LocalBuckets {
    purses: Crowd<LocalBucket>,
}

impl LocalBuckets {
    /// Room for that many clients.
    pub(super) fn new(clients_max: usize, seed: u64) -> Self {
        Self {
            purses: Crowd::new(clients_max, seed),
        }
    }

    /// Takes one request out of what was borrowed for a client.
    pub(super) fn spend(&mut self, client: &ClientKey, now: Now) -> Known {
        let purse = self.purses.of(client);
        let full_ms = purse.full_at.0.saturating_sub(now.0);
        if purse.tokens > 0 && now < purse.good_until {
            purse.tokens -= 1;
            let allowance = Allowance {
                is_granted: true,
                left: purse.tokens.saturating_add(purse.lender_left),
                wait_ms: 0,
                full_ms,
            };
            let is_due = !purse.is_renewed && now.add_ms(RENEW_MS) >= purse.good_until;
            purse.is_renewed |= is_due;
            return if is_due {
                Known::Due(allowance)
            } else {
                Known::Settled(allowance)
            };
        }
        if now < purse.alone_until {
            return Known::Alone;
        }
        purse.refusal(now).map_or(Known::Nothing, Known::Settled)
    }

    /// How a client stands that pays afterwards, by what the lender said last.
    pub(super) fn standing(&mut self, client: &ClientKey, now: Now) -> Known {
        let purse = self.purses.of(client);
        if now < purse.alone_until {
            return Known::Alone;
        }
        if now < purse.good_until {
            return Known::Settled(Allowance {
                is_granted: true,
                left: purse.lender_left,
                wait_ms: 0,
                full_ms: purse.full_at.0.saturating_sub(now.0),
            });
        }
        purse.refusal(now).map_or(Known::Nothing, Known::Settled)
    }

    /// Notes what the lender said of such a client.
    pub(super) fn stands(&mut self, client: &ClientKey, said: &Draw, now: Now) {
        let purse = self.purses.of(client);
        purse.lender_left = said.left;
        purse.full_at = now.add_ms(said.full_ms);
        (purse.good_until, purse.refused_until) = if said.left > 0 {
            (now.add_ms(STANDING_MS), Now(0))
        } else {
            (Now(0), now.add_ms(said.wait_ms.max(1)))
        };
    }

    /// Puts a loan into a client's purse, in the place of what is left of a loan that it renews; one of nothing says when to ask
    /// again.
    pub(super) fn put(&mut self, client: &ClientKey, loan: &Draw, now: Now) {
        let purse = self.purses.of(client);
        if now >= purse.good_until || purse.is_renewed && loan.taken > 0 {
            purse.tokens = 0;
        }
        purse.tokens = purse.tokens.saturating_add(loan.taken);
        purse.lender_left = loan.left;
        purse.full_at = now.add_ms(loan.full_ms);
        if loan.taken == 0 {
            purse.refused_until = now.add_ms(loan.wait_ms.max(1));
        } else {
            purse.good_until = now.add_ms(LOAN_MS);
            purse.is_renewed = false;
        }
    }

    /// The lender did not answer. What is left of a loan is spent first.
    pub(super) fn leave_alone(&mut self, client: &ClientKey, now: Now) {
        let purse = self.purses.of(client);
        let from = if purse.tokens > 0 {
            now.max(purse.good_until)
        } else {
            now
        };
        purse.alone_until = from.add_ms(ALONE_MS);
    }
}
