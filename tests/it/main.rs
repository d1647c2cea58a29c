//! The workspace's integration test binary:
//!
//! - [`end_to_end`]: requests to a real process: reuse, isolation, invalid input, shutdown;
//! - [`secrets`]: no secret appears in logs or displayed settings;
//! - [`cluster`]: clusters of real processes: routing, failures, joins, leaves, rolling restarts, untrusted nodes;
//! - [`hub`]: model downloads from a mock hub, and the cache shared with Python's client;
//! - [`servers`]: a node whose remote model servers stop and restart;
//! - [`clients`]: third-party clients;
//! - [`faq`]: every command and snippet of the FAQ;
//! - [`docker`]: the image and compose files on a real engine (skipped without one).

mod clients;
mod cluster;
mod docker;
mod end_to_end;
mod faq;
mod hub;
mod secrets;
mod servers;
