//! Raw input values, each with its key, origin and precedence layer.
//!
//! The readers of files, variables and flags all produce [`Given`]s; precedence is applied later.

use std::path::PathBuf;

use crate::key::{self, Key, Meaning, SERVICES_SECTION, ServiceKey, TARGETS_PATH, TargetKey};
use crate::problem::{Origin, Problem, Warning};
use crate::profile::Profile;
use crate::suggest::closest;
use crate::value::{Kind, Value};

/// Where settings come from. Later files win over earlier ones; variables over files; flags over all.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// YAML files, in the order given.
    pub files: Vec<PathBuf>,
    /// Files of `NAME=value` lines; the process's own variables win over them.
    pub env_files: Vec<PathBuf>,
    /// The process's environment variables.
    pub env: Vec<(String, String)>,
    /// Settings from the command line.
    pub flags: Vec<FlagValue>,
    /// Names of the available eviction policies, which are the valid values of `cache.policy`. This crate has no list of its own.
    pub policies: Vec<&'static str>,
}

/// A setting given on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlagValue {
    /// The configuration key that the flag sets, such as `http.bind`.
    pub key: String,
    /// The flag's value as typed.
    pub value: String,
    /// The flag as typed, such as `--http`.
    pub flag: String,
}

/// Precedence of a source; the greater layer wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layer {
    /// The settings in a service's profile.
    Profile,
    /// The chosen preset.
    Preset,
    /// A YAML file, by its position on the command line.
    File(usize),
    /// A file of environment variables, by its position on the command line.
    EnvFile(usize),
    /// The process's environment variables.
    Environment,
    /// The command line.
    Flag,
}

/// One parsed value of a setting, as a source gave it.
#[derive(Debug, Clone)]
pub(crate) struct Given {
    /// The setting that the value is for.
    pub(crate) target: Target,
    /// The key as the operator wrote it.
    pub(crate) written: String,
    /// The parsed value.
    pub(crate) value: Value,
    /// Source of the value.
    pub(crate) origin: Origin,
    /// The precedence of the value's source.
    pub(crate) layer: Layer,
}

/// The kind of item that a value sets.
#[derive(Clone, Copy)]
pub(crate) enum Named {
    /// A configuration key with a fixed path, from the key table.
    Key(&'static Key),
    /// The declaration of a service by its name, rather than one of its settings.
    Service,
    /// A setting of a service.
    ServiceKey(&'static ServiceKey),
    /// The declaration of an outbound target by its name, rather than one of its settings.
    Target,
    /// A setting of an outbound target.
    TargetKey(&'static TargetKey),
}

/// The item that a value sets, with the name of its service or target, if any.
#[derive(Clone)]
pub(crate) struct Target {
    /// The kind of configuration item that a value sets, and its key.
    pub(crate) named: Named,
    /// The name of the service or target; empty for keys with a fixed path.
    pub(crate) service: String,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.path())
    }
}

impl Target {
    /// Looks up a dotted path among the fixed configuration keys and those of outbound targets and services.
    pub(crate) fn find(path: &str) -> Option<Self> {
        if let Some(key) = key::find(path) {
            return Some(Self {
                named: Named::Key(key),
                service: String::new(),
            });
        }
        if let Some(rest) = path.strip_prefix(TARGETS_PATH) {
            let (name, field) = rest.strip_prefix('.')?.rsplit_once('.')?;
            return Some(Self {
                named: Named::TargetKey(key::find_target_word(field)?),
                service: name.to_owned(),
            });
        }
        let (section, rest) = path.split_once('.')?;
        let (service, field) = rest.rsplit_once('.').unwrap_or((rest, ""));
        let key = key::find_service_key(field).filter(|_| section == SERVICES_SECTION)?;
        Some(Self {
            named: Named::ServiceKey(key),
            service: service.to_owned(),
        })
    }

    /// Returns the path of the setting that receives the value, with aliases resolved.
    pub(crate) fn path(&self) -> String {
        match self.named {
            Named::Key(Key {
                meaning: Meaning::Alias { of, .. },
                ..
            }) => (*of).to_owned(),
            Named::Key(Key {
                meaning: Meaning::Preset,
                ..
            }) => "preset".to_owned(),
            Named::Key(key) => key.path.to_owned(),
            Named::Service => format!("{SERVICES_SECTION}.{}", self.service),
            Named::ServiceKey(key) => format!("{SERVICES_SECTION}.{}.{}", self.service, key.name),
            Named::Target => format!("{TARGETS_PATH}.{}", self.service),
            Named::TargetKey(key) => format!("{TARGETS_PATH}.{}.{}", self.service, key.name),
        }
    }

    /// Returns the type and bounds that the setting accepts.
    pub(crate) fn kind(&self) -> Kind {
        match self.named {
            Named::Key(key) => key.kind,
            Named::Service | Named::Target => Kind::Name,
            Named::ServiceKey(key) => key.kind,
            Named::TargetKey(key) => key.kind,
        }
    }

