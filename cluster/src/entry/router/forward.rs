//! Sends a client's commands to the owners of their keys. What they mean is not the cluster's concern.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::Deadline;
use ultrakv_cache::entry_slot;
use ultrakv_cluster_transport::peer::{PeerMessage, Refused};
use ultrakv_wire::Incarnation;

use super::wire::{self, Group, GroupHead};
use super::{Attempt, EntryAck, EntryError, EntryRouter, STARTING, refused, unencodable};

/// How long a node works on forwarded commands. The transport gives up soon afterwards.
const WORK_MAX: Duration = Duration::from_secs(25);

/// Runs the commands that another node has forwarded, and returns their response. `None` declines them, and guarantees that they had
/// no effect. It runs on the transport's threads, so it must not block.
pub type ForwardHandler =
    dyn Fn(Bytes, Deadline) -> Option<BoxFuture<'static, Bytes>> + Send + Sync;

/// The owner of some of a command's keys.
#[derive(Clone, Copy, Debug)]
pub struct NextOwner {
    slot: u16,
    owner: Incarnation,
}

impl EntryRouter {
    /// Sets the handler of forwarded commands. Only the first call has an effect.
    pub fn serve_forwarded(&self, handler: Box<ForwardHandler>) {
        self.inner.forward_handler.get_or_init(|| handler);
    }

    /// Whether this node owns a name's slot.
    #[must_use]
    pub fn owns(&self, name: &[u8]) -> bool {
        let states = &self.inner.shared.slot_states;
        states.owned_epoch(entry_slot(name)).is_some()
    }

    /// Returns the other owners of these names that are next in the order of node ids: the lowest below this node, and the lowest
    /// above it.
    pub fn next_owners<'a>(&self, names: impl Iterator<Item = &'a [u8]>) -> [Option<NextOwner>; 2] {
        let states = &self.inner.shared.slot_states;
        let me = self.inner.me;
        let mut below = None::<NextOwner>;
        let mut above = None;
        for slot in names
            .map(entry_slot)
            .filter(|it| states.owned_epoch(*it).is_none())
        {
            let owner = states.get(slot).and_then(|state| state.ownership.owner());
            if let Some(owner) = owner.filter(|it| it.node != me) {
                let next = if owner.node < me {
                    &mut below
                } else {
                    &mut above
                };
                if next.is_none_or(|it| owner.node < it.owner.node) {
                    *next = Some(NextOwner { slot, owner });
                }
            }
        }
        [below, above]
    }

    /// Sends commands to an owner's [`ForwardHandler`], once. Returns its response, or `None` if they had no effect.
    ///
    /// # Errors
    /// [`EntryError::OutcomeUnknown`], unless `is_read`.
    pub async fn forward(
        &self,
        NextOwner { slot, owner }: NextOwner,
        commands: Bytes,
        is_read: bool,
        deadline: Deadline,
    ) -> Result<Option<Bytes>, EntryError> {
        let encode =
            |wait_ms| wire::encode_group(Group::Commands, wait_ms, EntryAck::All, commands);
        match self
            .inner
            .call(slot, owner, is_read, encode, deadline)
            .await
        {
            Ok(response) => Ok(Some(response.payload)),
            Err(Attempt::InDoubt(error)) if !is_read => Err(EntryError::OutcomeUnknown(error)),
            Err(_) => Ok(None),
        }
    }

    pub(super) async fn serve_group(
        &self,
        head: GroupHead,
        payload: Bytes,
    ) -> Result<PeerMessage, Refused> {
        let wait = Duration::from_millis(head.wait_ms).min(WORK_MAX);
        let deadline = self.inner.clock.deadline(wait);
        let response = match head.group {
            Group::Requests => self.serve_batch(&payload, head.ack(), deadline).await?,
            Group::Commands => {
                let handler = self.inner.forward_handler.get();
                let declined = || {
                    refused(
                        STARTING,
                        "this node runs no commands now".to_owned(),
                        "run them yourself",
                    )
                };
                let response = handler.and_then(|handler| handler(payload, deadline));
                response.ok_or_else(declined)?.await
            }
        };
        PeerMessage::response(&head, response).map_err(unencodable)
    }
}
