//! The shard actor: turns each message into one or two events and one response. Once running, it must never wait.
//!
//! Its state is behind a lock, so that between two messages a caller can run a step on its own thread.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::Mutex;
use ultrakv_cache::{BlockKey, Demotion, Effect, Event, Leeway, Lent, Shrink, Term};

use super::budget::Excess;
use super::lease::LentBlock;
use super::message::{ArenaPurge, Ask, Candidate, Relief, ShardMsg, Turn, Wanted};
use super::port::Life;
use super::reserve::{admit, commit, reserve};
pub(crate) use super::state::ShardLink;
use super::state::ShardState;
use crate::{BootId, RequestError};

/// Blocks in pieces that are moved at a time: enough to keep up, since few ever are.
const GATHER_BLOCKS_MAX: u32 = 8;

/// The actor of one shard; a new one for each life.
pub(crate) struct ShardActor;

impl Actor for ShardActor {
    type Msg = ShardMsg;
    type State = Arc<Mutex<ShardState>>;
    type Arguments = (ShardLink, BootId);

    async fn pre_start(
        &self,
        myself: ActorRef<ShardMsg>,
        (link, boot_id): (ShardLink, BootId),
    ) -> Result<Self::State, ActorProcessingErr> {
        // The life before this one may still be giving its memory back.
        let memory = Arc::clone(&link.port.memory).lock_owned().await;
        let shared = Arc::new_cyclic(|state| {
            let (life, end) = Life::new(boot_id, myself, Weak::clone(state));
            Mutex::new(ShardState::new(link, life, end, memory))
        });
        let mut state = shared.lock().await;
        // From here on messages are kept in the mailbox: whoever waits for this start may ask.
        state.link.port.begin(Arc::clone(&state.life));
        state.settle_budget();
        state.visit(|_, _| {});
        state.is_in_step = false;
        drop(state);
        Ok(shared)
    }

    async fn handle(
        &self,
        _myself: ActorRef<ShardMsg>,
        message: ShardMsg,
        shared: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let mut locked = shared.lock().await;
        let state = &mut *locked;
        if std::mem::replace(&mut state.is_in_step, true) {
            return Err("a step panicked on a caller's thread".into());
        }
        if message.is_on_block_path() {
            state.life.queued.fetch_sub(1, Ordering::SeqCst);
        }
        let goes_on = match message {
            #[cfg(any(test, feature = "chaos"))]
            ShardMsg::Stall(begun, until) => {
                let _ = begun.send(());
                let _ = until.await;
                false
            }
            message => step(state, message),
        };
        state.is_in_step = false;
        drop(locked);
        if goes_on {
            let_others_run().await;
        }
        Ok(())
    }
}

