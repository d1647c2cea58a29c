//! `ultrakv model`: downloads models from a hub ahead of time.

use crate::args::{ModelCommand, ModelPullArguments};
use crate::exit::Failure;
use crate::{hub, output};

/// Runs a `model` subcommand.
pub(super) async fn run(command: &ModelCommand) -> Result<(), Failure> {
    match command {
        ModelCommand::Pull(arguments) => pull(arguments).await,
    }
}

async fn pull(arguments: &ModelPullArguments) -> Result<(), Failure> {
    let pulled = hub::pull(&arguments.name).await?;
    output::result(arguments.output, &pulled, || {
        output::data(&pulled.folder.display().to_string())
    })
}
