//! Runs system tools (`ip`, `nft`, `tc`, `mount`) without a shell, and turns their failures into errors that name the command.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

/// Runs a program to its end and returns its standard output.
///
/// # Errors
/// If it cannot be run, or exits with a non-zero status; the error includes its stderr.
pub fn run(program: &str, arguments: &[&str]) -> Result<String> {
    run_with_input(program, arguments, "")
}

/// As [`run`], with `input` on its standard input.
pub(crate) fn run_with_input(program: &str, arguments: &[&str], input: &str) -> Result<String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("running {program}"))?;
    if let Some(mut pipe) = child.stdin.take() {
        // A program that exited early reports the reason itself.
        let _ended_early = pipe.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let err = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{program} {}: {}: {}",
            arguments.join(" "),
            output.status,
            err.trim()
        );
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// Why network and disk faults cannot be made here; `None` when they can.
#[must_use]
pub fn missing() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("namespaces and mounts need root".to_owned());
    }
    for (program, probe) in [("ip", "-V"), ("tc", "-V"), ("nft", "-v"), ("mount", "-V")] {
        if run(program, &[probe]).is_err() {
            return Some(format!("`{program}` is not installed"));
        }
    }
    None
}
