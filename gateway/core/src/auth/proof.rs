//! A storable reference to a caller's credential, for work that continues after the request and must stop when the credential
//! becomes invalid. It holds digests and names, never a secret.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::access::{Access, allowed};
use super::credential::unauthorized;
use super::{Scopes, Verb};
use crate::problem::Problem;

/// What a caller has proved itself by.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    /// Nothing whose end is known here: a door that asks for no proof, or the word of another house.
    Unending,
    /// The token of this digest, of the cluster or of the token file.
    Token([u8; 32]),
    /// The password of this user, and the digest of the user's line in its file.
    User(String, String),
    /// The secret of this signer, and the digest of the signer's line in its file.
    Signer(String, String),
}

impl Access {
    /// Holds whoever gave this proof once to what it allows now.
    ///
    /// # Errors
    /// As for a request that brings it: 401 when it is good no longer, 403 when it does not allow this any more, 503 when nobody can say.
    pub fn check_again(&self, proof: &Proof, service: &str, verb: Verb) -> Result<(), Problem> {
        let Some(proofs) = self.proofs() else {
            return Ok(());
        };
        let scopes: Option<Arc<Scopes>> = match proof {
            Proof::Unending => return Ok(()),
            Proof::Token(digest) => Some(self.listed(proofs, *digest)?.scopes),
            Proof::User(name, print) => {
                let users = proofs.users.as_ref().map(|users| users.now());
                let user = users.as_ref().and_then(|users| users.find(name));
                let user = user.filter(|user| user.print == *print);
                user.map(|user| user.scopes.clone().into())
            }
            Proof::Signer(name, print) => {
                let signers = proofs.signers.as_ref().map(|signers| signers.now());
                let signer = signers.as_ref().and_then(|signers| signers.find(name));
                let signer = signer.filter(|signer| signer.print == *print);
                signer.map(|signer| signer.scopes.clone().into())
            }
        };
        let gone = || unauthorized("token_unknown", "the credential is no longer valid");
        let scopes = scopes.ok_or_else(gone)?;
        allowed(&scopes, service, verb)
    }
}
