//! Checks that the tests of one crate use the same builds of their dependencies as those of the whole workspace.

use std::collections::BTreeSet;
use std::process::Command;

use crate::{ALLOWED_DEPENDENCIES, assert_none, manifest, root};

/// Each dependency of the selected crates' tests, with its features.
fn dependencies(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--prefix=depth", "--format= {p} [{f}]"])
        .args(selection)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let tree = String::from_utf8_lossy(&output.stdout);
    let rows = tree.lines().filter_map(|line| line.split_once(' '));
    rows.filter(|(depth, _)| *depth != "0")
        .map(|(_, row)| row.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn testing_one_crate_compiles_no_dependency_again() {
    let (whole, mut found) = (dependencies(&["--workspace"]), Vec::new());
    for (member, _) in ALLOWED_DEPENDENCIES {
        // These have no tests or dependencies, or must run before anything large is compiled.
        if ["base", "gpu/test-driver", "tests/features", "tests/tidy"].contains(member) {
            continue;
        }
        let table = manifest(member);
        let name = table["package"]["name"].as_str().expect("a name");
        for row in dependencies(&["--package", name]).difference(&whole) {
            let (package, _) = row.split_once(" [").expect("a list of features");
            let wanted = Vec::from_iter(whole.iter().filter(|it| it.starts_with(package)));
            found.push(format!("{member} has {row}, and the workspace {wanted:?}"));
        }
    }
    assert_none("features to add to tests/features/Cargo.toml", &found);
}
