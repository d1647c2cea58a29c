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
use ultrakv_base::to_millis;
use ultrakv_cache::entry_slot;
use ultrakv_cluster_raft::Consensus;
use ultrakv_cluster_transport::peer::{Callers, PeerMessage, Refused};
use ultrakv_config::Rate;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, WireError};

use self::local_bucket::{LocalBuckets, LocalDecision};
use self::meter::{Draw, Meter};

/// The limit on clients that a node tracks: 1.5 MiB of meters and 4 MiB of local buckets, however many connect.
const CLIENTS_MAX: usize = 1 << 16;

/// The timeout of a request to the lender, the node that keeps a client's rate bucket. It is longer than a healthy node needs, and short
/// compared to client requests. Tests use a value that suits a shared machine.
const LOAN_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 30_000 } else { 500 });

/// The number of locks that serialize requests to borrow rate tokens from other nodes. One client's requests wait for each other's loans,
/// and occasionally for another client's.
const LOAN_LOCKS: usize = 256;

/// Counter: requests to borrow rate-limit tokens from another node. Labels: `outcome`.
const LOANS: &str = "ultrakv_rate_loans_total";

/// A client's identity for rate limiting: a digest of whatever distinguishes it from others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientKey(pub [u8; 16]);

/// The result of a rate check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance {
    /// Whether this request is within the rate.
    pub is_granted: bool,
    /// The number of further requests that the client may send at once.
    pub left: u32,
    /// Milliseconds until another request is within the rate; 0 if one is now.
    pub wait_ms: u64,
    /// Milliseconds until the client's bucket is full again.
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
    /// The number of nodes over which the client may spread its requests.
    borrowers: u32,
    /// The client's past usage to charge afterwards, in which case nothing is lent.
    #[serde(default)]
    used: Option<u32>,
}

/// A node's rate limiter: the lender for the slots that it owns, and a borrower for the others. Clones share the same state.
#[derive(Clone)]
pub struct Rates {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Consensus,
    callers: Callers,
    clock: Clock,
    meter: Mutex<Meter>,
    local_buckets: Mutex<LocalBuckets>,
    loan_locks: Vec<tokio::sync::Mutex<()>>,
}

impl fmt::Debug for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rates")
    }
}

