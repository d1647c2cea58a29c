//! Runs every command and snippet of the FAQ verbatim and in order against a node with services, and compares the output that
//! the page shows.
//!
//! In expected output, `...` matches any text within a line or, on its own line, any lines. A command that would start a node
//! only has its settings checked, because one is already running. `tests/show/checks/faq` runs everything on a fresh clone, also
//! the blocks that need Docker. Both languages must show the same blocks and link the same pages.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ultrakv_tests::{Node, binary, external_program, without_own_variables};

/// The FAQ pages under test, in English and in Spanish.
const PAGES: [&str; 2] = ["faq.md", "faq.es.md"];
/// The number of questions in the original FAQ.
const QUESTIONS: usize = 29;
/// The services, in the order of their documented ports.
const SERVICES: [&str; 6] = [
    "integration_system",
    "content_redundancy",
    "bul",
    "gamma_app",
    "business_agents",
    "export_ia",
];
/// The port of the first service.
const FIRST_PORT: u16 = 8000;
/// The repository folders that the commands use.
const USED: [&str; 3] = ["bulk", "config", "python"];
/// The timeout for running one code block of the FAQ, in seconds.
const WITHIN: &str = "180";
/// The wildcard in expected output.
const WILDCARD: &str = "...";

/// One fenced code block of a FAQ page.
#[derive(Debug)]
struct Block {
    /// The line of the FAQ page on which the code block begins.
    line: usize,
    language: String,
    text: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn page(name: &str) -> String {
    fs::read_to_string(root().join("docs").join(name)).expect(name)
}

fn blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open: Option<Block> = None;
    for (line, text) in (1..).zip(page.lines()) {
        if let Some(language) = text.strip_prefix("```") {
            match open.take() {
                Some(block) => blocks.push(block),
                None => {
                    open = Some(Block {
                        line,
                        language: language.to_owned(),
                        text: String::new(),
                    });
                }
            }
        } else if let Some(block) = &mut open {
            block.text.push_str(text);
            block.text.push('\n');
        }
    }
    assert!(open.is_none(), "a block has no end: {open:?}");
    blocks
}

/// Returns the FAQ's shell command lines that contain `needle`.
pub(crate) fn commands_with(needle: &str) -> Vec<String> {
    let [english, _] = PAGES;
    let blocks = blocks(&page(english)).into_iter();
    let shell = blocks.filter(|block| block.language == "sh");
    let lines = shell.flat_map(|block| block.text.lines().map(str::to_owned).collect::<Vec<_>>());
    let found: Vec<String> = lines.filter(|line| line.contains(needle)).collect();
    assert!(!found.is_empty(), "no command of the FAQ has {needle:?}");
    found
}

#[test]
fn both_languages_have_the_same_commands() {
    let [english, spanish] = PAGES.map(page);
    let questions = |page: &str| page.lines().filter(|line| line.starts_with("### ")).count();
    assert_eq!(questions(&english), QUESTIONS);
    assert_eq!(questions(&spanish), QUESTIONS);
    let shown = |page: &str| {
        let blocks = blocks(page).into_iter();
        blocks
            .map(|block| (block.language, block.text))
            .collect::<Vec<_>>()
    };
    assert_eq!(shown(&english), shown(&spanish));
}

#[test]
fn both_languages_link_the_same_pages_and_each_exists() {
    let [english, spanish] = PAGES.map(page);
    let links = |page: &str| -> Vec<String> {
        let starts = page.split("](").skip(1);
        let targets = starts.filter_map(|rest| Some(rest.split_once(')')?.0));
        let others = targets.filter(|target| !PAGES.contains(target));
        others.map(str::to_owned).collect()
    };
    assert_eq!(links(&english), links(&spanish));
    for link in links(&english) {
        let (file, anchor) = link.split_once('#').unwrap_or((link.as_str(), ""));
        let text = page(file);
        let mut headings = text.lines().filter(|line| line.starts_with('#'));
        let is_named = |heading: &str| {
            let title = heading.trim_start_matches('#').trim().to_lowercase();
            let title = title.replace(' ', "-");
            title.replace(|it: char| !it.is_alphanumeric() && it != '-', "") == anchor
        };
        assert!(anchor.is_empty() || headings.any(is_named), "{link}");
    }
}

