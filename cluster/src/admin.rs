//! The operator's methods of the cluster handle: status, membership changes, tokens, quotas, pins, purges and cache tuning.

pub(crate) mod access;
pub(crate) mod limits;
pub(crate) mod lookups;
pub(crate) mod operate;
pub(crate) mod pins;
pub(crate) mod purge;
pub(crate) mod quota;
mod rdma;
pub(crate) mod report;
pub(crate) mod slots;
pub(crate) mod stats;
pub(crate) mod status;
mod tune;
