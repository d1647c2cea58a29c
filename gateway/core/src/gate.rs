//! Authentication, authorization, rates and quotas for protocols other than HTTP, with the rules and counters of the main
//! HTTP listener.

use std::net::IpAddr;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use tokio::sync::OwnedSemaphorePermit;
use ultrakv_actors::clock::Clock;

use crate::audit::Record;
use crate::auth::{Access, Caller, ListenerKind, Verb};
use crate::limits::Limits;
use crate::limits::quota::ByteMeter;
use crate::limits::rate::{Claim, RateGate};
use crate::problem::Problem;

/// The credential that a client presents once per connection.
#[derive(Clone)]
pub struct Credential {
    /// The credential's token.
    pub token: Option<String>,
    /// The requested service, if the token allows several.
    pub service: Option<String>,
    /// The client's address.
    pub address: IpAddr,
}

/// Admission for requests that do not arrive by HTTP: authentication, rate limits, quotas and the concurrency limit.
#[derive(Clone, Debug)]
pub struct Gate {
    /// The access check.
    pub access: Access,
    /// The limiter that enforces request rates and quotas.
    pub rates: RateGate,
    /// The limit on requests in progress.
    pub limits: Limits,
    /// The clock for audit records.
    pub clock: Clock,
}

/// A caller with the rate buckets that its requests count against.
pub struct Account {
    caller: Caller,
    claim: Option<Claim>,
}

impl Account {
    /// The account's caller.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }
}

/// An admitted request. It counts as in progress until the guard is dropped, and its bytes are charged then.
pub struct Admitted {
    meter: Option<ByteMeter>,
    _permit: OwnedSemaphorePermit,
}

impl Gate {
    /// Waits briefly for the issuer's keys, if the credential is a JWT whose key this node has not fetched yet.
    pub async fn await_key(&self, credential: &Credential) {
        self.access.await_key(credential.token.as_deref()).await;
    }

    /// Authenticates a credential and checks that it currently allows the verb. Refusals are audited under `operation`.
    pub fn authorize(
        &self,
        credential: &Credential,
        verb: Verb,
        operation: &str,
    ) -> Result<Caller, Problem> {
        let token = credential.token.as_deref();
        let service = credential.service.as_deref();
        let policy = self.access.network_policies(ListenerKind::Http);
        let caller = policy
            .client(credential.address, &HeaderMap::new())
            .and_then(|address| {
                self.access
                    .authenticate(ListenerKind::Http, token, service, verb, address.0)
            });
        if let Err(problem) = &caller
            && [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&problem.status())
        {
            self.access.audit().write(&Record {
                at_unix_ms: self.clock.unix().0,
                outcome: "refused",
                code: Some(problem.code()),
                who: None,
                service: None,
                from: Some(credential.address.to_string()),
                door: ListenerKind::Http.name(),
                method: "BINARY",
                route: operation,
                status: problem.status().as_u16(),
                request_id: "",
                trace_id: None,
                result: None,
            });
        }
        caller
    }

    /// The account of a caller, which a connection can keep while its caller stays the same.
    #[must_use]
    pub fn account(&self, caller: Caller) -> Account {
        let claim = self.rates.block_claim(&caller);
        Account { caller, claim }
    }

    /// Counts one request for blocks.
    ///
    /// # Errors
    /// 429 beyond a rate, a quota, or the limit on requests in progress.
    pub async fn charge(&self, account: &Account) -> Result<Admitted, Problem> {
        let permit = self.limits.enter()?;
        self.count(account).await.map_err(|(problem, _)| problem)?;
        self.admit_with(permit, account).await
    }

    /// The part of [`charge`](Self::charge) that counts the request against its rates.
    ///
    /// # Errors
    /// 429, and the time until one more request is within the rate.
    pub async fn count(&self, account: &Account) -> Result<(), (Problem, Duration)> {
        match &account.claim {
            Some(claim) => self.rates.count_blocks(claim).await,
            None => Ok(()),
        }
    }

    /// The second half of [`charge`](Self::charge): admits a request that was already counted against its rates.
    ///
    /// # Errors
    /// 429 beyond a quota, or the limit on requests in progress.
    pub async fn admit(&self, account: &Account) -> Result<Admitted, Problem> {
        self.admit_with(self.limits.enter()?, account).await
    }

    async fn admit_with(
        &self,
        permit: OwnedSemaphorePermit,
        account: &Account,
    ) -> Result<Admitted, Problem> {
        Ok(Admitted {
            _permit: permit,
            meter: match account.claim {
                Some(_) => self.rates.byte_meter(&account.caller).await?,
                None => None,
            },
        })
    }

    /// Charges extra requests that ran in a batch under one admission. Any excess over a rate delays the next admission.
    pub async fn charge_further(&self, account: &Account, requests: u32) {
        if let Some(claim) = &account.claim {
            self.rates.charge_blocks(claim, requests).await;
        }
    }
}

impl Admitted {
    /// Adds bytes that were sent or received for the request.
    pub fn add_bytes(&self, bytes: u64) {
        if let Some(meter) = &self.meter {
            meter.add(bytes);
        }
    }
}
