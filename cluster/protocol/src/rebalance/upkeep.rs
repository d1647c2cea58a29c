//! The leader's duties besides moving slots: the cluster's version, the directory's limit, and members that have vanished.
//!
//! A member has *vanished* once it has been down for the grace period. Nothing waits for it from then on.

use std::collections::BTreeSet;

use ultrakv_cache::Now;
use ultrakv_wire::{Incarnation, NodeId};

use super::{Rebalancer, incarnation_of};
use crate::metadata::{BRANCHES_SINCE, COMMANDS_VERSION, Command, MemberState, View};

/// A block member is removed after this long at the latest. Its stores stay readers of the log of deletions, so it keeps its blocks.
const FORGET_BLOCK_MEMBER_MS: u64 = 5 * 60 * 1_000;

/// The settings that a leader applies to the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upkeep {
    forget_after_ms: u64,
    directory_bytes_max: u64,
    shrinks_on_stop: bool,
}

impl Upkeep {
    /// Members that are down for `forget_after_ms` are removed, and the directory may take at least `directory_bytes_max`.
    #[must_use]
    pub const fn new(forget_after_ms: u64, directory_bytes_max: u64) -> Self {
        Self {
            forget_after_ms,
            directory_bytes_max,
            shrinks_on_stop: false,
        }
    }

    /// Sets whether members that stop pass their slots on when a slot could otherwise be left without a running replica.
    #[must_use]
    pub const fn shrinking_on_stop(mut self, shrinks_on_stop: bool) -> Self {
        self.shrinks_on_stop = shrinks_on_stop;
        self
    }
}

impl Rebalancer {
    /// Makes this rebalancer apply these settings.
    #[must_use]
    pub const fn with_upkeep(mut self, upkeep: Option<Upkeep>) -> Self {
        self.upkeep = upkeep;
        self
    }

    /// Whether the members that are stopping lose their slots now, because all targets of some slot may be away.
    pub(super) fn must_empty_stopping(&self, view: &View) -> bool {
        let is_planned = |node| {
            let counts = view.slots().counts().get(&node);
            counts.is_some_and(|counts| counts.target_owned + counts.target_following > 0)
        };
        let away = view
            .members()
            .full()
            .filter(|(node, record)| record.state != MemberState::Up && is_planned(*node));
        self.upkeep.is_some_and(|upkeep| upkeep.shrinks_on_stop)
            && away.count() >= self.rules.copies
    }

    pub(super) fn keep_up(&self, view: &View, now: Now, commands: &mut Vec<Command>) {
        let down_for = |ms: u64| -> BTreeSet<Incarnation> {
            let down = self.down.iter();
            let long = down.filter(|(_, since)| now.since_ms(**since) >= ms);
            long.map(|(incarnation, _)| *incarnation).collect()
        };
        let vanished = down_for(self.rules.grace_ms);
        commands.extend(raise(view, &vanished));
        let keyrings = view.services().iter().map(|(_, _, keyring)| keyring);
        let awaited = keyrings.flat_map(|keyring| keyring.waiting_for(keyring.generation));
        let awaited: BTreeSet<Incarnation> = awaited.collect();
        let excused = awaited.intersection(&vanished).copied();
        commands.extend(excused.map(Command::lease_lost));
        if let Some(upkeep) = self.upkeep {
            commands.extend(view.directory_limit_change(upkeep.directory_bytes_max));
            let mut gone = down_for(upkeep.forget_after_ms.max(self.rules.grace_ms));
            let absent = down_for(FORGET_BLOCK_MEMBER_MS.max(self.rules.grace_ms)).into_iter();
            gone.extend(absent.filter(|it| view.members().is_blocks_only(it.node)));
            let gone = gone
                .into_iter()
                .filter(|gone| !may_have_only_copy(view, gone.node));
            commands.extend(gone.map(Command::member_leave));
        }
    }
}

/// Returns the command that raises the cluster's version, once every member's binary supports the next one. Commands of that
/// version are refused until then.
fn raise(view: &View, vanished: &BTreeSet<Incarnation>) -> Option<Command> {
    let from = view.version();
    let to = view.version().checked_add(1)?;
    let is_due = from > 0
        && to <= COMMANDS_VERSION
        && view.members().present().all(|member| {
            // Binaries that apply the raise to an earlier version refuse it for any member that lacks support.
            let is_ignored = to >= BRANCHES_SINCE && vanished.contains(&incarnation_of(member));
            is_ignored || member.1.versions.contains(to)
        });
    is_due.then_some(Command::VersionRaise { from, to })
}

/// Whether a member that is down has an entry log that a slot without a running replica may need.
fn may_have_only_copy(view: &View, node: NodeId) -> bool {
    if view.members().is_blocks_only(node) {
        return false;
    }
    // A member that is down stays only in the slots of which it is the last replica.
    let counts = view.slots().counts().get(&node);
    let is_last = counts.is_some_and(|counts| counts.owned > 0) || view.awaits_log(node);
    view.entry_log(node).is_some() && (is_last || view.slots().ownerless() > 0)
}
