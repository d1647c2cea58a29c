//! Tests of the image and compose files on a real Docker engine, with a prebuilt binary. Resources are named after the process
//! and test, and only those are removed; other containers are never touched.
//!
//! No registry is used: `tests/base-image` builds the base image once from Debian packages. The tests report that they are
//! skipped if Docker, compose, debootstrap or root is missing.

mod cluster;
mod services;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::ops::RangeInclusive;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use reqwest::StatusCode;
use serde_json::{Value, json};
use ultrakv_actors::Clock;
use ultrakv_tests::{binary, external_program, skip};

/// The timeout from `compose up` until every health check has succeeded once, on a loaded machine.
const EVENT_TIMEOUT: Duration = Duration::from_secs(600);
/// The prefix of project and image names; the test process's id follows.
const PREFIX: &str = "ultrakv-test-";
/// The output format of a Docker event: its status, its service and any exit code.
const EVENT: &str = "{{.Status}} {{index .Actor.Attributes \"com.docker.compose.service\"}} {{index .Actor.Attributes \"exitCode\"}}";
/// Nodes of our largest compose file.
const NODES_MAX: usize = 5;
/// The ports of the business services.
const SERVICE_PORTS: RangeInclusive<u16> = 8000..=8005;
/// The user of the image; files that a container reads are given to it.
const IMAGE_USER: u32 = 10001;
const TOKEN: &str = "a-token-of-the-tests-0001";
const ADMIN_TOKEN: &str = "an-admin-token-of-the-tests-0002";

/// Runs a program to its end and returns what it wrote to standard output.
fn out(program: &mut Command) -> String {
    let output = program.stdin(Stdio::null()).output().expect("it runs");
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program:?}: {}\n{err}",
        output.status
    );
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn docker(arguments: &[&str]) -> String {
    out(Command::new("docker").args(arguments))
}

/// Returns `docker compose`, or `docker-compose` if only that is installed.
fn compose_program() -> Option<Vec<String>> {
    let plugin = Command::new("docker")
        .args(["compose", "version"])
        .output()
        .is_ok_and(|output| output.status.success());
    if plugin {
        return Some(vec!["docker".to_owned(), "compose".to_owned()]);
    }
    external_program("docker-compose", &["version"]).map(|program| vec![program])
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The base image of the tests, built on first use.
fn base_image() -> &'static str {
    static BASE: OnceLock<String> = OnceLock::new();
    BASE.get_or_init(|| out(&mut Command::new(root().join("tests/base-image"))))
}

/// Removes the leftovers of killed test runs, whose containers would otherwise restart forever.
fn reap() {
    let label = "{{.Label \"com.docker.compose.project\"}}";
    let rows: [(&[&str], String, &[&str]); 4] = [
        (
            &["ps", "--all"],
            format!("{{{{.ID}}}} {label}"),
            &["rm", "--force"],
        ),
        (
            &["network", "ls"],
            format!("{{{{.ID}}}} {label}"),
            &["network", "rm"],
        ),
        (
            &["volume", "ls"],
            format!("{{{{.Name}}}} {label}"),
            &["volume", "rm"],
        ),
        (
            &["image", "ls"],
            "{{.Repository}}:{{.Tag}} {{.Repository}}".to_owned(),
            &["image", "rm"],
        ),
    ];
    for (list, format, remove) in rows {
        let listed = docker(&[list, &["--format", &format]].concat());
        let lines = listed.lines().filter_map(|line| line.split_once(' '));
        for (thing, _) in lines.filter(|(_, project)| is_left_behind(project)) {
            let mut command = Command::new("docker");
            let _best_effort = command.args(remove).arg(thing).output();
        }
    }
}

/// Whether a project belongs to a test process that no longer exists.
fn is_left_behind(project: &str) -> bool {
    let maker = project
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.split('-').next());
    let maker = maker.and_then(|pid| pid.parse::<u32>().ok());
    maker.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
}

/// A compose project with its own image; both are removed on drop.
struct Project {
    compose: Vec<String>,
    /// The name of the compose file.
    file: &'static str,
    name: String,
    image: String,
    folder: tempfile::TempDir,
}

impl Project {
    fn new(compose: Vec<String>, file: &'static str) -> Self {
        let name = format!("{PREFIX}{}-{file}", std::process::id());
        let project = Self {
            compose,
            file,
            image: format!("{name}:prebuilt"),
            name,
            folder: tempfile::tempdir().expect("a folder"),
        };
        project.build();
        let tokens = project.tokens();
        fs::write(&tokens, format!("*:write {TOKEN}\nadmin {ADMIN_TOKEN}\n")).expect("written");
        fs::set_permissions(&tokens, fs::Permissions::from_mode(0o400)).expect("its mode");
        chown(&tokens, Some(IMAGE_USER), Some(IMAGE_USER)).expect("given away");
        project
    }

