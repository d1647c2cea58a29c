//! API tests: a real gateway on a real node with a small model, called over HTTP.
//!
//! - [`routes`]: every route is documented and every documented route is served;
//! - [`documented`]: every route that the original system documents, with its documented body;
//! - [`blocks`]: the block API;
//! - [`uploads`]: large, slow and concurrent uploads of blocks;
//! - [`binary`]: the binary protocol;
//! - [`encoding`]: blocks that are stored encoded;
//! - [`hints`]: hints about future block use;
//! - [`cache`]: statistics, health, clearing and the self-test;
//! - [`admin`]: the admin listener;
//! - [`operate`]: cluster operations;
//! - [`pins`]: hard pins;
//! - [`limits`]: rate limits, quotas, batches and conversations;
//! - [`policy`]: eviction reports;
//! - [`services`]: listeners built from service profiles;
//! - [`business`]: the built-in business services;
//! - [`tasks`]: documents, exports, agents and workflows, which run as tasks;
//! - [`login`]: password login;
//! - [`network_access`]: address filters, proxies, browser origins and the audit log;
//! - [`signed`]: signed requests;
//! - [`tls`]: HTTPS listeners;
//! - [`tokens`]: creating, using and revoking tokens;
//! - [`tune`]: changing strategies, limits and the eviction policy at run time;
//! - [`webhooks`]: webhook delivery;
//! - [`startup`]: startup errors and shutdown.

#![expect(
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, in its helpers too"
)]

mod admin;
mod binary;
mod blocks;
mod business;
mod cache;
mod documented;
mod encoding;
mod fixture;
mod forward;
mod hints;
mod limits;
mod login;
mod network_access;
mod operate;
mod pins;
mod policy;
mod routes;
mod services;
mod signed;
mod startup;
mod tasks;
mod tls;
mod tokens;
mod tune;
mod uploads;
mod webhooks;
