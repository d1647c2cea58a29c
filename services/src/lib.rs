//! The non-inference logic of UltraKV's six business services: text analysis, document export, workflows and agents. The crate is
//! pure: it has no I/O, clock or threads, time is an argument, and equal calls give equal results.
//!
//! # Map
//! | Module | Contents |
//! |---|---|
//! | [`analysis`] | a text's structure, redundancy, similarity and readability |
//! | [`draft`] | the document in a model's output, its title and its language |
//! | [`export`] | rendering a document in ten formats, and scoring it |
//! | [`workflow`] | the state machine that schedules a workflow's steps |
//! | [`agents`] | the agent catalogue, and the prompt for each capability |
//!
//! # Invariants
//! 1. **Every input has a limit**, stated as a constant. Larger input is rejected with a stable code and a hint, which bounds
//!    time and memory.
//! 2. **Text stays text**: caller input never becomes markup, a control word, a path, a script or an instruction.
//! 3. **Equal inputs give byte-identical outputs** on every node: nothing depends on a clock, a per-process seed or an address.

pub mod agents;
pub mod analysis;
pub mod draft;
pub mod export;
pub mod workflow;
