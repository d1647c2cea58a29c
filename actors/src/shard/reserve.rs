//! A shard's side of block writes: it reserves the pages of consecutive blocks in one step, and commits them in another.

use ultrakv_cache::{Demotion, Effect, Event, PageRange, PutRefusal, ReserveBlock, Ticket};

use super::actor::unexpected_effect;
use super::budget::Excess;
use super::lease::Reservation;
use super::message::{Commit, Committed, Condition, Reserve, Reserved};
use super::state::{ShardState, pages};
use crate::device::Claim;

fn is_satisfied(state: &ShardState, condition: Condition) -> bool {
    match condition {
        Condition::None => true,
        Condition::After(ancestor) => {
            state.shard.contains(&ancestor, state.link.port.clock.now())
                || Excess::above(&state.shard.stats().usage, &state.budget, 500).is_none()
                || state.link.gpus.find(&ancestor).is_some()
        }
        Condition::OnGpu(key, checksum) => {
            let found = state.link.gpus.find(&key);
            found.is_some_and(|found| found.header.checksum == checksum)
        }
        Condition::OnDisk(key, checksum) => {
            let found = state.link.disk.as_ref().and_then(|disk| disk.find(&key));
            found.is_some_and(|found| found.has_checksum(checksum))
        }
    }
}

/// Reserves pages for the leading blocks of a run. It stops after a block that is not admitted, and before a later one that is refused or
/// must wait for a demotion, since that may fit once the others are committed. The result is empty if the first must wait.
pub(super) fn admit(state: &mut ShardState, run: &Reserve) -> Vec<Reserved> {
    // A block that moves between tiers was not missed.
    let is_write = matches!(run.condition, Condition::None | Condition::After(_));
    let begins_branch = |first: &ReserveBlock| {
        first
            .parent
            .is_none_or(|parent| state.shard.children(&parent) > 0)
    };
    if is_write && run.blocks.first().is_some_and(begins_branch) {
        // Policies count time in requests. Without this, a request that loads nothing would not be counted, and formerly hot blocks
        // would stay.
        state.feed(Event::Touch { keys: Vec::new() });
    }
    state.shard.prefer_part(run.arena_part);
    let mut outcomes = Vec::with_capacity(run.blocks.len());
    let mut condition = run.condition;
    let mut anchor = None;
    for block in &run.blocks {
        // A parent that is only reserved is not in the forest, so the policy weighs the block behind the last one that is.
        let parent = anchor.unwrap_or(block.parent);
        let own = run.condition.of_block(block.key, block.header.checksum);
        let Some(reserved) = try_admit(
            state,
            ReserveBlock { parent, ..*block },
            own.unwrap_or(condition),
            run.may_wait,
        ) else {
            break;
        };
        match &reserved {
            Reserved::Pages(reservation) => {
                state.shard.link(reservation.id(), block.parent);
                if run.is_late_save {
                    state.shard.mark_late_save(reservation.id());
                }
                let now = state.link.port.clock.now();
                anchor = Some(parent.filter(|parent| state.shard.contains(parent, now)));
            }
            Reserved::Known => {
                anchor = None;
                condition = Condition::None;
            }
            Reserved::Refused(_) if !outcomes.is_empty() => break,
            Reserved::NotAdmitted | Reserved::Refused(_) => {}
        }
        let is_admitted = matches!(reserved, Reserved::Pages(_));
        let is_last = matches!(reserved, Reserved::NotAdmitted | Reserved::Refused(_));
        // A refused block may be retried.
        if is_write && (is_admitted || matches!(reserved, Reserved::NotAdmitted)) {
            state.writes.record(&block.key, is_admitted);
        }
        outcomes.push(reserved);
        if is_last {
            break;
        }
    }
    state.touch_beside_writers();
    outcomes
}

