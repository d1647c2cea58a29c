//! The key table: every setting, its type and its effect.
//!
//! Files, variables, flags, the schema, `config show` and the suggestions all use this table, so they accept the same keys.

mod backup;
mod cluster;
mod database;
mod documented;
mod listeners;
mod native;
mod persistence;
mod service;
mod target;
mod variables;

pub(crate) use database::DATABASE_URL;
pub(crate) use target::{TARGET_KEYS, TARGETS_PATH, TargetKey, find as find_target_word};

use crate::settings::Settings;
use crate::value::{Kind, Value};

pub(crate) use self::service::{ServiceKey, find as find_service_key, keys as service_keys};

/// A configuration key.
pub(crate) struct Key {
    /// The key's dotted path in a settings file, such as `cache.bytes_max`, or the variable name if there is no file key.
    pub(crate) path: &'static str,
    /// The type and bounds of the values that the configuration key accepts.
    pub(crate) kind: Kind,
    /// A one-sentence description of the configuration key, for the operator.
    pub(crate) doc: &'static str,
    /// The effect of the configuration key's value.
    pub(crate) meaning: Meaning,
    /// Whether the configuration key's value must never be displayed.
    pub(crate) secret: bool,
}

/// The effect of a key's value.
pub(crate) enum Meaning {
    /// A key for one of UltraKV's own settings, as opposed to a key kept for compatibility.
    Setting {
        /// Reads the setting.
        get: fn(&Settings) -> Value,
        /// Writes the setting; returns `None` if the value has the wrong type.
        set: fn(&mut Settings, &Value) -> Option<()>,
    },
    /// The original system's name for a native setting.
    Alias {
        /// The path of the native setting that the alias stands for.
        of: &'static str,
        /// Converts from the alias's unit to the setting's.
        convert: fn(Value) -> Value,
    },
    /// A key that selects a preset, whose values override the defaults and are overridden by files.
    Preset,
    /// A model dimension, used only by `config plan`: a loaded model has its own shape.
    Shape,
    /// A key of the original system whose feature is not implemented.
    NotYet {
        /// A sentence on what happens in place of the unimplemented feature.
        instead: &'static str,
    },
    /// A key of the original system whose behavior is fixed.
    Always {
        /// The one value of the key that matches the fixed behavior; `None` if the value makes no difference.
        only: Option<&'static str>,
        /// A sentence on why other values of the key have no effect.
        because: &'static str,
    },
}

/// The settings section that is kept for compatibility with the original system, the Python cache that UltraKV replaces.
pub(crate) const DOCUMENTED_SECTION: &str = "kv_cache";
/// The section whose keys are names the operator chooses.
pub(crate) const SERVICES_SECTION: &str = "services";
/// The section whose targets have names that the operator chooses.
pub(crate) const OUTBOUND_SECTION: &str = "outbound";
/// The presets, in the order the documentation lists them.
pub(crate) const PRESETS: [&str; 5] = [
    "development",
    "production",
    "high_performance",
    "memory_efficient",
    "bulk_processing",
];

/// Returns every key that a file may contain, native keys first.
pub(crate) fn file_keys() -> impl Iterator<Item = &'static Key> {
    native::KEYS
        .iter()
        .chain(listeners::KEYS)
        .chain(cluster::KEYS)
        .chain(persistence::KEYS)
        .chain(backup::KEYS)
        .chain(database::KEYS)
        .chain(documented::KEYS)
}

/// Returns the keys of the native settings.
pub(crate) fn settings() -> impl Iterator<Item = &'static Key> {
    native::KEYS
        .iter()
        .chain(listeners::KEYS)
        .chain(cluster::KEYS)
        .chain(persistence::KEYS)
        .chain(backup::KEYS)
        .chain(database::KEYS)
        .filter(|key| matches!(key.meaning, Meaning::Setting { .. }))
}

/// The configuration key with this dotted path in a settings file.
pub(crate) fn find(path: &str) -> Option<&'static Key> {
    file_keys().find(|key| key.path == path)
}

/// The names of a settings file's sections, in the order of the key table.
pub(crate) fn sections() -> Vec<&'static str> {
    let mut sections = Vec::new();
    for section in file_keys()
        .filter_map(|key| key.path.split_once('.'))
        .map(|(section, _)| section)
    {
        if !sections.contains(&section) {
            sections.push(section);
        }
    }
    sections.push(OUTBOUND_SECTION);
    sections.push(SERVICES_SECTION);
    sections
}

