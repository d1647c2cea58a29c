//! Lists the effective settings, each with its value and origin.
//!
//! The list contains no secrets: `database.url` is hidden, and the values of the original system's other secrets are discarded.

use std::fmt::Write as _;

use serde::Serialize;

use crate::key::{self, Meaning, SERVICES_SECTION, TARGET_KEYS, TARGETS_PATH};
use crate::problem::Origin;
use crate::settle::Loaded;

/// One effective setting.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Effective {
    /// Dotted path of the setting.
    pub key: String,
    /// The setting's value as JSON: sizes in bytes, durations in seconds, and null if it is unset.
    pub value: serde_json::Value,
    /// The setting's value as written in a file; `None` if unset.
    pub text: Option<String>,
    /// The source of the setting's value.
    pub origin: Origin,
}

/// Returns every effective setting, in the order of the key table, with targets and services last.
#[must_use]
pub fn effective(loaded: &Loaded) -> Vec<Effective> {
    let origin_of = |path: &str| loaded.origins.get(path).cloned().unwrap_or(Origin::Default);
    let mut list = Vec::new();
    for key in key::settings() {
        let Meaning::Setting { get, .. } = key.meaning else {
            continue;
        };
        let value = get(&loaded.settings);
        list.push(Effective {
            key: key.path.to_owned(),
            value: value.json(),
            text: value.text(),
            origin: origin_of(key.path),
        });
    }
    for (name, target) in &loaded.settings.outbound.targets {
        for target_key in TARGET_KEYS {
            let key = format!("{TARGETS_PATH}.{name}.{}", target_key.name);
            let value = (target_key.get)(target);
            list.push(Effective {
                value: value.json(),
                text: value.text(),
                origin: origin_of(&key),
                key,
            });
        }
    }
    for (name, service) in &loaded.settings.services {
        let path = format!("{SERVICES_SECTION}.{name}");
        for (index, key) in key::service_keys().iter().enumerate() {
            let value = (key.get)(service);
            let text = value.text();
            // The first key is always listed, so that a service without settings still appears.
            if text.is_none() && index > 0 {
                continue;
            }
            let written = format!("{path}.{}", key.name);
            let own = origin_of(&written);
            let origin = if own == Origin::Default {
                origin_of(&path)
            } else {
                own
            };
            list.push(Effective {
                key: written,
                value: value.json(),
                text,
                origin,
            });
        }
    }
    list
}

/// The effective settings as a file that loads to the same settings, each line with its origin as a comment.
#[must_use]
pub fn to_yaml(loaded: &Loaded) -> String {
    let mut yaml = String::new();
    let mut open: Vec<String> = Vec::new();
    for setting in effective(loaded) {
        let mut parts: Vec<&str> = setting.key.split('.').collect();
        for section in [SERVICES_SECTION, TARGETS_PATH] {
            let rest = setting.key.strip_prefix(section);
            let rest = rest.and_then(|rest| rest.strip_prefix('.')?.rsplit_once('.'));
            if let Some((name, field)) = rest {
                // A name may contain dots.
                parts = section.split('.').chain([name, field]).collect();
            }
        }
        let Some((field, sections)) = parts.split_last() else {
            continue;
        };
        let same = open
            .iter()
            .zip(sections)
            .take_while(|(open, section)| open == *section)
            .count();
        open.truncate(same);
        for (depth, section) in sections.iter().enumerate().skip(same) {
            // Writing to a String cannot fail.
            let _ = writeln!(yaml, "{}{}:", "  ".repeat(depth), quoted(section));
            open.push((*section).to_owned());
        }
        let indent = "  ".repeat(sections.len());
        let value = setting
            .text
            .as_deref()
            .map_or_else(|| "null".to_owned(), quoted);
        let _ = writeln!(
            yaml,
            "{indent}{field}: {value}  # {}",
            one_line(&setting.origin)
        );
    }
    yaml
}

/// Formats `text` as a YAML scalar that reads back unchanged, quoted wherever YAML could see something else in it.
fn quoted(text: &str) -> String {
    let plain = !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte))
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && !["null", "true", "false", "yes", "no", "on", "off", "y", "n"]
            .contains(&text.to_ascii_lowercase().as_str());
    let is_bool = matches!(text, "true" | "false");
    if plain || is_bool {
        text.to_owned()
    } else {
        serde_json::Value::from(text).to_string()
    }
}

fn one_line(origin: &Origin) -> String {
    origin
        .to_string()
        .chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .collect()
}
