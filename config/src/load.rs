//! Reads the files and variables of [`Sources`] in order of precedence. All disk access of this crate starts here.

use std::io::ErrorKind;
use std::path::Path;

use crate::problem::{ConfigError, Origin, Problem};
use crate::settings::Settings;
use crate::settle::{Loaded, resolve, settle};
use crate::source::{Collector, InputLocation, Layer, Sources, Target};
use crate::{dotenv, environment, profile, text, yaml};

/// Size limit of a settings file; a larger file indicates a wrong path.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads every source and resolves the settings by precedence: flag over variable over file over preset over default.
///
/// # Errors
/// [`ConfigError`] with every problem found. The caller should print it and exit with status 2.
pub fn load(sources: &Sources) -> Result<Loaded, ConfigError> {
    load_within(sources, None)
}

/// As [`load`], for a process with this memory limit, which the default of `cache.bytes_max` follows.
pub fn load_within(
    sources: &Sources,
    memory_limit_bytes: Option<u64>,
) -> Result<Loaded, ConfigError> {
    resolve(collect(sources, memory_limit_bytes))
}

/// The settings that result from the valid values alone. They are unchecked, and serve only to log why [`load`] failed.
#[must_use]
pub fn load_unchecked(sources: &Sources) -> Settings {
    settle(&mut collect(sources, None)).settings
}

fn collect(sources: &Sources, memory_limit_bytes: Option<u64>) -> Collector {
    let mut collector = Collector {
        memory_limit_bytes,
        policies: sources.policies.clone(),
        ..Collector::default()
    };
    for (index, path) in sources.files.iter().enumerate() {
        if let Some(text) = open(path, &mut collector) {
            yaml::read(
                &path.display().to_string(),
                &text,
                Layer::File(index),
                &mut collector,
            );
        }
    }
    let mut reader = dotenv::Reader::new(&sources.env);
    for (index, path) in sources.env_files.iter().enumerate() {
        if let Some(text) = open(path, &mut collector) {
            reader.read(index, &path.display().to_string(), &text, &mut collector);
        }
    }
    for variable in reader.finish() {
        let layer = Layer::EnvFile(variable.file);
        environment::read(
            &variable.name,
            &variable.value,
            variable.origin,
            layer,
            &mut collector,
        );
    }
    for (name, value) in &sources.env {
        let origin = Origin::Environment { name: name.clone() };
        environment::read(name, value, origin, Layer::Environment, &mut collector);
    }
    for flag in &sources.flags {
        let origin = Origin::Flag {
            name: flag.flag.clone(),
        };
        let location = InputLocation {
            written: flag.key.clone(),
            origin,
            layer: Layer::Flag,
        };
        match Target::find(&flag.key) {
            Some(target) => collector.add(target, &flag.value, location),
            None => collector.unknown(&flag.key, location),
        }
    }
    profile::collect(&mut collector);
    collector
}

/// Returns the text of a settings file, or records a problem if it cannot be read.
pub(crate) fn open(path: &Path, collector: &mut Collector) -> Option<String> {
    let error = match text::read(path, FILE_BYTES_MAX) {
        Ok(text) => return Some(text),
        Err(error) => error,
    };
    let (reason, hint) = match error.kind() {
        ErrorKind::FileTooLarge => (
            format!("is {error}"),
            "check the path: this is too large for a settings file",
        ),
        ErrorKind::InvalidData => (format!("is {error}"), "save the file as UTF-8"),
        _ => (format!("cannot be read: {error}"), "check the path"),
    };
    collector.problems.push(Problem {
        code: "config.unreadable",
        key: String::new(),
        origin: Origin::File {
            path: path.display().to_string(),
            line: 0,
            column: 0,
        },
        given: None,
        reason,
        hint: Some(hint.to_owned()),
    });
    None
}

#[cfg(test)]
mod tests;