/// Returns the key that a variable sets. Covers the fixed names only: native ones and those of the original system.
pub(crate) fn find_variable(name: &str) -> Option<&'static Key> {
    variables::KEYS
        .iter()
        .find(|key| key.path == name)
        .or_else(|| {
            variables::ALIASES
                .iter()
                .find(|(alias, _)| *alias == name)
                .and_then(|(_, path)| find(path))
        })
        .or_else(|| file_keys().find(|key| variable_name(key.path).as_deref() == Some(name)))
}

/// The name of every environment variable with one of UltraKV's prefixes, for suggestions after a typo.
pub(crate) fn variable_names() -> Vec<String> {
    let derived = file_keys().filter_map(|key| variable_name(key.path));
    let aliases = variables::ALIASES
        .iter()
        .map(|(alias, _)| (*alias).to_owned());
    derived.chain(aliases).collect()
}

/// Returns the original system's variables that are not derived from a file key.
#[cfg(test)]
pub(crate) fn documented_variables() -> impl Iterator<Item = &'static str> {
    let aliases = variables::ALIASES.iter().map(|(alias, _)| *alias);
    variables::KEYS.iter().map(|key| key.path).chain(aliases)
}

/// The variable of a file key: `KV_CACHE_MAX_TOKENS` for `kv_cache.max_tokens`, `ULTRAKV_CACHE__BYTES_MAX` for
/// `cache.bytes_max`.
pub(crate) fn variable_name(path: &str) -> Option<String> {
    let (section, field) = path.split_once('.')?;
    let field = field.to_ascii_uppercase();
    Some(if section == DOCUMENTED_SECTION {
        format!("KV_CACHE_{field}")
    } else {
        format!("ULTRAKV_{}__{field}", section.to_ascii_uppercase())
    })
}

/// Defines an alias of a native setting, in the same unit.
const fn alias(path: &'static str, kind: Kind, of: &'static str, doc: &'static str) -> Key {
    Key {
        path,
        kind,
        doc,
        meaning: Meaning::Alias {
            of,
            convert: |value| value,
        },
        secret: false,
    }
}

/// Defines a key of the original system whose feature is not implemented.
const fn not_yet(path: &'static str, kind: Kind, instead: &'static str) -> Key {
    let doc = "From the original system; not implemented, and accepted with a warning.";
    Key {
        path,
        kind,
        doc,
        meaning: Meaning::NotYet { instead },
        secret: false,
    }
}

/// Defines a flag of the original system that is fixed at the value `only`.
const fn always(path: &'static str, only: &'static str, because: &'static str) -> Key {
    let doc = "From the original system; fixed, and any other value causes a warning.";
    Key {
        path,
        kind: Kind::Flag,
        doc,
        meaning: Meaning::Always {
            only: Some(only),
            because,
        },
        secret: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_setting_writes_what_it_reads() {
        for key in settings() {
            let Meaning::Setting { get, set } = key.meaning else {
                unreachable!()
            };
            let mut settings = Settings::default();
            let value = get(&settings);
            assert_eq!(set(&mut settings, &value), Some(()), "{}", key.path);
            assert_eq!(get(&settings), value, "{}", key.path);
            if let Some(text) = value.text() {
                assert_eq!(
                    key.kind.parse(&text),
                    Ok(value),
                    "{}: its default is a value of its kind",
                    key.path
                );
            }
        }
    }

    #[test]
    fn every_key_and_every_variable_is_written_once() {
        let mut seen = BTreeSet::new();
        for key in file_keys() {
            assert!(seen.insert(key.path), "{} twice", key.path);
            assert!(key.doc.ends_with('.'), "{}: a sentence", key.path);
        }
        let mut names = BTreeSet::new();
        for name in variable_names() {
            assert!(names.insert(name.clone()), "{name} twice");
            assert!(find_variable(&name).is_some(), "{name} finds its key");
        }
        for name in documented_variables() {
            assert!(find_variable(name).is_some(), "{name} finds its key");
        }
    }

    #[test]
    fn every_alias_names_a_setting() {
        for key in file_keys() {
            if let Meaning::Alias { of, .. } = key.meaning {
                let target = find(of).unwrap_or_else(|| panic!("{} aliases {of}", key.path));
                assert!(matches!(target.meaning, Meaning::Setting { .. }), "{of}");
            }
        }
    }
}
