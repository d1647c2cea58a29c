//! Determines a client's address and checks it against the allow and deny lists.
//!
//! Clients can forge `x-forwarded-for`, so only entries from trusted proxies count: the header is read from the end, up to the
//! first address that is not a trusted proxy.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use ipnet::IpNet;
use tower_http::cors::{AllowHeaders, CorsLayer};
use ultrakv_config::{ListenerSettings, Settings};

use crate::edge::REQUEST_ID;
use crate::problem::Problem;

/// The header in which proxies report their client's address.
const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-for");

/// How long a browser may cache a CORS preflight response.
const CORS_MAX_AGE: Duration = Duration::from_secs(600);

/// The client's address, after skipping trusted proxies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress(pub IpAddr);

/// The network policy of a listener: allow and deny lists, trusted proxies and CORS origins.
#[derive(Debug, Clone, Default)]
pub struct NetworkPolicy {
    /// The client networks that the listener allows. If empty, all are allowed.
    allow: Vec<IpNet>,
    /// The client networks that the listener denies, even if they are also allowed.
    deny: Vec<IpNet>,
    /// The proxies whose `x-forwarded-for` entries are trusted.
    proxies: Vec<IpNet>,
    /// The origins of web pages that may call the listener.
    pub(crate) origins: Vec<String>,
}

impl NetworkPolicy {
    /// Builds the network policy from a listener's settings.
    pub fn new(settings: &ListenerSettings) -> Self {
        Self {
            allow: settings.allow.clone(),
            deny: settings.deny.clone(),
            proxies: settings.trusted_proxies.clone(),
            origins: settings.cors_origins.clone(),
        }
    }

    /// Whether clients on loopback are allowed.
    #[must_use]
    pub fn allows_loopback(&self) -> bool {
        is_allowed(
            &self.allow,
            &self.deny,
            std::net::Ipv4Addr::LOCALHOST.into(),
        )
    }

    /// Returns the client address of a request from `peer`.
    ///
    /// # Errors
    /// 400 if a trusted proxy sent an invalid address; 403 if the address is not allowed on this listener.
    pub(crate) fn client(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
    ) -> Result<ClientAddress, Problem> {
        let mut address = peer.to_canonical();
        let forwarded: Vec<&[u8]> = headers
            .get_all(FORWARDED)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
            .collect();
        for forwarded in forwarded.into_iter().rev() {
            if !contains(&self.proxies, address) {
                break;
            }
            address = parse(forwarded).ok_or_else(|| {
                let detail = "a trusted proxy sent an invalid address in x-forwarded-for";
                Problem::bad_request("forwarded_invalid", detail).param(FORWARDED.as_str())
            })?;
        }
        if is_allowed(&self.allow, &self.deny, address) {
            return Ok(ClientAddress(address));
        }
        Err(refused("your address is not allowed on this listener"))
    }
}

impl NetworkPolicy {
    /// Returns the CORS layer; `None` if no origin is configured, in which case pages of other sites cannot read responses.
    pub(crate) fn cors_layer(&self) -> Option<CorsLayer> {
        let origins = self.origins.iter().map(|origin| origin.parse());
        let origins: Vec<HeaderValue> = origins.filter_map(Result::ok).collect();
        if origins.is_empty() {
            return None;
        }
        let methods = [
            Method::GET,
            Method::HEAD,
            Method::POST,
            Method::PUT,
            Method::PATCH,
            Method::DELETE,
        ];
        let layer = CorsLayer::new()
            .allow_origin(origins)
            .allow_methods(methods)
            // Pages send their tokens explicitly. Cookies are not used, so they are not allowed.
            .allow_headers(AllowHeaders::mirror_request())
            .expose_headers([
                header::ETAG,
                header::RETRY_AFTER,
                REQUEST_ID,
                HeaderName::from_static("x-warning"),
            ])
            .max_age(CORS_MAX_AGE);
        Some(layer)
    }
}

/// The allow and deny lists of each service, which apply on every listener. A service without lists allows all addresses.
#[derive(Debug, Clone, Default)]
pub struct ServiceNetworks(BTreeMap<String, [Vec<IpNet>; 2]>);

impl ServiceNetworks {
    /// Builds the allow and deny lists from the settings of each service.
    pub fn new(settings: &Settings) -> Self {
        let services = settings.services.iter();
        let named = services.filter(|(_, it)| !(it.allow.is_empty() && it.deny.is_empty()));
        let networks = named.map(|(name, it)| (name.clone(), [it.allow.clone(), it.deny.clone()]));
        Self(networks.collect())
    }

