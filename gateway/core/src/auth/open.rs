//! Builds the access check from the settings. All credential files are read before a listener opens, and reloaded when they
//! change.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;
use ultrakv_config::{Settings, Warning};

use super::jwt::{Jwt, KeysError};
use super::signature::{SignerFileError, Signers};
use super::tokens::{self, TokenFileError, Tokens};
use super::users::{UserFileError, Users};
use super::{Access, CredentialSources};
use crate::reloadable::Reloadable;

/// An error loading a credential source.
#[derive(Debug, Error)]
pub enum AuthError {
    /// The token file was refused.
    #[error(transparent)]
    Tokens(#[from] TokenFileError),
    /// The user file was refused.
    #[error(transparent)]
    Users(#[from] UserFileError),
    /// The file of signers was refused.
    #[error(transparent)]
    Signers(#[from] SignerFileError),
    /// The external JWT issuer's keys were refused.
    #[error(transparent)]
    Keys(#[from] KeysError),
}

impl AuthError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Tokens(error) => error.code(),
            Self::Users(error) => error.code(),
            Self::Signers(error) => error.code(),
            Self::Keys(error) => error.code(),
        }
    }
}

impl Access {
    /// Builds the access check from the settings, and adds a warning for each credential file that other users can read.
    ///
    /// # Errors
    /// [`AuthError`], for the operator to fix: a node must not start with only some of its credential sources.
    pub fn of(settings: &Settings, warnings: &mut Vec<Warning>) -> Result<Self, AuthError> {
        let services: BTreeSet<String> = settings.services.keys().cloned().collect();
        let auth = &settings.auth;
        if !auth.asks_proof() {
            return Ok(Self::new(services, None));
        }
        let sources = CredentialSources {
            tokens: follow("auth.token_file", auth.token_file.as_ref(), {
                let services = services.clone();
                move |path| Tokens::read(path, &services)
            })?,
            users: follow("auth.user_file", auth.user_file.as_ref(), Users::read)?,
            signers: follow("auth.signer_file", auth.signer_file.as_ref(), Signers::read)?,
            jwt: Jwt::new(auth)?,
        };
        let secret = [
            ("auth.token_file", &auth.token_file),
            ("auth.user_file", &auth.user_file),
            ("auth.signer_file", &auth.signer_file),
        ];
        for (key, path) in secret {
            let found = path.as_deref().and_then(|path| tokens::exposed(key, path));
            if let Some(warning) = found {
                tracing::warn!(code = warning.code, "{}", warning.message);
                warnings.push(warning);
            }
        }
        Ok(Self::new(services, Some(sources)))
    }
}

/// Reads a credential file, if one is configured, in a form that is reloaded when it changes.
fn follow<T: Send + Sync + 'static, E: std::fmt::Display>(
    key: &'static str,
    path: Option<&PathBuf>,
    read: impl Fn(&Path) -> Result<T, E> + Send + Sync + 'static,
) -> Result<Option<Arc<Reloadable<T>>>, E> {
    let Some(path) = path.cloned() else {
        return Ok(None);
    };
    let files = vec![path.clone()];
    Reloadable::new(key, files, move || read(&path)).map(Some)
}
