//! Runs `tests/python` against real nodes: the Python package `ultrakv`, and third-party `OpenAI` clients. It is skipped
//! where Python or its packages are absent, and fails for their absence under `CI`.

use std::io::Write as _;
use std::process::Command;

use ultrakv_tests::{binary, external_program, without_own_variables};

#[test]
fn the_python_client_and_the_vllm_connector_pass_their_tests() {
    let packages = "import hatchling, langchain_openai, numpy, pytest, redis, xxhash, yaml";
    let peers = [
        external_program("python", &["-c", packages]),
        external_program("openssl", &["version"]),
    ];
    let [Some(python), Some(_)] = peers else {
        return;
    };
    let mut command = Command::new(python);
    without_own_variables(&mut command);
    let output = command
        .args(["-m", "pytest", "--quiet", "-rs"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/python"))
        .env("ULTRAKV_BIN", binary().expect("a binary"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .expect("python runs");
    // Straight to stderr, which the test harness does not capture.
    for line in String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter(|it| it.starts_with("SKIPPED"))
    {
        writeln!(std::io::stderr(), "{line}").expect("stderr is open");
    }
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