    /// Checks an address against a service's allow and deny lists.
    ///
    /// # Errors
    /// 403 if it is not allowed.
    pub(super) fn check(&self, service: &str, address: IpAddr) -> Result<(), Problem> {
        match self.0.get(service) {
            Some([allow, deny]) if !is_allowed(allow, deny, address.to_canonical()) => {
                Err(refused("your address is not allowed for this service"))
            }
            _ => Ok(()),
        }
    }
}

fn refused(detail: &str) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, "address_refused", detail)
}

/// Whether an address is in `allow`, or `allow` is empty, and is not in `deny`.
fn is_allowed(allow: &[IpNet], deny: &[IpNet], address: IpAddr) -> bool {
    (allow.is_empty() || contains(allow, address)) && !contains(deny, address)
}

fn contains(networks: &[IpNet], address: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&address))
}

/// An address as proxies write it: bare, in brackets, or with a port.
fn parse(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?.trim();
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    let address = bare.parse().ok();
    let address = address.or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()));
    address.map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(text: &str) -> Vec<IpNet> {
        let networks = text.split_whitespace().map(str::parse);
        networks.collect::<Result<_, _>>().expect("networks")
    }

    fn check(
        policy: &NetworkPolicy,
        peer: &str,
        forwarded: &[&'static str],
        client: Result<&str, &str>,
    ) {
        let headers = forwarded
            .iter()
            .map(|forwarded| (FORWARDED, HeaderValue::from_static(forwarded)));
        let peer = peer.parse().expect("an address");
        let found = policy.client(peer, &headers.collect());
        let found = found
            .as_ref()
            .map(|ClientAddress(address)| address.to_string())
            .map_err(Problem::code);
        assert_eq!(
            found.as_deref().map_err(|code| *code),
            client,
            "{forwarded:?}"
        );
    }

    #[test]
    fn forwarded_addresses_count_only_from_trusted_proxies() {
        let policy = NetworkPolicy {
            proxies: networks("10.0.0.0/8 ::1/128"),
            ..NetworkPolicy::default()
        };
        let check =
            |peer, forwarded: &[&'static str], client| check(&policy, peer, forwarded, client);
        check("192.0.2.1", &["198.51.100.7"], Ok("192.0.2.1"));
        check("10.0.0.1", &[], Ok("10.0.0.1"));
        check("10.0.0.1", &["198.51.100.7"], Ok("198.51.100.7"));
        check("::ffff:10.0.0.1", &["198.51.100.7"], Ok("198.51.100.7"));
        // The client wrote the first; the outer proxy the second; the inner one the third.
        check(
            "10.0.0.1",
            &["127.0.0.1, 198.51.100.7", "10.0.0.2"],
            Ok("198.51.100.7"),
        );
        check("::1", &["[2001:db8::7]:443"], Ok("2001:db8::7"));
        check("::1", &["198.51.100.7:5000"], Ok("198.51.100.7"));
        check("::1", &["unknown"], Err("forwarded_invalid"));
        check("::1", &[""], Err("forwarded_invalid"));
    }

    #[test]
    fn listener_accepts_allowed_addresses_unless_denied() {
        let policy = NetworkPolicy {
            allow: networks("192.0.2.0/24 2001:db8::/32"),
            deny: networks("192.0.2.66/32"),
            proxies: networks("192.0.2.1/32"),
            origins: Vec::new(),
        };
        let check =
            |peer, forwarded: &[&'static str], client| check(&policy, peer, forwarded, client);
        check("192.0.2.7", &[], Ok("192.0.2.7"));
        check("::ffff:192.0.2.7", &[], Ok("192.0.2.7"));
        check("2001:db8::7", &[], Ok("2001:db8::7"));
        check("192.0.2.66", &[], Err("address_refused"));
        check("198.51.100.7", &[], Err("address_refused"));
        check("198.51.100.7", &["192.0.2.7"], Err("address_refused"));
        check("192.0.2.1", &["198.51.100.7"], Err("address_refused"));
        check("192.0.2.1", &["192.0.2.7"], Ok("192.0.2.7"));
    }

    #[test]
    fn service_lists_apply_only_to_that_service() {
        let mut settings = Settings::default();
        let office = settings.services.entry("office".to_owned()).or_default();
        office.allow = networks("192.0.2.0/24 2001:db8::/32");
        office.deny = networks("192.0.2.66/32");
        let services = ServiceNetworks::new(&settings);
        let check = |service: &str, address: &str, expected: bool| {
            let found = services.check(service, address.parse().expect("an address"));
            assert_eq!(found.is_ok(), expected, "{service} from {address}");
        };
        check("office", "192.0.2.7", true);
        check("office", "::ffff:192.0.2.7", true);
        check("office", "2001:db8::7", true);
        check("office", "192.0.2.66", false);
        check("office", "198.51.100.7", false);
        check("default", "198.51.100.7", true);
    }
}
