//! Where a target's calls go: its URL, or one of the addresses behind it.

use std::fmt::NumBuffer;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, Method, header};
use tokio::net::TcpStream;
use url::Url;

use super::address::AllowedNetworks;
use super::clients::Clients;
use super::direct::{self, Pool};
use super::headers::is_hop;
use super::resolver::Resolver;

pub(super) const USER_AGENT: &str = concat!("ultrakv/", env!("CARGO_PKG_VERSION"));
/// The connect timeout. A nearby server needs milliseconds, and one across an ocean a few hundred.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The most idle connections that are kept for reuse.
pub(super) const IDLE_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) url: Url,
    pub(super) clients: Clients,
    pub(super) host: String,
    /// The only address that is connected to, whatever the URL's host name resolves to.
    pinned: Option<SocketAddr>,
    /// The connections of relayed calls without TLS.
    pub(super) pool: Arc<Pool>,
}

impl Endpoint {
    pub(super) fn new(url: Url, clients: Clients) -> Self {
        let host = url.host_str().unwrap_or_default().to_owned();
        Self {
            url,
            clients,
            host,
            pinned: None,
            pool: Arc::default(),
        }
    }

    /// Returns a copy whose URL's path does not end with `suffix`.
    pub(super) fn without_suffix(&self, suffix: &str) -> Self {
        let mut url = self.url.clone();
        let path = self.url.path().trim_end_matches('/');
        url.set_path(path.trim_suffix(suffix));
        Self {
            host: self.host.clone(),
            pinned: self.pinned,
            ..Self::new(url, self.clients.clone())
        }
    }

    /// Returns a copy pinned to `address`, or `None` if `networks` does not list it. The URL keeps its host name, which TLS verifies.
    pub(super) fn at(
        &self,
        address: SocketAddr,
        networks: &Arc<AllowedNetworks>,
        timeout: Duration,
    ) -> Option<Self> {
        let mut url = networks.lists(address.ip()).then(|| self.url.clone())?;
        url.set_port(Some(address.port())).ok()?;
        if url.domain().is_none() {
            url.set_ip_host(address.ip()).ok()?;
        }
        let clients = Clients::new(&url, Some(address), networks, timeout).ok()?;
        Some(Self {
            host: address.ip().to_string(),
            pinned: Some(address),
            ..Self::new(url, clients)
        })
    }

    /// Opens a connection to an address that `networks` allows.
    pub(super) async fn connect(
        &self,
        networks: &Arc<AllowedNetworks>,
        timeout: Duration,
    ) -> io::Result<TcpStream> {
        let port = self.url.port_or_known_default().unwrap_or(0);
        let timeout = CONNECT_TIMEOUT.min(timeout);
        let found: Vec<SocketAddr> = match (self.pinned, self.url.domain()) {
            (Some(address), _) => vec![address],
            (None, Some(name)) => {
                tokio::time::timeout(timeout, tokio::net::lookup_host((name, port)))
                    .await??
                    .collect()
            }
            (None, None) => self.url.socket_addrs(|| None)?,
        };
        let networks = Arc::clone(networks);
        let allowed = Resolver { networks }.checked(found.into_iter());
        direct::connect(&allowed.map_err(io::Error::other)?, timeout).await
    }

    /// The head of an HTTP/1.1 request. `path` is below the URL's, and needs no escaping.
    pub(super) fn head(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        length: usize,
    ) -> Vec<u8> {
        let base = self.url.path().trim_end_matches('/');
        let host = self.url.authority();
        let mut head = Vec::with_capacity(512);
        let mut digits = NumBuffer::new();
        for part in [
            method.as_str(),
            " ",
            base,
            path,
            " HTTP/1.1\r\nhost: ",
            host,
            "\r\n",
        ] {
            head.extend_from_slice(part.as_bytes());
        }
        let is_own = |name| [header::HOST, header::CONTENT_LENGTH].contains(name) || is_hop(name);
        let lines = headers
            .iter()
            .filter(|(name, _)| !is_own(*name))
            .map(|(name, value)| (name.as_str(), value.as_bytes()));
        let agent = (!headers.contains_key(header::USER_AGENT))
            .then_some(("user-agent", USER_AGENT.as_bytes()));
        let length = (length > 0 || method == Method::POST)
            .then(|| ("content-length", length.format_into(&mut digits).as_bytes()));
        for (name, value) in lines.chain(agent).chain(length) {
            for part in [name.as_bytes(), b": ", value, b"\r\n"] {
                head.extend_from_slice(part);
            }
        }
        head.extend_from_slice(b"\r\n");
        head
    }

    pub(super) async fn addresses(&self, networks: &AllowedNetworks) -> Vec<SocketAddr> {
        let Some(name) = self.url.domain().zip(self.url.port_or_known_default()) else {
            return Vec::new();
        };
        let found = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::lookup_host(name)).await;
        let listed = found
            .into_iter()
            .flatten()
            .flatten()
            .filter(|it| networks.lists(it.ip()));
        let listed: std::collections::BTreeSet<_> = listed.collect();
        // A server may have an address in each family.
        let (v4, v6): (Vec<_>, Vec<_>) = listed.into_iter().partition(SocketAddr::is_ipv4);
        if v6.len() > v4.len() { v6 } else { v4 }
    }
}
