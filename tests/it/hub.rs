//! Tests of models given by name: downloaded from a hub or found in the Python client's cache, and then served.

mod server;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use ultrakv_tests::{Node, Said, binary, peer, say_skipped, ultrakv, without_own_variables};

use self::server::{COMMIT, Cut, Hub, MODEL, Served};

const COMMAND_WITHIN: Duration = Duration::from_secs(120);
const WEIGHTS: &str = "model.safetensors";
const TOKEN: &str = "hf_S3CRET0123456789";
/// Where nobody listens.
const NOWHERE: &str = "http://127.0.0.1:1";
/// What a command ends with when nobody answers it.
const UNREACHABLE: i32 = 3;

fn fixture(name: &str) -> PathBuf {
    let models = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixtures");
    models.join(name)
}

/// Variables, of which the later ones count.
fn with<'a>(own: &'a [(&str, String)], more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let own = own.iter().map(|(name, value)| (*name, value.as_str()));
    own.chain(more.iter().copied()).collect()
}

/// A hub, and a machine that has nothing of it yet.
struct Desk {
    hub: Hub,
    home: TempDir,
}

impl Desk {
    fn new(model: &str) -> Self {
        Self {
            hub: Hub::of(&fixture(model)),
            home: tempfile::tempdir().expect("a folder"),
        }
    }

    /// What a process of this machine is told. An empty variable stands for none, whatever this process was told itself.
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

    fn pull(&self, name: &str, more: &[(&str, &str)]) -> Said {
        let own = self.variables();
        let said = ultrakv(&["model", "pull", name], &with(&own, more), COMMAND_WITHIN);
        said.expect("it runs")
    }

    /// Pulls the model, which must succeed, and gives its folder.
    fn pulled(&self) -> PathBuf {
        let said = self.pull(MODEL, &[]);
        assert_eq!(said.code, Some(0), "{}", said.err);
        PathBuf::from(said.out.trim())
    }

    /// A node that is told of the model by its name.
    fn node(&self, log: &str, more: &[(&str, &str)]) -> Node {
        let config = format!("model: {{folder: {MODEL}}}\nlog: {{level: '{log}'}}\n");
        Node::start(&config, &with(&self.variables(), more)).expect("a node")
    }

    fn cache(&self) -> PathBuf {
        self.home.path().join("hub/models--acme--tiny")
    }

    /// How much of a file has arrived that is not whole.
    fn partial_bytes(&self) -> Option<u64> {
        let mut blobs = fs::read_dir(self.cache().join("blobs")).ok()?.flatten();
        let partial = blobs.find(|blob| {
            let name = blob.file_name();
            name.to_string_lossy().ends_with(".incomplete")
        });
        Some(partial?.metadata().ok()?.len())
    }