    pub(crate) fn secret(&self) -> bool {
        matches!(self.named, Named::Key(Key { secret: true, .. }))
    }
}

/// Collects values, problems and warnings from all sources.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    /// The setting values from all sources, in the order read.
    pub(crate) given: Vec<Given>,
    /// Errors that prevent startup.
    pub(crate) problems: Vec<Problem>,
    /// Warnings for the operator.
    pub(crate) warnings: Vec<Warning>,
    /// Valid eviction policy names.
    pub(crate) policies: Vec<&'static str>,
    /// Services that have a profile.
    pub(crate) profiles: Vec<Profile>,
    /// The process's memory limit, if it is known.
    pub(crate) memory_limit_bytes: Option<u64>,
}

/// Where a value was read: its key, origin and layer.
pub(crate) struct InputLocation {
    /// The key as the operator wrote it.
    pub(crate) written: String,
    /// Source of the value.
    pub(crate) origin: Origin,
    /// The precedence of the value's source.
    pub(crate) layer: Layer,
}

impl Collector {
    /// Parses `text` as the type of `target`, and records the value or the problem.
    pub(crate) fn add(&mut self, target: Target, text: &str, location: InputLocation) {
        let InputLocation {
            written,
            origin,
            layer,
        } = location;
        match target.kind().parse(text) {
            Ok(value) => self.given.push(Given {
                target,
                written,
                value,
                origin,
                layer,
            }),
            Err(refusal) => self.problems.push(Problem {
                code: refusal.code,
                given: (!target.secret()).then(|| shown(text)),
                key: written,
                origin,
                reason: refusal.reason,
                hint: refusal.hint,
            }),
        }
    }

    /// Returns the value with the highest precedence so far for the setting at `path`.
    pub(crate) fn winner(&self, path: &str) -> Option<&Value> {
        let given = self
            .given
            .iter()
            .filter(|given| given.target.path() == path);
        given
            .max_by_key(|given| given.layer)
            .map(|given| &given.value)
    }

    /// Records that a service exists.
    pub(crate) fn add_service(&mut self, service: &str, location: InputLocation) {
        self.add_name(Named::Service, service, location);
    }

    /// Records that a service or target of this name exists.
    pub(crate) fn add_name(&mut self, named: Named, name: &str, location: InputLocation) {
        let service = name.to_owned();
        self.add(Target { named, service }, name, location);
    }

    /// Reports an unknown key. Its value is not shown: it may be a secret under a misspelled name.
    pub(crate) fn unknown(&mut self, path: &str, location: InputLocation) {
        self.problems.push(Problem {
            code: "config.unknown_key",
            hint: Some(suggest_key(path)),
            key: location.written,
            origin: location.origin,
            given: None,
            reason: "is not a setting".to_owned(),
        });
    }
}

/// Escapes a value for display, hides a URL's password, and truncates it to 80 characters.
pub(crate) fn shown(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let text = crate::ShownUrl(text).to_string();
    let mut cut: String = text
        .chars()
        .take(CHARS_MAX)
        .flat_map(char::escape_debug)
        .collect();
    if text.chars().nth(CHARS_MAX).is_some() {
        cut.push('…');
    }
    cut
}

/// Returns the hint for an unknown path: a similar key in its section, the same key in another section, a similar section, or the
/// list of valid keys.
fn suggest_key(path: &str) -> String {
    let sections = key::sections();
    if path.starts_with(TARGETS_PATH) {
        let fields: Vec<&str> = key::TARGET_KEYS.iter().map(|key| key.name).collect();
        return format!("a target has `{}`", fields.join("`, `"));
    }
    let Some((section, field)) = path.split_once('.') else {
        let root = sections.iter().copied().chain(["preset"]);
        return match (closest(path, root.clone()), section_of(path)) {
            (Some(known), _) => format!("did you mean `{known}`?"),
            (None, Some(known)) => format!("did you mean `{known}`?"),
            (None, None) => format!("a file has: {}", root.collect::<Vec<_>>().join(", ")),
        };
    };
    let siblings: Vec<&str> = key::file_keys()
        .filter_map(|key| key.path.split_once('.'))
        .filter_map(|(found, field)| (found == section).then_some(field))
        .collect();
    if let Some(known) = closest(field, siblings.iter().copied()) {
        format!("did you mean `{known}`?")
    } else if section == key::OUTBOUND_SECTION {
        "`outbound` has `targets`: servers by name, each with its `url`".to_owned()
    } else if let Some(known) = section_of(field) {
        format!("did you mean `{known}`?")
    } else if !sections.contains(&section) {
        match closest(section, sections.iter().copied()) {
            Some(known) => format!("did you mean the section `{known}`?"),
            None => format!("the sections are: {}", sections.join(", ")),
        }
    } else if siblings.is_empty() {
        let fields: Vec<&str> = key::service_keys().iter().map(|key| key.name).collect();
        let typed = field.rsplit_once('.').map_or(field, |(_, field)| field);
        match closest(typed, fields.iter().copied()) {
            Some(known) => format!("did you mean `{known}`?"),
            None => format!("a service has: {}", fields.join(", ")),
        }
    } else {
        format!("`{section}` has: {}", siblings.join(", "))
    }
}

/// Returns the path of the first key named `field` in any section.
fn section_of(field: &str) -> Option<&'static str> {
    key::file_keys()
        .find(|key| {
            key.path
                .split_once('.')
                .is_some_and(|(_, found)| found == field)
        })
        .map(|key| key.path)
}
