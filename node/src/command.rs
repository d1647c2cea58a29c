//! Dispatches the subcommands, each of which has its own module.

mod backup;
mod bench;
mod certs;
mod cluster;
mod config;
mod demo;
mod doctor;
mod health;
mod import;
mod lab;
mod model;
mod monitor;
mod node;
mod policy;
mod prompts;
mod quota;
mod services;
mod start;
mod stats;
mod storage;
mod token;
mod tune;

use std::future::Future;

use crate::args::{Arguments, Command};
use crate::exit::{Failure, Status};

/// Runs the subcommand that the command line selects.
pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    match &arguments.command {
        Command::Start(arguments) => match arguments.nodes {
            Some(count) => demo::local::run(&arguments.settings, count),
            None => {
                demo::local::refuse_its_folder(&arguments.settings)?;
                start::run(arguments)
            }
        },
        Command::Bench(arguments) => bench::run(arguments),
        Command::Demo(arguments) => demo::run(arguments),
        Command::Stats(arguments) => block_on(stats::run(arguments)),
        Command::Monitor(arguments) => block_on(monitor::run(arguments)),
        Command::Doctor(arguments) => block_on(doctor::run(arguments)),
        Command::Health(arguments) => block_on(health::run(arguments)),
        Command::Services(arguments) => services::run(arguments),
        Command::Config(command) => config::run(command),
        Command::Certs(command) => certs::run(command),
        Command::Cluster(command) => block_on(cluster::run(command)),
        Command::Node(command) => block_on(node::run(command)),
        Command::Token(command) => block_on(token::run(command)),
        Command::Policy(arguments) => block_on(policy::policy(arguments)),
        Command::Explain(arguments) => block_on(policy::explain(arguments)),
        Command::Prompts(command) => block_on(prompts::run(command)),
        Command::Quota(command) => block_on(quota::run(command)),
        Command::Budget(arguments) => block_on(tune::budget(arguments)),
        Command::Strategy(arguments) => block_on(tune::strategy(arguments)),
        Command::Backup(command) => block_on(backup::run(command)),
        Command::Storage(command) => block_on(storage::run(command)),
        Command::Import(arguments) => block_on(import::run(arguments)),
        Command::Model(command) => block_on(model::run(command)),
        Command::Lab(command) => lab::run(command),
    }
}

/// Runs a client command on a single-threaded runtime.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Status::Failed, format!("cannot start a runtime: {error}")))?
        .block_on(work)
}
