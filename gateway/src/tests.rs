//! The generating doors over real sockets: a whole tree, a tiny reference model, a client that can
//! leave.

mod entries;
mod fixture;
mod openai;
mod process;
