//! Tests of models given by name: downloaded from a hub or found in the Python client's cache, and then served.

mod server;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use ultrakv_tests::{
    CommandOutput, Node, binary, external_program, report_skipped, ultrakv, without_own_variables,
};

use self::server::{COMMIT, Cut, Hub, MODEL, MockFile};

const COMMAND_WITHIN: Duration = Duration::from_secs(120);
const WEIGHTS: &str = "model.safetensors";
const TOKEN: &str = "hf_S3CRET0123456789";
/// An address with no listener.
const NOWHERE: &str = "http://127.0.0.1:1";
/// The exit code of a command that cannot connect.
const UNREACHABLE: i32 = 3;

fn fixture(name: &str) -> PathBuf {
    let models = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixtures");
    models.join(name)
}

/// Concatenates two lists of variables; later ones override earlier ones.
fn with<'a>(own: &'a [(&str, String)], more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let own = own.iter().map(|(name, value)| (*name, value.as_str()));
    own.chain(more.iter().copied()).collect()
}

/// The test fixture: a mock hub and an empty local cache.
struct HubFixture {
    hub: Hub,
    home: TempDir,
}

impl HubFixture {
    fn new(model: &str) -> Self {
        Self {
            hub: Hub::of(&fixture(model)),
            home: tempfile::tempdir().expect("a folder"),
        }
    }

    /// The environment of a process under test. An empty variable counts as unset, and overrides any inherited value.
    fn variables(&self) -> Vec<(&'static str, String)> {
        let unset = [
            "HF_HUB_CACHE",
            "HUGGINGFACE_HUB_CACHE",
            "HF_HUB_OFFLINE",
            "TRANSFORMERS_OFFLINE",
            "HF_TOKEN",
            "HF_TOKEN_PATH",
            "HUGGING_FACE_HUB_TOKEN",
        ];
        let mut variables = unset.map(|name| (name, String::new())).to_vec();
        variables.push(("HF_HOME", self.home.path().display().to_string()));
        variables.push(("HF_ENDPOINT", self.hub.endpoint()));
        variables
    }

    fn pull(&self, name: &str, more: &[(&str, &str)]) -> CommandOutput {
        let own = self.variables();
        let output = ultrakv(&["model", "pull", name], &with(&own, more), COMMAND_WITHIN);
        output.expect("it runs")
    }

    /// Pulls the model, which must succeed, and returns its folder.
    fn pulled(&self) -> PathBuf {
        let output = self.pull(MODEL, &[]);
        assert_eq!(output.code, Some(0), "{}", output.err);
        PathBuf::from(output.out.trim())
    }

    /// Starts a node that is configured with the model's name.
    fn node(&self, log: &str, more: &[(&str, &str)]) -> Node {
        let config = format!("model: {{folder: {MODEL}}}\nlog: {{level: '{log}'}}\n");
        Node::start(&config, &with(&self.variables(), more)).expect("a node")
    }

    fn cache(&self) -> PathBuf {
        self.home.path().join("hub/models--acme--tiny")
    }

    /// The length of the incomplete download, if there is one.
    fn partial_bytes(&self) -> Option<u64> {
        let mut blobs = fs::read_dir(self.cache().join("blobs")).ok()?.flatten();
        let partial = blobs.find(|blob| {
            let name = blob.file_name();
            name.to_string_lossy().ends_with(".incomplete")
        });
        Some(partial?.metadata().ok()?.len())
    }

