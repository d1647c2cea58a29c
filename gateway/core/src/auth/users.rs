//! The user file: names, scopes and password digests for login.
//!
//! Each line is `name scopes digest`, as `ultrakv token user` writes it; `#` starts a comment. Digests are Argon2id, which
//! takes tens of milliseconds and megabytes of memory, to slow down guessing if the file is stolen.
//!
//! # Source
//! RFC 9106; the parameters are the first recommendation of OWASP's password storage cheat sheet.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use argon2::password_hash::phc::PasswordHash;
use argon2::{Argon2, Params, PasswordHasher as _, PasswordVerifier as _};
use thiserror::Error;
use ultrakv_config::text;

use super::scope::{ScopeError, ScopeItem, Scopes};

/// The minimum length of a new password.
pub(crate) const PASSWORD_CHARS_MIN: usize = 12;

/// The largest user file that is read.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The limit on a password digest's memory cost: sixteen times the default, so that no line can exhaust a node's memory.
const MEMORY_KIB_MAX: u32 = 16 * Params::DEFAULT_M_COST;
/// The limit on a password digest's number of Argon2 passes.
const PASSES_MAX: u32 = 16;

/// A dummy digest for unknown users. No password matches it, and verifying it takes as long as any other.
const DUMMY_DIGEST: &str = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// The users who may log in, by name.
#[derive(Default)]
pub struct Users(BTreeMap<String, User>);

/// A user from the user file.
#[derive(Clone)]
pub struct User {
    pub(crate) name: String,
    pub(crate) scopes: Scopes,
    digest: String,
    /// A digest of the user's line, so that any change of the line ends the user's sessions.
    pub(crate) fingerprint: String,
}

/// Why a user file was refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UserFileError {
    /// The file could not be read, or is larger than any user file is.
    #[error("cannot read the user file: {0}")]
    Unreadable(String),
    /// A line is not `name scopes digest`.
    #[error("line {line} of the user file is not \"name scopes digest\": {reason}")]
    Malformed {
        /// The number of the malformed line in the user file, from 1.
        line: usize,
        /// Why the line of the user file is malformed.
        reason: String,
    },
}

impl UserFileError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unreadable(_) => "user_file_unreadable",
            Self::Malformed { .. } => "user_file_malformed",
        }
    }
}

/// An error creating a line for the user file.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UserError {
    /// The user name is not valid in the user file.
    #[error("a user name must be 1 to 63 letters, digits, `.`, `-`, `_` or `@`")]
    Name,
    /// The password is too short.
    #[error("the password has fewer than {PASSWORD_CHARS_MIN} characters")]
    Short,
    /// A scope is missing or invalid.
    #[error(transparent)]
    Scope(#[from] ScopeError),
    /// The password could not be hashed.
    #[error("cannot hash the password: {0}")]
    Digest(String),
}

/// Creates a user's line for the user file.
pub fn line(name: &str, scopes: &[String], password: &str) -> Result<String, UserError> {
    if !is_name(name) {
        return Err(UserError::Name);
    }
    if password.chars().count() < PASSWORD_CHARS_MIN {
        return Err(UserError::Short);
    }
    let scopes: Vec<String> = scopes
        .iter()
        .map(|scope| Ok(scope.parse::<ScopeItem>()?.to_string()))
        .collect::<Result<_, ScopeError>>()?;
    let digest = Argon2::default().hash_password(password.as_bytes());
    let digest = digest.map_err(|error| UserError::Digest(error.to_string()))?;
    Ok(format!("{name} {} {digest}", scopes.join(",")))
}

fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    (1..=63).contains(&name.len()) && name.chars().all(plain)
}

impl Users {
    /// Reads a user file.
    pub fn read(path: &Path) -> Result<Self, UserFileError> {
        let text = text::read(path, FILE_BYTES_MAX)
            .map_err(|error| UserFileError::Unreadable(format!("{}: {error}", path.display())))?;
        Self::parse(&text)
    }

