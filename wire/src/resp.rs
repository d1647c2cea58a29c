//! The server's side of the Redis protocol, RESP 2 and 3: a bounded parser of commands, and an encoder of replies.

mod parse;
mod reply;

pub use parse::{Frame, ParseError, Parser, integer};
pub use reply::{Output, Reply};
