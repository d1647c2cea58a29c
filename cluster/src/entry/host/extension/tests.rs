//! Tests of the shard extension without a shard actor or timers: which work a step does, and which it defers.

use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::{Clock, Node, NodePlan};
use ultrakv_cache::{Budget, EntryClass, SLOT_COUNT, Shard, ShardConfig};
use ultrakv_cluster_protocol::replica::{Delay, Haste, Key, OnlyIf, Op, Proposal};

use ultrakv_wire::NodeId;

use super::super::{EntryHost, HostLinks, HostPlan, Proposer, Tenured};
use super::*;
use crate::entry::EntryAck;
use crate::network::dispatch::NoPeers;

type Act = Box<dyn FnOnce() + Send>;

/// A stand-in for Raft that decides nothing, with a tenure that expires on request.
#[derive(Default)]
struct IdleRaft {
    /// What happens right before the tenure is asked for, once.
    meanwhile: Mutex<Option<Act>>,
    has_expired: Mutex<bool>,
}

impl Proposer for IdleRaft {
    fn propose_slot(&self, _: u16, _: Proposal, _: Haste) -> bool {
        false
    }

    fn claim_slot(&self, _: u16, _: Epoch, _: Incarnation) {}
}

impl Tenured for IdleRaft {
    fn is_held(&self) -> bool {
        let act = self.meanwhile.lock().take();
        if let Some(act) = act {
            act();
        }
        !*self.has_expired.lock()
    }
}

fn life(number: u128) -> Incarnation {
    Incarnation {
        node: NodeId::from_u128(number),
        boot: BootId::from_u128(number),
    }
}

/// A slot that this life has alone.
fn word(slot: u16, epoch: u64, owner: u128) -> SlotWord {
    let plan: Arc<[NodeId]> = Arc::from([life(owner).node]);
    SlotWord {
        slot,
        ownership: Ownership {
            epoch: Epoch(epoch),
            founded: Epoch(1),
            in_sync: vec![life(owner)],
        },
        wish: Wish::new(&plan, |_| true),
    }
}

/// The guest of life 1.
struct Rig {
    host: EntryHost,
    still: Arc<IdleRaft>,
    guest: ShardExtension,
    entries: Shard,
    clock: Clock,
    _node: Node,
}

impl Rig {
    async fn start() -> Self {
        let plan = NodePlan::host(Budget::of_bytes(1 << 20), 4096, 1);
        let node = Node::start(plan).await.unwrap();
        let still = Arc::new(IdleRaft::default());
        let links = HostLinks {
            cache: node.cache(),
            clock: node.clock().clone(),
            callers: Arc::new(NoPeers),
            proposer: Arc::<IdleRaft>::clone(&still),
            tenure: Arc::<IdleRaft>::clone(&still),
            throttle: Arc::default(),
        };
        let host = EntryHost::new(HostPlan::of(life(1).node), links);
        Self {
            guest: ShardExtension::new(Arc::clone(host.shared()), 0, life(1).boot),
            host,
            still,
            entries: Shard::new(ShardConfig::new(Budget::of_bytes(1 << 20))),
            clock: node.clock().clone(),
            _node: node,
        }
    }

    /// All slots are another's from this epoch on.
    fn learn(&self, epoch: u64, owner: u128) {
        let words = (0..SLOT_COUNT).map(|slot| word(slot, epoch, owner));
        self.host.learn(words);
    }

    fn turn(&mut self, messages: Vec<GuestMessage>) {
        let mut effects = Vec::new();
        let mut world = GuestWorld {
            now: self.clock.now(),
            shard: 0,
            life: life(1).boot,
            entries: self.entries.entries(&mut effects),
        };
        self.guest.handle(messages, &mut world);
    }

    /// Serves one call on this thread, if that is possible.
    fn serve_now(&mut self, slot: u16, op: Op, ack: EntryAck) -> Option<Answer> {
        let mut effects = Vec::new();
        let mut world = GuestWorld {
            now: self.clock.now(),
            shard: 0,
            life: life(1).boot,
            entries: self.entries.entries(&mut effects),
        };
        let (name, answer) = (&b"name"[..], None);
        let scope = Key {
            domain: [0; 32],
            name: name.into(),
        };
        let mut calls = [direct::Direct {
            slot,
            name,
            op,
            answer,
        }];
        self.guest.serve(&scope, &mut calls, ack, &mut world);
        calls[0].answer.take()
    }

    /// Asks for an entry of a slot; the answer must come within the turn.
    fn ask(&mut self, slot: u16) -> Answer {
        let (reply, mut answer) = oneshot::channel();
        let request = Request {
            ticket: 0,
            epoch: Epoch(1),
            key: Key {
                domain: [0; 32],
                name: Arc::from(&b"name"[..]),
            },
            op: Op::Get,
        };
        let told = ExtensionMsg::Window(window::Window {
            requests: vec![(slot, request, reply)],
            ack: EntryAck::All,
            deadline: self.clock.deadline(Duration::from_secs(60)),
            is_for_a_client: false,
        });
        let permit = self.host.shared().ports[0].request(0).unwrap();
        self.turn(vec![GuestMessage {
            body: Box::new(told),
            permit,
        }]);
        answer.try_recv().unwrap()
    }
}

