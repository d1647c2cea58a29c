//! The routes for operators: health, metrics, the console, cluster operations, tokens, quotas, pins, prompts, backups and cache tuning.

pub(crate) mod backups;
pub(crate) mod cache;
pub(crate) mod console;
pub(crate) mod health;
pub(crate) mod model_servers;
pub(crate) mod operate;
pub(crate) mod overview;
pub(crate) mod pages;
pub(crate) mod pins;
pub(crate) mod policy;
pub(crate) mod prompts;
pub(crate) mod quotas;
pub(crate) mod self_test;
pub(crate) mod tokens;
pub(crate) mod tune;
