//! Derives a member's four listener addresses from `cluster.address`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::settings::Settings;
use crate::settle::Loaded;

const KEY: &str = "cluster.address";

/// The host and listener ports derived from one `host:port`.
pub(crate) struct Addresses<'a> {
    host: &'a str,
    /// The host as an IP address; `None` if it is a name.
    ip: Option<IpAddr>,
    /// The ports of the main, admin, cluster and bulk listeners, spaced as the default ports are.
    ports: [u16; 4],
}

impl<'a> Addresses<'a> {
    /// Parses the `host:port` of the cluster listener. Returns `None` for a wildcard address, or if a derived port is out of range.
    pub(crate) fn parse(address: &'a str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        let port: u16 = port.parse().ok()?;
        let http = port.checked_sub(2).filter(|http| *http > 0)?;
        let ports = [http, port - 1, port, port.checked_add(1)?];
        let ip = address.parse::<SocketAddr>().ok().map(|socket| socket.ip());
        let is_wildcard = ip.is_some_and(|ip| ip.is_unspecified());
        (!is_wildcard).then_some(Self { host, ip, ports })
    }
}

/// Derives from `cluster.address` the listener addresses that were not set explicitly.
pub(crate) fn derive(loaded: &mut Loaded) {
    let Loaded {
        settings, origins, ..
    } = loaded;
    let Settings {
        http,
        admin,
        cluster,
        ..
    } = settings;
    let address = cluster.address.clone().filter(|_| cluster.is_member());
    let (Some(addresses), Some(origin)) = (
        address.as_deref().and_then(Addresses::parse),
        origins.get(KEY).cloned(),
    ) else {
        return;
    };
    let Addresses { host, ip, ports } = addresses;
    let [http_port, admin_port, cluster_port, bulk_port] = ports;
    let mut inherit_if_unset = |key: &str| {
        let is_unset = !origins.contains_key(key);
        if is_unset {
            origins.insert(key.to_owned(), origin.clone());
        }
        is_unset
    };
    // HTTP stays on loopback, because any other address needs authentication.
    let local = ip.filter(IpAddr::is_loopback);
    let local = local.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    let public = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    for (key, bind, bind_ip, port) in [
        ("http.bind", &mut http.bind, local, http_port),
        ("admin.bind", &mut admin.bind, local, admin_port),
        ("cluster.bind", &mut cluster.bind, public, cluster_port),
        (
            "cluster.bulk_bind",
            &mut cluster.bulk_bind,
            public,
            bulk_port,
        ),
    ] {
        if inherit_if_unset(key) {
            *bind = SocketAddr::new(bind_ip, port);
        }
    }
    if inherit_if_unset("cluster.advertise") {
        cluster.advertise = Some(format!("{host}:{cluster_port}"));
    }
    if inherit_if_unset("cluster.bulk_advertise") {
        cluster.bulk_advertise = Some(format!("{host}:{}", cluster.bulk_bind.port()));
    }
}
