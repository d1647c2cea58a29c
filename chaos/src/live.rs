//! Fault injection for live clusters: real processes on simulated hosts, faults between them, client load, and a record of every
//! response.
//!
//! Every resource is named after its run, counts what it did, and is removed on drop. [`crate::linear`] and [`record`] decide
//! whether the cluster behaved correctly.

pub mod calm;
pub mod disk;
pub mod faults;
pub mod grow;
pub mod hostile;
pub mod inject;
pub mod load;
pub mod netns;
pub mod probe;
pub mod record;
pub mod relay;
pub mod report;
mod resp;
pub mod run;
pub mod scenario;
pub mod shell;
pub mod testbed;
pub mod tools;

pub use ultrakv_tests::{http, process};