/// Handles one message. Returns whether the shard extension goes on in another step.
#[expect(clippy::too_many_lines, reason = "one arm a message, and nothing else")]
pub(super) fn step(state: &mut ShardState, message: ShardMsg) -> bool {
    let mut goes_on = false;
    match message {
        ShardMsg::Match(ask) => answer(state, ask, match_chain),
        ShardMsg::Contains(ask) => answer(state, ask, |state, keys| {
            let now = state.link.port.clock.now();
            let contains = |key| state.shard.contains(key, now);
            keys.iter().map(contains).collect()
        }),
        ShardMsg::Describe(ask) => answer(state, ask, |state, key| {
            Some((state.shard.describe(&key)?, state.shard.children(&key)))
        }),
        ShardMsg::Capacity(ask) => answer(state, ask, ShardState::capacity),
        ShardMsg::Get(ask) => answer(state, ask, get),
        ShardMsg::Lease(_) | ShardMsg::List(_) | ShardMsg::Tell(_) | ShardMsg::Persist(_) => {
            handle_list(state, message);
        }
        ShardMsg::Explain(ask) => {
            answer(state, ask, |state, key| state.shard.explain(&key));
        }
        ShardMsg::Policy(ask) => answer(state, ask, |state, next_max| state.policy(next_max)),
        ShardMsg::Reserve(ask) => answer(state, ask, |state, run| admit(state, &run)),
        ShardMsg::Recast(ask) => answer(state, ask, |state, recast| {
            reserve(state, |ticket| Event::Recast { ticket, recast })
        }),
        ShardMsg::KeepRaw(ask) => answer(state, ask, |state, key| {
            state.feed(Event::KeepRaw { key });
        }),
        ShardMsg::Commit { run, permit, reply } => {
            let committed = commit(state, run);
            drop(permit);
            // A writer that left has its blocks stored all the same.
            let _ = reply.send(committed);
        }
        ShardMsg::Abort { reservation } => {
            state.feed(Event::Abort { reservation });
        }
        ShardMsg::Released => state.release_leases(),
        ShardMsg::Expect(ask) => answer(state, ask, |state, (keys, ms)| {
            state.feed(Event::Expect { keys, ms });
        }),
        ShardMsg::Pin(ask) => answer(state, ask, |state, (keys, pin)| {
            match state.ask(|ticket| Event::Pin { ticket, keys, pin }) {
                Effect::Pinned { outcomes, .. } => outcomes,
                other => not_an_answer(&other),
            }
        }),
        ShardMsg::Remove(ask) => answer(state, ask, remove),
        ShardMsg::EvictChosen(ask) => answer(state, ask, evict_chosen),
        ShardMsg::Purge(ask) => answer(state, ask, |state, arena| {
            match state.ask(|ticket| Event::Purge { ticket, arena }) {
                Effect::Purged { blocks, .. } => ArenaPurge { blocks },
                other => not_an_answer(&other),
            }
        }),
        ShardMsg::Guest => {
            let messages = state.life.take_inbox();
            goes_on = state.visit(|guest, world| guest.handle(messages, world));
        }
        ShardMsg::GuestTick => {
            state.is_ticking = false;
            goes_on = state.visit(|guest, world| guest.tick(world));
        }
        ShardMsg::Evict(ask) => answer(state, ask, |state, turn| {
            state.has_turn = true;
            let relief = evict(state, turn);
            state.has_turn = false;
            relief
        }),
        ShardMsg::MayShrinkTo(ask) => answer(state, ask, |state, budget| {
            state.shard.may_shrink_to(state.budget_left(budget))
        }),
        ShardMsg::Resize(ask) => answer(state, ask, |state, ()| state.settle_budget()),
        ShardMsg::Adopt(ask) => answer(state, ask, |state, ()| state.adopt()),
        ShardMsg::Paging(ask) => answer(state, ask, |state, ()| state.shard.paging()),
        ShardMsg::Writes(ask) => answer(state, ask, |state, ()| state.writes.counts()),
        ShardMsg::Stats(ask) => answer(state, ask, |state, ()| {
            state.settle_budget();
            state.report()
        }),
        ShardMsg::KeptBytes(ask) => answer(state, ask, |state, places| {
            places.iter().map(|it| state.shard.kept_bytes_of(it)).sum()
        }),
        ShardMsg::Uses(ask) => answer(state, ask, |state, places| {
            state.learn_quotas();
            let uses = places.iter().map(|place| state.shard.use_of(place));
            uses.collect()
        }),
        #[cfg(any(test, feature = "chaos"))]
        #[expect(clippy::panic, reason = "the message orders it")]
        ShardMsg::Panic => panic!("told to panic"),
        #[cfg(any(test, feature = "chaos"))]
        ShardMsg::Stall(..) => {}
    }
    goes_on
}

/// Lends the thread to others between two turns of a guest that has much to do. The mailbox is never empty meanwhile, and
/// the runtime would let this actor go on for a hundred turns: doors and other shards would wait for all of them.
async fn let_others_run() {
    tokio::task::yield_now().await;
}

/// Answers a question, unless its deadline has passed or nobody waits for it any more.
fn answer<Q, A>(
    state: &mut ShardState,
    ask: Ask<Q, A>,
    work: impl FnOnce(&mut ShardState, Q) -> A,
) {
    if ask.reply.is_closed() {
        return;
    }
    let answer = if ask.deadline.passed(state.link.port.clock.now()) {
        Err(RequestError::Deadline)
    } else {
        Ok(work(state, ask.question))
    };
    // Before the answer, so that a caller who asks again at once finds room.
    drop(ask.permit);
    // A caller that left drops what it was given, which gives pages back.
    let _ = ask.reply.send(answer);
}

/// The state machine answered another question than the one asked: a broken invariant.
pub(super) fn not_an_answer(effect: &Effect) -> ! {
    unreachable!("{effect:?} does not answer what the shard was asked")
}

fn match_chain(state: &mut ShardState, chain: Vec<BlockKey>) -> usize {
    match state.ask(|ticket| Event::Match {
        ticket,
        chain,
        lease: None,
    }) {
        Effect::Matched { blocks, .. } => blocks,
        other => not_an_answer(&other),
    }
}

fn handle_list(state: &mut ShardState, message: ShardMsg) {
    match message {
        ShardMsg::Lease(ask) => answer(state, ask, |state, (arena, keys, ms)| {
            state.lease(arena, keys, ms)
        }),
        ShardMsg::List(ask) => answer(state, ask, |state, (from, blocks_max)| {
            state.list(from, blocks_max)
        }),
        ShardMsg::Tell(ask) => answer(state, ask, |state, (from, blocks_max)| {
            state.tell(from, blocks_max)
        }),
        ShardMsg::Persist(ask) => answer(state, ask, |state, (from, blocks_max)| {
            state.persist(from, blocks_max)
        }),
        _ => {}
    }
}

