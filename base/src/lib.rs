//! Lossless integer conversions, and checks of invariants. This crate is internal: its items may change in any release.

mod convert;
mod invariant;

pub use convert::{to_micros, to_millis, to_u64, to_usize};
pub use invariant::DebugUnwrap;
