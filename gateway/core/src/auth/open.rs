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
use crate::followed::Followed;

/// Why nobody can tell who may come in.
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
    /// The keys of another house's tokens were refused.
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

    /// What the operator can do.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Tokens(error) => error.hint(),
            Self::Users(error) => error.hint(),
            Self::Signers(error) => error.hint(),
            Self::Keys(error) => error.hint(),
        }
    }
}

impl Access {
    /// Access as the settings say. Warnings are of files that others on the machine may read.
    ///
    /// # Errors
    /// [`AuthError`], for the operator to mend: a node must not start with half of its proofs.
    pub fn of(settings: &Settings, warnings: &mut Vec<Warning>) -> Result<Self, AuthError> {
        let services: BTreeSet<String> = settings.services.keys().cloned().collect();
        let auth = &settings.auth;
        if !auth.asks_proof() {
            return Ok(Self::new(services, None));
        }
        let proofs = CredentialSources {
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
        Ok(Self::new(services, Some(proofs)))
    }
}

/// What a file holds, for as long as the node runs.
fn follow<T: Send + Sync + 'static, E: std::fmt::Display>(
    key: &'static str,
    path: Option<&PathBuf>,
    read: impl Fn(&Path) -> Result<T, E> + Send + Sync + 'static,
) -> Result<Option<Arc<Followed<T>>>, E> {
    let Some(path) = path.cloned() else {
        return Ok(None);
    };
    let files = vec![path.clone()];
    Followed::new(key, files, move || read(&path)).map(Some)
}