/// Reserves pages for a new block; `None` if they are free only after a demotion.
fn try_admit(
    state: &mut ShardState,
    mut block: ReserveBlock,
    condition: Condition,
    may_wait: bool,
) -> Option<Reserved> {
    let key = block.key;
    let is_resident = || state.shard.contains(&key, state.link.port.clock.now());
    if !state.link.arenas.is_open(block.arena) || !is_satisfied(state, condition) && !is_resident()
    {
        return Some(Reserved::NotAdmitted);
    }
    if let Some(disk) = &state.link.disk
        && let Some(found) = disk.find(&key)
        && !is_resident()
    {
        if !matches!(condition, Condition::OnDisk(..)) {
            disk.store().touch(&key);
            return Some(Reserved::Known);
        }
        // The time that a promotion waited must not extend the block's time to live.
        block.retain.ttl_ms = disk.ttl_ms(found.expires_unix_ms);
    }
    if let Some(found) = state.link.gpus.find(&key)
        && !is_resident()
    {
        match condition {
            Condition::None | Condition::After(_) => return Some(Reserved::Known),
            Condition::OnGpu(..) => block.retain.ttl_ms = found.ttl_ms(state.link.port.clock.now()),
            Condition::OnDisk(..) => {}
        }
    }
    let mode = state.set_demotion(if may_wait {
        Demotion::Always
    } else {
        Demotion::Background
    });
    // Victims that the disk already has, or declines, are free by the second attempt.
    for _ in 0..2 {
        let block = Box::new(block);
        let reserved = reserve(state, |ticket| Event::Reserve { ticket, block });
        let demoting_bytes = state.shard.demoting_bytes();
        let is_demoting = mode == Demotion::Always && demoting_bytes > 0;
        if !is_demoting || !matches!(reserved, Reserved::Refused(PutRefusal::NoRoom)) {
            return Some(reserved);
        }
        state.release_leases();
        if state.shard.demoting_bytes() == demoting_bytes {
            break;
        }
    }
    None
}

pub(super) fn reserve(state: &mut ShardState, event: impl FnOnce(Ticket) -> Event) -> Reserved {
    if !state.may_write() {
        return Reserved::NotAdmitted;
    }
    let (reservation, extents) = match state.call(event) {
        Effect::Reserved {
            reservation,
            extents,
            ..
        } => (reservation, extents),
        Effect::Known { .. } => return Reserved::Known,
        Effect::NotAdmitted { .. } => return Reserved::NotAdmitted,
        Effect::Refused { why, .. } => return Reserved::Refused(why),
        other => unexpected_effect(&other),
    };
    match state.open_pool() {
        Ok(region) => {
            let claim = Claim::write(&region, pages(&extents));
            let ends = extents.as_slice().iter().map(PageRange::end);
            state.follow_writer(&region, ends.max().unwrap_or(0));
            let incarnation = std::sync::Arc::clone(&state.incarnation);
            let is_sampled = !state.link.gpus.shards.is_empty();
            Reserved::Pages(Reservation::new(
                reservation,
                claim,
                incarnation,
                is_sampled,
            ))
        }
        Err(error) => {
            state
                .link
                .port
                .tier_failed("failed to open an arena", &error);
            state.feed(Event::Abort { reservation });
            Reserved::NotAdmitted
        }
    }
}

/// Makes the blocks visible, in order. Those behind one that fails are dropped.
pub(super) fn commit(state: &mut ShardState, run: Vec<Commit>) -> Vec<Committed> {
    let mut has_gap = false;
    let commit = |Commit {
                      reservation,
                      checksum,
                      sample,
                      condition,
                  }| {
        // The commit then finds no reservation.
        if has_gap || !is_satisfied(state, condition) {
            state.feed(Event::Abort { reservation });
        }
        state.shard.seal(reservation, checksum);
        state.shard.seal_sample(reservation, sample);
        match state.call(|ticket| Event::Commit {
            ticket,
            reservation,
        }) {
            Effect::Stored { .. } => Committed::Stored,
            Effect::Known { .. } => Committed::Known,
            Effect::Refused { why, .. } => {
                has_gap = true;
                Committed::Refused(why)
            }
            other => unexpected_effect(&other),
        }
    };
    run.into_iter().map(commit).collect()
}
