//! Client-chosen names of blocks and entries: any text or bytes, up to a length limit.
//!
//! A block's name is hashed into a key under the caller's domain, so equal names in different domains are different blocks, and
//! no name can address a block of the generation path. An entry's name is looked up within that domain.

use axum::extract::{FromRequestParts, Path};
use axum::http::request::Parts;
use ultrakv_actors::Domain;
use ultrakv_cache::SALT_BYTES_MAX;
use ultrakv_cache::{BlockAddress, BlockKey, opaque_key};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::problem::Problem;

use crate::KvState;

/// The length limit of a block's or entry's name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 512;

/// The header that separates key spaces within a service: equal names under different salts are different blocks.
const SALT: &str = "x-ultrakv-salt";

/// The block that the path of the request names, in the domain of its caller.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) domain: Domain,
    pub(crate) name: String,
    pub(crate) address: BlockAddress,
}

impl FromRequestParts<KvState> for Target {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &KvState) -> Result<Self, Problem> {
        let Scope(domain) = Scope::from_request_parts(parts, state).await?;
        let Name(name) = Name::from_request_parts(parts, state).await?;
        let address = address(&domain, name.as_bytes());
        Ok(Self {
            domain,
            name,
            address,
        })
    }
}

/// The validated name from the request path.
#[derive(Debug, Clone)]
pub(crate) struct Name(pub(crate) String);

impl FromRequestParts<KvState> for Name {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &KvState) -> Result<Self, Problem> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let Path(name) = path.map_err(|_| {
            Problem::bad_request("name_invalid", "the name in the path is not valid UTF-8")
                .hint("percent-encode the name; write binary names in hexadecimal")
        })?;
        check(name.as_bytes(), "key")?;
        Ok(Self(name))
    }
}

/// Refuses a name that is empty or too long. `param` is the parameter to report in the error.
///
/// # Errors
/// 400 `name_invalid`.
pub fn check(name: &[u8], param: &str) -> Result<(), Problem> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    let detail = format!(
        "a name must be 1 to {NAME_BYTES_MAX} bytes, this one has {}",
        name.len()
    );
    Err(Problem::bad_request("name_invalid", detail).param(param))
}

/// The domain that the caller's names are resolved under, from the caller's service and salt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope(pub(crate) Domain);

impl FromRequestParts<KvState> for Scope {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &KvState) -> Result<Self, Problem> {
        let caller = Caller::from_request_parts(parts, state).await?;
        let salt = match parts.headers.get(SALT).map(|value| value.to_str()) {
            None => None,
            Some(Ok(salt)) if salt.len() <= SALT_BYTES_MAX => Some(salt),
            Some(_) => {
                let detail =
                    format!("a salt must be visible ASCII of at most {SALT_BYTES_MAX} bytes");
                return Err(Problem::bad_request("salt_invalid", detail).param(SALT));
            }
        };
        Ok(Self(
            state.cluster.services().domain(&caller.service, salt)?,
        ))
    }
}

/// Hashes a name into its block key.
pub fn key(domain: &Domain, name: &[u8]) -> BlockKey {
    opaque_key(&domain.effective, name)
}

/// Returns the address of a named block. Names carry no chain information, so each block is its own placement run.
pub(crate) fn address(domain: &Domain, name: &[u8]) -> BlockAddress {
    let key = key(domain, name);
    BlockAddress { key, run: key }
}