impl Rates {
    /// Creates a rate limiter with no recorded usage.
    pub(crate) fn new(
        consensus: Consensus,
        callers: Callers,
        entropy: &Entropy,
    ) -> Result<Self, EntropyError> {
        let seed = u64::from_le_bytes(entropy.draw()?);
        let inner = Inner {
            clock: consensus.clock().clone(),
            consensus,
            callers,
            meter: Mutex::new(Meter::new(CLIENTS_MAX, seed)),
            local_buckets: Mutex::new(LocalBuckets::new(CLIENTS_MAX, seed)),
            loan_locks: (0..LOAN_LOCKS)
                .map(|_| tokio::sync::Mutex::default())
                .collect(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Counts one request of a client against a cluster-wide rate.
    pub async fn count(&self, client: &ClientKey, rate: Rate) -> Allowance {
        let inner = &self.inner;
        let (lender, nodes) = inner.lender(client);
        if lender == Some(inner.consensus.node()) || nodes <= 1 {
            return inner.count_here(client, rate);
        }
        if let Some(known) = inner.known(client, rate, lender, nodes) {
            return known;
        }
        let lock = inner
            .loan_locks
            .get(usize::from(entry_slot(&client.0)) % LOAN_LOCKS);
        let _guard = match lock {
            Some(lock) => Some(lock.lock().await),
            None => None,
        };
        // The previous holder of the lock may have borrowed enough for this request too.
        if let Some(known) = inner.known(client, rate, lender, nodes) {
            return known;
        }
        inner.refill_bucket(client, rate, lender, nodes).await;
        let known = inner.known(client, rate, lender, nodes);
        known.unwrap_or_else(|| inner.count_share(client, rate, nodes))
    }

    /// Serves another node's loan request.
    pub(crate) fn serve(&self, message: &PeerMessage) -> Result<PeerMessage, Refused> {
        let malformed = |error: WireError| Refused {
            code: "rate_malformed".to_owned(),
            message: error.to_string(),
            hint: "compare the versions of both nodes".to_owned(),
        };
        let request: LoanRequest = message.header().map_err(malformed)?;
        let rate = Rate {
            requests: request.requests,
            window: Duration::from_millis(request.window_ms),
        };
        let now = self.inner.clock.now();
        let mut meter = self.inner.meter.lock();
        let draw = match request.used {
            Some(used) => meter.charge(&request.client, rate, now, used),
            None => meter.draw(&request.client, rate, now, |left| {
                portion(left, request.borrowers)
            }),
        };
        drop(meter);
        PeerMessage::response(&draw, Bytes::new()).map_err(malformed)
    }

    /// Charges a client's past usage to its cluster-wide bucket, even if that leaves a debt. The allowance is granted as long as
    /// any tokens are left. With `used` of 0, this only queries the allowance.
    pub async fn charge(&self, client: &ClientKey, rate: Rate, used: u32) -> Allowance {
        let inner = &self.inner;
        let (lender, nodes) = inner.lender(client);
        if lender == Some(inner.consensus.node()) || nodes <= 1 {
            return inner.charge_here(client, rate, used);
        }
        let known = inner
            .local_buckets
            .lock()
            .allowance(client, inner.clock.now());
        match known {
            LocalDecision::Settled(allowance) if used == 0 => return allowance,
            LocalDecision::CountLocally => {
                return inner.charge_here(client, share(rate, nodes), used);
            }
            LocalDecision::Settled(_) | LocalDecision::RenewalDue(_) | LocalDecision::Unknown => {}
        }
        let response = match lender {
            Some(lender) => {
                let request = LoanRequest::new(client, rate, nodes, Some(used));
                inner.request(lender, &request).await.ok()
            }
            None => None,
        };
        let now = inner.clock.now();
        match response {
            Some(draw) => {
                inner
                    .local_buckets
                    .lock()
                    .record_balance(client, &draw, now);
                draw.allowance()
            }
            None => {
                inner
                    .local_buckets
                    .lock()
                    .mark_lender_unreachable(client, now);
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
            window_ms: to_millis(rate.window),
            borrowers,
            used,
        }
    }
}

/// Returns the part of a rate that each node may grant without the lender.
fn share(rate: Rate, nodes: u32) -> Rate {
    Rate {
        requests: (rate.requests / nodes.max(1)).max(1),
        window: rate.window,
    }
}

/// Returns the size of a loan of rate tokens, which shrinks with the tokens left and is at least one.
fn portion(left: u32, borrowers: u32) -> u32 {
    (left / borrowers.max(1).saturating_mul(2)).max(1)
}

impl Inner {
    /// Returns the node that keeps a client's rate bucket, and the number of nodes that a client can use.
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
        draw.allowance()
    }

    fn count_share(&self, client: &ClientKey, rate: Rate, nodes: u32) -> Allowance {
        self.count_here(client, share(rate, nodes))
    }

    /// Decides a request from local state; `None` if the lender must be contacted first.
    fn known(
        self: &Arc<Self>,
        client: &ClientKey,
        rate: Rate,
        lender: Option<NodeId>,
        nodes: u32,
    ) -> Option<Allowance> {
        let known = self.local_buckets.lock().spend(client, self.clock.now());
        match known {
            LocalDecision::Settled(allowance) => Some(allowance),
            LocalDecision::RenewalDue(allowance) => {
                let inner = Arc::clone(self);
                let client = *client;
                // At most one task per loan, bounded by the lender's timeout.
                tokio::spawn(async move {
                    inner.refill_bucket(&client, rate, lender, nodes).await;
                });
                Some(allowance)
            }
            LocalDecision::CountLocally => Some(self.count_share(client, rate, nodes)),
            LocalDecision::Unknown => None,
        }
    }

    /// Requests a loan, and records the response or its absence in the local bucket.
    async fn refill_bucket(
        &self,
        client: &ClientKey,
        rate: Rate,
        lender: Option<NodeId>,
        nodes: u32,
    ) {
        let loan = match lender {
            Some(lender) => self.borrow(lender, client, rate, nodes).await,
            None => None,
        };
        let now = self.clock.now();
        match loan {
            Some(loan) => self.local_buckets.lock().put(client, &loan, now),
            None => self
                .local_buckets
                .lock()
                .mark_lender_unreachable(client, now),
        }
    }

    async fn borrow(
        &self,
        lender: NodeId,
        client: &ClientKey,
        rate: Rate,
        nodes: u32,
    ) -> Option<Draw> {
        let request = LoanRequest::new(client, rate, nodes, None);
        let loan = self.request(lender, &request).await;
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

    async fn request(&self, lender: NodeId, request: &LoanRequest) -> Result<Draw, String> {
        let message = PeerMessage::new(Kind::Rate, request, Bytes::new());
        let message = message.map_err(|error| error.to_string())?;
        let deadline = self.clock.deadline(LOAN_TIMEOUT);
        let response = self.callers.call(lender, message, deadline).await;
        let response = response.map_err(|error| error.to_string())?;
        response.header().map_err(|error| error.to_string())
    }
}