    fn tokens(&self) -> PathBuf {
        self.folder.path().join("tokens")
    }

    /// Builds the final stage around the binary under test, in a context that holds nothing else.
    fn build(&self) {
        let context = self.folder.path().join("context");
        let folder = context.join("docker/bin");
        fs::create_dir_all(&folder).expect("a folder");
        fs::copy(binary().expect("a binary"), folder.join("ultrakv")).expect("copied");
        fs::copy(root().join(".dockerignore"), context.join(".dockerignore")).expect("copied");
        let file = root().join("docker/Dockerfile");
        let base = format!("BASE_IMAGE={}", base_image());
        let mut build = Command::new("docker");
        build.args(["build", "--quiet", "--target", "prebuilt", "--build-arg"]);
        build.args([&base, "--tag", &self.image, "--file"]);
        out(build.arg(file).arg(&context));
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let (program, before) = self.compose.split_first().expect("a program");
        let mut command = Command::new(program);
        command.args(before).args(arguments);
        self.set_env(&mut command);
        command
    }

    /// Sets the environment variables that make a command, and any compose that it runs, use this project.
    fn set_env(&self, command: &mut Command) {
        let file = format!("docker/{}.yaml", self.file);
        command.env("COMPOSE_FILE", root().join(file));
        command.env("COMPOSE_PROJECT_NAME", &self.name);
        command.env("ULTRAKV_IMAGE", &self.image);
        command.env("ULTRAKV_TOKENS", self.tokens());
        // The nodes are not optimised, and an unprivileged container cannot raise the priority of the Raft threads.
        command.envs([
            ("ULTRAKV_CLUSTER__HEARTBEAT_MS", "250"),
            ("ULTRAKV_CLUSTER__ELECTION_MS_MIN", "800"),
            ("ULTRAKV_CLUSTER__ELECTION_MS_MAX", "2000"),
        ]);
        // Port 0 is any free one.
        command.envs([("ULTRAKV_HTTP_PORT", "0"), ("ULTRAKV_ADMIN_PORT", "0")]);
        for node in 1..=NODES_MAX {
            for listener in ["HTTP", "ADMIN"] {
                command.env(format!("ULTRAKV_{listener}_PORT_{node}"), "0");
            }
        }
        for port in SERVICE_PORTS {
            command.env(format!("ULTRAKV_PORT_{port}"), "0");
        }
    }

