//! The shard actor: turns each message into one or two events and one response. Once running, it must never wait.
//!
//! Its state is behind a lock, so that between two messages a caller can run a step on its own thread.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::Mutex;
use ultrakv_cache::{BlockKey, Demotion, Effect, Event, Shrink, Term};

use super::budget::Excess;
use super::message::{
    ArenaPurge, Candidate, EvictionOutcome, EvictionStep, GetBlocks, LentBlocks, ShardMsg,
    ShardRequest,
};
use super::port::Incarnation;
use super::reserve::{admit, commit, reserve};
pub(crate) use super::state::ShardLink;
use super::state::ShardState;
use crate::{BootId, RequestError};

/// The actor of one shard. Each incarnation is a new actor.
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
        // The previous incarnation may still be releasing its memory.
        let memory = Arc::clone(&link.port.memory).lock_owned().await;
        let shared = Arc::new_cyclic(|state| {
            let (incarnation, end) = Incarnation::new(boot_id, myself, Weak::clone(state));
            Mutex::new(ShardState::new(link, incarnation, end, memory))
        });
        let mut state = shared.lock().await;
        // From here on the mailbox keeps messages, so callers that wait for this start may send requests.
        state.link.port.begin(Arc::clone(&state.incarnation));
        state.settle_budget();
        state.step_extension(|_, _| {});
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
            state.incarnation.queued.fetch_sub(1, Ordering::SeqCst);
        }
        let has_more_work = match message {
            #[cfg(any(test, feature = "chaos"))]
            ShardMsg::Stall(begun, until) => {
                let _ = begun.send(());
                let _ = until.await;
                false
            }
            message if message.is_on_block_path() || matches!(message, ShardMsg::Released) => {
                step_blocks(state, message);
                false
            }
            message => step(state, message),
        };
        state.is_in_step = false;
        drop(locked);
        if has_more_work {
            yield_to_runtime().await;
        }
        Ok(())
    }
}

/// Handles a message of a block read or write, and counts the time for which it holds the shard.
pub(super) fn step_blocks(state: &mut ShardState, message: ShardMsg) {
    let watch = state.link.port.clock.stopwatch();
    state.release_leases();
    step(state, message);
    state.meters.count_busy(watch.elapsed());
}