#[tokio::test]
async fn news_of_all_slots_take_many_turns_and_a_slots_own_come_before_its_questions() {
    const LAST: u16 = SLOT_COUNT - 1;
    let slots = usize::from(SLOT_COUNT);
    let mut rig = Rig::start().await;
    rig.learn(1, 1);
    assert_eq!(rig.ask(LAST), Answer::Found(None));
    assert_eq!(rig.guest.news.len(), slots - HEARD_MAX - 1);
    let mut turns = 1;
    while rig.guest.goes_on() {
        rig.turn(Vec::new());
        turns += 1;
    }
    assert_eq!(turns, slots.div_ceil(HEARD_MAX));

    // Whoever owned it serves it no more, however much there is to hear besides.
    rig.learn(2, 2);
    let answer = rig.ask(LAST);
    let is_moved = matches!(&answer, Answer::Moved(to) if to.epoch == Epoch(2));
    assert!(is_moved && rig.guest.goes_on(), "{answer:?}");
}

#[tokio::test]
async fn a_long_frame_of_notes_takes_many_turns() {
    let mut rig = Rig::start().await;
    // For another life: that there are so many is what counts.
    let note = Note {
        slot: 3,
        from: life(2),
        to: life(3),
        message: Message::Void { epoch: Epoch(1) },
    };
    let permit = rig.host.shared().ports[0].note(0).unwrap();
    let told = ExtensionMsg::Notes(vec![note; 2 * NOTES_MAX + 1]);
    rig.turn(vec![GuestMessage {
        body: Box::new(told),
        permit,
    }]);
    let mut turns = 1;
    while rig.guest.goes_on() {
        rig.turn(Vec::new());
        turns += 1;
    }
    assert_eq!(turns, 3);
}

#[tokio::test]
async fn a_tenure_that_came_back_within_a_turn_serves_nothing_that_was_lost_before() {
    let mut rig = Rig::start().await;
    rig.learn(1, 1);
    assert_eq!(rig.ask(3), Answer::Found(None));
    // The node was down, and has learnt what became of its slots when it gets another tenure. The turn began before.
    let host = rig.host.clone();
    let lost: Act = Box::new(move || host.learn([word(3, 2, 2)]));
    *rig.still.meanwhile.lock() = Some(lost);
    assert_eq!(rig.ask(3), Answer::Retry(Delay::NoTenure));
    let answer = rig.ask(3);
    assert!(
        matches!(&answer, Answer::Moved(to) if to.epoch == Epoch(2)),
        "{answer:?}"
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
async fn a_caller_serves_itself_only_what_needs_no_wait() {
    let mut rig = Rig::start().await;
    rig.learn(1, 1);
    assert_eq!(rig.ask(3), Answer::Found(None));
    assert_eq!(rig.serve_now(3, put(None), EntryAck::Disk), None);
    let written = rig.serve_now(3, put(None), EntryAck::All);
    assert!(matches!(written, Some(Answer::Done { existed: false, .. })));
    let read = rig.serve_now(3, Op::Get, EntryAck::All);
    assert!(matches!(read, Some(Answer::Found(Some(_)))));
    assert_eq!(read, Some(rig.ask(3)));

    assert!(rig.serve_now(3, put(Some(0)), EntryAck::All).is_some());
    assert_eq!(rig.serve_now(3, Op::Get, EntryAck::All), None, "expired");
    assert_eq!(rig.ask(3), Answer::Found(None));

    let mut replicated = word(3, 2, 1);
    replicated.ownership.in_sync.push(life(2));
    rig.host.learn([replicated]);
    rig.ask(3);
    assert_eq!(rig.serve_now(3, put(None), EntryAck::All), None);
    assert!(rig.serve_now(3, Op::Get, EntryAck::All).is_some());
}

#[tokio::test]
async fn a_caller_reads_nothing_of_a_slot_that_was_lost_or_a_domain_that_was_purged() {
    let mut rig = Rig::start().await;
    rig.learn(1, 1);
    for slot in [3, 4] {
        rig.ask(slot);
        assert!(rig.serve_now(slot, Op::Get, EntryAck::All).is_some());
    }
    *rig.still.has_expired.lock() = true;
    assert_eq!(rig.serve_now(3, Op::Get, EntryAck::All), None);
    *rig.still.has_expired.lock() = false;
    rig.guest.logging.is_closed = true;
    assert_eq!(rig.serve_now(3, Op::Get, EntryAck::All), None);
    rig.guest.logging.is_closed = false;
    let host = rig.host.clone();
    *rig.still.meanwhile.lock() = Some(Box::new(move || host.learn([word(3, 2, 2)])));
    assert_eq!(rig.serve_now(3, Op::Get, EntryAck::All), None);
    rig.host.shared().words.retire(DomainTag([0; 16]));
    assert_eq!(rig.serve_now(4, Op::Get, EntryAck::All), None);
    rig.turn(Vec::new());
    assert_eq!(rig.serve_now(4, put(None), EntryAck::All), None);
}
