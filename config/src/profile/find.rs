//! Finds the built-in profiles and those in the operator's directory.
//!
//! Their settings have lower precedence than any that the operator gives. Only [`crate::load`] calls this module.

use std::path::{Path, PathBuf};

use super::{Profile, read};
use crate::key::SERVICES_SECTION;
use crate::problem::Origin;
use crate::settings::ServiceDoorSettings;
use crate::source::{Heard, Layer, Place};
use crate::value::Value;
use crate::yaml;

/// The profiles of the house, each under the name of its file.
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

/// The most profiles of a folder.
const PROFILES_MAX: usize = 256;

/// Reads the profiles where the doors of services are to be opened.
pub(crate) fn hear(heard: &mut Heard) {
    let default = ServiceDoorSettings::default();
    let opens = match heard.winner("service_doors.open") {
        Some(Value::Flag(flag)) => *flag,
        _ => default.open,
    };
    if !opens {
        return;
    }
    let folder = match heard.winner("service_doors.profiles") {
        Some(Value::Path(folder)) => Some(folder.clone()),
        _ => default.profiles,
    };
    let mut found = Vec::new();
    for file in folder.map_or_else(Vec::new, |folder| files(&folder, heard)) {
        if let Some(text) = crate::load::open(&file, heard) {
            add(&file.display().to_string(), &text, &mut found, heard);
        }
    }
    let own = found.len();
    for (name, text) in EMBEDDED {
        add(&format!("services/{name}"), text, &mut found, heard);
    }
    // A profile of the house gives way to the operator's of the same name.
    let mut kept: Vec<Profile> = Vec::new();
    for (index, profile) in found.into_iter().enumerate() {
        let name = &profile.name;
        match kept.iter().find(|other| other.name == *name) {
            None => kept.push(profile),
            Some(other) if index < own => {
                let reason = format!("defines `{name}`, which {} also defines", other.file);
                let problem = read::problem(&profile.file, None, "name", reason);
                heard.problems.push(problem);
            }
            Some(_) => {}
        }
    }
    for profile in kept {
        settings(&profile, heard);
        heard.profiles.push(profile);
    }
}

/// The profiles of a folder, by name.
fn files(folder: &Path, heard: &mut Heard) -> Vec<PathBuf> {
    let listed = std::fs::read_dir(folder).and_then(|entries| {
        entries
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<Vec<PathBuf>, _>>()
    });
    let mut refuse = |reason: String| {
        let place = folder.display().to_string();
        let problem = read::problem(&place, None, "service_doors.profiles", reason);
        heard.problems.push(problem);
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

/// Reads one profile.
fn add(file: &str, text: &str, found: &mut Vec<Profile>, heard: &mut Heard) {
    match read::read(file, text) {
        Ok(profile) => found.push(profile),
        Err(problem) => heard.problems.push(*problem),
    }
}

/// Hears the settings of a profile as what they are: settings.
fn settings(profile: &Profile, heard: &mut Heard) {
    let origin = Origin::File {
        path: profile.file.clone(),
        line: 1,
        column: 1,
    };
    let place = Place {
        written: format!("{SERVICES_SECTION}.{}", profile.name),
        origin,
        layer: Layer::Profile,
    };
    heard.hear_service(&profile.name, place);
    yaml::read_service(&profile.file, &profile.text, &profile.name, heard);
}