/// Handles one message. Returns whether the shard extension has more work for another step.
#[expect(clippy::too_many_lines, reason = "one arm a message, and nothing else")]
fn step(state: &mut ShardState, message: ShardMsg) -> bool {
    if state.refuses(&message) {
        return false;
    }
    let mut has_more_work = false;
    match message {
        ShardMsg::Match(request) => respond(state, request, match_chain),
        ShardMsg::Contains(request) => respond(state, request, |state, keys| {
            let now = state.link.port.clock.now();
            let contains = |key| state.shard.contains(key, now);
            keys.iter().map(contains).collect()
        }),
        ShardMsg::Use(request) => respond(state, request, |state, keys| {
            state.refresh_quotas();
            state.shard.use_blocks(&keys, state.link.port.clock.now())
        }),
        ShardMsg::Touch(request) => respond(state, request, |state, keys| {
            state.refresh_quotas();
            state.shard.touch_blocks(&keys, state.link.port.clock.now())
        }),
        ShardMsg::Hold(request) => respond(state, request, |state, hold| {
            state.refresh_quotas();
            state.shard.hold_chain(&hold, state.link.port.clock.now())
        }),
        ShardMsg::Replace(request) => respond(state, request, |state, (resumed, earlier)| {
            state.shard.replace_checkpoints(&resumed, &earlier);
        }),
        ShardMsg::Describe(request) => respond(state, request, |state, key| {
            Some((state.shard.describe(&key)?, state.shard.children(&key)))
        }),
        ShardMsg::Capacity(request) => respond(state, request, ShardState::capacity),
        ShardMsg::Get(request) => respond(state, request, get),
        ShardMsg::Lease(_) | ShardMsg::List(_) | ShardMsg::Announce(_) => {
            handle_list(state, message);
        }
        ShardMsg::PersistKeys(request) => respond(state, request, |state, (keys, worth)| {
            let blocks = keys.iter().filter_map(|key| state.shard.describe(key));
            state.lend_all_to_disk(&blocks.collect::<Vec<_>>(), worth)
        }),
        ShardMsg::Rank(request) => {
            respond(state, request, |state, ()| state.shard.chains_by_value())
        }
        ShardMsg::Restore(request) => respond(state, request, ShardState::restore),
        ShardMsg::EndRestore(request) => respond(state, request, |state, ()| state.end_restore()),
        ShardMsg::Verified(request) => respond(state, request, ShardState::record_verified),
        ShardMsg::Samples(request) => respond(state, request, ShardState::take_samples),
        ShardMsg::Unhashed(request) => respond(state, request, ShardState::lend_unhashed),
        ShardMsg::DiscardFree(request) => respond(state, request, ShardState::discard_free),
        ShardMsg::Explain(request) => {
            respond(state, request, |state, key| state.shard.explain(&key));
        }
        ShardMsg::Policy(request) => {
            respond(state, request, |state, next_max| state.policy(next_max))
        }
        ShardMsg::Reserve(request) => respond(state, request, |state, run| admit(state, &run)),
        ShardMsg::Recast(request) => respond(state, request, |state, recast| {
            reserve(state, |ticket| Event::Recast { ticket, recast })
        }),
        ShardMsg::KeepRaw(request) => respond(state, request, |state, key| {
            state.feed(Event::KeepRaw { key });
        }),
        ShardMsg::Commit { run, permit, reply } => {
            let committed = commit(state, run);
            drop(permit);
            // The blocks stay stored even if the writer has gone.
            let _ = reply.send(committed);
        }
        ShardMsg::Abort { reservation } => {
            state.feed(Event::Abort { reservation });
        }
        ShardMsg::Released => state.release_leases(),
        ShardMsg::Expect(request) => respond(state, request, |state, (keys, ms)| {
            state.feed(Event::Expect { keys, ms });
        }),
        ShardMsg::Pin(request) => respond(state, request, |state, (keys, pin)| {
            match state.call(|ticket| Event::Pin { ticket, keys, pin }) {
                Effect::Pinned { outcomes, .. } => outcomes,
                other => unexpected_effect(&other),
            }
        }),
        ShardMsg::Remove(request) => respond(state, request, remove),
        ShardMsg::EvictChosen(request) => respond(state, request, evict_chosen),
        ShardMsg::Purge(request) => respond(state, request, |state, arena| {
            match state.call(|ticket| Event::Purge { ticket, arena }) {
                Effect::Purged { blocks, .. } => ArenaPurge { blocks },
                other => unexpected_effect(&other),
            }
        }),
        ShardMsg::WakeExtension => {
            let messages = state.incarnation.take_inbox();
            has_more_work =
                state.step_extension(|extension, context| extension.handle(messages, context));
        }
        ShardMsg::ExtensionTick => {
            state.is_ticking = false;
            has_more_work = state.step_extension(|extension, context| extension.tick(context));
        }
        ShardMsg::Evict(request) => respond(state, request, |state, step| {
            state.touch_in_pause();
            state.is_evicting = true;
            let outcome = evict(state, step);
            state.is_evicting = false;
            outcome
        }),
        ShardMsg::MayShrinkTo(request) => respond(state, request, ShardState::may_shrink_to),
        ShardMsg::Resize(request) => respond(state, request, |state, ()| state.settle_budget()),
        ShardMsg::Adopt(request) => respond(state, request, |state, ()| state.adopt()),
        ShardMsg::Paging(request) => respond(state, request, |state, ()| state.shard.paging()),
        ShardMsg::Writes(request) => respond(state, request, |state, ()| state.writes.counts()),
        ShardMsg::Stats(request) => respond(state, request, |state, ()| {
            state.settle_budget();
            state.report()
        }),
        ShardMsg::KeptBytes(request) => respond(state, request, |state, domains| {
            domains.iter().map(|it| state.shard.kept_bytes_of(it)).sum()
        }),
        ShardMsg::Uses(request) => respond(state, request, |state, domains| {
            state.refresh_quotas();
            let uses = domains.iter().map(|domain| state.shard.use_of(domain));
            uses.collect()
        }),
        #[cfg(any(test, feature = "chaos"))]
        #[expect(clippy::panic, reason = "the message orders it")]
        ShardMsg::Panic => panic!("told to panic"),
        #[cfg(any(test, feature = "chaos"))]
        ShardMsg::Stall(..) => {}
    }
    has_more_work
}

/// Yields between two steps of a busy shard extension. The mailbox is never empty then, and the runtime would let this actor run
/// for a hundred steps while listeners and other shards wait.
async fn yield_to_runtime() {
    tokio::task::yield_now().await;
}

/// Handles a request and sends the response. Skips the work if the deadline has passed or the caller has gone.
fn respond<Q, A>(
    state: &mut ShardState,
    request: ShardRequest<Q, A>,
    work: impl FnOnce(&mut ShardState, Q) -> A,
) {
    if request.reply.is_closed() {
        return;
    }
    let response = if request.deadline.passed(state.link.port.clock.now()) {
        Err(RequestError::Deadline)
    } else {
        Ok(work(state, request.payload))
    };
    // Released before the response, so that a caller can send its next request immediately.
    drop(request.permit);
    // If the caller has gone, the response is dropped, which releases its pages.
    let _ = request.reply.send(response);
}

/// Panics because the state machine's response does not match the request, which is a broken invariant.
pub(super) fn unexpected_effect(effect: &Effect) -> ! {
    unreachable!("{effect:?} does not answer what the shard was asked")
}

fn match_chain(state: &mut ShardState, chain: Vec<BlockKey>) -> usize {
    match state.call(|ticket| Event::Match {
        ticket,
        chain,
        lease: None,
    }) {
        Effect::Matched { blocks, .. } => blocks,
        other => unexpected_effect(&other),
    }
}

