//! The default ports.
//!
//! Compile-time assertions keep them clear of the ports of Redis, Prometheus and common model servers, so that a node can run
//! beside those.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The default port of the main HTTP listener: the original system's routes, the OpenAI-compatible routes and the block routes.
pub const HTTP: u16 = 7800;
/// The default port of the admin listener: metrics, health, readiness, the actor tree.
pub const ADMIN: u16 = 7801;
/// The default port for messages between nodes, over QUIC (UDP); only members of a cluster listen.
pub(crate) const CLUSTER: u16 = 7802;
/// The default port for block transfers between nodes, over TCP; only members of a cluster listen.
pub const BULK: u16 = 7803;
/// The usual port of `resp.bind`, the listener for Redis clients, which is off by default.
pub const RESP: u16 = 7804;

/// The ports of the six business services, as their existing clients expect them. A node listens on them only with
/// `service_doors.open`. Other programs may use these ports, so no other listener defaults to one.
pub const SERVICES: [(&str, u16); 6] = [
    ("integration_system", 8000),
    ("content_redundancy", 8001),
    ("bul", 8002),
    ("gamma_app", 8003),
    ("business_agents", 8004),
    ("export_ia", 8005),
];

/// UltraKV's default ports.
pub const OURS: [u16; 5] = [HTTP, ADMIN, CLUSTER, BULK, RESP];

/// Ports commonly used by other programs: Grafana, Redis, common HTTP servers, MinIO and Mooncake, Prometheus, Alertmanager,
/// LMCache, vLLM's message queues, gRPC examples, SGLang, and the six business services.
pub(crate) const FOREIGN: [u16; 21] = [
    3000, 5557, 5710, 6379, 8000, 8001, 8002, 8003, 8004, 8005, 8080, 9000, 9001, 9002, 9003, 9090,
    9093, 9300, 16379, 30000, 50051,
];

/// Returns the loopback address with this port. Every listener binds to loopback by default.
#[must_use]
pub const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

// Checked at compile time: a clash shows only on a machine that runs both programs, which the test machines do not.
#[expect(clippy::indexing_slicing, reason = "a wrong index fails the build")]
const _: () = {
    let mut ours = 0;
    while ours < OURS.len() {
        let mut foreign = 0;
        while foreign < FOREIGN.len() {
            assert!(
                OURS[ours] != FOREIGN[foreign],
                "a default port is commonly used by another program"
            );
            foreign += 1;
        }
        let mut other = ours + 1;
        while other < OURS.len() {
            assert!(
                OURS[ours] != OURS[other],
                "two listeners share a default port"
            );
            other += 1;
        }
        ours += 1;
    }
};
