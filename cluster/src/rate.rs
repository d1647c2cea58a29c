//! A cluster-wide rate limiter, with one token bucket per client.
//!
//! ```text
//!   API ── local bucket (tokens left: proceed) ── owner of the client's slot: meter ── loan, or "retry after …"
//!                                              └── owner unreachable: a share of the rate, counted locally
//! ```
//!
//! The owner of the slot that a client's key maps to keeps the client's meter, and lends tokens to the nodes that the client
//! uses. Loans shrink as the bucket empties, so that few tokens sit idle in local buckets. Meters are not replicated: when a node
//! dies, its clients' usage starts again from zero.
//!
//! Costs that are known only afterwards, such as model tokens and bytes, are charged after use and can leave a debt. Nothing is
//! lent for them: a node relies on the owner's last response for a second, and reports usage to it at once.

pub mod crowd;
mod local_bucket;
mod meter;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{Entropy, EntropyError};
use ultrakv_cache::entry_slot;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_transport::peer::{Callers, Parcel, Refused};
use ultrakv_config::Rate;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, WireError};

use self::local_bucket::{Known, LocalBuckets};
use self::meter::{Draw, Meter};
use crate::handle::ClusterHandle;

/// Clients that a node remembers at once: 1.5 MiB of buckets and 4 MiB of purses, whoever comes.
const CLIENTS_MAX: usize = 1 << 16;

/// How long the lender may take. Longer than any working node needs, and short beside what requests themselves take; in tests, longer
/// than any machine that others use too.
const ASK_WITHIN: Duration = Duration::from_millis(if cfg!(test) { 30_000 } else { 500 });

/// Questions to lenders at once. Requests of one client wait for each other's loans, and now and then for another client's.
const TURNS: usize = 256;

/// Counter: loans asked for. Labels: `outcome`.
const LOANS: &str = "ultrakv_rate_loans_total";

/// A client as it is counted: a digest of whatever tells it from others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientKey(pub [u8; 16]);

/// Whether a client may go on, and how it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// Whether this request is within the rate.
    pub is_granted: bool,
    /// Requests that may follow at once.
    pub left: u32,
    /// Milliseconds until one more is within the rate; 0 when one is.
    pub wait_ms: u64,
    /// Milliseconds until the whole rate is there again.
    pub full_ms: u64,
}

impl From<Draw> for Allowance {
    fn from(draw: Draw) -> Self {
        Self {
            is_granted: draw.taken > 0,
            left: draw.left,
            wait_ms: draw.wait_ms,
            full_ms: draw.full_ms,
        }
    }
}

/// A request to borrow rate tokens from the owner of the client's slot.
#[derive(Serialize, Deserialize)]
struct LoanRequest {
    client: ClientKey,
    requests: u32,
    window_ms: u64,
    /// Nodes among which the client may spread its requests.
    borrowers: u32,
    /// What was used already; nothing is to be lent then. Older nodes do not know the word.
    #[serde(default)]
    used: Option<u32>,
}

/// The rates of a node: lender for the slots that it owns, borrower for the others. Clones are the same.
#[derive(Clone)]
pub(crate) struct Rates {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Consensus,
    callers: Callers,
    clock: Clock,
    meter: Mutex<Meter>,
    purses: Mutex<LocalBuckets>,
    turns: Vec<tokio::sync::Mutex<()>>,
}

impl fmt::Debug for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rates")
    }
}

