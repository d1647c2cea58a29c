//! Bugs that a simulator can inject, to prove that its checkers detect them.
//!
//! Without the `sabotage` feature, every check here is a constant `false` and the compiler removes the dependent code. With it,
//! only replicas that are built with a bug are affected.

/// The bugs injected into a replica; none by default.
#[cfg(feature = "sabotage")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InjectedFaults {
    /// Whether to inject the bug that replicas accept messages of lower epochs.
    pub epoch_unchecked: bool,
    /// Whether to inject the bug that the owner acknowledges a write before the other replicas have prepared it.
    pub answer_early: bool,
    /// Whether to inject the bug that the tenure is checked before the value is read.
    pub tenure_first: bool,
    /// Whether to inject the bug that a shard's new incarnation mistakes itself for the member that its previous incarnation was.
    pub boot_forgotten: bool,
}

/// Placeholder for builds without bug injection.
#[cfg(not(feature = "sabotage"))]
#[derive(Clone, Copy, Debug)]
pub(super) struct InjectedFaults;

#[cfg(feature = "sabotage")]
impl InjectedFaults {
    /// The setting without any injected bug.
    pub const NONE: Self = Self {
        epoch_unchecked: false,
        answer_early: false,
        tenure_first: false,
        boot_forgotten: false,
    };

    pub(super) const fn epoch_unchecked(self) -> bool {
        self.epoch_unchecked
    }

    pub(super) const fn respond_early(self) -> bool {
        self.answer_early
    }

    pub(super) const fn tenure_first(self) -> bool {
        self.tenure_first
    }

    pub(super) const fn boot_id_ignored(self) -> bool {
        self.boot_forgotten
    }
}

#[cfg(not(feature = "sabotage"))]
impl InjectedFaults {
    /// The setting without any injected bug.
    pub(super) const NONE: Self = Self;

    pub(super) const fn epoch_unchecked(self) -> bool {
        false
    }

    pub(super) const fn respond_early(self) -> bool {
        false
    }

    pub(super) const fn tenure_first(self) -> bool {
        false
    }

    pub(super) const fn boot_id_ignored(self) -> bool {
        false
    }
}
