//! The `ultrakv` binary: command line, startup, shutdown and telemetry.
//!
//! It contains no caching logic. It reads the settings, starts the other crates in order, and turns each outcome into a message
//! and an exit status.

mod announce;
mod args;
mod boot;
mod client;
mod command;
mod exit;
mod format;
mod heap;
mod hub;
mod memory;
mod output;
mod progress;
mod settings;
mod shutdown;
mod telemetry;

use std::process::ExitCode;

use clap::Parser as _;

fn main() -> ExitCode {
    heap::avoid_huge_pages();
    let arguments = args::Arguments::parse();
    let outcome = command::run(&arguments);
    exit::code(outcome)
}
