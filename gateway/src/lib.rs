//! The gateway: starts the listeners and serves the admin API.
//!
//! The other APIs are crates of their own: `ultrakv-gateway-kv` (blocks and entries), `ultrakv-gateway-inference` and
//! `ultrakv-gateway-business`. All build on `ultrakv-gateway-core` (listeners, authentication, limits and errors).

mod admin;
pub mod backup;
mod certificates;
mod database;
mod embedded;
mod gateway;
mod history;
pub mod overview;
mod routes;
pub mod state;
pub mod telemetry;

#[cfg(test)]
mod tests;

pub use ultrakv_gateway_business::service;
pub use ultrakv_gateway_core::server::{Tls, TlsError};
pub use ultrakv_gateway_core::{auth, limits, outbound, server};
pub use ultrakv_gateway_inference::process;
pub use ultrakv_gateway_kv::{database_salt, redis_entry};

pub use gateway::{Gateway, GatewayParts, ReservedListeners, StartError, hold, open, start};
