//! The gateway: starts the listeners, and serves inference, the business services and the admin API.
//!
//! Listeners, authentication, limits and errors are in `ultrakv-gateway-core`; the block and entry APIs are in
//! `ultrakv-gateway-kv`. A route in [`door`] turns a request into one call on the cluster's handle or on the [`process`] path.

pub mod admission;
pub mod backend;
pub mod door;
mod figures;
mod forward;
mod gateway;
pub mod gateway_actor;
pub mod process;
pub mod service;
pub mod service_actor;
pub mod state;
pub mod task;
pub mod telemetry;
mod webhook;
pub mod workflow;

use ultrakv_gateway_core::{audit, openapi, server, stack};
pub use ultrakv_gateway_core::{auth, edge, extract, limits, outbound, problem};

pub use auth::Caller;
pub use gateway::{Gateway, GatewayParts, HeldDoors, StartError, hold, open, start};
pub use problem::Problem;
pub use server::TlsError;
pub use state::AppState;
