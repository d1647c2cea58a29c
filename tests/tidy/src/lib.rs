//! The workspace's structural rules as tests: allowed dependencies, the crates that may use each framework, crates without I/O, module
//! comments, the length of files, and dead files. They read manifests and sources as text.

#![cfg(test)]

mod error_codes;
mod features;
mod floors;
mod metrics;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const LINES_MAX: usize = 700;

/// Each crate's folder, and the workspace crates that it may depend on besides `base`.
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    ("base", ""),
    ("cache", ""),
    ("config", ""),
    ("model", "cache"),
    ("lab", "cache model"),
    ("services", ""),
    ("wire", ""),
    ("disk", "cache wire"),
    ("gpu", "cache"),
    ("gpu/test-driver", ""),
    ("actors", "cache config disk gpu wire"),
    ("cluster/protocol", "cache config wire"),
    ("cluster/transport", "actors wire"),
    (
        "cluster/raft",
        "actors cluster-protocol cluster-transport wire",
    ),
    (
        "cluster/prompts",
        "actors cache cluster-protocol cluster-raft cluster-transport config wire",
    ),
    (
        "cluster",
        "actors cache cluster-prompts cluster-protocol cluster-raft cluster-transport config wire",
    ),
    ("gateway/core", "actors cache cluster config wire"),
    (
        "gateway/kv",
        "actors cache cluster config gateway-core gpu wire",
    ),
    (
        "gateway/inference",
        "actors cache cluster config gateway-core",
    ),
    (
        "gateway/business",
        "actors cache cluster config gateway-core gateway-inference services",
    ),
    (
        "gateway",
        "actors cache cluster config gateway-business gateway-core gateway-inference gateway-kv model",
    ),
    (
        "node",
        "actors cache cluster config gateway gpu lab model services wire",
    ),
    (
        "tests",
        "actors cache cluster config gateway model node services wire",
    ),
    ("tests/features", ""),
    ("tests/tidy", ""),
    ("chaos/checker", ""),
    ("chaos", "actors cache checker cluster tests"),
];

const HTTP: &[&str] = &[
    "gateway",
    "gateway/business",
    "gateway/core",
    "gateway/inference",
    "gateway/kv",
];

/// The crates that may depend on each framework.
const FRAMEWORK_CRATES: &[(&str, &[&str])] = &[
    (
        "ractor",
        &[
            "actors",
            "cluster",
            "cluster/transport",
            "gateway/business",
            "gateway/inference",
        ],
    ),
    ("ractor_cluster", &["cluster/transport"]),
    ("openraft", &["cluster/raft"]),
    ("quinn", &["cluster/transport"]),
    ("sled", &["cluster/raft"]),
    ("cudarc", &["gpu"]),
    // In `node`, for the one route of `certs serve`.
    (
        "axum",
        &[
            "gateway",
            "gateway/business",
            "gateway/core",
            "gateway/inference",
            "gateway/kv",
            "node",
        ],
    ),
    ("hyper", HTTP),
    ("utoipa", HTTP),
    ("tokenizers", &["model"]),
    ("krilla", &["services"]),
    ("pulldown-cmark", &["services"]),
    ("quick-xml", &["services"]),
    ("clap", &["chaos", "lab", "node", "tests"]),
];

/// A deterministic crate: no I/O, no clock, no threads, no runtime.
struct Pure {
    folder: &'static str,
    /// The only dependencies that this deterministic crate's manifest may name.
    dependencies: &'static [&'static str],
    /// What the deterministic crate's sources must not name, beyond [`BANNED`].
    banned: &'static [&'static str],
}