#[test]
fn every_command_and_snippet_of_the_faq_does_what_it_shows() {
    let packages = "import hatchling, pytest, pytest_asyncio";
    let peers = [
        external_program("python", &["-c", packages]),
        external_program("curl", &["--version"]),
    ];
    let [Some(python), Some(_)] = peers else {
        return;
    };
    let fixture = FaqFixture::new(python);
    let [english, _] = PAGES.map(page);
    let blocks = blocks(&english);
    let mut run = 0;
    for (at, block) in blocks.iter().enumerate() {
        if block.language == "text" {
            continue;
        }
        let actual = fixture.run(block);
        run += usize::from(actual.is_some());
        let shown = blocks.get(at + 1).filter(|next| next.language == "text");
        if let (Some(actual), Some(shown)) = (actual, shown) {
            let (shown, actual_lines) =
                (lines(&fixture.with_addresses(&shown.text)), lines(&actual));
            assert!(
                output_matches(&shown, &actual_lines),
                "line {}: {}\nshown: {shown:#?}\nsaid: {actual_lines:#?}",
                block.line,
                block.text
            );
        }
    }
    assert!(run >= 25, "only {run} blocks were run");
}

/// The test fixture: a working folder with copies of the repository folders that the commands use, and a running node.
struct FaqFixture {
    folder: tempfile::TempDir,
    node: Node,
    python: String,
}

impl FaqFixture {
    fn new(python: String) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        // A copy, because the commands write into it.
        let mut copy = Command::new("cp");
        copy.arg("-R").args(USED.map(|name| root().join(name)));
        assert!(copy.arg(folder.path()).status().expect("cp runs").success());
        fs::create_dir(folder.path().join("bin")).expect("a folder");
        let program = binary().expect("a binary").canonicalize();
        let link = folder.path().join("bin/ultrakv");
        symlink(program.expect("it exists"), link).expect("a link");
        let ports = SERVICES.map(|name| format!("  {name}: {{port: 0}}\n"));
        let config = format!(
            "service_doors: {{open: true}}\nservices:\n{}",
            ports.concat()
        );
        Self {
            node: Node::start(&config, &[]).expect("a node with services"),
            folder,
            python,
        }
    }

    fn service_addresses(&self) -> [String; 6] {
        let addresses = self.node.services();
        SERVICES.map(|name| addresses[name].to_string())
    }

    /// Replaces the documented addresses in a text with those of this node.
    fn with_addresses(&self, text: &str) -> String {
        let main = [
            (7800, self.node.http_address().to_string()),
            (7801, self.node.admin_address().to_string()),
        ];
        let services = (FIRST_PORT..).zip(self.service_addresses());
        let addresses = main.into_iter().chain(services);
        addresses.fold(text.to_owned(), |text, (port, address)| {
            text.replace(&format!("127.0.0.1:{port}"), &address)
        })
    }

    /// Runs a code block of the FAQ and returns its stdout, or `None` if other tests cover it.
    fn run(&self, block: &Block) -> Option<String> {
        let text = &block.text;
        let mut command = Command::new("timeout");
        without_own_variables(&mut command);
        command.arg(WITHIN);
        if block.language == "sh" {
            if is_covered_elsewhere(text) {
                return None;
            }
            command.args(["sh", "-euc", self.script(text).as_str()]);
        } else {
            assert_eq!(block.language, "python", "line {}", block.line);
            let is_test = text.contains("def test_");
            let name = if is_test { "test_faq.py" } else { "snippet.py" };
            fs::write(self.folder.path().join(name), self.with_addresses(text)).expect("written");
            let pytest = is_test.then_some(["-m", "pytest", "--quiet"]);
            command.arg(&self.python);
            command.args(pytest.into_iter().flatten()).arg(name);
        }
        let path = std::env::var("PATH").unwrap_or_default();
        let own = self.folder.path().join("bin");
        let output = command
            .env("PATH", format!("{}:{path}", own.display()))
            .env("PYTHONPATH", self.folder.path().join("site"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("ULTRAKV_URL", self.node.http(""))
            .env("ULTRAKV_ADMIN_URL", self.node.admin(""))
            .current_dir(self.folder.path())
            .stdin(Stdio::null())
            .output()
            .expect("it runs");
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "line {}: {text}\n{}\n{out}{err}",
            block.line,
            output.status
        );
        Some(out)
    }

    /// Adapts a code block's shell commands to the fixture.
    fn script(&self, text: &str) -> String {
        // The package is installed from the repository, without any downloads.
        let install = format!(
            "'{}' -m pip install --quiet --disable-pip-version-check --no-index --no-deps --no-build-isolation --target site",
            self.python
        );
        self.with_addresses(text)
            .replace("ultrakv start", "ultrakv config check")
            .replace("pip install", &install)
            .replace("python bulk/", &format!("'{}' bulk/", self.python))
            .replace("monitor --dashboard", "monitor --dashboard --count 1")
    }
}