    /// Returns the `Range` header of each request for weights since the last call.
    fn ranges(&self) -> Vec<Option<String>> {
        let requests = self.hub.take_requests().into_iter();
        let bytes = requests.filter(|requests| !requests.path.contains("/resolve/"));
        bytes
            .map(|mut requests| requests.headers.remove("range"))
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_is_fetched_by_its_name_and_served_under_it() {
    let setup = HubFixture::new("llama");
    let folder = setup.pulled();
    assert_eq!(folder, setup.cache().join("snapshots").join(COMMIT));
    for file in fs::read_dir(fixture("llama")).expect("the fixture") {
        let file = file.expect("a file");
        let fetched = fs::read(folder.join(file.file_name())).ok();
        // This is the only file of the fixture that an engine does not read.
        let expected = (file.file_name() != "expected.json")
            .then(|| fs::read(file.path()).expect("its bytes"));
        assert!(fetched == expected, "{}", file.path().display());
    }
    setup.hub.take_requests();
    setup.pulled();
    let again: Vec<String> = setup
        .hub
        .take_requests()
        .into_iter()
        .map(|recorded| recorded.path)
        .collect();
    assert_eq!(again, [format!("/{MODEL}/resolve/main/config.json")]);

    // A cached model needs no hub.
    let node = setup.node("info", &[("HF_ENDPOINT", NOWHERE)]);
    let log = node.log().expect("its log");
    assert!(log.contains("using the cached copy of"), "{log}");
    let models = reqwest::get(node.http("/v1/models")).await;
    let models: Value = models.expect("an answer").json().await.expect("JSON");
    assert_eq!(models["data"][0]["id"], MODEL);
    let body = json!({"model": MODEL, "prompt": "Once", "max_tokens": 4, "temperature": 0});
    let request = reqwest::Client::new().post(node.http("/v1/completions"));
    let response = request.json(&body).send().await.expect("an answer");
    let (status, response) = (response.status(), response.text().await);
    assert_eq!(status, 200, "{response:?}");
}

#[test]
fn cache_is_shared_with_the_python_client() {
    const FETCH: &str = "import sys, huggingface_hub as hub\n\
        for name in sys.argv[2:]: hub.hf_hub_download(sys.argv[1], name)";
    let Some(python) = external_program("python", &["-c", "import huggingface_hub"]) else {
        return;
    };
    let files = fs::read_dir(fixture("mistral")).expect("the fixture");
    let files = files.map(|file| file.expect("a file").file_name());
    let files: Vec<_> = files.filter(|name| name != "expected.json").collect();
    let fetch = |setup: &HubFixture, offline: &str| {
        let mut command = Command::new(&python);
        command.args(["-c", FETCH, MODEL]).args(&files);
        for (name, value) in setup.variables() {
            if value.is_empty() {
                command.env_remove(name);
            } else {
                command.env(name, value);
            }
        }
        // The client fails on a timeout of more than 24 days, which the caller may have set.
        command.env_remove("HF_HUB_ETAG_TIMEOUT");
        let output = command.env("HF_HUB_OFFLINE", offline).output();
        let output = output.expect("python runs");
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{err}");
    };
    let theirs = HubFixture::new("mistral");
    fetch(&theirs, "0");
    let output = theirs.pull(MODEL, &[("HF_HUB_OFFLINE", "1")]);
    assert_eq!(output.code, Some(0), "{}", output.err);

    let ours = HubFixture::new("mistral");
    ours.pulled();
    fetch(&ours, "1");
}

#[test]
fn a_download_that_breaks_off_goes_on_where_it_stopped() {
    let setup = HubFixture::new("mistral");
    setup.hub.cut(Cut::Close(50_000));
    let folder = setup.pulled();
    assert_eq!(setup.ranges(), [None, Some("bytes=50000-".to_owned())]);
    let (fetched, whole) = (folder.join(WEIGHTS), fixture("mistral").join(WEIGHTS));
    assert!(fs::read(fetched).expect("weights") == fs::read(whole).expect("weights"));
}

#[test]
fn a_killed_download_leaves_nothing_that_is_taken_for_whole() {
    let setup = HubFixture::new("mistral");
    setup.hub.cut(Cut::Hang(50_000));
    let mut command = Command::new(binary().expect("a binary"));
    without_own_variables(&mut command);
    command
        .args(["model", "pull", MODEL])
        .envs(setup.variables());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("it runs");
    let mut polls = 0;
    while setup.partial_bytes() != Some(50_000) {
        polls += 1;
        assert!(polls < 6_000, "half of the weights arrive within a minute");
        thread::sleep(Duration::from_millis(10));
    }
    child.kill().expect("killed");
    child.wait().expect("gone");

    let snapshot = setup.cache().join("snapshots").join(COMMIT);
    assert!(snapshot.join("config.json").exists() && !snapshot.join(WEIGHTS).exists());
    let output = setup.pull(MODEL, &[("HF_HUB_OFFLINE", "1")]);
    assert!(output.err.contains("error[hub_offline]"), "{}", output.err);
    setup.hub.take_requests();
    assert!(setup.pulled().join(WEIGHTS).exists());
    assert_eq!(setup.ranges(), [Some("bytes=50000-".to_owned())]);
    assert_eq!(setup.partial_bytes(), None);
}

#[test]
fn errors_have_a_code_and_precede_the_download_of_weights() {
    let check = |setup: &HubFixture, name: &str, more: &[(&str, &str)], code: i32, error: &str| {
        let output = setup.pull(name, more);
        let is_reported =
            output.err.contains(&format!("error[{error}]")) && output.err.contains("hint: ");
        assert!(
            is_reported && output.code == Some(code),
            "{error}: {:?} {}",
            output.code,
            output.err
        );
        assert!(setup.ranges().is_empty(), "{error}");
    };
    let setup = HubFixture::new("mistral");
    check(&setup, "acme/huge", &[], 1, "hub_unknown_model");
    check(&setup, "acme/tiny@v9", &[], 1, "hub_unknown_revision");
    check(
        &setup,
        MODEL,
        &[("HF_ENDPOINT", NOWHERE)],
        UNREACHABLE,
        "hub_unreachable",
    );
    check(&setup, MODEL, &[("HF_ENDPOINT", "acme")], 2, "hub_endpoint");
    check(&setup, MODEL, &[("HF_HUB_OFFLINE", "1")], 1, "hub_offline");
    check(&setup, MODEL, &[("HF_HOME", "/dev/null")], 1, "hub_cache");
    setup.hub.change(WEIGHTS, |file| file.size = 1 << 60);
    check(&setup, MODEL, &[], 1, "hub_no_space");

    let setup = HubFixture::new("mistral");
    let other = br#"{"model_type": "gpt2"}"#.to_vec();
    setup
        .hub
        .change("config.json", |file| *file = MockFile::new(other));
    check(&setup, MODEL, &[], 1, "model_unsupported_architecture");
}

#[test]
fn a_bare_404_does_not_spoil_the_cache() {
    for (file, code) in [(WEIGHTS, 1), ("chat_template.jinja", 0)] {
        let setup = HubFixture::new("mistral");
        setup.hub.hide(Some(file));
        let output = setup.pull(MODEL, &[]);
        assert!(
            output.code == Some(code) && output.err.contains(file),
            "{}",
            output.err
        );
        assert!(
            !setup
                .cache()
                .join(".no_exist")
                .join(COMMIT)
                .join(file)
                .exists()
        );
        setup.hub.hide(None);
        assert!(setup.pulled().join(file).exists());
    }
}

#[test]
fn a_file_is_fetched_despite_an_unconfirmed_absence() {
    let setup = HubFixture::new("mistral");
    let marks = setup.cache().join(".no_exist").join(COMMIT);
    fs::create_dir_all(&marks).expect("a folder");
    for file in [
        WEIGHTS,
        "model.safetensors.index.json",
        "tokenizer.json",
        "chat_template.jinja",
    ] {
        fs::write(marks.join(file), "").expect("written");
    }
    let folder = setup.pulled();
    assert!(folder.join(WEIGHTS).exists() && folder.join("chat_template.jinja").exists());
}

#[test]
fn damaged_weights_are_thrown_away() {
    let setup = HubFixture::new("mistral");
    setup.hub.change(WEIGHTS, |file| file.bytes.reverse());
    let output = setup.pull(MODEL, &[]);
    assert!(output.err.contains("error[hub_damaged]"), "{}", output.err);
    assert_eq!(setup.partial_bytes(), None);
    setup.hub.change(WEIGHTS, |file| file.bytes.reverse());
    assert!(setup.pulled().join(WEIGHTS).exists());
}

#[test]
fn token_is_sent_only_to_the_hub_and_never_logged() {
    let setup = HubFixture::new("mistral");
    setup.hub.require_token(TOKEN);
    let output = setup.pull(MODEL, &[]);
    assert_eq!(output.code, Some(4), "{}", output.err);
    assert!(output.err.contains("error[hub_refused]"), "{}", output.err);
    setup.hub.take_requests();

    let log = "debug,reqwest=trace,hyper=trace,hyper_util=trace";
    let node = setup.node(log, &[("HF_TOKEN", TOKEN)]);
    assert!(!node.log().expect("its log").contains("S3CRET"));
    for request in setup.hub.take_requests() {
        let shows = request.headers.contains_key("authorization");
        assert_eq!(
            shows,
            request.path.contains("/resolve/"),
            "{}",
            request.path
        );
    }
}

/// Needs the public hub, which the tests cannot start: if it is unreachable, the test reports that it is skipped, also under CI.
#[test]
fn the_public_hub_is_understood() {
    const MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
    let config = format!("https://huggingface.co/{MODEL}/resolve/main/config.json");
    let probe = async {
        let client = reqwest::Client::builder().timeout(Duration::from_secs(10));
        let response = client.build()?.get(config).send().await?;
        response.error_for_status().map(drop)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if let Err(error) = runtime.block_on(probe) {
        report_skipped(&format!("the public hub does not answer: {error}"));
        return;
    }
    let home = tempfile::tempdir().expect("a folder");
    let home = home.path().display().to_string();
    let variables = [
        ("HF_HOME", home.as_str()),
        ("HF_HUB_CACHE", ""),
        ("HF_ENDPOINT", ""),
    ];
    let plan = ["config", "plan", "--model-dir", MODEL, "-o", "json"];
    let output = ultrakv(&plan, &variables, COMMAND_WITHIN).expect("it runs");
    if output.code == Some(UNREACHABLE) {
        report_skipped(&format!("the public hub answers no more: {}", output.err));
        return;
    }
    assert_eq!(output.code, Some(0), "{}", output.err);
    let plan: Value = serde_json::from_str(&output.out).expect("JSON");
    assert_eq!(plan["shape"]["layers"], 30, "{plan}");
}
