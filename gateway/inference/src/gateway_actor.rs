//! The gateway's branch of the supervision tree, and the actor that schedules generations.
//!
//! ```text
//! GatewaySupervisor
//! ├─ GatewayActor                    the queue for generation slots
//! └─ ServiceSupervisor
//!    └─ ServiceActor × service       the service's statistics
//! ```
//!
//! The gateway actor owns the queue, but nothing that a running request needs. If it is killed under load, running generations
//! finish, queued requests fail with `stopped`, and the restarted actor serves new ones. It does no heavy work, so it always
//! responds promptly.

use std::collections::BTreeMap;
use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use ultrakv_actors::ChildSpec;

use crate::admission::{Admission, Queue, Ticket, Waiter};
use crate::service_actor::{ServiceActor, Services};

/// Returns the gateway's branch of the supervision tree, for the node's supervisor to start and restart.
#[must_use]
pub fn branch(admission: &Admission, services: &Services, service_names: &[String]) -> ChildSpec {
    let admission = admission.clone();
    let gateway = ChildSpec::actor("gateway", "GatewayActor", move |_incarnation| {
        (GatewayActor, admission.clone())
    });
    let actors: Vec<ChildSpec> = service_names
        .iter()
        .map(|name| {
            let services = services.clone();
            let service = name.clone();
            ChildSpec::actor(name, "ServiceActor", move |_incarnation| {
                (ServiceActor, (services.clone(), service.clone()))
            })
        })
        .collect();
    let services = ChildSpec::supervisor("services", "ServiceSupervisor", actors);
    ChildSpec::supervisor("gateway", "GatewaySupervisor", [gateway, services])
}

/// A message to the gateway actor.
#[derive(Debug)]
pub(crate) enum GatewayMessage {
    /// A request for a generation slot.
    Admit(Admission, Ticket, Waiter),
    /// A generation slot became free, or a queued request left.
    Recheck(Admission),
    /// Makes the gateway actor panic while it handles the message.
    #[cfg(test)]
    Panic,
}

impl ractor::Message for GatewayMessage {}

/// The actor that owns the queue for generation slots.
#[derive(Debug)]
pub(crate) struct GatewayActor;

/// The state of the gateway actor.
#[derive(Debug)]
pub(crate) struct QueueState {
    admission: Admission,
    /// The node's queue, and those of the models that have waiters.
    queues: BTreeMap<Option<Arc<str>>, Queue<Waiter>>,
}

impl Actor for GatewayActor {
    type Msg = GatewayMessage;
    type State = QueueState;
    type Arguments = Admission;

    async fn pre_start(
        &self,
        myself: ActorRef<GatewayMessage>,
        admission: Admission,
    ) -> Result<QueueState, ActorProcessingErr> {
        // Messages that arrive before the actor runs wait in the mailbox.
        admission.register_actor(myself);
        Ok(QueueState {
            admission,
            queues: BTreeMap::new(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<GatewayMessage>,
        message: GatewayMessage,
        state: &mut QueueState,
    ) -> Result<(), ActorProcessingErr> {
        let (admission, arrival) = match message {
            GatewayMessage::Admit(admission, ticket, waiter) => (admission, Some((ticket, waiter))),
            GatewayMessage::Recheck(admission) => (admission, None),
            #[cfg(test)]
            GatewayMessage::Panic => panic!("told to panic"),
        };
        let model = admission.model().cloned();
        let queue = state.queues.entry(model.clone()).or_insert_with(Queue::new);
        if let Some((ticket, waiter)) = arrival {
            admission.receive(queue, ticket, waiter);
        }
        admission.grant(queue);
        if model.is_some() && queue.len() == 0 {
            state.queues.remove(&model);
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        myself: ActorRef<GatewayMessage>,
        state: &mut QueueState,
    ) -> Result<(), ActorProcessingErr> {
        state.admission.unregister_actor(&myself);
        Ok(())
    }
}
