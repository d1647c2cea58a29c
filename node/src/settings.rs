//! Collects the files, variables and flags of a command line, and loads the settings from them through `config`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use ultrakv_actors::Clock;
use ultrakv_cache::PolicyKind;
use ultrakv_cluster::transport::tls::Credentials;
use ultrakv_config::{ConfigError, FlagValue, Loaded, Origin, Settings, Sources, Warning};

use crate::args::SettingsArguments;
use crate::exit::{Failure, Status};
use crate::{memory, model_server};

/// Loads the settings of this process.
///
/// # Errors
/// Every problem found; the status is 2.
pub(crate) fn load(arguments: &SettingsArguments) -> Result<Loaded, Failure> {
    resolve(&sources(arguments)?).map_err(|error| refuse(&error))
}

/// Loads the settings, warns about unused settings files in the working directory, and may name the node after its certificate.
pub(crate) fn resolve(sources: &Sources) -> Result<Loaded, ConfigError> {
    let mut loaded = ultrakv_config::load_within(sources, memory::limit_bytes())?;
    loaded.warnings.extend(unused_files(Path::new(""), sources));
    name_from_certificate(&mut loaded);
    Ok(loaded)
}

/// Warns about the original system's two settings files, if they are in `folder` and were not named.
fn unused_files(folder: &Path, sources: &Sources) -> Vec<Warning> {
    let files = [
        (".env", "--env-file", &sources.env_files),
        ("config/kv_cache.yaml", "--config", &sources.files),
    ];
    let mut warnings = Vec::new();
    for (name, flag, named) in files {
        let Ok(path) = folder.join(name).canonicalize() else {
            continue;
        };
        let is_same = |other: &PathBuf| other.canonicalize().is_ok_and(|other| other == path);
        if path.is_file() && !named.iter().any(is_same) {
            warnings.push(Warning {
                code: "config.unused_file",
                key: name.to_owned(),
                origin: Origin::Default,
                message: "is in the working directory, but is not read".to_owned(),
                hint: Some(format!("add `{flag} {name}` to use it")),
            });
        }
    }
    warnings
}

/// With `cluster.address`, a node without a name is named after the id in its certificate.
fn name_from_certificate(loaded: &mut Loaded) {
    let cluster = &loaded.settings.cluster;
    // An unusable certificate is reported when the node starts.
    if !loaded.origins.contains_key("node.name")
        && let Some(origin) = loaded.origins.get("cluster.address").cloned()
        && let Some(folder) = &cluster.certs
        && let Ok(credentials) = Credentials::load(folder, Clock::machine().unix())
    {
        let id = credentials.node.to_string();
        loaded.settings.node.name = format!("node-{id:.8}");
        loaded.origins.insert("node.name".to_owned(), origin);
    }
}

/// Returns a usage failure that lists the problems. Warnings are only counted, since they would bury the problems.
pub(crate) fn refuse(error: &ConfigError) -> Failure {
    let problems = match error.problems.len() {
        1 => "1 problem".to_owned(),
        count => format!("{count} problems"),
    };
    let warnings = match error.warnings.len() {
        0 => String::new(),
        count => format!("; `ultrakv config check` shows {count} warnings as well"),
    };
    Failure {
        code: Some(error.code().to_owned()),
        ..Failure::new(Status::Usage, format!("{error}\n{problems}{warnings}"))
    }
}

/// The settings as far as they are valid, to log why [`load`] failed.
pub(crate) fn load_unchecked(arguments: &SettingsArguments) -> Option<Settings> {
    let sources = given_sources(arguments).ok()?;
    Some(ultrakv_config::load_unchecked(&sources))
}

fn given_sources(arguments: &SettingsArguments) -> Result<Sources, Failure> {
    Ok(Sources {
        files: arguments.files.clone(),
        env_files: arguments.env_files.clone(),
        env: variables(std::env::vars_os())?,
        flags: flags(arguments)?,
        policies: PolicyKind::names().collect(),
    })
}

/// Collects the settings sources from the command line and the environment.
pub(crate) fn sources(arguments: &SettingsArguments) -> Result<Sources, Failure> {
    let mut sources = given_sources(arguments)?;
    // The settings do not load while they lack the model's name.
    if let Some(url) = server_url(arguments)
        && ultrakv_config::load(&sources).is_err()
    {
        let name = model_server::first_model(url)?;
        sources
            .flags
            .insert(0, flag("model.name", &name, "--model"));
    }
    Ok(sources)
}

/// The value of `--model`, if it names a server.
fn server_url(arguments: &SettingsArguments) -> Option<&str> {
    let is_url = |model: &&str| model.starts_with("http://") || model.starts_with("https://");
    arguments.model.as_deref().filter(is_url)
}

/// Returns the environment variables that are valid UTF-8. Others are ignored, unless their name has our prefix.
fn variables(
    all: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut variables = Vec::new();
    for (name, value) in all {
        let Ok(name) = name.into_string() else {
            continue;
        };
        match value.into_string() {
            Ok(value) => variables.push((name, value)),
            Err(_) if ultrakv_config::is_prefixed(&name) => {
                let message = format!("environment variable {name}: is not UTF-8");
                return Err(Failure::new(Status::Usage, message).hint("write it as UTF-8"));
            }
            Err(_) => {}
        }
    }
    Ok(variables)
}

