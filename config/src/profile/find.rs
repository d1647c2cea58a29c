//! Finds the built-in profiles and those in the operator's directory.
//!
//! Their settings have lower precedence than any that the operator gives. Only [`crate::load()`] calls this module.

use std::path::{Path, PathBuf};

use super::{Profile, read};
use crate::key::SERVICES_SECTION;
use crate::problem::Origin;
use crate::settings::ServiceListenerSettings;
use crate::source::{Collector, InputLocation, Layer};
use crate::value::Value;
use crate::yaml;

/// The built-in profiles, by file name.
pub(crate) const EMBEDDED: [(&str, &str); 6] = [
    ("bul.yaml", include_str!("../../services/bul.yaml")),
    (
        "business_agents.yaml",
        include_str!("../../services/business_agents.yaml"),
    ),
    (
        "content_redundancy.yaml",
        include_str!("../../services/content_redundancy.yaml"),
    ),
    (
        "export_ia.yaml",
        include_str!("../../services/export_ia.yaml"),
    ),
    (
        "gamma_app.yaml",
        include_str!("../../services/gamma_app.yaml"),
    ),
    (
        "integration_system.yaml",
        include_str!("../../services/integration_system.yaml"),
    ),
];

/// Most profiles in one folder.
const PROFILES_MAX: usize = 256;

/// Loads the profiles, if `service_doors.open` is set.
pub(crate) fn collect(collector: &mut Collector) {
    let default = ServiceListenerSettings::default();
    let is_enabled = match collector.winner("service_doors.open") {
        Some(Value::Flag(flag)) => *flag,
        _ => default.open,
    };
    if !is_enabled {
        return;
    }
    let folder = match collector.winner("service_doors.profiles") {
        Some(Value::Path(folder)) => Some(folder.clone()),
        _ => default.profiles,
    };
    let mut found = Vec::new();
    for file in folder.map_or_else(Vec::new, |folder| files(&folder, collector)) {
        if let Some(text) = crate::load::open(&file, collector) {
            add(&file.display().to_string(), &text, &mut found, collector);
        }
    }
    let operator_count = found.len();
    for (name, text) in EMBEDDED {
        add(&format!("services/{name}"), text, &mut found, collector);
    }
    // An operator's profile replaces the built-in one of the same name.
    let mut kept: Vec<Profile> = Vec::new();
    for (index, profile) in found.into_iter().enumerate() {
        let name = &profile.name;
        match kept.iter().find(|other| other.name == *name) {
            None => kept.push(profile),
            Some(other) if index < operator_count => {
                let reason = format!("defines `{name}`, which {} also defines", other.file);
                let problem = read::problem(&profile.file, None, "name", reason);
                collector.problems.push(problem);
            }
            Some(_) => {}
        }
    }
    for profile in kept {
        settings(&profile, collector);
        collector.profiles.push(profile);
    }
}

/// Returns the profile files in a folder, sorted by name.
fn files(folder: &Path, collector: &mut Collector) -> Vec<PathBuf> {
    let listed = std::fs::read_dir(folder).and_then(|entries| {
        entries
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<Vec<PathBuf>, _>>()
    });
    let mut refuse = |reason: String| {
        let location = folder.display().to_string();
        let problem = read::problem(&location, None, "service_doors.profiles", reason);
        collector.problems.push(problem);
    };
    let mut files = match listed {
        Ok(files) => files,
        Err(error) => {
            refuse(format!("cannot be read: {error}"));
            return Vec::new();
        }
    };
    files.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == "yaml" || extension == "yml")
    });
    if files.len() > PROFILES_MAX {
        refuse(format!("has more than {PROFILES_MAX} profiles"));
    }
    files.truncate(PROFILES_MAX);
    files.sort();
    files
}

/// Parses one service profile and adds it to `found`.
fn add(file: &str, text: &str, found: &mut Vec<Profile>, collector: &mut Collector) {
    match read::read(file, text) {
        Ok(profile) => found.push(profile),
        Err(problem) => collector.problems.push(*problem),
    }
}

/// Collects a profile's `settings` as values of `services.<name>`.
fn settings(profile: &Profile, collector: &mut Collector) {
    let origin = Origin::File {
        path: profile.file.clone(),
        line: 1,
        column: 1,
    };
    let location = InputLocation {
        written: format!("{SERVICES_SECTION}.{}", profile.name),
        origin,
        layer: Layer::Profile,
    };
    collector.add_service(&profile.name, location);
    yaml::read_service(&profile.file, &profile.text, &profile.name, collector);
}
