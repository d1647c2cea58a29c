//! The listeners for Redis clients: none, the main one, or also a second one to which cluster clients are sent.

use std::net::SocketAddr;
use std::sync::Arc;

use ultrakv_config::{DoorSettings, LimitSettings, Settings};
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_kv::{KvState, RespProtocol};

use super::{
    Access, BoundDoor, Door, ListeningDoor, OpenConnections, OpenDoor, StartError, bind, listen,
};

/// The listeners in errors, logs and metrics. No service has a name in upper case.
pub(super) const RESP: Door = Door::Service("RESP");
const RESP_CLUSTER: Door = Door::Service("RESP_CLUSTER");

/// They have the certificates of the main HTTP listener.
pub(super) fn bind_all(settings: &Settings, access: &Access) -> Result<Vec<BoundDoor>, StartError> {
    let Some(address) = settings.resp.bind else {
        return Ok(Vec::new());
    };
    let mut wanted = vec![(RESP, address)];
    // Beyond loopback, a firewall may block any port but the configured one.
    let by_default = settings.cluster.is_member() && address.ip().is_loopback();
    if settings
        .resp
        .advertise
        .map_or(by_default, |it| it.port() == 0)
    {
        wanted.push((RESP_CLUSTER, SocketAddr::new(address.ip(), 0)));
    }
    let limits = LimitSettings {
        connections_max: settings.resp.connections_max,
        ..settings.limits.clone()
    };
    let bind_one = |(listener, address)| {
        let listens = DoorSettings {
            bind: address,
            ..settings.http.clone()
        };
        bind(
            listener,
            &listens,
            access,
            &limits,
            OpenConnections::default(),
        )
    };
    wanted.into_iter().map(bind_one).collect()
}

pub(super) fn listen_all(bound: Vec<BoundDoor>) -> Result<Vec<ListeningDoor>, StartError> {
    bound.into_iter().map(|it| listen(RESP, it)).collect()
}

pub(super) fn open_all(listeners: Vec<ListeningDoor>, kv: &KvState, gate: &Gate) -> Vec<OpenDoor> {
    let (Some(main), Some(last)) = (listeners.first(), listeners.last()) else {
        return Vec::new();
    };
    let address = main.address();
    tracing::info!(%address, "the RESP listener is open");
    let protocol =
        RespProtocol::with_cluster_listener(kv.clone(), gate.clone(), address, last.address());
    let (runtime, second) = (protocol.runtime(), protocol.for_cluster_clients());
    let _entered = runtime.enter();
    let open = |(listener, protocol): (ListeningDoor, RespProtocol)| {
        listener.open_for(Arc::new(protocol), RespProtocol::FULL, gate.clock.clone())
    };
    listeners
        .into_iter()
        .zip([protocol, second])
        .map(open)
        .collect()
}
