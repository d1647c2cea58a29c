//! Tests of the shard extension without a shard actor or timers: which work a step does, and which it defers.

use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::{Clock, Node, NodePlan};
use ultrakv_cache::{Budget, EntryClass, SLOT_COUNT, Shard, ShardConfig};
use ultrakv_cluster_protocol::replica::{
    Delay, Key, OnlyIf, Op, Proposal, Refusal, Request, Urgency,
};

use ultrakv_wire::NodeId;

use super::super::{EntryHost, HostLinks, HostPlan, Proposer, SlotState, TenureCheck};
use super::*;
use crate::entry::EntryAck;
use crate::entry::host::replies::{Caller, Responses};
use crate::network::dispatch::NoPeers;

type Act = Box<dyn FnOnce() + Send>;

/// A stand-in for Raft that decides nothing, with a tenure that expires on request.
#[derive(Default)]
struct IdleRaft {
    /// An action that runs once, right before the next tenure check.
    before_check: Mutex<Option<Act>>,
    has_expired: Mutex<bool>,
}

impl Proposer for IdleRaft {
    fn propose_slot(&self, _: u16, _: Proposal, _: Urgency) -> bool {
        false
    }

    fn claim_slot(&self, _: u16, _: Epoch, _: Incarnation) {}
}

impl TenureCheck for IdleRaft {
    fn is_held(&self) -> bool {
        let act = self.before_check.lock().take();
        if let Some(act) = act {
            act();
        }
        !*self.has_expired.lock()
    }
}

fn incarnation(number: u128) -> Incarnation {
    Incarnation {
        node: NodeId::from_u128(number),
        boot: BootId::from_u128(number),
    }
}

/// Returns the state of a slot whose only replica is `owner`.
fn slot_state(slot: u16, epoch: u64, owner: u128) -> SlotState {
    let plan: Arc<[NodeId]> = Arc::from([incarnation(owner).node]);
    SlotState {
        slot,
        ownership: Ownership {
            epoch: Epoch(epoch),
            founded: Epoch(1),
            in_sync: vec![incarnation(owner)],
        },
        wish: SlotTarget::new(&plan, |_| true),
    }
}

/// The shard extension of incarnation 1.
struct Fixture {
    host: EntryHost,
    raft: Arc<IdleRaft>,
    extension: EntryShard,
    entries: Shard,
    clock: Clock,
    _node: Node,
}

impl Fixture {
    async fn start() -> Self {
        let plan = NodePlan::host(Budget::of_bytes(1 << 20), 4096, 1);
        let node = Node::start(plan).await.unwrap();
        let raft = Arc::new(IdleRaft::default());
        let links = HostLinks {
            cache: node.cache(),
            clock: node.clock().clone(),
            callers: Arc::new(NoPeers),
            proposer: Arc::<IdleRaft>::clone(&raft),
            tenure: Arc::<IdleRaft>::clone(&raft),
            throttle: Arc::default(),
        };
        let host = EntryHost::new(HostPlan::of(incarnation(1).node), links);
        Self {
            extension: EntryShard::new(Arc::clone(host.shared()), 0, incarnation(1).boot),
            host,
            raft,
            entries: Shard::new(ShardConfig::new(Budget::of_bytes(1 << 20))),
            clock: node.clock().clone(),
            _node: node,
        }
    }

    /// Assigns all slots to `owner` from this epoch on.
    fn learn(&self, epoch: u64, owner: u128) {
        let slot_states = (0..SLOT_COUNT).map(|slot| slot_state(slot, epoch, owner));
        self.host.learn(slot_states);
    }

    fn step(&mut self, messages: Vec<ExtensionMessage>) {
        let mut effects = Vec::new();
        let mut world = ExtensionContext {
            now: self.clock.now(),
            shard: 0,
            life: incarnation(1).boot,
            entries: self.entries.entries(&mut effects),
        };
        self.extension.handle(messages, &mut world);
    }

    /// Submits a window with a request for each slot, in one step.
    fn submit(&mut self, requests: Vec<(u16, Op)>) -> (Responses, oneshot::Receiver<()>) {
        let responses = Arc::new(Mutex::new(vec![None; requests.len()]));
        let (complete, completion) = oneshot::channel();
        let request = |op| Request {
            ticket: 0,
            epoch: Epoch(1),
            key: Key {
                domain: [0; 32],
                name: Arc::from(&b"name"[..]),
            },
            op,
        };
        let requests = requests.into_iter().map(|(slot, op)| (slot, request(op)));
        let body = ExtensionMsg::Window(window::Window {
            requests: requests.collect(),
            ack: EntryAck::All,
            deadline: self.clock.deadline(Duration::from_secs(60)),
            is_for_a_client: false,
            caller: Caller {
                responses: Arc::clone(&responses),
                complete,
            },
        });
        let permit = self.host.shared().ports[0].request(0).unwrap();
        self.step(vec![ExtensionMessage {
            body: Box::new(body),
            permit,
        }]);
        (responses, completion)
    }

    /// Runs one request, whose response must arrive within the step.
    fn run(&mut self, slot: u16, op: Op) -> SlotResponse {
        let (responses, mut completion) = self.submit(vec![(slot, op)]);
        completion.try_recv().unwrap();
        responses.lock().remove(0).unwrap()
    }

