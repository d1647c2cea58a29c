//! The token file. Only digests of its tokens are kept, and they are compared in constant time.
//!
//! Each line is `service token`, or has scopes in place of the service (`bul:read,gamma:write token`); `#` starts a comment. A
//! service can have several tokens, which allows rotation. The file also bootstraps a cluster: the first `ultrakv token create`
//! needs one of its tokens.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use subtle::{Choice, ConditionallySelectable, ConstantTimeEq};
use thiserror::Error;
use ultrakv_config::{Origin, Warning, text};

use super::scope::{ScopeError, ScopeItem, Scopes};

/// The minimum length of a token: 16 characters of base64 are 96 bits.
pub(crate) const TOKEN_CHARS_MIN: usize = 16;

/// The stable name of the warning about a file that others may read.
pub(crate) const MODE_CODE: &str = "auth.token_file_mode";

/// The largest token file that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The tokens a node knows.
pub struct Tokens {
    entries: Vec<Entry>,
}

struct Entry {
    digest: [u8; 32],
    /// The token's name in counters and logs.
    name: String,
    scopes: Scopes,
}

/// Why a token file was refused.
#[derive(Debug, Error)]
pub enum TokenFileError {
    /// The file could not be read.
    #[error("cannot read the token file {path}: {source}", path = path.display())]
    Unreadable {
        /// The path of the token file that could not be read.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is larger than any token file is.
    #[error("the token file is larger than {FILE_BYTES_MAX} bytes")]
    TooLarge,
    /// A line is not `service token`.
    #[error("line {line} of the token file is not \"service token\"")]
    Malformed {
        /// The number of the malformed line in the token file, from 1.
        line: usize,
    },
    /// A token is short enough to be guessed.
    #[error("line {line} of the token file has a token of fewer than {TOKEN_CHARS_MIN} characters")]
    TooShort {
        /// The number of the token file's line whose token is too short, from 1.
        line: usize,
    },
    /// A line names a service that is not configured.
    #[error("line {line} of the token file names the service {service}, which is not configured")]
    UnknownService {
        /// The number of the token file's line that names an unknown service, from 1.
        line: usize,
        /// The service name in the token file that is not configured.
        service: String,
    },
    /// Two lines have the same token, so it would not identify its caller.
    #[error("line {line} of the token file repeats the token of line {first}")]
    Repeated {
        /// The number of the token file's line that repeats a token, from 1.
        line: usize,
        /// The number of the line on which the repeated token first appears.
        first: usize,
    },
    /// The file has no token, so no caller could authenticate.
    #[error("the token file contains no token")]
    Empty,
}

impl TokenFileError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unreadable { .. } => "token_file_unreadable",
            Self::TooLarge => "token_file_too_large",
            Self::Malformed { .. } => "token_file_malformed",
            Self::TooShort { .. } => "token_file_short_token",
            Self::UnknownService { .. } => "token_file_unknown_service",
            Self::Repeated { .. } => "token_file_repeated_token",
            Self::Empty => "token_file_empty",
        }
    }
}

impl Tokens {
    /// Reads a token file.
    ///
    /// # Errors
    /// [`TokenFileError`], for the operator to fix; a node must not start with half of its tokens.
    pub fn read(path: &Path, services: &BTreeSet<String>) -> Result<Self, TokenFileError> {
        let text = text::read(path, FILE_BYTES_MAX).map_err(|source| match source.kind() {
            io::ErrorKind::FileTooLarge => TokenFileError::TooLarge,
            _ => TokenFileError::Unreadable {
                path: path.to_owned(),
                source,
            },
        })?;
        Self::parse(&text, services)
    }

