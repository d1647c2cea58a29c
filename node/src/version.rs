//! The version and the commit of this binary.

/// As people read it: `0.2.0 (1a2b3c4d)`.
pub(crate) const DISPLAYED: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("BUILD_COMMIT"), ")");

/// As the cluster records it for a member, with the commit as Semantic Versioning's build metadata: `0.2.0+1a2b3c4d`.
pub(crate) const RECORDED: &str = concat!(env!("CARGO_PKG_VERSION"), "+", env!("BUILD_COMMIT"));
