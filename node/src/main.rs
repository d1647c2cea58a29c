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
mod model_server;
mod numa;
mod output;
mod progress;
mod settings;
mod shutdown;
mod signals;
mod telemetry;
mod version;

use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _};

use crate::args::{Arguments, Command};

fn main() -> ExitCode {
    heap::avoid_huge_pages();
    let outcome = command::run(&arguments());
    exit::code(outcome)
}

fn arguments() -> Arguments {
    let matches = Arguments::command().get_matches();
    let mut arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let (Command::Health(health), Some((_, flags))) =
        (&mut arguments.command, matches.subcommand())
    {
        // `health --admin X` must check X, and not the node at the default URL.
        let is_given = |id| flags.value_source(id) == Some(ValueSource::CommandLine);
        health.ready |= is_given("admin_url") && !is_given("url");
    }
    arguments
}
