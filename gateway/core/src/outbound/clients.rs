//! The HTTP clients of one server, and what they do about a connection that the server closes just as a request is sent on it.

use std::error::Error as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use reqwest::{Client, ClientBuilder, Request, Response, redirect};
use tokio::time::Instant;
use url::Url;

use super::address::AllowedNetworks;
use super::endpoint::{CONNECT_TIMEOUT, IDLE_MAX, USER_AGENT};
use super::resolver::Resolver;

/// How long a connection may have been idle for a request that is sent only once. The shortest usual limit of a server is Gunicorn's,
/// of two seconds.
const BRIEF_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(super) struct Clients {
    /// Keeps idle connections for long, which saves TLS handshakes.
    lasting: Client,
    /// Uses no connection that the server may be about to close.
    brief: Client,
}

impl Clients {
    /// With `pinned`, the URL's host name resolves to that address alone.
    pub(super) fn new(
        url: &Url,
        pinned: Option<SocketAddr>,
        networks: &Arc<AllowedNetworks>,
        timeout: Duration,
    ) -> reqwest::Result<Self> {
        let builder = || match url.domain().zip(pinned) {
            Some((name, address)) => builder(url, networks, timeout).resolve(name, address),
            None => builder(url, networks, timeout),
        };
        Ok(Self {
            lasting: builder().build()?,
            brief: builder().pool_idle_timeout(BRIEF_IDLE_TIMEOUT).build()?,
        })
    }

    /// Sends a request that the server must not get twice.
    pub(super) async fn send_once(&self, request: Request) -> reqwest::Result<Response> {
        self.brief.execute(request).await
    }

    /// Sends a request, and again on another connection if the first breaks `within` this time and before any response.
    pub(super) async fn send(
        &self,
        request: Request,
        within: Duration,
    ) -> reqwest::Result<Response> {
        let began = Instant::now();
        let copy = request.try_clone();
        let error = match self.lasting.execute(request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let was_closed =
            !error.is_connect() && !is_invalid_response(&error) && began.elapsed() < within;
        if !was_closed {
            return Err(error);
        }
        let Some(copy) = copy else {
            return Err(error);
        };
        // If the server cannot be reached now, the first error stands: this request may have ended it.
        self.send_once(copy).await.map_err(|_| error)
    }
}

fn is_invalid_response(error: &reqwest::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_parse))
}

fn builder(url: &Url, networks: &Arc<AllowedNetworks>, timeout: Duration) -> ClientBuilder {
    let networks = Arc::clone(networks);
    let client = Client::builder()
        .http1_only()
        .dns_resolver(Resolver { networks })
        // A proxy from the environment would bypass the address filter.
        .no_proxy()
        .redirect(redirect::Policy::none())
        .referer(false)
        .user_agent(USER_AGENT)
        .pool_max_idle_per_host(IDLE_MAX)
        .connect_timeout(CONNECT_TIMEOUT.min(timeout));
    if url.scheme() == "https" {
        client.https_only(true)
    } else {
        // Small images lack the system's certificates, which only TLS needs.
        client.tls_certs_only([])
    }
}
