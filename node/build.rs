//! Passes the commit of this build to the compiler as `BUILD_COMMIT`. Without a checkout, a variable of that name supplies it.

use std::path::Path;
use std::process::Command;

const COMMIT_DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
    // A commit appends to the log of HEAD. A missing file would make Cargo run this script for every build.
    for name in ["HEAD", "logs/HEAD"] {
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|it| Path::new(it).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    let commit = rev_parse(&["HEAD"]).or_else(|| std::env::var("BUILD_COMMIT").ok());
    let short = commit.as_deref().and_then(|it| it.get(..COMMIT_DIGITS));
    println!(
        "cargo::rustc-env=BUILD_COMMIT={}",
        short.unwrap_or("unknown")
    );
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // Names the repository, because an unpacked archive may lie inside another one.
    git.args(["--git-dir=../.git", "rev-parse"]).args(arguments);
    let output = git.output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
