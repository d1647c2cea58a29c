//! Tests of the shard extension without a shard actor or timers: which work a step does, and which it defers.

use std::assert_matches;
use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::{Clock, Node, NodePlan, RequestError};
use ultrakv_cache::{Budget, EntryClass, SLOT_COUNT, Shard, ShardConfig};
use ultrakv_cluster_protocol::replica::{
    Change, Delay, Key, OnlyIf, Op, Proposal, Refusal, Request, Step, Urgency,
};

use ultrakv_wire::NodeId;

use super::super::{EntryHost, HostLinks, HostPlan, Proposer, SlotState, TenureCheck};
use super::window::{Sent, Terms, Window};
use super::*;
use crate::entry::EntryAck;
use crate::entry::host::replies::Receiver;
use crate::network::transports::NoPeers;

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

fn key() -> Key {
    Key {
        domain: [0; 32],
        name: Arc::from(&b"name"[..]),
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
            clock: Clock::manual(),
            _node: node,
        }
    }

    /// Assigns all slots to `owner` from this epoch on.
    fn learn(&self, epoch: u64, owner: u128) {
        let slot_states = (0..SLOT_COUNT).map(|slot| slot_state(slot, epoch, owner));
        self.host.learn(slot_states);
    }

    fn with_world<T>(
        &mut self,
        step: impl FnOnce(&mut EntryShard, &mut ExtensionContext<'_>) -> T,
    ) -> T {
        let mut effects = Vec::new();
        let mut world = ExtensionContext {
            now: self.clock.now(),
            shard: 0,
            boot: incarnation(1).boot,
            entries: self.entries.entries(&mut effects),
        };
        step(&mut self.extension, &mut world)
    }

    fn step(&mut self, messages: Vec<ExtensionMessage>) {
        self.with_world(|extension, world| extension.handle(messages, world));
    }

    fn window(&self, requests: Vec<(u16, Op)>) -> Window {
        let request = |op| Request {
            ticket: 0,
            epoch: Epoch(1),
            key: key(),
            op,
        };
        let requests = requests.into_iter().map(|(slot, op)| (slot, request(op)));
        Window {
            requests: requests.collect(),
            terms: Terms::new(EntryAck::All, self.clock.deadline(Duration::from_secs(60))),
            is_for_a_client: false,
        }
    }

    /// Submits a window with a request for each slot, as a message.
    fn submit(&mut self, requests: Vec<(u16, Op)>) -> Receiver {
        let (caller, receiver) = Caller::new();
        let body = Box::new(ExtensionMsg::Window(self.window(requests), caller));
        let permit = self.host.shared().ports[0].request(0).unwrap();
        self.step(vec![ExtensionMessage { body, permit }]);
        receiver
    }

    fn step_for(&mut self, window: Window) -> Result<Sent, RequestError> {
        let port = self.host.shared().ports[0].clone();
        self.with_world(|extension, world| extension.step_for(window, &port, world))
    }

    /// Runs a window of one request, whose response must arrive within the step.
    fn serve(&mut self, window: Window) -> SlotResponse {
        let Ok(Sent::Served(mut responses)) = self.step_for(window) else {
            panic!("the request was not served at once");
        };
        responses.each.remove(0).unwrap()
    }

    fn run(&mut self, slot: u16, op: Op) -> SlotResponse {
        self.serve(self.window(vec![(slot, op)]))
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
    assert_matches!(&response, SlotResponse::Moved(to) if to.epoch == Epoch(2));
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
    let Receiver {
        responses,
        mut completion,
    } = fixture.submit(vec![(3, Op::Get), (5, put(None)), (4, Op::Get)]);
    assert!(completion.try_recv().is_err(), "the follower is silent");
    assert_matches!(responses.lock().each[..], [Some(_), None, Some(_)]);

    // A later window does not wait for it.
    let written = fixture.run(3, put(None));
    assert_matches!(written, SlotResponse::Done { existed: false, .. });
    assert_matches!(fixture.get(3), SlotResponse::Found(Some(_)));

    fixture.host.learn([slot_state(5, 2, 2)]);
    fixture.step(Vec::new());
    completion.try_recv().unwrap();
    assert_matches!(
        responses.lock().each[..],
        [
            Some(SlotResponse::Found(None)),
            Some(SlotResponse::Unknown),
            Some(SlotResponse::Moved(_))
        ]
    );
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
    assert_matches!(fixture.get(4), SlotResponse::Found(Some(_)));
    fixture.host.shared().slot_states.retire(DomainTag([0; 16]));
    assert_eq!(fixture.get(4), SlotResponse::Found(None));
    let refused = fixture.run(4, put(None));
    assert_eq!(refused, SlotResponse::Refused(Refusal::Purged));
}

#[tokio::test]
async fn only_one_window_waits_without_a_permit() {
    let mut fixture = Fixture::start().await;
    let mut replicated = slot_state(5, 1, 1);
    replicated.ownership.in_sync.push(incarnation(2));
    fixture.host.learn([replicated]);
    let _all = Vec::from_iter(std::iter::from_fn(|| {
        fixture.host.shared().ports[0].request(0).ok()
    }));
    let sent = [(); 2].map(|()| fixture.step_for(fixture.window(vec![(5, put(None))])));
    assert!(matches!(
        sent,
        [Ok(Sent::Waiting(_)), Err(RequestError::Busy)]
    ));
}

#[tokio::test]
async fn a_ttl_that_counts_from_an_earlier_time_does_not_shift_with_delays() {
    let mut fixture = Fixture::start().await;
    fixture.learn(1, 1);
    let change = Some(Change::Put {
        value: Arc::from([]),
        class: EntryClass::Kept,
        ttl_ms: Some(100),
    });
    let commit = Op::commit(&[Step {
        key: key(),
        only_if: OnlyIf::Always,
        change,
    }]);
    for (written, op) in [(key(), put(Some(100))), (key().group(), commit)] {
        let from = Some(fixture.clock.now());
        let mut delayed = |key, op, ttls_from| {
            let mut window = fixture.window(vec![(3, op)]);
            (window.requests[0].1.key, window.terms.ttls_from) = (key, ttls_from);
            fixture.clock.advance(Duration::from_millis(7));
            match fixture.serve(window) {
                SlotResponse::Found(found) => found.unwrap().ttl_ms,
                _ => None,
            }
        };
        delayed(written, op, from);
        assert_eq!(delayed(key(), Op::Get, from), Some(100));
        assert_eq!(delayed(key(), Op::Get, None), Some(79));
    }
}