    /// Parses the text of a user file.
    ///
    /// # Errors
    /// [`UserFileError::Malformed`], with the line.
    pub fn parse(text: &str) -> Result<Self, UserFileError> {
        let mut users = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let refused = |reason: &str| UserFileError::Malformed {
                line: number,
                reason: reason.to_owned(),
            };
            let user = User::parse(line).map_err(refused)?;
            if users.insert(user.name.clone(), user).is_some() {
                return Err(refused("the user is listed twice"));
            }
        }
        Ok(Self(users))
    }

    /// Returns the user named `name`.
    pub(crate) fn find(&self, name: &str) -> Option<&User> {
        self.0.get(name)
    }

    /// Returns the user with this name and password. It takes tens of milliseconds of CPU time, even for an unknown name.
    pub(crate) fn sign_in(&self, name: &str, password: &str) -> Option<&User> {
        let user = self.find(name);
        let digest = user.map_or(DUMMY_DIGEST, |user| &user.digest);
        let digest = PasswordHash::new(digest).ok()?;
        let right = Argon2::default().verify_password(password.as_bytes(), &digest);
        user.filter(|_| right.is_ok())
    }
}

impl User {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let fields = text::fields(line, 3);
        let [name, scopes, digest] = fields.as_slice() else {
            return Err("it does not have exactly three fields");
        };
        if !is_name(name) {
            return Err("the first field is not a valid user name");
        }
        let scopes = scopes.split(',').map(str::parse::<ScopeItem>);
        let scopes: Scopes = scopes
            .collect::<Result<_, _>>()
            .map_err(|_| "the second field is not a list of scopes")?;
        let parsed =
            PasswordHash::new(digest).map_err(|_| "the third field is not a password digest")?;
        let cost =
            Params::try_from(&parsed).map_err(|_| "the third field is not an Argon2 digest")?;
        if cost.m_cost() > MEMORY_KIB_MAX || cost.t_cost() > PASSES_MAX {
            return Err("the digest's cost parameters exceed the node's limits");
        }
        Ok(Self {
            name: (*name).to_owned(),
            scopes,
            digest: (*digest).to_owned(),
            fingerprint: blake3::hash(line.as_bytes())
                .to_hex()
                .chars()
                .take(16)
                .collect(),
        })
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_user_signs_in_by_the_password_that_the_line_was_made_with() {
        let scopes = ["bul:write".to_owned(), "gamma:read".to_owned()];
        let made = line("ana", &scopes, "a long enough one").expect("a line");
        assert!(!made.contains("long enough"), "{made}");
        let users = Users::parse(&format!("# people\n\n{made}\n")).expect("a file");
        let user = users.sign_in("ana", "a long enough one").expect("ana");
        let scopes = Scopes::among(["bul:write", "gamma:read"]);
        assert_eq!(Ok(&user.scopes), scopes.as_ref());
        assert!(users.sign_in("ana", "a long enough two").is_none());
        assert!(users.sign_in("eva", "a long enough one").is_none());
        assert!(!format!("{users:?}").contains("argon2"));
    }

    #[test]
    fn dummy_digest_is_well_formed_and_has_the_default_cost() {
        let nobody = PasswordHash::new(DUMMY_DIGEST).expect("well formed");
        let cost = Params::try_from(&nobody).expect("Argon2");
        assert_eq!(cost.m_cost(), Params::DEFAULT_M_COST);
        assert_eq!(cost.t_cost(), Params::DEFAULT_T_COST);
    }

    #[test]
    fn a_wrong_line_is_refused_with_its_number() {
        let digest = DUMMY_DIGEST;
        for (text, expected) in [
            (format!("ana {digest}"), "three fields"),
            (format!("a/b bul:read {digest}"), "not a valid user name"),
            (format!("ana bul {digest}"), "not a list of scopes"),
            ("ana bul:read secret".to_owned(), "not a password digest"),
            (
                format!("ana bul:read {}", digest.replace("m=19456", "m=4000000")),
                "cost parameters",
            ),
            (
                format!("eva bul:read {digest}\neva bul:read {digest}"),
                "listed twice",
            ),
        ] {
            let error = Users::parse(&format!("# one\n{text}\n")).expect_err(&text);
            assert_eq!(error.code(), "user_file_malformed");
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }

    #[test]
    fn only_parseable_lines_are_created() {
        let scopes = ["bul:read".to_owned()];
        assert_eq!(
            line("a b", &scopes, "a long enough one"),
            Err(UserError::Name)
        );
        assert_eq!(line("ana", &scopes, "short"), Err(UserError::Short));
        let wrong = line("ana", &["bul".to_owned()], "a long enough one");
        assert_matches!(wrong, Err(UserError::Scope(_)));
    }
}
