//! The disk tier: blocks that memory evicted, in a log of segments with a byte budget.
//!
//! ```text
//!   offer ──► queue ──write──► newest segment … oldest segment ──reclaim──► deleted
//!                                    ▲                │
//!                                    └── blocks that were used, or their whole segment
//! ```
//!
//! This crate has no threads and reads no clock. Methods of [`Store`] that do I/O say that they block; the others only take a
//! short lock. A block that cannot be read back intact is a miss. `docs/reference/formats.md` specifies the files.
//!
//! A [`Store`] is one folder, and [`Stores`] spreads blocks over several. The main folder also holds the file of the entry log, a
//! [`Journal`].

mod direct;
mod directory;
mod format;
mod index;
mod journal;
pub mod memory_index;
mod missed;
mod mounts;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod storage;
mod store;
mod stores;

#[cfg(test)]
mod tests;

pub use format::{Record, VERSION};
pub use index::Summary;
pub use journal::{Compaction, Damage, Journal};
pub use missed::Deletion;
pub use mounts::Mounts;
pub use storage::{Folder, Storage};
pub use store::{Claim, Observer, OpenError, Report, Share, Status, Store, Worth};
pub use stores::{Declined, Member, Stores, TierPlan};

/// `value × numerator / denominator`; 0 if the denominator is.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let quotient = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into());
    u64::try_from(quotient.unwrap_or(0)).unwrap_or(u64::MAX)
}
