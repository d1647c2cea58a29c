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
            let (services, service) = (services.clone(), name.clone());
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
    Admit(Ticket, Waiter),
    /// A generation slot became free, or a queued request left.
    Recheck,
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
    queue: Queue<Waiter>,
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
            queue: Queue::new(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<GatewayMessage>,
        message: GatewayMessage,
        state: &mut QueueState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            GatewayMessage::Admit(ticket, waiter) => {
                state.admission.receive(&mut state.queue, ticket, waiter);
            }
            GatewayMessage::Recheck => {}
            #[cfg(test)]
            GatewayMessage::Panic => panic!("told to panic"),
        }
        state.admission.grant(&mut state.queue);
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
