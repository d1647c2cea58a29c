//! One integration binary for the whole house. Contents:
//!
//! - [`tidy`]: the rules of the house, read from its manifests and sources;
//! - [`doors`]: real requests to a real process: reuse, isolation, wrong input, shutdown;
//! - [`secrets`]: what no log and no shown setting holds;
//! - [`cluster`]: clusters of real processes: any node answers, deaths, joins, leaves, rolling restarts, strangers;
//! - [`hub`]: models fetched by their names from a hub of our own, and as Python's client has them;
//! - [`servers`]: a node whose model is other processes, stopped and started again;
//! - [`clients`]: other people's programs, and our Python module, against our doors (they skip aloud when absent);
//! - [`engines`]: the pytest suite of the Python package `ultrakv` and its vLLM connector;
//! - [`faq`]: every command and snippet of the FAQ, run as it stands;
//! - [`docker`]: our image and compose files under a real engine (skips aloud without one).

#![expect(
    clippy::expect_used,
    reason = "a test fails by panicking, in its helpers too"
)]

mod clients;
mod cluster;
mod docker;
mod doors;
mod engines;
mod faq;
mod hub;
mod secrets;
mod servers;
mod tidy;