    /// Parses the text of a token file.
    ///
    /// # Errors
    /// [`TokenFileError`], with the line.
    pub fn parse(text: &str, services: &BTreeSet<String>) -> Result<Self, TokenFileError> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut lines: Vec<usize> = Vec::new();
        for (line, content) in (1..).zip(text.lines()) {
            let content = content.split('#').next().unwrap_or_default();
            let (service, token) = match *text::fields(content, 2).as_slice() {
                [] => continue,
                [service, token] => (service, token),
                _ => return Err(TokenFileError::Malformed { line }),
            };
            // Clients may send a quoted token with its quotes.
            let written = content.split_whitespace().nth(1).unwrap_or(token);
            let token = Some(token)
                .filter(|token| token.chars().count() >= TOKEN_CHARS_MIN)
                .unwrap_or(written);
            if token.chars().count() < TOKEN_CHARS_MIN {
                return Err(TokenFileError::TooShort { line });
            }
            let scopes = scopes(service).map_err(|_| TokenFileError::Malformed { line })?;
            if let Some(unknown) = scopes.iter().find(|scope| !scope.is_known(services)) {
                let service = unknown.service().to_owned();
                return Err(TokenFileError::UnknownService { line, service });
            }
            let spellings = BTreeSet::from([digest(token), digest(written)]);
            let same = entries
                .iter()
                .zip(&lines)
                .find(|(entry, _)| spellings.contains(&entry.digest));
            if let Some((_, first)) = same {
                return Err(TokenFileError::Repeated {
                    line,
                    first: *first,
                });
            }
            let [a, b, c, d, ..] = digest(written);
            for digest in spellings {
                entries.push(Entry {
                    digest,
                    name: format!("file:{a:02x}{b:02x}{c:02x}{d:02x}"),
                    scopes: scopes.clone(),
                });
                lines.push(line);
            }
        }
        if entries.is_empty() {
            Err(TokenFileError::Empty)
        } else {
            Ok(Self { entries })
        }
    }

    /// The name and the scopes of a token. Takes the same time whichever token matches, and whether any does.
    pub(super) fn find(&self, digest: &[u8; 32]) -> Option<(&str, &Scopes)> {
        let mut found = u64::MAX;
        for (position, entry) in (0_u64..).zip(&self.entries) {
            let matches: Choice = entry.digest.ct_eq(digest);
            found.conditional_assign(&position, matches);
        }
        let entry = self.entries.get(usize::try_from(found).ok()?)?;
        Some((&entry.name, &entry.scopes))
    }
}

/// Parses the first field of a line: a scope list, or a service name, which grants full access to that service.
fn scopes(field: &str) -> Result<Scopes, ScopeError> {
    if field.contains(':') {
        field.split(',').map(str::parse::<ScopeItem>).collect()
    } else {
        Ok(Scopes::whole(&field.to_ascii_lowercase()))
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Tokens")
            .field("count", &self.entries.len())
            .finish_non_exhaustive()
    }
}

/// The warning about a file of secrets that others on the machine may read.
pub(super) fn exposed(key: &str, path: &Path) -> Option<Warning> {
    let mode = fs::metadata(path).ok()?.permissions().mode() & 0o777;
    // Only a container's own processes see its secrets. Kubernetes mounts them with mode 440, and Compose with the host's.
    let is_mounted = mode == 0o440 || path.starts_with("/run/secrets");
    (mode & 0o077 != 0 && !is_mounted).then(|| Warning {
        code: MODE_CODE,
        key: key.to_owned(),
        origin: Origin::Default,
        message: format!(
            "the file {} has mode {mode:03o}: other users on this machine can read it",
            path.display()
        ),
        hint: Some(format!("chmod 600 {}", path.display())),
    })
}

