//! Configuration errors and warnings as structured values (code, key, origin, reason, hint), and their text format.

use std::fmt;

use serde::Serialize;

/// The source of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case", tag = "from")]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The value comes from a preset, a named set of settings.
    Preset {
        /// The preset's name.
        name: String,
    },
    /// A position in a YAML file.
    File {
        /// The YAML file's path, as the operator gave it.
        path: String,
        /// Line number, from 1; 0 if the parser reported none.
        line: u64,
        /// Column in characters, from 1.
        column: u64,
    },
    /// A line of a file of environment variables.
    EnvFile {
        /// The environment file's path, as the operator gave it.
        path: String,
        /// The line's number in the environment file, from 1.
        line: u64,
        /// The name of the variable that the environment file sets.
        name: String,
    },
    /// An environment variable of the process.
    Environment {
        /// The environment variable's name.
        name: String,
    },
    /// The value comes from a command-line flag.
    Flag {
        /// The flag as it is typed, such as `--http`.
        name: String,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Preset { name } => write!(f, "preset {name}"),
            Self::File { path, line: 0, .. } => f.write_str(path),
            Self::File { path, line, column } => write!(f, "{path}:{line}:{column}"),
            Self::EnvFile { path, line, name } => write!(f, "{path}:{line} ({name})"),
            Self::Environment { name } => write!(f, "environment variable {name}"),
            Self::Flag { name } => write!(f, "flag {name}"),
        }
    }
}

/// A configuration error that prevents startup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// Stable, machine-readable code, such as `config.unknown_key`.
    pub code: &'static str,
    /// The key as the operator wrote it; empty if the problem concerns a whole file.
    pub key: String,
    /// The source of the invalid value.
    pub origin: Origin,
    /// The value as written; `None` if it may be a secret or there is none.
    pub given: Option<String>,
    /// What is wrong, as a sentence without its full stop.
    pub reason: String,
    /// The suggested fix for the configuration error.
    pub hint: Option<String>,
}

/// A configuration warning; the node still starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Warning {
    /// Stable, machine-readable code, such as `config.not_yet`.
    pub code: &'static str,
    /// The configuration key that the warning is about, as the operator wrote it.
    pub key: String,
    /// The source of the value that the warning is about.
    pub origin: Origin,
    /// Description of the issue and of the resulting behavior.
    pub message: String,
    /// The suggested fix for the configuration warning.
    pub hint: Option<String>,
}

/// Invalid settings: every problem found, in source order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConfigError {
    /// The problems; never empty.
    pub problems: Vec<Problem>,
    /// Warnings found while loading.
    pub warnings: Vec<Warning>,
}

impl ConfigError {
    /// The code of the first problem.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.problems
            .first()
            .map_or("config.invalid", |problem| problem.code)
    }

    /// Returns the first hint among the problems, or a generic one.
    #[must_use]
    pub fn hint(&self) -> &str {
        self.problems
            .iter()
            .find_map(|problem| problem.hint.as_deref())
            .unwrap_or("`ultrakv config check` lists every problem; `ultrakv config schema` lists every key")
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error[{}]: ", self.code)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.reason)?;
        write_origin(f, &self.origin)?;
        if let Some(given) = &self.given {
            write!(f, "\n  given: {given}")?;
        }
        write_hint(f, self.hint.as_deref())
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "warning[{}]: {}: {}", self.code, self.key, self.message)?;
        write_origin(f, &self.origin)?;
        write_hint(f, self.hint.as_deref())
    }
}

/// Writes the `--> origin` line, unless the value is a default.
fn write_origin(f: &mut fmt::Formatter<'_>, origin: &Origin) -> fmt::Result {
    match origin {
        Origin::Default => Ok(()),
        _ => write!(f, "\n  --> {origin}"),
    }
}

/// Writes the `hint:` line of a problem or warning, if it has a hint.
fn write_hint(f: &mut fmt::Formatter<'_>, hint: Option<&str>) -> fmt::Result {
    hint.map_or(Ok(()), |hint| write!(f, "\n  hint: {hint}"))
}
