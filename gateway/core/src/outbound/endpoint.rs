//! Where a target's calls go: its URL, or one of the addresses behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, ClientBuilder, redirect};
use url::Url;

use super::address::AllowedNetworks;
use super::resolver::Resolver;

/// The connect timeout. A nearby server needs milliseconds, and one across an ocean a few hundred.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The most idle connections that are kept for reuse.
const IDLE_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) url: Url,
    pub(super) client: Client,
    pub(super) host: String,
}

impl Endpoint {
    pub(super) fn new(url: Url, client: Client) -> Self {
        let host = url.host_str().unwrap_or_default().to_owned();
        Self { url, client, host }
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
        let mut client = client(&url, networks, timeout);
        match self.url.domain() {
            Some(name) => client = client.resolve(name, address),
            None => url.set_ip_host(address.ip()).ok()?,
        }
        Some(Self {
            url,
            client: client.build().ok()?,
            host: address.ip().to_string(),
        })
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

pub(super) fn client(
    url: &Url,
    networks: &Arc<AllowedNetworks>,
    timeout: Duration,
) -> ClientBuilder {
    let networks = Arc::clone(networks);
    let client = Client::builder()
        .http1_only()
        .dns_resolver(Resolver { networks })
        // A proxy from the environment would bypass the address filter.
        .no_proxy()
        .redirect(redirect::Policy::none())
        .referer(false)
        .user_agent(concat!("ultrakv/", env!("CARGO_PKG_VERSION")))
        .pool_max_idle_per_host(IDLE_MAX)
        .connect_timeout(CONNECT_TIMEOUT.min(timeout));
    if url.scheme() == "https" {
        client.https_only(true)
    } else {
        // Small images lack the system's certificates, which only TLS needs.
        client.tls_certs_only([])
    }
}
