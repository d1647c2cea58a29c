//! Calls to a slot's owner on another node, and what each failure says about whether the request was applied.

use std::time::Duration;

use ultrakv_actors::{Deadline, RequestError};
use ultrakv_base::to_millis;
use ultrakv_cluster_protocol::replica::{Ownership, Request};
use ultrakv_cluster_transport::peer::{PeerError, PeerMessage};
use ultrakv_wire::Incarnation;
use ultrakv_wire::frame::WireError;

use super::{Attempt, BUSY, Cause, EntryError, Inner, NOT_SERVED, Terms, wire};
use crate::entry::ttl::Elapsed;

/// How long a write's response is still awaited after its owner has lost the slot. An owner that hands a slot over responds first.
const LATE_MS_MAX: u64 = 50;
/// The same while the owner's node is not down, without the slack. On a busy machine the response may arrive well after the slot update.
const LATE_ALIVE_MS_MAX: u64 = 1_000;

impl Inner {
    pub(super) async fn attempt_remote(
        &self,
        slot: u16,
        owner: Incarnation,
        mut request: Request,
        terms: Terms,
    ) -> Attempt {
        let elapsed = Elapsed::between(terms.ttls_from, self.clock.now());
        elapsed.deduct_from(&mut request);
        let encode = |wait_ms| wire::encode_request(slot, wait_ms, &request, terms.ack);
        let response = match self
            .call(slot, owner, request.op.is_read(), encode, terms.deadline)
            .await
        {
            Ok(message) => wire::decode_response(slot, &message),
            Err(attempt) => return attempt,
        };
        response.map_or_else(
            |error| undecodable(owner, &error),
            |it| Attempt::Responded(elapsed.add_to(it)),
        )
    }

    /// Sends the message that `encode` makes from a timeout in milliseconds, and waits while the owner has the slot.
    pub(super) async fn call(
        &self,
        slot: u16,
        owner: Incarnation,
        is_read: bool,
        encode: impl FnOnce(u64) -> Result<PeerMessage, WireError>,
        deadline: Deadline,
    ) -> Result<PeerMessage, Attempt> {
        let left = self.clock.remaining(deadline);
        if left.is_zero() {
            return Err(Attempt::Failed(RequestError::Deadline.into()));
        }
        let message = encode(to_millis(left));
        let message = message.or(Err(Attempt::Failed(EntryError::Unavailable)))?;
        let call = self
            .shared
            .links
            .callers
            .call(owner.node, message, deadline);
        let called = if is_read {
            // A read need not wait for a node that is no longer the owner.
            tokio::select! {
                biased;
                called = call => called,
                () = self.replaced(slot, |state| state.owner() == Some(owner)) => {
                    return Err(Attempt::Retry(Cause::Moved));
                }
            }
        } else {
            // Nor need a write wait for an owner that was declared down, but its outcome is then unknown.
            tokio::select! {
                biased;
                called = call => called,
                () = self.lost(slot, owner) => return Err(Attempt::InDoubt(RequestError::Stopped)),
            }
        };
        called.map_err(|error| match error {
            PeerError::Refused { refused, .. } if refused.code == BUSY => {
                Attempt::Retry(Cause::Busy)
            }
            PeerError::Refused { refused, .. } if NOT_SERVED.contains(&&*refused.code) => {
                Attempt::Retry(Cause::Unreachable)
            }
            PeerError::Busy { .. } => Attempt::Retry(Cause::Busy),
            PeerError::Unreachable { .. } => Attempt::Retry(Cause::Unreachable),
            PeerError::Deadline { .. } => Attempt::InDoubt(RequestError::Deadline),
            // For any other refusal too, it is unknown what the transport did before.
            PeerError::Lost { .. } | PeerError::Protocol { .. } | PeerError::Refused { .. } => {
                Attempt::InDoubt(RequestError::Stopped)
            }
        })
    }

    /// Waits until `condition` no longer holds for a slot's ownership.
    async fn replaced(&self, slot: u16, condition: impl Fn(&Ownership) -> bool) {
        let mut changes = self.shared.slot_states.changes();
        loop {
            let state = self.shared.slot_states.get(slot);
            if state.is_some_and(|state| !condition(&state.ownership)) {
                return;
            }
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until an owner has left the slot's in-sync set, and its response is overdue.
    async fn lost(&self, slot: u16, owner: Incarnation) {
        self.replaced(slot, |state| state.in_sync.contains(&owner))
            .await;
        let began = self.clock.now();
        let tenure = &self.shared.links.tenure;
        while self.clock.now().since_ms(began) < LATE_ALIVE_MS_MAX + tenure.slack_ms() {
            tokio::time::sleep(Duration::from_millis(LATE_MS_MAX)).await;
            if !self
                .shared
                .slot_states
                .live_members()
                .alive
                .contains(&owner.node)
            {
                return;
            }
        }
    }
}

pub(super) fn undecodable(owner: Incarnation, error: &WireError) -> Attempt {
    tracing::warn!(code = "peer_message_invalid", node = %owner.node, %error, "failed to decode the slot owner's response");
    Attempt::InDoubt(RequestError::Stopped)
}
