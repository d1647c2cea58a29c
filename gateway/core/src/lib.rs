//! What every API of a node shares: listeners, authentication, limits, errors and outbound calls.
//!
//! A request enters through [`server`], which bounds connections and time. The layers of [`stack`] then bound its body,
//! authenticate it and count it against rates. Every failure leaves as a [`problem::Problem`] with a stable code and a hint.

pub mod audit;
pub mod auth;
pub mod edge;
pub mod extract;
mod followed;
pub mod gate;
pub mod language;
pub mod limits;
pub mod openapi;
pub mod outbound;
pub mod problem;
pub mod server;
pub mod stack;
