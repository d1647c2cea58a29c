//! Offline evaluation for UltraKV: replays traces through eviction policies at given capacities, and measures what each codec
//! costs and saves.
//!
//! It drives the shard's own forest, policies and codecs through the calls that a shard makes; nothing is reimplemented.
//!
//! # Map
//! | Module | Contents |
//! |---|---|
//! | [`trace`] | requests as chains of blocks, and the trace file formats |
//! | [`generate`] | seeded traces: chats, agents, templates, documents, phases, scans |
//! | [`cache`] | a forest and a policy with a capacity limit, fed one request at a time |
//! | [`optimum`] | the offline optimum |
//! | [`replay`] | every policy at every capacity, and the savings |
//! | [`command`] | the commands that replay and generate traces |
//! | [`form`] | output formats: table or JSON |
//! | [`report`] | the results as a table, JSON and a chart |
//! | [`codecs`] | each codec's error, ratio and speed on synthetic, dumped or model-computed keys and values |

pub mod cache;
pub mod codecs;
pub mod command;
mod core_time;
mod decoded;
pub mod form;
pub mod generate;
pub mod optimum;
pub mod replay;
pub mod report;
pub mod trace;