fn get(state: &mut ShardState, wanted: Wanted) -> Vec<Option<LentBlock>> {
    let effect = state.ask(|ticket| Event::Get {
        ticket,
        keys: wanted.keys,
        is_use: wanted.is_use,
        // Readers hold the pages themselves, so only their guard may end the lease.
        term: Term::Held,
    });
    let Effect::Lent { blocks, .. } = effect else {
        not_an_answer(&effect)
    };
    let lend = |lent: Option<_>| lent.and_then(|lent| state.lend(lent, wanted.arena));
    blocks.into_iter().map(lend).collect()
}

fn remove(state: &mut ShardState, keys: Vec<BlockKey>) -> u32 {
    let (disk, gpus) = (state.link.disk.as_ref(), &state.link.gpus);
    let (now, mut only_outside) = (state.link.port.clock.now(), 0);
    // In the same turn, so that no demotion or promotion comes between the tiers.
    for key in &keys {
        let is_outside =
            disk.is_some_and(|disk| disk.find(key).is_some()) || gpus.find(key).is_some();
        only_outside += u32::from(is_outside && !state.shard.contains(key, now));
        gpus.forget(key);
        if let Some(disk) = disk {
            disk.forget(key);
        }
    }
    match state.ask(|ticket| Event::Remove { ticket, keys }) {
        Effect::Removed { blocks, .. } => blocks + only_outside,
        other => not_an_answer(&other),
    }
}

fn evict_chosen(state: &mut ShardState, mut keys: Vec<BlockKey>) -> Vec<BlockKey> {
    keys.retain(|key| {
        let standing = state.shard.explain(key);
        let is_evictable = standing.is_some_and(|it| it.explanation.can_go && it.leases == 0);
        if is_evictable {
            let keys = vec![*key];
            let _removed = state.ask(|ticket| Event::Remove { ticket, keys });
        }
        is_evictable
    });
    keys
}

/// Lets time pass, gives back what an earlier life's readers have left, and frees one batch.
fn evict(state: &mut ShardState, turn: Turn) -> Relief {
    #[cfg(test)]
    state.link.port.turns.fetch_add(1, Ordering::SeqCst);
    state.feed(Event::Tick);
    if !turn.begun {
        state.forget_ended_leases();
        state.visit(|guest, world| guest.tick(world));
    }

    state.settle_budget();
    state.set_demotion(Demotion::Background);
    let (budget, usage) = (state.budget, state.shard.usage_after_demotion());
    let begin = if turn.begun {
        budget.watermark_low
    } else {
        budget.watermark_high
    };
    let mut relief = Relief::default();
    if !Excess::above(&usage, &budget, begin).is_none() && state.wants_headroom() {
        // Half-way from the high watermark to the end there is no time left for anything but letting blocks go.
        let urgent = budget.watermark_high.midpoint(1_000);
        let has_time = Excess::above(&usage, &budget, urgent).is_none();
        let is_shrinking = state.link.port.shrinking.load(Ordering::SeqCst);
        if is_shrinking && has_time {
            return relief;
        }
        let shrink = if is_shrinking || !has_time {
            Shrink::default()
        } else {
            turn.shrink
        };
        let goal = Excess::above(&usage, &budget, budget.watermark_low);
        let effect = state.ask(|ticket| Event::Evict {
            ticket,
            bytes_goal: goal.bytes,
            tokens_goal: goal.tokens,
            batch_max: turn.batch_blocks_max,
            shrink,
        });
        let Effect::Evicted {
            more, shrinkable, ..
        } = effect
        else {
            not_an_answer(&effect)
        };
        let candidates = shrinkable.into_iter().filter_map(|candidate| {
            let arena = candidate.lent.arena;
            Some(Candidate {
                key: candidate.key,
                is_first: candidate.is_first,
                leeway: candidate.leeway,
                block: state.lend(candidate.lent, arena)?,
            })
        });
        let candidates = candidates.collect();
        let usage = state.shard.usage_after_demotion();
        let kept = Excess::above(&usage, &budget, budget.watermark_low).is_none();
        relief = Relief {
            more: more && !kept,
            candidates,
        };
    }
    let report = state.report();
    state.meters.publish(report);
    // Not after a turn that other turns or moves began: what could not be moved waits for the next tick.
    if !turn.begun && relief.candidates.is_empty() && !relief.more && report.scattered > 0 {
        relief.candidates = scattered(state);
    }
    relief
}

/// Blocks that lie in several pieces and could be in one.
fn scattered(state: &mut ShardState) -> Vec<Candidate> {
    let effect = state.ask(|ticket| Event::Gather {
        ticket,
        blocks_max: GATHER_BLOCKS_MAX,
    });
    let Effect::Scattered { blocks, .. } = effect else {
        not_an_answer(&effect)
    };
    let candidate = |(key, lent): (BlockKey, Lent)| {
        let arena = lent.arena;
        Some(Candidate {
            key,
            is_first: false,
            leeway: Leeway::NONE,
            block: state.lend(lent, arena)?,
        })
    };
    blocks.into_iter().filter_map(candidate).collect()
}
