//! Optimistic transactions on the keys of one slot. The owner checks every step, then numbers all changes as one write. A write
//! is replicated, committed and logged as a whole, so no reader sees a part of it.

use serde::{Deserialize, Serialize};

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::Effect;
use super::order::{Denied, Growth};
use super::owner::{PARKED_MAX, Parked};
use super::request::{Delay, OnlyIf, Refusal, SlotResponse};
use super::types::{Change, Key, NAME_BYTES_MAX, RECORD_BYTES_MAX, Version, entry_bytes};

/// The most steps, one per key, in one multi-key commit.
pub const COMMIT_STEPS_MAX: usize = 512;

/// The most bytes of all names and values in one multi-key commit.
pub const COMMIT_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// One step of a multi-key commit: a key, its condition and its change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The key that this step of the commit checks or changes.
    pub key: Key,
    /// What must hold for the commit to be applied.
    pub only_if: OnlyIf,
    /// The put or delete to apply; `None` if the step only checks its condition.
    pub change: Option<Change>,
}

impl Step {
    fn bytes(&self) -> usize {
        let value_bytes = match &self.change {
            Some(Change::Put { value, .. }) => value.len(),
            _ => 0,
        };
        self.key.name.len().saturating_add(value_bytes)
    }

    /// Whether these steps are within the limits of one commit.
    #[must_use]
    pub fn fit(steps: &[Self]) -> bool {
        let is_valid = |step: &Self| {
            step.key.name.len() <= NAME_BYTES_MAX
                && !step.key.is_group()
                && !matches!(step.change, Some(Change::Expire { .. }))
        };
        steps.len() <= COMMIT_STEPS_MAX
            && steps.iter().all(is_valid)
            && steps.iter().map(Self::bytes).sum::<usize>() <= COMMIT_BYTES_MAX
    }
}

impl Replica {
    /// Decides a multi-key commit against all earlier writes. A commit without a change is a read, and returns version 0.
    pub(super) fn transact(
        &mut self,
        ticket: u64,
        steps: Vec<Step>,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Denied> {
        if !world.tenure.is_held() {
            return Err(Delay::NoTenure.into());
        }
        if !Step::fit(&steps) {
            return Err(Refusal::TooLarge.into());
        }
        let now = world.now;
        let mut depends_on = None;
        let mut more_bytes = 0_usize;
        let mut parts: Vec<(Key, Change)> = Vec::new();
        let mut puts = Vec::new();
        for step in steps {
            let key = step.key;
            let state = self.state_of(&key, world)?;
            if !self.holds(step.only_if, &key, &state, world) {
                let version = state.stored.map(|stored| stored.version);
                self.refuse(ticket, &key, Refusal::Condition { version }, world, effects);
                return Ok(());
            }
            depends_on = self.list.last_about(&key).max(depends_on);
            if let Some(Change::Put { value, class, .. }) = &step.change {
                let growth = Growth::of(&key, value, *class, &state)?;
                more_bytes += growth.more_bytes;
                puts.push((key.clone(), growth.value_bytes));
            }
            parts.extend(step.change.map(|change| (key, change)));
        }
        if !self.all_have_capacity(more_bytes, world, effects)
            || !self.has_capacity_for(&puts, world)
        {
            return Err(Refusal::Full.into());
        }
        let mut version = Version(0);
        if let Some((key, first)) = parts.first().cloned() {
            let (key, change) = if parts.len() == 1 {
                (key, first)
            } else {
                (key.group(), Change::group(&parts))
            };
            version = self.number(key, change, now)?;
            depends_on = Some(version.seq());
        } else if !world.tenure.is_held() {
            return Err(Delay::NoTenure.into());
        }
        let response = SlotResponse::Done {
            version,
            existed: false,
        };
        match (&mut self.role, depends_on) {
            (Role::Owner(owner), Some(at)) if owner.parked.len() < PARKED_MAX => {
                owner.park(at, ticket, Parked::Write(response));
            }
            (_, Some(_)) => return Err(Delay::Busy.into()),
            (_, None) => effects.push(Effect::response(ticket, response)),
        }
        Ok(())
    }

    /// Whether this store has capacity for all of these keys and value lengths together.
    fn has_capacity_for(&self, puts: &[(Key, usize)], world: &mut World<'_>) -> bool {
        let mut ahead_bytes = self.list.bytes();
        puts.iter().all(|(key, value_bytes)| {
            let fits = world.store.has_room(key, *value_bytes, ahead_bytes);
            ahead_bytes += entry_bytes(key, *value_bytes);
            fits
        })
    }
}
