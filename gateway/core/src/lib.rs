//! Infrastructure shared by all APIs of a node: listeners, authentication, limits, errors and outbound calls.
//!
//! A request enters through [`server`], which limits connections and time. The layers of [`stack`] then limit its body,
//! authenticate it and apply rate limits. Every failure is returned as a [`problem::Problem`] with a stable code and a hint.

pub mod audit;
pub mod auth;
pub mod edge;
pub mod extract;
pub mod gate;
pub mod language;
pub mod limits;
mod log_limit;
pub mod openapi;
pub mod outbound;
pub mod problem;
mod reloadable;
pub mod server;
pub mod stack;
