//! The doors as their clients see them: a real gateway on a real node with a small model, asked over HTTP.
//!
//! - [`routes`]: every route is documented and every documented route is served;
//! - [`documented`]: every route that the original system documents, with its documented body;
//! - [`blocks`]: the block API;
//! - [`uploads`]: large, slow and concurrent uploads of blocks;
//! - [`binary`]: the binary protocol;
//! - [`encoding`]: blocks that are stored encoded;
//! - [`hints`]: what clients say of blocks to come;
//! - [`cache`]: figures, health, clearing, the self-test;
//! - [`admin`]: the admin door;
//! - [`operate`]: the cluster's routes at the admin door;
//! - [`pins`]: blocks that an operator keeps;
//! - [`limits`]: rates, quotas, batches and conversations;
//! - [`policy`]: which blocks go next, and why;
//! - [`services`]: the services' own doors, as their profiles describe them;
//! - [`business`]: the business services of the house in their documented shapes;
//! - [`tasks`]: documents, exports, agents and workflows, which are tasks;
//! - [`login`]: people who sign in;
//! - [`places`]: addresses, proxies, web pages, and what is written down;
//! - [`signed`]: signed requests;
//! - [`tls`]: doors that speak HTTPS;
//! - [`tokens`]: tokens that are made, used and revoked;
//! - [`tune`]: strategies, limits and the order of eviction, changed in use;
//! - [`webhooks`]: others that are told of what happened;
//! - [`opening`]: what keeps the doors shut, and how they close.

#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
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
mod opening;
mod operate;
mod pins;
mod places;
mod policy;
mod routes;
mod services;
mod signed;
mod tasks;
mod tls;
mod tokens;
mod tune;
mod uploads;
mod webhooks;