/// Whether a code block of the FAQ is left to other tests, because it needs a container engine or cargo.
/// Asserts that the files it names exist.
fn is_covered_elsewhere(text: &str) -> bool {
    let words = || text.split(['=', ' ', '\n']);
    let is_script = |word: &&str| word.starts_with("./scripts/");
    let in_containers = words().any(|word| word.starts_with("docker") || is_script(&word));
    for file in words().filter(is_script) {
        assert!(root().join(file).is_file(), "{file}");
    }
    let is_cargo = text.starts_with("cargo run ");
    let example = words().skip_while(|word| *word != "--example").nth(1);
    if is_cargo && let Some(example) = example {
        let file = format!("cache/examples/{example}.rs");
        assert!(root().join(&file).is_file(), "{file}");
    }
    in_containers || is_cargo
}

/// Splits a text into lines with normalized white space.
fn lines(text: &str) -> Vec<String> {
    let lines = text.trim_end().lines();
    lines
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

/// Whether the actual output matches the expected lines.
fn output_matches(shown: &[String], actual: &[String]) -> bool {
    match (shown.split_first(), actual.split_first()) {
        (None, _) => actual.is_empty(),
        (Some((first, rest)), _) if first == WILDCARD => {
            output_matches(rest, actual)
                || actual
                    .split_first()
                    .is_some_and(|(_, more)| output_matches(shown, more))
        }
        (Some((first, rest)), Some((line, more))) => {
            line_matches(first, line) && output_matches(rest, more)
        }
        (Some(_), None) => false,
    }
}

/// Whether one line of output matches its expected pattern.
fn line_matches(shown: &str, actual: &str) -> bool {
    let Some((before, after)) = shown.split_once(WILDCARD) else {
        return shown == actual;
    };
    let Some(rest) = actual.strip_prefix(before) else {
        return false;
    };
    let ends = rest.char_indices().map(|(at, _)| at).chain([rest.len()]);
    let mut ends = ends.filter_map(|at| rest.get(at..));
    ends.any(|rest| line_matches(after, rest))
}

#[test]
fn expected_output_patterns_match_correctly() {
    let check = |shown: &str, actual: &str| output_matches(&lines(shown), &lines(actual));
    assert!(check("a  b\nc", " a b \nc\n"));
    assert!(!check("a\nc", "a\nb\nc"));
    assert!(check("a\n...\nc", "a\nb\nb\nc"));
    assert!(check("a\n...", "a"));
    assert!(!check("a\n...\nc", "a\nb"));
    assert!(check("port ... is ...", "port 80 is open, or is not"));
    assert!(!check("port ... is open", "port 80 is shut"));
    assert!(!check("a", ""));
}