fn flags(arguments: &SettingsArguments) -> Result<Vec<FlagValue>, Failure> {
    let mut flags = Vec::new();
    for pair in &arguments.set {
        let Some((key, value)) = pair.split_once('=') else {
            let message = format!("--set {pair}: there is no `=`");
            return Err(Failure::new(Status::Usage, message)
                .hint("give a key and its value, such as `--set cache.bytes_max=2GiB`"));
        };
        flags.push(flag(key.trim(), value, "--set"));
    }
    let join = (!arguments.join.is_empty()).then(|| arguments.join.join(","));
    let found = arguments.found.then(|| "true".to_owned());
    let ephemeral = arguments.ephemeral.then(|| "true".to_owned());
    let services = arguments.services.then(|| "true".to_owned());
    let url = server_url(arguments).map(str::to_owned);
    let folder = arguments.model.clone().filter(|_| url.is_none());
    let servers = url.as_ref().map(|_| "model".to_owned());
    // The named flags come last, so that they override a `--set` of the same setting.
    let named = [
        ("http.bind", &arguments.http, "--http"),
        ("admin.bind", &arguments.admin, "--admin"),
        ("service_doors.open", &services, "--services"),
        ("model.folder", &folder, "--model"),
        ("model.servers", &servers, "--model"),
        ("outbound.targets.model.url", &url, "--model"),
        (
            "model.embedding_folder",
            &arguments.embedding_model,
            "--embedding-model",
        ),
        ("cluster.certs", &arguments.certs, "--certs"),
        ("node.data", &arguments.data, "--data"),
        ("node.ephemeral", &ephemeral, "--ephemeral"),
        ("cluster.address", &arguments.address, "--address"),
        ("cluster.join", &join, "--join"),
        ("cluster.found", &found, "--found"),
        ("log.format", &arguments.log_format, "--log-format"),
        ("log.level", &arguments.log_level, "--log-level"),
    ];
    for (key, value, name) in named {
        flags.extend(value.as_deref().map(|value| flag(key, value, name)));
    }
    Ok(flags)
}

fn flag(key: &str, value: &str, flag: &str) -> FlagValue {
    FlagValue {
        key: key.to_owned(),
        value: value.to_owned(),
        flag: flag.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_files_in_the_folder_cause_a_warning_unless_they_are_named() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path();
        let unused = |sources: &Sources| -> Vec<String> {
            let warnings = unused_files(folder, sources).into_iter();
            warnings.map(|warning| warning.key).collect()
        };
        let mut sources = Sources::default();
        assert!(unused(&sources).is_empty());
        std::fs::create_dir(folder.join("config")).unwrap();
        std::fs::write(folder.join(".env"), "").unwrap();
        std::fs::write(folder.join("config/kv_cache.yaml"), "").unwrap();
        assert_eq!(unused(&sources), [".env", "config/kv_cache.yaml"]);
        sources.env_files.push(folder.join("config/../.env"));
        assert_eq!(unused(&sources), ["config/kv_cache.yaml"]);
    }

    #[test]
    fn a_variable_of_ours_that_is_not_text_is_refused_and_others_are_passed_over() {
        use std::os::unix::ffi::OsStringExt as _;

        let given = |name: &str, value: &[u8]| {
            let pair = (name.into(), OsString::from_vec(value.to_vec()));
            variables([pair].into_iter()).map_err(|failure| failure.status)
        };
        let kept = vec![("A".to_owned(), "1".to_owned())];
        assert_eq!(given("A", b"1").ok(), Some(kept));
        assert_eq!(given("A", b"\xff").ok(), Some(Vec::new()));
        for name in ["ULTRAKV_CACHE__BYTES_MAX", "KV_CACHE_MAX_TOKENS"] {
            assert!(given(name, b"\xff").is_err(), "{name}");
        }
    }

    #[test]
    fn flags_become_settings_and_the_ones_with_names_count_last() {
        let arguments = SettingsArguments {
            set: vec![
                "http.bind=127.0.0.1:1".to_owned(),
                "log.level = a=b".to_owned(),
            ],
            http: Some("127.0.0.1:2".to_owned()),
            join: vec!["a:1".to_owned(), "b:2".to_owned()],
            found: true,
            ..SettingsArguments::default()
        };
        let flags = flags(&arguments).expect("well formed");
        let pairs: Vec<(&str, &str, &str)> = flags
            .iter()
            .map(|flag| (flag.key.as_str(), flag.value.as_str(), flag.flag.as_str()))
            .collect();
        assert_eq!(
            pairs,
            [
                ("http.bind", "127.0.0.1:1", "--set"),
                ("log.level", " a=b", "--set"),
                ("http.bind", "127.0.0.1:2", "--http"),
                ("cluster.join", "a:1,b:2", "--join"),
                ("cluster.found", "true", "--found"),
            ]
        );
        let wrong = SettingsArguments {
            set: vec!["x".to_owned()],
            ..SettingsArguments::default()
        };
        assert_eq!(
            super::flags(&wrong).map_err(|failure| failure.status),
            Err(Status::Usage)
        );
    }
}
