//! The listeners for Redis clients: none, the main one, or also a second one to which cluster clients are sent.

use std::net::SocketAddr;
use std::sync::Arc;

use ultrakv_config::{LimitSettings, ListenerSettings, Settings};
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_kv::{KvState, RespProtocol};

use super::{
    BoundListener, ListenerKind, ListeningSocket, OpenConnections, RunningListener, StartError,
    bind, listen,
};

/// The listeners' names in errors, logs and metrics. They cannot clash with a service, since service names are not in upper case.
pub(super) const RESP: ListenerKind = ListenerKind::Service("RESP");
const RESP_CLUSTER: ListenerKind = ListenerKind::Service("RESP_CLUSTER");

/// Binds the RESP listeners, which use the certificates of the main HTTP listener.
pub(super) fn bind_all(settings: &Settings) -> Result<Vec<BoundListener>, StartError> {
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
        let listener_settings = ListenerSettings {
            bind: address,
            ..settings.http.clone()
        };
        bind(
            listener,
            &listener_settings,
            &settings.auth,
            &limits,
            OpenConnections::default(),
        )
    };
    wanted.into_iter().map(bind_one).collect()
}

pub(super) fn listen_all(bound: Vec<BoundListener>) -> Result<Vec<ListeningSocket>, StartError> {
    bound.into_iter().map(|it| listen(RESP, it)).collect()
}

pub(super) fn open_all(
    listeners: Vec<ListeningSocket>,
    kv: &KvState,
    gate: &Gate,
) -> Vec<RunningListener> {
    let (Some(main), Some(last)) = (listeners.first(), listeners.last()) else {
        return Vec::new();
    };
    let address = main.address();
    tracing::info!(%address, "the RESP listener is open");
    let protocol =
        RespProtocol::with_cluster_listener(kv.clone(), gate.clone(), address, last.address());
    let runtime = protocol.runtime();
    let second = protocol.for_cluster_clients();
    let _entered = runtime.enter();
    let open = |(listener, protocol): (ListeningSocket, RespProtocol)| {
        listener.open_for(Arc::new(protocol), RespProtocol::FULL, gate.clock.clone())
    };
    listeners
        .into_iter()
        .zip([protocol, second])
        .map(open)
        .collect()
}