const PURE: &[Pure] = &[
    Pure {
        folder: "base",
        dependencies: &[],
        banned: &["std::io"],
    },
    Pure {
        folder: "cache",
        dependencies: &[
            "blake3",
            "bytemuck",
            "hashbrown",
            "thiserror",
            "twox-hash",
            "xxhash-rust",
            "zstd-safe",
        ],
        banned: &["std::io"],
    },
    Pure {
        folder: "wire",
        dependencies: &[
            "bytes",
            "getrandom",
            "rmp-serde",
            "serde",
            "thiserror",
            "xxhash-rust",
        ],
        banned: &[],
    },
    Pure {
        folder: "cluster/protocol",
        dependencies: &[
            "blake3",
            "bytes",
            "parking_lot",
            "rmp-serde",
            "serde",
            "thiserror",
            "ultrakv-cache",
            "ultrakv-config",
            "ultrakv-wire",
            "xxhash-rust",
        ],
        // Readers of the directory run beside its writer, so it has locks.
        banned: &["std::io", "Entropy"],
    },
    Pure {
        folder: "services",
        dependencies: &[
            "base64",
            "caseless",
            "chrono",
            "harfrust",
            "html-escape",
            "krilla",
            "md-5",
            "minijinja",
            "num-rational",
            "num-traits",
            "percent-encoding",
            "png",
            "pulldown-cmark",
            "quick-xml",
            "serde",
            "serde_json",
            "strsim",
            "thiserror",
            "unicode-bidi",
            "unicode-normalization",
            "unicode-segmentation",
            "xxhash-rust",
            "zip",
        ],
        // A ZIP package is written through `std::io`'s traits, into memory.
        banned: &["std::io::stdin", "std::io::stdout", "std::io::stderr"],
    },
];

const BANNED: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "std::time::Instant",
    "SystemTime",
    "std::process",
    "std::env",
    "tokio",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("tests/tidy/ lies in the root")
        .to_owned()
}

