//! Inference: turns prompts into responses, through the response cache, the prefix cache and a model backend.
//!
//! A route in [`api`] parses a request and hands it to [`process`], which waits for a permit from [`admission`] before it calls
//! the [`backend`]. The embedded model is not in this crate; it is passed in as a [`backend::Backend`].

pub mod admission;
pub mod api;
pub mod backend;
pub mod gateway_actor;
pub mod process;
pub mod service_actor;
pub mod stats;