    /// Subscribes to the Docker events of the project's containers.
    fn events(&self) -> Events {
        let project = format!("label=com.docker.compose.project={}", self.name);
        let mut child = Command::new("docker")
            .args(["events", "--since", "1m", "--filter", "type=container"])
            .args(["--filter", &project, "--format", EVENT])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("docker runs");
        let (sender, lines) = mpsc::channel();
        let reader = BufReader::new(child.stdout.take().expect("its output"));
        std::thread::spawn(move || {
            for line in reader.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Events { child, lines }
    }

    fn logs(&self) -> String {
        let output = self.command(&["logs", "--no-color"]).output();
        output
            .map(|output| String::from_utf8_lossy_owned(output.stdout))
            .unwrap_or_default()
    }

    /// Returns the URL at which the host reaches a node's listener.
    fn url(&self, node: &str, port: &str, path: &str) -> String {
        let address = out(&mut self.command(&["port", node, port]));
        assert!(address.starts_with("127.0.0.1:"), "{address}");
        format!("http://{address}{path}")
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _best_effort = self
            .command(&["down", "--volumes", "--timeout", "1"])
            .output();
        let mut remove = Command::new("docker");
        let _best_effort = remove.args(["image", "rm", &self.image]).output();
    }
}

struct Events {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Events {
    /// Reads events until `matches` accepts one. [`EVENT_TIMEOUT`] limits the whole wait, since every health check also produces
    /// events.
    fn until(&self, what: &str, project: &Project, mut matches: impl FnMut(&str) -> bool) {
        let clock = Clock::machine();
        let deadline = clock.deadline(EVENT_TIMEOUT);
        loop {
            let line = self.lines.recv_timeout(clock.remaining(deadline));
            assert!(line.is_ok(), "never {what}:\n{}", project.logs());
            if line.is_ok_and(|line| matches(&line)) {
                return;
            }
        }
    }

    /// Waits until each of these nodes is healthy. Fails if a container exits meanwhile, except for a successful exit of the
    /// `certs` container.
    fn wait_healthy(&self, nodes: &[String], project: &Project) {
        let mut missing: BTreeSet<&str> = nodes.iter().map(String::as_str).collect();
        self.until(&format!("healthy: {nodes:?}"), project, |line| {
            if let Some(node) = line.strip_prefix("health_status: healthy ") {
                missing.remove(node.split_whitespace().next().unwrap_or_default());
            }
            let ended = line.starts_with("die") && line != "die certs 0";
            assert!(!ended, "{line}:\n{}", project.logs());
            missing.is_empty()
        });
    }

    /// Waits until this node has exited, and consumes the event so that later waits do not treat it as a failure.
    fn wait_ended(&self, node: &str, project: &Project) {
        let ended = format!("die {node} ");
        self.until(&format!("ended: {node}"), project, |line| {
            line.starts_with(&ended)
        });
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Sends requests to each kind of listener from the host.
async fn drive(project: &Project) {
    let client = reqwest::Client::new();
    let url = project.url("node-1", "7800", "/api/v1/kv-cache/process");
    let body = json!({"text": "Is anybody in there?", "max_length": 4, "temperature": 0});
    let anonymous = client.post(&url).json(&body).send().await.expect("sent");
    assert_eq!(anonymous.status(), StatusCode::UNAUTHORIZED);
    // A lookup that is abandoned on a busy machine is a miss.
    let mut hits: Vec<Option<bool>> = Vec::new();
    while hits.last() != Some(&Some(true)) {
        assert!(hits.len() < 60, "an equal request is never a hit");
        let request = client.post(&url).bearer_auth(TOKEN).json(&body);
        let response = request.send().await.expect("sent");
        assert_eq!(response.status(), StatusCode::OK);
        let output: Value = response.json().await.expect("JSON");
        hits.push(output.get("cache_hit").and_then(Value::as_bool));
    }
    assert_eq!(hits.first(), Some(&Some(false)));
    let block = project.url("node-1", "7800", "/v1/kv/blocks/a-name");
    let bytes = vec![7_u8; 100_000];
    let put = client.put(&block).bearer_auth(TOKEN).body(bytes.clone());
    assert!(put.send().await.expect("sent").status().is_success());
    let got = client.get(&block).bearer_auth(TOKEN).send().await;
    assert_eq!(got.expect("sent").bytes().await.expect("a body"), bytes);
    let status = project.url("node-1", "7801", "/status");
    let status = client.get(status).bearer_auth(ADMIN_TOKEN).send().await;
    assert_eq!(status.expect("sent").status(), StatusCode::OK);
}

/// Returns the compose command if all prerequisites of these tests are met, and builds the base image.
fn prerequisites() -> Option<Vec<String>> {
    let engine = ["version", "--format", "{{.Server.Version}}"];
    let peers = [
        external_program("docker", &engine),
        external_program("debootstrap", &["--version"]),
        external_program("tar", &["--version"]),
    ];
    let compose = compose_program()?;
    if peers.iter().any(Option::is_none) {
        return None;
    }
    if out(Command::new("id").arg("-u")) != "0" {
        skip("docker's tests need root, for debootstrap makes a system's files");
        return None;
    }
    reap();
    base_image();
    Some(compose)
}

#[tokio::test(flavor = "multi_thread")]
async fn containerized_node_serves_the_host_unprivileged_and_stops_cleanly() {
    let Some(compose) = prerequisites() else {
        return;
    };
    let project = Project::new(compose, "compose");

    let open = Command::new("docker")
        .args(["run", "--rm", "--network", "none", &project.image])
        .output()
        .expect("docker runs");
    let output = String::from_utf8_lossy(&open.stderr);
    assert_eq!(open.status.code(), Some(2), "{output}");
    assert!(output.contains("auth.token_file"), "{output}");

    let events = project.events();
    out(&mut project.command(&["up", "--detach", "--no-build"]));
    events.wait_healthy(&["node-1".to_owned()], &project);
    drive(&project).await;

    let container = out(&mut project.command(&["ps", "--quiet", "node-1"]));
    let inspect = |what: &str| {
        docker(&[
            "inspect",
            "--format",
            &format!("{{{{{what}}}}}"),
            &container,
        ])
    };
    let of_pid = fs::read_to_string(format!("/proc/{}/status", inspect(".State.Pid")));
    let of_pid = of_pid.expect("the node's process, seen from the host");
    let field = |name: &str| of_pid.lines().find_map(|line| line.strip_prefix(name));
    let users: Vec<&str> = field("Uid:").expect("users").split_whitespace().collect();
    assert_eq!(users, ["10001"; 4], "real, effective, saved and file user");
    assert_eq!(
        field("CapEff:").expect("rights").trim().trim_matches('0'),
        ""
    );
    assert_eq!(inspect(".Config.StopSignal"), "SIGTERM");

    docker(&["stop", &container]);
    assert_eq!(inspect(".State.Running"), "false");
    assert_eq!(inspect(".State.ExitCode"), "0", "{}", project.logs());
    assert!(project.logs().contains("ready"), "its log is the engine's");
}
