//! Peer identity: one certificate authority per cluster, one certificate per node, and mutual TLS between nodes.
//!
//! A certificate names its holder as `ultrakv://<cluster>/node/<id>` and never by host name, so a node can change its address.

mod error;
mod files;
mod issue;
mod renew;
mod subject;
mod verify;

#[cfg(test)]
mod tests;

pub use error::CertsError;
pub use files::{AUTHORITY_CERT, AUTHORITY_KEY, Credentials, NODE_CERT, NODE_KEY};
pub use issue::{Authority, Issued, NODE_DAYS_DEFAULT};
pub use renew::expiry;
pub use subject::{ClusterName, Subject};
pub use verify::{Identity, IdentityError};