/// Every file of the workspace with this extension, without build outputs.
fn files(extension: &str) -> Vec<PathBuf> {
    fn walk(folder: &Path, extension: &str, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(folder).expect("the folder is readable") {
            let path = entry.expect("the entry is readable").path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() {
                let is_build_output = name == "target" && folder.join("Cargo.toml").exists();
                if !is_build_output && (!name.starts_with('.') || name == ".ci") {
                    walk(&path, extension, found);
                }
            } else if path.extension().is_some_and(|found| found == extension) {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    walk(&root(), extension, &mut found);
    found.sort();
    found
}

/// The path and text of each source file of the product, without its tests.
fn product_sources() -> Vec<(String, String)> {
    let is_product = |path: &String| {
        !["test", "examples/", "chaos/"]
            .iter()
            .any(|it| path.contains(it))
    };
    let read = |path: String| {
        let mut text = fs::read_to_string(root().join(&path)).expect("the source is readable");
        text.truncate(text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len()));
        (path, text)
    };
    files("rs")
        .iter()
        .map(|path| shown(path))
        .filter(is_product)
        .map(read)
        .collect()
}

fn manifest(member: &str) -> toml::Table {
    let text = fs::read_to_string(root().join(member).join("Cargo.toml")).expect("a manifest");
    text.parse().expect("the manifest parses")
}

fn keys(table: &toml::Table, section: &str) -> BTreeSet<String> {
    table
        .get(section)
        .and_then(toml::Value::as_table)
        .map(|section| section.keys().cloned().collect())
        .unwrap_or_default()
}

fn shown(path: &Path) -> String {
    path.trim_prefix(root()).display().to_string()
}

fn assert_none(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n  {}", found.join("\n  "));
}

#[test]
fn every_crate_is_in_the_dependency_table() {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("the root manifest");
    let table: toml::Table = text.parse().expect("the root manifest parses");
    let members: BTreeSet<&str> = table["workspace"]["members"]
        .as_array()
        .expect("members is a list")
        .iter()
        .filter_map(toml::Value::as_str)
        .collect();
    let listed: BTreeSet<&str> = ALLOWED_DEPENDENCIES
        .iter()
        .map(|(member, _)| *member)
        .collect();
    assert_eq!(members, listed);
}

#[test]
fn crates_import_only_crates_below_them() {
    let mut found = Vec::new();
    for (member, below) in ALLOWED_DEPENDENCIES {
        for name in keys(&manifest(member), "dependencies") {
            if let Some(target) = name.strip_prefix("ultrakv-")
                && target != "base"
                && !below.split(' ').any(|allowed| allowed == target)
            {
                found.push(format!("{member} -> {target}"));
            }
        }
    }
    assert_none("forbidden dependencies", &found);
}

#[test]
fn frameworks_are_used_only_by_their_crates() {
    let mut found = Vec::new();
    for (member, _) in ALLOWED_DEPENDENCIES {
        for name in keys(&manifest(member), "dependencies") {
            if let Some((_, homes)) = FRAMEWORK_CRATES
                .iter()
                .find(|(framework, _)| *framework == name)
                && !homes.contains(member)
                && *member != "tests/features"
            {
                found.push(format!("{name} in {member}; its homes are {homes:?}"));
            }
        }
    }
    assert_none("frameworks outside their crates", &found);
}

#[test]
fn pure_crates_name_nothing_that_does_io() {
    let mut found = Vec::new();
    for pure in PURE {
        for name in keys(&manifest(pure.folder), "dependencies") {
            if name != "ultrakv-base" && !pure.dependencies.contains(&name.as_str()) {
                found.push(format!("{name} in {}", pure.folder));
            }
        }
    }
    assert_none("dependencies that pure crates must not have", &found);

    let mut found = Vec::new();
    for pure in PURE {
        let sources = root().join(pure.folder).join("src");
        for path in files("rs").into_iter().filter(|path| {
            path.starts_with(&sources) && !path.ends_with("directory/tests/threads.rs")
        }) {
            let text = fs::read_to_string(&path).expect("the source is readable");
            for (number, line) in text.lines().enumerate() {
                let code = line.split("//").next().unwrap_or_default();
                for banned in BANNED.iter().chain(pure.banned) {
                    if code.contains(banned) {
                        found.push(format!("{}:{}: {banned}", shown(&path), number + 1));
                    }
                }
            }
        }
    }
    assert_none("clocks, threads or I/O in pure crates", &found);
}

#[test]
fn every_file_has_a_module_comment() {
    let found: Vec<String> = files("rs")
        .into_iter()
        .filter(|path| {
            let text = fs::read_to_string(path).expect("the source is readable");
            let first = text.lines().find(|line| !line.trim().is_empty());
            !first.is_some_and(|line| line.starts_with("//!"))
        })
        .map(|path| shown(&path))
        .collect();
    assert_none("files that do not open with a module doc", &found);
}

#[test]
fn no_file_is_too_long() {
    let found: Vec<String> = files("rs")
        .into_iter()
        .filter_map(|path| {
            let lines = fs::read_to_string(&path)
                .expect("the source is readable")
                .lines()
                .count();
            (lines > LINES_MAX).then(|| format!("{}: {lines} lines", shown(&path)))
        })
        .collect();
    assert_none(&format!("files over {LINES_MAX} lines"), &found);
}

#[test]
fn no_file_is_dead() {
    let sources = files("rs");
    let mut declared: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();
    for path in &sources {
        let text = fs::read_to_string(path).expect("the source is readable");
        let stem = path
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let parent = path.parent().unwrap_or(Path::new(""));
        let home = match stem.as_str() {
            "lib" | "main" | "mod" => parent.to_owned(),
            _ => parent.join(&stem),
        };
        for line in text.lines() {
            let line = line.trim();
            let line = line.trim_prefix("pub ");
            let line = line.trim_prefix("pub(crate) ");
            let line = line.trim_prefix("pub(super) ");
            if let Some(name) = line
                .strip_prefix("mod ")
                .and_then(|rest| rest.strip_suffix(';'))
            {
                declared
                    .entry(home.clone())
                    .or_default()
                    .insert(name.to_owned());
            }
        }
    }
    let found: Vec<String> = sources
        .iter()
        .filter(|path| {
            let stem = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let parent = path.parent().unwrap_or(Path::new(""));
            let is_target = matches!(stem.as_str(), "lib" | "main" | "build")
                || ["tests", "examples", "benches", "bin"]
                    .iter()
                    .any(|folder| parent.file_name().is_some_and(|name| name == *folder));
            let (home, name) = match stem.as_str() {
                "mod" => (
                    parent.parent().unwrap_or(Path::new("")).to_owned(),
                    parent
                        .file_name()
                        .unwrap_or_default()
                        .to_string_lossy()
                        .into_owned(),
                ),
                _ => (parent.to_owned(), stem.clone()),
            };
            !is_target
                && !declared
                    .get(&home)
                    .is_some_and(|names| names.contains(&name))
        })
        .map(|path| shown(path))
        .collect();
    assert_none("files that no module declares", &found);
}

#[test]
fn nothing_is_left_open_or_silenced() {
    // Spelled in two halves, so that this list does not find itself.
    let banned = [
        ["#[ign", "ore"].concat(),
        ["#[al", "low("].concat(),
        ["#![al", "low("].concat(),
        ["FIX", "ME"].concat(),
        ["unimpl", "emented!("].concat(),
        ["to", "do!("].concat(),
    ];
    let mut found = Vec::new();
    for path in files("rs") {
        let text = fs::read_to_string(&path).expect("the source is readable");
        for (number, line) in text.lines().enumerate() {
            if banned.iter().any(|pattern| line.contains(pattern.as_str())) {
                found.push(format!("{}:{}: {}", shown(&path), number + 1, line.trim()));
            }
        }
    }
    assert_none(
        "left open or silenced (use #[expect(.., reason = ..)])",
        &found,
    );
}

#[test]
fn every_crate_holds_the_root_lints() {
    let found: Vec<String> = ALLOWED_DEPENDENCIES
        .iter()
        .filter(|(member, _)| {
            let inherits = manifest(member)
                .get("lints")
                .and_then(|lints| lints.get("workspace"))
                .and_then(toml::Value::as_bool);
            // That crate has no code, and allows one of Cargo's lints.
            inherits != Some(true) && *member != "tests/features"
        })
        .map(|(member, _)| (*member).to_owned())
        .collect();
    assert_none("crates without `lints.workspace = true`", &found);
}

/// `doctest = false` saves build time, but an example added to such a crate would never run.
#[test]
fn every_example_in_the_docs_is_run() {
    let (sources, mut found) = (files("rs"), Vec::new());
    for (member, _) in ALLOWED_DEPENDENCIES {
        let table = manifest(member);
        let runs = table.get("lib").and_then(|lib| lib.get("doctest"));
        if runs.and_then(toml::Value::as_bool) != Some(false) {
            continue;
        }
        let folder = root().join(member);
        for path in sources.iter().filter(|path| path.starts_with(&folder)) {
            let text = fs::read_to_string(path).expect("the source is readable");
            let mut is_open = false;
            for (number, line) in text.lines().enumerate() {
                let line = line.trim_start();
                let mut fences = ["//! ```", "/// ```"].into_iter();
                let Some(language) = fences.find_map(|fence| line.strip_prefix(fence)) else {
                    continue;
                };
                if !is_open && language != "text" {
                    found.push(format!("{}:{}", shown(path), number + 1));
                }
                is_open = !is_open;
            }
        }
    }
    assert_none("examples that `doctest = false` keeps silent", &found);
}

#[test]
fn the_book_maps_every_crate_and_the_readme_has_both_commands() {
    let map = fs::read_to_string(root().join("docs/internals/architecture.md")).expect("the page");
    let readme = fs::read_to_string(root().join("README.md")).expect("README.md");
    let found: Vec<String> = ALLOWED_DEPENDENCIES
        .iter()
        .filter(|(member, _)| !map.contains(&format!("`{member}/`")))
        .map(|(member, _)| (*member).to_owned())
        .collect();
    assert_none("crates that the source map lacks", &found);
    assert!(
        readme.contains("cargo run --release -- demo"),
        "the README runs the demo"
    );
    assert!(
        readme.contains("\ntests/run\n"),
        "the README runs the tests"
    );
}

#[test]
fn every_chapter_of_the_book_is_in_its_contents() {
    let contents = fs::read_to_string(root().join("docs/README.md")).expect("docs/README.md");
    let found: Vec<String> = files("md")
        .into_iter()
        .filter(|path| path.starts_with(root().join("docs")))
        .filter_map(|path| {
            let name = path
                .strip_prefix(root().join("docs"))
                .ok()?
                .display()
                .to_string();
            (name != "README.md" && !contents.contains(&name)).then_some(name)
        })
        .collect();
    assert_none("chapters missing from docs/README.md", &found);
}

#[test]
fn the_chart_and_the_changelog_have_the_version() {
    let version = env!("CARGO_PKG_VERSION");
    let chart = fs::read_to_string(root().join("deploy/helm/Chart.yaml")).expect("the chart");
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).expect("the changelog");
    assert!(chart.contains(&format!(
        "\nversion: {version}\nappVersion: \"{version}\"\n"
    )));
    assert!(changelog.contains(&format!("\n## {version}")));
}

#[test]
fn the_benchmark_with_its_own_lock_file_has_the_version() {
    let path = "tests/benches/forest/Cargo.lock";
    let lock = fs::read_to_string(root().join(path)).expect("the lock file");
    let version = env!("CARGO_PKG_VERSION");
    let package = format!("name = \"ultrakv-cache\"\nversion = \"{version}\"\n");
    assert!(
        lock.contains(&package),
        "run `cargo update --workspace` beside {path}"
    );
}
