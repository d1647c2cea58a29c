//! The `lab replay` and `lab generate` commands. Printing and exiting are left to the caller.
//!
//! The codec lab's command is [`crate::codecs::run`](mod@crate::codecs::run).

mod generate;
mod replay;

pub use generate::{GenerateArgs, GenerateError, generate};
pub use replay::{ReplayArgs, ReplayError, TraceForm, replay};