/// The digest under which a token is stored.
#[must_use]
pub fn digest(token: &str) -> [u8; 32] {
    blake3::derive_key("ultrakv 2026-11 door token digest", token.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::super::scope::Verb;
    use super::*;

    fn services() -> BTreeSet<String> {
        BTreeSet::from(["default", "alpha"].map(str::to_owned))
    }

    #[test]
    fn every_token_finds_its_service_and_no_other_text_does() {
        let text = "# who may come in\n\ndefault  0123456789abcdef # first\nalpha\tfedcba9876543210\n\
                    alpha aaaaaaaaaaaaaaaaaaaa\nadmin bbbbbbbbbbbbbbbbbbbb\n";
        let tokens = Tokens::parse(text, &services()).expect("the file is well formed");
        let check = |token: &str, service: Option<&str>| {
            let found = tokens
                .find(&digest(token))
                .map(|(_, scopes)| scopes.clone());
            assert_eq!(found, service.map(Scopes::whole), "{token}");
        };
        check("0123456789abcdef", Some("default"));
        check("fedcba9876543210", Some("alpha"));
        check("aaaaaaaaaaaaaaaaaaaa", Some("alpha"));
        check("bbbbbbbbbbbbbbbbbbbb", Some("admin"));
        check("0123456789abcdeF", None);
        check("0123456789abcde", None);
        check("", None);
        assert!(!format!("{tokens:?}").contains("0123456789abcdef"));
    }

    #[test]
    fn a_file_saved_on_windows_with_quotes_and_capitals_has_the_same_tokens() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = "\u{feff}Alpha \"0123456789abcdef\" # sales\r\n";
        let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        fs::write(file.path(), bytes).expect("written");
        let tokens = Tokens::read(file.path(), &services()).expect("the file is well formed");
        let found = tokens.find(&digest("0123456789abcdef"));
        assert_eq!(found.expect("a known token").1, &Scopes::whole("alpha"));
        assert!(tokens.find(&digest("\"0123456789abcdef\"")).is_some());
    }

    #[test]
    fn line_can_list_the_scopes_of_its_token() {
        let text = "alpha:read,default:write,rate:5/minute 0123456789abcdef\nadmin:read fedcba9876543210\n";
        let tokens = Tokens::parse(text, &services()).expect("the file is well formed");
        let (name, scopes) = tokens
            .find(&digest("0123456789abcdef"))
            .expect("a known token");
        assert!(name.starts_with("file:"), "{name}");
        assert_eq!(scopes.on("alpha"), Some(Verb::Read));
        assert_eq!(scopes.on("default"), Some(Verb::Write));
        assert_eq!(scopes.on("admin"), None);
        assert_eq!(scopes.quotas().len(), 1);
    }

    #[test]
    fn a_wrong_file_is_refused_with_its_line() {
        let check = |text: &str, code: &str, expected: &str| {
            let error = Tokens::parse(text, &services()).expect_err("the file is wrong");
            assert_eq!(error.code(), code);
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!error.to_string().contains("0123456789abcdef"), "{error}");
        };
        check("", "token_file_empty", "no token");
        check("# nothing\n", "token_file_empty", "no token");
        check("\ndefault\n", "token_file_malformed", "line 2");
        check(
            "default 0123456789abcdef extra\n",
            "token_file_malformed",
            "line 1",
        );
        check("default short\n", "token_file_short_token", "line 1");
        check(
            "default:own 0123456789abcdef\n",
            "token_file_malformed",
            "line 1",
        );
        check(
            "gamma:read 0123456789abcdef\n",
            "token_file_unknown_service",
            "gamma",
        );
        check(
            "gamma 0123456789abcdef\n",
            "token_file_unknown_service",
            "gamma",
        );
        check(
            "default 0123456789abcdef\nalpha 0123456789abcdef\n",
            "token_file_repeated_token",
            "line 2 of the token file repeats the token of line 1",
        );
    }

    #[test]
    fn a_file_that_others_may_read_is_warned_about() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("tokens");
        fs::write(&path, "default 0123456789abcdef\n").expect("the folder is writable");
        let check = |mode: u32, warned: bool| {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("our own file");
            assert!(Tokens::read(&path, &services()).is_ok());
            let warning = exposed("auth.token_file", &path);
            assert_eq!(warning.is_some(), warned, "{mode:o}");
        };
        check(0o600, false);
        check(0o440, false);
        check(0o640, true);
        check(0o604, true);
        let missing = Tokens::read(&folder.path().join("none"), &services());
        assert_eq!(
            missing.expect_err("no such file").code(),
            "token_file_unreadable"
        );
    }
}