impl Rates {
    /// Rates in which nobody has asked for anything.
    pub(crate) fn new(
        consensus: Consensus,
        callers: Callers,
        entropy: &Entropy,
    ) -> Result<Self, EntropyError> {
        metrics::describe_counter!(LOANS, "Requests to borrow rate-limit tokens, by outcome");
        let seed = u64::from_le_bytes(entropy.draw()?);
        let inner = Inner {
            clock: consensus.clock().clone(),
            consensus,
            callers,
            meter: Mutex::new(Meter::new(CLIENTS_MAX, seed)),
            purses: Mutex::new(LocalBuckets::new(CLIENTS_MAX, seed)),
            turns: (0..TURNS).map(|_| tokio::sync::Mutex::default()).collect(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// One more request of a client.
    async fn count(&self, client: &ClientKey, rate: Rate) -> Allowance {
        let inner = &self.inner;
        let (lender, nodes) = inner.lender(client);
        if lender == Some(inner.consensus.node()) || nodes <= 1 {
            return inner.count_here(client, rate);
        }
        if let Some(known) = inner.known(client, rate, (lender, nodes)) {
            return known;
        }
        let turn = inner.turns.get(usize::from(entry_slot(&client.0)) % TURNS);
        let _turn = match turn {
            Some(turn) => Some(turn.lock().await),
            None => None,
        };
        // Whoever went before may have borrowed enough for us, too.
        if let Some(known) = inner.known(client, rate, (lender, nodes)) {
            return known;
        }
        inner.fill_purse(client, rate, (lender, nodes)).await;
        let known = inner.known(client, rate, (lender, nodes));
        known.unwrap_or_else(|| inner.count_share(client, rate, nodes))
    }

    /// Answers a node that wants to borrow.
    pub(crate) fn serve(&self, parcel: &Parcel) -> Result<Parcel, Refused> {
        let malformed = |error: WireError| Refused {
            code: "rate_malformed".to_owned(),
            message: error.to_string(),
            hint: "compare the versions of both nodes".to_owned(),
        };
        let ask: LoanRequest = parcel.header().map_err(malformed)?;
        let rate = Rate {
            requests: ask.requests,
            window: Duration::from_millis(ask.window_ms),
        };
        let now = self.inner.clock.now();
        let mut meter = self.inner.meter.lock();
        let draw = match ask.used {
            Some(used) => meter.charge(&ask.client, rate, now, used),
            None => meter.draw(&ask.client, rate, now, |left| portion(left, ask.borrowers)),
        };
        drop(meter);
        Parcel::new(Kind::Answer, &draw, Bytes::new()).map_err(malformed)
    }

    /// Takes out what a client has used, and says how it stands.
    async fn charge(&self, client: &ClientKey, rate: Rate, used: u32) -> Allowance {
        let inner = &self.inner;
        let (lender, nodes) = inner.lender(client);
        if lender == Some(inner.consensus.node()) || nodes <= 1 {
            return inner.charge_here(client, rate, used);
        }
        let known = inner.purses.lock().standing(client, inner.clock.now());
        match known {
            Known::Settled(allowance) if used == 0 => return allowance,
            Known::Alone => return inner.charge_here(client, share(rate, nodes), used),
            Known::Settled(_) | Known::Due(_) | Known::Nothing => {}
        }
        let told = match lender {
            Some(lender) => {
                let ask = LoanRequest::new(client, rate, nodes, Some(used));
                inner.ask(lender, &ask).await.ok()
            }
            None => None,
        };
        let now = inner.clock.now();
        match told {
            Some(draw) => {
                inner.purses.lock().stands(client, &draw, now);
                draw.standing()
            }
            None => {
                inner.purses.lock().leave_alone(client, now);
                inner.charge_here(client, share(rate, nodes), used)
            }
        }
    }
}

impl LoanRequest {
    fn new(client: &ClientKey, rate: Rate, borrowers: u32, used: Option<u32>) -> Self {
        Self {
            client: *client,
            requests: rate.requests,
            window_ms: u64::try_from(rate.window.as_millis()).unwrap_or(u64::MAX),
            borrowers,
            used,
        }
    }
}

/// What every node may give without asking.
fn share(rate: Rate, nodes: u32) -> Rate {
    Rate {
        requests: (rate.requests / nodes.max(1)).max(1),
        window: rate.window,
    }
}

/// What is lent of what is left: less and less, and at least one.
fn portion(left: u32, borrowers: u32) -> u32 {
    (left / borrowers.max(1).saturating_mul(2)).max(1)
}

impl Inner {
    /// Who keeps a client's meter, and how many nodes a client can ask.
    fn lender(&self, client: &ClientKey) -> (Option<NodeId>, u32) {
        let view = self.consensus.view();
        let record = view.slots().get(entry_slot(&client.0));
        let owner = record.and_then(|record| record.ownership.owner());
        let nodes = view.members().present().count();
        (
            owner.map(|owner| owner.node),
            u32::try_from(nodes).unwrap_or(u32::MAX),
        )
    }

    fn count_here(&self, client: &ClientKey, rate: Rate) -> Allowance {
        let now = self.clock.now();
        self.meter.lock().draw(client, rate, now, |_| 1).into()
    }

    fn charge_here(&self, client: &ClientKey, rate: Rate, used: u32) -> Allowance {
        let now = self.clock.now();
        let draw = self.meter.lock().charge(client, rate, now, used);
        draw.standing()
    }

    fn count_share(&self, client: &ClientKey, rate: Rate, nodes: u32) -> Allowance {
        self.count_here(client, share(rate, nodes))
    }

    /// What can be said without waiting for anybody.
    fn known(
        self: &Arc<Self>,
        client: &ClientKey,
        rate: Rate,
        (lender, nodes): (Option<NodeId>, u32),
    ) -> Option<Allowance> {
        let known = self.purses.lock().spend(client, self.clock.now());
        match known {
            Known::Settled(allowance) => Some(allowance),
            Known::Due(allowance) => {
                let (inner, client) = (Arc::clone(self), *client);
                // One a loan, and each is over when the lender's time is.
                tokio::spawn(async move {
                    inner.fill_purse(&client, rate, (lender, nodes)).await;
                });
                Some(allowance)
            }
            Known::Alone => Some(self.count_share(client, rate, nodes)),
            Known::Nothing => None,
        }
    }

    /// Asks the lender, and notes what it said, or that it said nothing.
    async fn fill_purse(
        &self,
        client: &ClientKey,
        rate: Rate,
        (lender, nodes): (Option<NodeId>, u32),
    ) {
        let loan = match lender {
            Some(lender) => self.borrow(lender, client, rate, nodes).await,
            None => None,
        };
        let now = self.clock.now();
        match loan {
            Some(loan) => self.purses.lock().put(client, &loan, now),
            None => self.purses.lock().leave_alone(client, now),
        }
    }

    async fn borrow(
        &self,
        lender: NodeId,
        client: &ClientKey,
        rate: Rate,
        nodes: u32,
    ) -> Option<Draw> {
        let ask = LoanRequest::new(client, rate, nodes, None);
        let loan = self.ask(lender, &ask).await;
        let outcome = match &loan {
            Ok(Draw { taken: 0, .. }) => "refused",
            Ok(_) => "lent",
            Err(error) => {
                tracing::debug!(%lender, %error, "failed to borrow rate-limit tokens; counting the client's requests locally");
                "unanswered"
            }
        };
        metrics::counter!(LOANS, "outcome" => outcome).increment(1);
        loan.ok()
    }

    async fn ask(&self, lender: NodeId, ask: &LoanRequest) -> Result<Draw, String> {
        let parcel = Parcel::new(Kind::Rate, ask, Bytes::new());
        let parcel = parcel.map_err(|error| error.to_string())?;
        let deadline = self.clock.deadline(ASK_WITHIN);
        let answer = self.callers.call(lender, parcel, deadline).await;
        let answer = answer.map_err(|error| error.to_string())?;
        answer.header().map_err(|error| error.to_string())
    }
}

impl ClusterHandle {
    /// Counts one more request of a client against a rate that holds for the whole cluster.
    pub async fn count_request(&self, client: &ClientKey, rate: Rate) -> Allowance {
        self.inner.rates.count(client, rate).await
    }

    /// Takes out of a client's bucket, which holds for the whole cluster, what it has used already, whether it is there or not, and says
    /// how the client stands: granted as long as anything is left. With nothing used this is only a question.
    pub async fn count_used(&self, client: &ClientKey, rate: Rate, used: u32) -> Allowance {
        self.inner.rates.charge(client, rate, used).await
    }
}