fn handle_list(state: &mut ShardState, message: ShardMsg) {
    match message {
        ShardMsg::Lease(request) => respond(state, request, |state, (arena, keys, ms)| {
            state.lease(arena, keys, ms)
        }),
        ShardMsg::List(request) => respond(state, request, |state, (from, blocks_max)| {
            state.list(from, blocks_max)
        }),
        ShardMsg::Announce(request) => respond(state, request, |state, (from, blocks_max)| {
            state.announce(from, blocks_max)
        }),
        _ => {}
    }
}

fn get(state: &mut ShardState, wanted: GetBlocks) -> LentBlocks {
    let unverified = state.shard.unverified_among(&wanted.keys);
    let effect = state.call(|ticket| Event::Get {
        ticket,
        keys: wanted.keys,
        is_use: wanted.is_use,
        // Readers hold the pages themselves, so only their guard may end the lease.
        term: Term::Held,
    });
    let Effect::Lent { blocks, .. } = effect else {
        unexpected_effect(&effect)
    };
    let lend = |lent: Option<_>| lent.and_then(|lent| state.lend(lent, wanted.arena));
    LentBlocks {
        blocks: blocks.into_iter().map(lend).collect(),
        unverified,
    }
}

fn remove(state: &mut ShardState, keys: Vec<BlockKey>) -> u32 {
    let disk = state.link.disk.as_ref();
    let gpus = &state.link.gpus;
    let now = state.link.port.clock.now();
    let mut only_outside = 0;
    // In the same step, so that no demotion or promotion happens between the removals from the tiers.
    for key in &keys {
        let is_outside =
            disk.is_some_and(|disk| disk.find(key).is_some()) || gpus.find(key).is_some();
        only_outside += u32::from(is_outside && !state.shard.contains(key, now));
        gpus.forget(key);
        if let Some(disk) = disk {
            disk.forget(key);
        }
    }
    match state.call(|ticket| Event::Remove { ticket, keys }) {
        Effect::Removed { blocks, .. } => blocks + only_outside,
        other => unexpected_effect(&other),
    }
}

fn evict_chosen(state: &mut ShardState, mut keys: Vec<BlockKey>) -> Vec<BlockKey> {
    keys.retain(|key| {
        let status = state.shard.explain(key);
        let is_evictable = status.is_some_and(|it| it.explanation.can_go && it.leases == 0);
        if is_evictable {
            let keys = vec![*key];
            let _removed = state.call(|ticket| Event::Remove { ticket, keys });
        }
        is_evictable
    });
    keys
}

/// Advances time, recovers budget that readers of an earlier incarnation have released, and evicts one batch.
fn evict(state: &mut ShardState, step: EvictionStep) -> EvictionOutcome {
    #[cfg(test)]
    state
        .link
        .port
        .eviction_steps
        .fetch_add(1, Ordering::SeqCst);
    state.feed(Event::Tick);
    if !step.is_continuation {
        state.forget_ended_leases();
        state.step_extension(|extension, context| extension.tick(context));
    }

    state.settle_budget();
    state.resize_folder();
    state.set_demotion(Demotion::Background);
    let budget = state.budget;
    let usage = state.shard.usage_after_demotion();
    let begin = if step.is_continuation {
        budget.watermark_low
    } else {
        budget.watermark_high
    };
    let mut outcome = EvictionOutcome::default();
    if !Excess::above(&usage, &budget, begin).is_none() && state.wants_headroom() {
        // Beyond the midpoint between the high watermark and the limit, there is no time to shrink blocks, so only evict.
        let urgent = budget.watermark_high.midpoint(1_000);
        let has_time = Excess::above(&usage, &budget, urgent).is_none();
        let is_shrinking = state.link.port.shrinking.load(Ordering::SeqCst);
        if is_shrinking && has_time {
            return outcome;
        }
        let shrink = if is_shrinking || !has_time {
            Shrink::default()
        } else {
            step.shrink
        };
        let goal = Excess::above(&usage, &budget, budget.watermark_low);
        let effect = state.call(|ticket| Event::Evict {
            ticket,
            bytes_goal: goal.bytes,
            tokens_goal: goal.tokens,
            batch_max: step.batch_blocks_max,
            shrink,
        });
        let Effect::Evicted {
            more, shrinkable, ..
        } = effect
        else {
            unexpected_effect(&effect)
        };
        let candidates = shrinkable.into_iter().filter_map(|candidate| {
            let arena = candidate.lent.arena;
            Some(Candidate {
                key: candidate.key,
                is_first: candidate.is_first,
                contract_id: candidate.leeway,
                block: state.lend(candidate.lent, arena)?,
            })
        });
        outcome.candidates = candidates.collect();
        let usage = state.shard.usage_after_demotion();
        let is_below_low = Excess::above(&usage, &budget, budget.watermark_low).is_none();
        outcome.more = more && !is_below_low;
    }
    let report = state.report();
    state.meters.publish(report);
    // Blocks that could not be moved wait for the next tick.
    if !step.is_continuation && outcome.candidates.is_empty() && !outcome.more {
        outcome.candidates = state.blocks_to_move(report.scattered);
    }
    outcome
}
