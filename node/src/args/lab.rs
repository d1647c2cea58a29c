//! Arguments of `ultrakv lab`. The lab crate defines those of each subcommand.

use clap::Subcommand;
use ultrakv_lab::codecs::CodecsArgs;
use ultrakv_lab::command::{GenerateArgs, ReplayArgs};

/// `ultrakv lab`.
#[derive(Debug, Subcommand)]
pub(crate) enum LabCommand {
    /// Replay a trace and compare eviction policies with the offline optimum.
    Replay(ReplayArgs),
    /// Generate a trace from a seed: chats, agents, templates, documents, phases, scans.
    Generate(GenerateArgs),
    /// Measure each codec's error, ratio and speed, and check error contracts.
    Codecs(CodecsArgs),
}