    /// From which byte on weights were asked for, each time since the last look.
    fn ranges(&self) -> Vec<Option<String>> {
        let asked = self.hub.asked().into_iter();
        let bytes = asked.filter(|asked| !asked.path.contains("/resolve/"));
        bytes
            .map(|mut asked| asked.headers.remove("range"))
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_is_fetched_by_its_name_and_served_under_it() {
    let desk = Desk::new("llama");
    let folder = desk.pulled();
    assert_eq!(folder, desk.cache().join("snapshots").join(COMMIT));
    for file in fs::read_dir(fixture("llama")).expect("the fixture") {
        let file = file.expect("a file");
        let fetched = fs::read(folder.join(file.file_name())).ok();
        // Of all files there, only this one is nothing to an engine.
        let expected = (file.file_name() != "expected.json")
            .then(|| fs::read(file.path()).expect("its bytes"));
        assert!(fetched == expected, "{}", file.path().display());
    }
    desk.hub.asked();
    desk.pulled();
    let again: Vec<String> = desk
        .hub
        .asked()
        .into_iter()
        .map(|asked| asked.path)
        .collect();
    assert_eq!(again, [format!("/{MODEL}/resolve/main/config.json")]);

    // Whoever has a model needs no hub.
    let node = desk.node("info", &[("HF_ENDPOINT", NOWHERE)]);
    let log = node.log().expect("its log");
    assert!(log.contains("using the cached copy of"), "{log}");
    let models = reqwest::get(node.http("/v1/models")).await;
    let models: Value = models.expect("an answer").json().await.expect("JSON");
    assert_eq!(models["data"][0]["id"], MODEL);
    let body = json!({"model": MODEL, "prompt": "Once", "max_tokens": 4, "temperature": 0});
    let request = reqwest::Client::new().post(node.http("/v1/completions"));
    let answer = request.json(&body).send().await.expect("an answer");
    let (status, answer) = (answer.status(), answer.text().await);
    assert_eq!(status, 200, "{answer:?}");
}

#[test]
fn pythons_client_and_ours_find_what_the_other_fetched() {
    const FETCH: &str = "import sys, huggingface_hub as hub\n\
        for name in sys.argv[2:]: hub.hf_hub_download(sys.argv[1], name)";
    let Some(python) = peer("python", &["-c", "import huggingface_hub"]) else {
        return;
    };
    let files = fs::read_dir(fixture("mistral")).expect("the fixture");
    let files = files.map(|file| file.expect("a file").file_name());
    let files: Vec<_> = files.filter(|name| name != "expected.json").collect();
    let fetch = |desk: &Desk, offline: &str| {
        let mut command = Command::new(&python);
        command.args(["-c", FETCH, MODEL]).args(&files);
        for (name, value) in desk.variables() {
            if value.is_empty() {
                command.env_remove(name);
            } else {
                command.env(name, value);
            }
        }
        let said = command.env("HF_HUB_OFFLINE", offline).output();
        let said = said.expect("python runs");
        let err = String::from_utf8_lossy(&said.stderr);
        assert!(said.status.success(), "{err}");
    };
    let theirs = Desk::new("mistral");
    fetch(&theirs, "0");
    let said = theirs.pull(MODEL, &[("HF_HUB_OFFLINE", "1")]);
    assert_eq!(said.code, Some(0), "{}", said.err);

    let ours = Desk::new("mistral");
    ours.pulled();
    fetch(&ours, "1");
}

#[test]
fn a_download_that_breaks_off_goes_on_where_it_stopped() {
    let desk = Desk::new("mistral");
    desk.hub.cut(Cut::Close(50_000));
    let folder = desk.pulled();
    assert_eq!(desk.ranges(), [None, Some("bytes=50000-".to_owned())]);
    let (fetched, whole) = (folder.join(WEIGHTS), fixture("mistral").join(WEIGHTS));
    assert!(fs::read(fetched).expect("weights") == fs::read(whole).expect("weights"));
}

#[test]
fn a_killed_download_leaves_nothing_that_is_taken_for_whole() {
    let desk = Desk::new("mistral");
    desk.hub.cut(Cut::Hang(50_000));
    let mut command = Command::new(binary().expect("a binary"));
    without_own_variables(&mut command);
    command
        .args(["model", "pull", MODEL])
        .envs(desk.variables());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("it runs");
    let mut looks = 0;
    while desk.partial_bytes() != Some(50_000) {
        looks += 1;
        assert!(looks < 6_000, "half of the weights arrive within a minute");
        thread::sleep(Duration::from_millis(10));
    }
    child.kill().expect("killed");
    child.wait().expect("gone");

    let snapshot = desk.cache().join("snapshots").join(COMMIT);
    assert!(snapshot.join("config.json").exists() && !snapshot.join(WEIGHTS).exists());
    let said = desk.pull(MODEL, &[("HF_HUB_OFFLINE", "1")]);
    assert!(said.err.contains("error[hub_offline]"), "{}", said.err);
    desk.hub.asked();
    assert!(desk.pulled().join(WEIGHTS).exists());
    assert_eq!(desk.ranges(), [Some("bytes=50000-".to_owned())]);
    assert_eq!(desk.partial_bytes(), None);
}

#[test]
fn what_is_wrong_is_told_with_a_code_and_before_weights_are_fetched() {
    let check = |desk: &Desk, name: &str, more: &[(&str, &str)], code: i32, error: &str| {
        let said = desk.pull(name, more);
        let told = said.err.contains(&format!("error[{error}]")) && said.err.contains("hint: ");
        assert!(
            told && said.code == Some(code),
            "{error}: {:?} {}",
            said.code,
            said.err
        );
        assert!(desk.ranges().is_empty(), "{error}");
    };
    let desk = Desk::new("mistral");
    check(&desk, "acme/huge", &[], 1, "hub_unknown_model");
    check(&desk, "acme/tiny@v9", &[], 1, "hub_unknown_revision");
    check(
        &desk,
        MODEL,
        &[("HF_ENDPOINT", NOWHERE)],
        UNREACHABLE,
        "hub_unreachable",
    );
    check(&desk, MODEL, &[("HF_ENDPOINT", "acme")], 2, "hub_endpoint");
    check(&desk, MODEL, &[("HF_HUB_OFFLINE", "1")], 1, "hub_offline");
    check(&desk, MODEL, &[("HF_HOME", "/dev/null")], 1, "hub_cache");
    desk.hub.change(WEIGHTS, |file| file.size = 1 << 60);
    check(&desk, MODEL, &[], 1, "hub_no_space");

    let desk = Desk::new("mistral");
    let other = br#"{"model_type": "gpt2"}"#.to_vec();
    desk.hub
        .change("config.json", |file| *file = Served::honest(other));
    check(&desk, MODEL, &[], 1, "model_unsupported_architecture");
}

#[test]
fn a_bare_404_does_not_spoil_the_cache() {
    for (file, code) in [(WEIGHTS, 1), ("chat_template.jinja", 0)] {
        let desk = Desk::new("mistral");
        desk.hub.hide(Some(file));
        let said = desk.pull(MODEL, &[]);
        assert!(
            said.code == Some(code) && said.err.contains(file),
            "{}",
            said.err
        );
        assert!(
            !desk
                .cache()
                .join(".no_exist")
                .join(COMMIT)
                .join(file)
                .exists()
        );
        desk.hub.hide(None);
        assert!(desk.pulled().join(file).exists());
    }
}

#[test]
fn a_file_is_fetched_despite_an_unconfirmed_absence() {
    let desk = Desk::new("mistral");
    let marks = desk.cache().join(".no_exist").join(COMMIT);
    fs::create_dir_all(&marks).expect("a folder");
    for file in [
        WEIGHTS,
        "model.safetensors.index.json",
        "tokenizer.json",
        "chat_template.jinja",
    ] {
        fs::write(marks.join(file), "").expect("written");
    }
    let folder = desk.pulled();
    assert!(folder.join(WEIGHTS).exists() && folder.join("chat_template.jinja").exists());
}

#[test]
fn damaged_weights_are_thrown_away() {
    let desk = Desk::new("mistral");
    desk.hub.change(WEIGHTS, |file| file.bytes.reverse());
    let said = desk.pull(MODEL, &[]);
    assert!(said.err.contains("error[hub_damaged]"), "{}", said.err);
    assert_eq!(desk.partial_bytes(), None);
    desk.hub.change(WEIGHTS, |file| file.bytes.reverse());
    assert!(desk.pulled().join(WEIGHTS).exists());
}

#[test]
fn a_token_opens_the_hub_and_is_shown_to_nobody_else() {
    let desk = Desk::new("mistral");
    desk.hub.guard(TOKEN);
    let said = desk.pull(MODEL, &[]);
    assert_eq!(said.code, Some(4), "{}", said.err);
    assert!(said.err.contains("error[hub_refused]"), "{}", said.err);
    desk.hub.asked();

    let log = "debug,reqwest=trace,hyper=trace,hyper_util=trace";
    let node = desk.node(log, &[("HF_TOKEN", TOKEN)]);
    assert!(!node.log().expect("its log").contains("S3CRET"));
    for asked in desk.hub.asked() {
        let shows = asked.headers.contains_key("authorization");
        assert_eq!(shows, asked.path.contains("/resolve/"), "{}", asked.path);
    }
}

/// Needs the hub itself, which is nobody's to start: where it does not answer, that is said, also under CI.
#[test]
fn the_public_hub_is_understood() {
    const MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
    let config = format!("https://huggingface.co/{MODEL}/resolve/main/config.json");
    let asked = async {
        let client = reqwest::Client::builder().timeout(Duration::from_secs(10));
        let answer = client.build()?.get(config).send().await?;
        answer.error_for_status().map(drop)
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if let Err(error) = runtime.block_on(asked) {
        say_skipped(&format!("the public hub does not answer: {error}"));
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
    let said = ultrakv(&plan, &variables, COMMAND_WITHIN).expect("it runs");
    if said.code == Some(UNREACHABLE) {
        say_skipped(&format!("the public hub answers no more: {}", said.err));
        return;
    }
    assert_eq!(said.code, Some(0), "{}", said.err);
    let plan: Value = serde_json::from_str(&said.out).expect("JSON");
    assert_eq!(plan["shape"]["layers"], 30, "{plan}");
}