    fn get(&mut self, slot: u16) -> SlotResponse {
        self.run(slot, Op::Get)
    }
}

#[tokio::test]
async fn slot_updates_span_many_steps_but_precede_the_slots_requests() {
    const LAST: u16 = SLOT_COUNT - 1;
    let slots = usize::from(SLOT_COUNT);
    let mut fixture = Fixture::start().await;
    fixture.learn(1, 1);
    assert_eq!(fixture.get(LAST), SlotResponse::Found(None));
    assert_eq!(
        fixture.extension.updated_slots.len(),
        slots - SLOT_UPDATES_MAX - 1
    );
    let mut steps = 1;
    while fixture.extension.goes_on() {
        fixture.step(Vec::new());
        steps += 1;
    }
    assert_eq!(steps, slots.div_ceil(SLOT_UPDATES_MAX));

    // The previous owner stops serving the slot, however many other updates are pending.
    fixture.learn(2, 2);
    let response = fixture.get(LAST);
    let is_moved = matches!(&response, SlotResponse::Moved(to) if to.epoch == Epoch(2));
    assert!(is_moved && fixture.extension.goes_on(), "{response:?}");
}

#[tokio::test]
async fn long_frame_of_replication_messages_takes_several_steps() {
    let mut fixture = Fixture::start().await;
    // Addressed to another incarnation, since only the number of messages matters.
    let replication = ReplicationMessage {
        slot: 3,
        from: incarnation(2),
        to: incarnation(3),
        message: Message::Void { epoch: Epoch(1) },
    };
    let permit = fixture.host.shared().ports[0].note(0).unwrap();
    let body = ExtensionMsg::Replication(vec![replication; 2 * MESSAGES_MAX + 1]);
    fixture.step(vec![ExtensionMessage {
        body: Box::new(body),
        permit,
    }]);
    let mut steps = 1;
    while fixture.extension.goes_on() {
        fixture.step(Vec::new());
        steps += 1;
    }
    assert_eq!(steps, 3);
}

#[tokio::test]
async fn tenure_regained_within_a_step_does_not_serve_lost_slots() {
    let mut fixture = Fixture::start().await;
    fixture.learn(1, 1);
    assert_eq!(fixture.get(3), SlotResponse::Found(None));
    // The node was down, and learns the new owners of its slots by the time it gets a new tenure. The step started before that.
    let host = fixture.host.clone();
    let lost: Act = Box::new(move || host.learn([slot_state(3, 2, 2)]));
    *fixture.raft.before_check.lock() = Some(lost);
    assert_eq!(fixture.get(3), SlotResponse::Retry(Delay::NoTenure));
    let response = fixture.get(3);
    assert!(
        matches!(&response, SlotResponse::Moved(to) if to.epoch == Epoch(2)),
        "{response:?}"
    );
}

fn put(ttl_ms: Option<u64>) -> Op {
    Op::Put {
        value: Arc::from(&b"value"[..]),
        class: EntryClass::Kept,
        ttl_ms,
        only_if: OnlyIf::Always,
    }
}

#[tokio::test]
async fn window_has_each_response_at_once_and_completes_with_the_last() {
    let mut fixture = Fixture::start().await;
    let mut replicated = slot_state(5, 1, 1);
    replicated.ownership.in_sync.push(incarnation(2));
    let states = [slot_state(3, 1, 1), slot_state(4, 1, 2), replicated];
    fixture.host.learn(states);
    let (responses, mut completion) =
        fixture.submit(vec![(3, Op::Get), (5, put(None)), (4, Op::Get)]);
    assert!(completion.try_recv().is_err(), "the follower is silent");
    assert!(matches!(responses.lock()[..], [Some(_), None, Some(_)]));

    // A later window does not wait for it.
    let written = fixture.run(3, put(None));
    assert!(matches!(written, SlotResponse::Done { existed: false, .. }));
    assert!(matches!(fixture.get(3), SlotResponse::Found(Some(_))));

    fixture.host.learn([slot_state(5, 2, 2)]);
    fixture.step(Vec::new());
    completion.try_recv().unwrap();
    assert!(matches!(
        responses.lock()[..],
        [
            Some(SlotResponse::Found(None)),
            Some(SlotResponse::Unknown),
            Some(SlotResponse::Moved(_))
        ]
    ));
}

#[tokio::test]
async fn nothing_is_read_after_expiry_loss_of_tenure_or_a_purge() {
    let mut fixture = Fixture::start().await;
    fixture.learn(1, 1);
    fixture.run(3, put(Some(0)));
    assert_eq!(fixture.get(3), SlotResponse::Found(None));
    fixture.run(4, put(None));
    *fixture.raft.has_expired.lock() = true;
    assert_eq!(fixture.get(4), SlotResponse::Retry(Delay::NoTenure));
    *fixture.raft.has_expired.lock() = false;
    assert!(matches!(fixture.get(4), SlotResponse::Found(Some(_))));
    fixture.host.shared().slot_states.retire(DomainTag([0; 16]));
    assert_eq!(fixture.get(4), SlotResponse::Found(None));
    let refused = fixture.run(4, put(None));
    assert_eq!(refused, SlotResponse::Refused(Refusal::Purged));
}
