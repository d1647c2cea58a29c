//! Commits: optimistic transactions on the entries of one slot, which the slot's owner decides.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use ultrakv_actors::{Deadline, Domain};
use ultrakv_cache::{EntryClass, entry_slot};
use ultrakv_cluster_protocol::replica::{Change, Key, OnlyIf, Op, Step};

use super::{EntryAck, EntryError, EntryRefusal, EntryRouter};

/// The change that a multi-key commit makes to one entry.
#[derive(Clone)]
pub enum EntryChange {
    /// Leaves the entry unchanged; the commit only checks its version.
    Keep,
    /// Writes the entry.
    Put {
        /// The value to store.
        value: Bytes,
        /// Whether the entry may be evicted.
        class: EntryClass,
        /// The entry's time to live in milliseconds; `None` for no limit.
        ttl_ms: Option<u64>,
    },
    /// Deletes the entry.
    Delete,
}

/// One entry of a multi-key commit, with its expected version and its change.
#[derive(Clone)]
pub struct EntryStep {
    /// The entry's name.
    pub name: Bytes,
    /// The version that the entry must have; `None` if it must be absent.
    pub expected: Option<u64>,
    /// The change to apply to the entry.
    pub change: EntryChange,
}

impl EntryChange {
    fn change(&self) -> Option<Change> {
        match self {
            Self::Keep => None,
            Self::Put {
                value,
                class,
                ttl_ms,
            } => Some(Change::Put {
                value: Arc::from(&**value),
                class: *class,
                ttl_ms: *ttl_ms,
            }),
            Self::Delete => Some(Change::Delete),
        }
    }
}

impl fmt::Debug for EntryChange {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.change())
    }
}

impl fmt::Debug for EntryStep {
    /// Prints only sizes, because names are users' data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryStep({:?}, {:?})", self.expected, self.change)
    }
}

/// A single put or delete as a conditional write, which needs no encoded list of steps.
fn plain_op(steps: &[Step]) -> Option<Op> {
    let [step] = steps else {
        return None;
    };
    let only_if = step.only_if;
    match step.change.clone()? {
        Change::Put {
            value,
            class,
            ttl_ms,
        } => Some(Op::Put {
            value,
            class,
            ttl_ms,
            only_if,
        }),
        Change::Delete => Some(Op::Delete { only_if }),
        Change::Expire { .. } => None,
    }
}

impl EntryRouter {
    /// Checks and changes distinct names of one slot, all or none. Without a change it is a linearizable read of their versions.
    /// Returns the version of the entries that it wrote.
    ///
    /// # Errors
    /// [`EntryError::Conflict`] if a check fails; [`EntryRefusal::TooLarge`] for steps that exceed the limits or span slots;
    /// otherwise as [`EntryRouter::put`].
    pub async fn commit(
        &self,
        domain: &Domain,
        steps: Vec<EntryStep>,
        deadline: Deadline,
    ) -> Result<u64, EntryError> {
        let step = |step: &EntryStep| Step {
            key: Key::of(domain, &step.name),
            only_if: step.expected.map_or(OnlyIf::Absent, OnlyIf::Version),
            change: step.change.change(),
        };
        let steps = Vec::from_iter(steps.iter().map(step));
        let Some((Step { key, .. }, others)) = steps.split_first() else {
            return Ok(0);
        };
        let slot = others.first().map(|_| entry_slot(&key.name));
        if !Step::fit(&steps)
            || others
                .iter()
                .any(|it| Some(entry_slot(&it.key.name)) != slot)
        {
            return Err(EntryRefusal::TooLarge.into());
        }
        let changes = steps.iter().filter(|step| step.change.is_some()).count();
        let (key, op) = match plain_op(&steps) {
            Some(op) => (key.clone(), op),
            None => (key.group(), Op::commit(&steps)),
        };
        // A check alone waits for no disk, and has no outcome to be in doubt about.
        let router = self.with_ack(if changes == 0 {
            EntryAck::All
        } else {
            self.ack
        });
        match router.write(key, op, deadline).await {
            Ok((version, _)) => Ok(version.0),
            Err(EntryError::OutcomeUnknown(_)) if changes == 0 => Err(EntryError::Unavailable),
            Err(error) => Err(error),
        }
    }
}
