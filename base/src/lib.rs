//! What every crate may need: the catalogue of errors, lossless integer conversions, and checks of invariants.

mod convert;
pub mod errors;
mod invariant;

pub use convert::{to_micros, to_millis, to_u64, to_usize};
pub use invariant::DebugUnwrap;
