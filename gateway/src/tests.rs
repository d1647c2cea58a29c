//! Tests of the inference and entry routes over real sockets, with the full supervision tree, a tiny reference model and a client
//! that can disconnect.

mod entries;
mod fixture;
mod openai;
mod process;
