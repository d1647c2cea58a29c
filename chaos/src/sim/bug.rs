//! Planted bugs: their names, what each breaks, and seeds known to catch them. A simulator that misses them proves nothing about
//! correct code.

use serde::Serialize;
use ultrakv_cluster::Incarnation;
#[cfg(any(test, feature = "sabotage"))]
use ultrakv_cluster::entry::InjectedFaults;
use ultrakv_cluster::entry::{Replica, Timing};

/// A bug that can be planted on purpose, to check that the simulation catches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bug {
    /// A planted bug: replicas accept messages of lower epochs, and owners accept such requests.
    EpochUnchecked,
    /// A planted bug: the owner responds before all in-sync members have the write.
    AnswerEarly,
    /// A planted bug: the tenure is checked before the value is read, instead of after.
    TenureFirst,
    /// A planted bug: a restarted node acts as its previous incarnation.
    BootForgotten,
    /// A planted bug: the leader grants tenures without confirming its leadership.
    GrantUnconfirmed,
    /// A planted bug: the leader grants tenures to nodes that have not yet applied their own transition to up.
    GrantUnheard,
    /// A planted bug: a restarted voter votes though it promised not to.
    PromiseForgotten,
    /// A planted bug: the leader declares a node down while its tenure may still be valid.
    DownEarly,
    /// A planted bug: the only member of a slot is removed while it is merely unresponsive, and the slot is reassigned.
    SoleClaimed,
    /// A planted bug: the entry log reports a sync that it has not done.
    SyncSkipped,
}

impl Bug {
    /// All planted bugs.
    pub const ALL: [Self; 10] = [
        Self::EpochUnchecked,
        Self::AnswerEarly,
        Self::TenureFirst,
        Self::BootForgotten,
        Self::GrantUnconfirmed,
        Self::GrantUnheard,
        Self::PromiseForgotten,
        Self::DownEarly,
        Self::SoleClaimed,
        Self::SyncSkipped,
    ];

    /// The bug's name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::EpochUnchecked => "epoch_unchecked",
            Self::AnswerEarly => "answer_early",
            Self::TenureFirst => "tenure_first",
            Self::BootForgotten => "boot_forgotten",
            Self::GrantUnconfirmed => "grant_unconfirmed",
            Self::GrantUnheard => "grant_unheard",
            Self::PromiseForgotten => "promise_forgotten",
            Self::DownEarly => "down_early",
            Self::SoleClaimed => "sole_claimed",
            Self::SyncSkipped => "sync_skipped",
        }
    }

    /// Returns the bug with this name.
    #[must_use]
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|bug| bug.name() == name)
    }

    /// Whether this build can plant this bug: four of the bugs are inside the replica state machine and need the `sabotage` feature.
    #[must_use]
    pub const fn is_there(self) -> bool {
        let is_in_replica = matches!(
            self,
            Self::EpochUnchecked | Self::AnswerEarly | Self::TenureFirst | Self::BootForgotten
        );
        !is_in_replica || cfg!(any(test, feature = "sabotage"))
    }
}

/// Creates a replica, with the bug if it is a replica bug.
#[cfg(any(test, feature = "sabotage"))]
pub(super) fn replica(shard: Incarnation, bug: Option<Bug>) -> Replica {
    let planted = InjectedFaults {
        epoch_unchecked: bug == Some(Bug::EpochUnchecked),
        answer_early: bug == Some(Bug::AnswerEarly),
        tenure_first: bug == Some(Bug::TenureFirst),
        boot_forgotten: bug == Some(Bug::BootForgotten),
    };
    Replica::sabotaged(shard, Timing::default(), planted)
}

/// Creates a replica and ignores the planted bug, because replica bugs need the `sabotage` feature.
#[cfg(not(any(test, feature = "sabotage")))]
pub(super) fn replica(shard: Incarnation, _: Option<Bug>) -> Replica {
    Replica::new(shard, Timing::default())
}
