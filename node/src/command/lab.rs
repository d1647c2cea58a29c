//! `ultrakv lab`: runs the lab crate's commands, and prints their output, progress and errors.

use std::io;

use ultrakv_lab::codecs::{self, CodecsArgs};
use ultrakv_lab::command::{self, GenerateArgs, ReplayArgs};

use crate::args::LabCommand;
use crate::exit::Failure;
use crate::hub::{self, Part};
use crate::output;
use crate::progress::Gauge;

/// The progress bar template of a replay.
const REPLAYED: &str = "{bar:24} {human_pos}/{human_len} blocks, {per_sec}, {eta} left";

/// Runs a `lab` subcommand.
pub(super) fn run(command: &LabCommand) -> Result<(), Failure> {
    match command {
        LabCommand::Replay(arguments) => replay(arguments),
        LabCommand::Generate(arguments) => generate(arguments),
        LabCommand::Codecs(arguments) => codecs(arguments),
    }
}

fn codecs(arguments: &CodecsArgs) -> Result<(), Failure> {
    let mut arguments = arguments.clone();
    if let Some(model) = &mut arguments.model {
        *model = super::block_on(hub::folder(model, Part::Whole))?;
    }
    let report = codecs::run(&arguments, &mut |step| output::message(step));
    let report = report.map_err(|error| failed("measuring", &error, error.code()))?;
    output::data(&report)
}

fn replay(arguments: &ReplayArgs) -> Result<(), Failure> {
    let mut screen = Gauge::new(REPLAYED, "replayed");
    let report = command::replay(arguments, &mut |done, total| screen.show(done, total));
    drop(screen);
    let report = report.map_err(|error| failed("replaying", &error, error.code()))?;
    output::data(&report)
}

fn generate(arguments: &GenerateArgs) -> Result<(), Failure> {
    match command::generate(arguments, &mut io::stdout().lock()) {
        Ok(report) => output::message(&report),
        // A closed pipe, as in `ultrakv lab generate chat | head`, is not a failure.
        Err(error) if error.source.kind() == io::ErrorKind::BrokenPipe => {}
        Err(error) => return Err(failed("generating", &error, error.code())),
    }
    Ok(())
}

fn failed(doing: &str, error: &dyn std::error::Error, code: &str) -> Failure {
    Failure::caused(doing, error).code(code)
}
