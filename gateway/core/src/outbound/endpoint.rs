//! Where a target's calls go: its URL, or one of the addresses behind it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, Method, Request, header};
use bytes::Bytes;
use http_body_util::Full;
use url::Url;

use super::address::AllowedNetworks;
use super::call::Call;
use super::clients::Clients;
use super::direct::{Connection, Pool};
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
    ) -> io::Result<Box<Connection>> {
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
        Connection::open(&allowed.map_err(io::Error::other)?, timeout).await
    }

    /// The HTTP/1.1 request for a call whose path needs no escaping.
    pub(super) fn request(
        &self,
        call: &Call,
        mut headers: HeaderMap,
    ) -> io::Result<Request<Full<Bytes>>> {
        let hops = Vec::from_iter(headers.keys().filter(|name| is_hop(name)).cloned());
        for name in hops {
            headers.remove(name);
        }
        headers.remove(header::CONTENT_LENGTH);
        if call.method == Method::POST {
            headers.insert(header::CONTENT_LENGTH, call.body.len().into());
        }
        let host = HeaderValue::from_str(self.url.authority());
        headers.insert(header::HOST, host.map_err(io::Error::other)?);
        let agent = headers.entry(header::USER_AGENT);
        agent.or_insert(HeaderValue::from_static(USER_AGENT));
        let path = [self.url.path().trim_end_matches('/'), &call.path].concat();
        let mut request = Request::new(Full::new(call.body.clone()));
        *request.method_mut() = call.method.clone();
        *request.uri_mut() = path.try_into().map_err(io::Error::other)?;
        *request.headers_mut() = headers;
        Ok(request)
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
