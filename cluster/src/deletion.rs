//! Deletion on a node, so that nothing deleted returns from any of its stores.
//!
//! | What | How it reaches this node |
//! |---|---|
//! | blocks | a request ([`blocks`]); a record in the cluster's log of deletions if the node did not confirm that |
//! | a clearing, an erasure | a record in that log, which [`replay`] applies |
//! | a purge | a new generation of the domain in the metadata ([`purge`]) |
//!
//! [`stores`] has the state of the node's durable stores, and what the node publishes about them.

pub(crate) mod blocks;
mod diagnosis;
pub(crate) mod erasure_file;
pub(crate) mod purge;
pub(crate) mod replay;
pub(crate) mod stores;

use std::time::Duration;

/// The timeout of one operation on a store. A failed one is tried again.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);
