//! A storable reference to a caller's credential, for work that continues after the request and must stop when the credential
//! becomes invalid. It holds digests and names, never a secret.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::access::{Access, allowed};
use super::credential::unauthorized;
use super::{Scopes, Verb};
use crate::problem::Problem;

/// A reference to the credential that a caller presented.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CredentialRef {
    /// No credential whose validity this node can recheck: the listener needs none, or it was an external issuer's JWT.
    Unending,
    /// A token of the cluster or of the token file, by its digest.
    Token([u8; 32]),
    /// A user's name, and the digest of the user's line in the user file.
    User(String, String),
    /// A signer's name, and the digest of the signer's line in the signer file.
    Signer(String, String),
}

impl Access {
    /// Rechecks that a credential presented earlier still allows a verb on a service.
    ///
    /// # Errors
    /// As for a request with the credential: 401 if it is no longer valid, 403 if it no longer allows this, 503 if its
    /// validity cannot be determined.
    pub fn check_again(
        &self,
        credential_ref: &CredentialRef,
        service: &str,
        verb: Verb,
    ) -> Result<(), Problem> {
        let Some(sources) = self.sources() else {
            return Ok(());
        };
        let scopes: Option<Arc<Scopes>> = match credential_ref {
            CredentialRef::Unending => return Ok(()),
            CredentialRef::Token(digest) => Some(self.listed(sources, *digest)?.scopes),
            CredentialRef::User(name, fingerprint) => {
                let users = sources.users.as_ref().map(|users| users.now());
                let user = users.as_ref().and_then(|users| users.find(name));
                let user = user.filter(|user| user.fingerprint == *fingerprint);
                user.map(|user| user.scopes.clone().into())
            }
            CredentialRef::Signer(name, fingerprint) => {
                let signers = sources.signers.as_ref().map(|signers| signers.now());
                let signer = signers.as_ref().and_then(|signers| signers.find(name));
                let signer = signer.filter(|signer| signer.fingerprint == *fingerprint);
                signer.map(|signer| signer.scopes.clone().into())
            }
        };
        let revoked = || unauthorized("token_unknown", "the credential is no longer valid");
        let scopes = scopes.ok_or_else(revoked)?;
        allowed(&scopes, service, verb)
    }
}
