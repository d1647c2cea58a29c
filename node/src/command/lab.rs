//! `ultrakv lab`: runs the lab crate's commands, and prints their output, progress and errors.

use std::io;

use ultrakv_lab::codecs::{self, CodecsArgs};
use ultrakv_lab::command::{self, GenerateArgs, ReplayArgs};

use crate::args::LabCommand;
use crate::exit::Failure;
use crate::hub::{self, Part};
use crate::output;
use crate::progress::Gauge;

/// How far a replay is.
const REPLAYED: &str = "{bar:24} {human_pos}/{human_len} blocks, {per_sec}, {eta} left";

/// Runs one of them.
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
    let told = codecs::run(&arguments, &mut |step| output::note(step));
    let told = told.map_err(|error| failed("measuring", &error, error.code(), error.hint()))?;
    output::data(&told)
}

fn replay(arguments: &ReplayArgs) -> Result<(), Failure> {
    let mut screen = Gauge::new(REPLAYED, "replayed");
    let told = command::replay(arguments, &mut |done, total| screen.show(done, total));
    drop(screen);
    let told = told.map_err(|error| failed("replaying", &error, error.code(), error.hint()))?;
    output::data(&told)
}

fn generate(arguments: &GenerateArgs) -> Result<(), Failure> {
    match command::generate(arguments, &mut io::stdout().lock()) {
        Ok(told) => output::note(&told),
        // `ultrakv lab generate chat | head` has seen enough, which is not a failure of ours.
        Err(error) if error.source.kind() == io::ErrorKind::BrokenPipe => {}
        Err(error) => return Err(failed("generating", &error, error.code(), error.hint())),
    }
    Ok(())
}

fn failed(doing: &str, error: &dyn std::error::Error, code: &str, hint: &str) -> Failure {
    Failure::caused(doing, error).code(code).hint(hint)
}
