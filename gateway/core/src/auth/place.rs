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
use ultrakv_config::{DoorSettings, Settings};

use crate::edge::REQUEST_ID;
use crate::problem::Problem;

/// Where proxies write whom they speak for.
const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-for");

/// For how long a browser remembers that a page may call.
const PAGES_FOR: Duration = Duration::from_secs(600);

/// The address of whoever sent a request, behind the proxies that are trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress(pub IpAddr);

/// The places that one door knows.
#[derive(Debug, Clone, Default)]
pub struct Places {
    /// Only these are answered; everybody when it is empty.
    allow: Vec<IpNet>,
    /// These never are.
    deny: Vec<IpNet>,
    /// Who may say for whom they speak.
    proxies: Vec<IpNet>,
    /// Web pages that may call, as browsers name them.
    pub(crate) origins: Vec<String>,
}

impl Places {
    /// As the settings of a door name them.
    pub fn new(settings: &DoorSettings) -> Self {
        Self {
            allow: settings.allow.clone(),
            deny: settings.deny.clone(),
            proxies: settings.trusted_proxies.clone(),
            origins: settings.cors_origins.clone(),
        }
    }

    /// Whether clients on loopback are answered.
    #[must_use]
    pub fn allows_loopback(&self) -> bool {
        answers(
            &self.allow,
            &self.deny,
            std::net::Ipv4Addr::LOCALHOST.into(),
        )
    }

    /// Who sent a request that came from `peer`.
    ///
    /// # Errors
    /// 400 when a trusted proxy says what is no address; 403 when the door does not answer there.
    pub(crate) fn client(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
    ) -> Result<ClientAddress, Problem> {
        let mut address = peer.to_canonical();
        let said: Vec<&[u8]> = headers
            .get_all(FORWARDED)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
            .collect();
        for said in said.into_iter().rev() {
            if !holds(&self.proxies, address) {
                break;
            }
            address = parse(said).ok_or_else(|| {
                let told = "a trusted proxy sent an invalid address in x-forwarded-for";
                Problem::bad_request("forwarded_invalid", told)
                    .hint("configure the proxy to append only its client's IP address")
                    .param(FORWARDED.as_str())
            })?;
        }
        if answers(&self.allow, &self.deny, address) {
            return Ok(ClientAddress(address));
        }
        Err(refused("your address is not allowed on this listener"))
    }
}

impl Places {
    /// The layer that tells browsers which pages may call; none where no origin is named, and then no other site's page can read
    /// an answer.
    pub(crate) fn pages(&self) -> Option<CorsLayer> {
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
            // Tokens are sent by the page itself; cookies mean nothing here, so they are not allowed.
            .allow_headers(AllowHeaders::mirror_request())
            .expose_headers([
                header::ETAG,
                header::RETRY_AFTER,
                REQUEST_ID,
                HeaderName::from_static("x-warning"),
            ])
            .max_age(PAGES_FOR);
        Some(layer)
    }
}

/// Where the callers of each service may be, at whichever door; those of a service that says nothing may be anywhere.
#[derive(Debug, Clone, Default)]
pub struct ServiceNetworks(BTreeMap<String, [Vec<IpNet>; 2]>);

impl ServiceNetworks {
    /// As the settings of each service name them.
    pub fn new(settings: &Settings) -> Self {
        let services = settings.services.iter();
        let named = services.filter(|(_, it)| !(it.allow.is_empty() && it.deny.is_empty()));
        let networks = named.map(|(name, it)| (name.clone(), [it.allow.clone(), it.deny.clone()]));
        Self(networks.collect())
    }

    /// Whether a caller of a service may be there.
    ///
    /// # Errors
    /// 403 when not.
    pub(super) fn check(&self, service: &str, address: IpAddr) -> Result<(), Problem> {
        match self.0.get(service) {
            Some([allow, deny]) if !answers(allow, deny, address.to_canonical()) => {
                Err(refused("your address is not allowed for this service"))
            }
            _ => Ok(()),
        }
    }
}

fn refused(told: &str) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, "address_refused", told)
        .hint("ask the operator to check `allow` and `deny` for the listener and the service")
}

/// Whether somebody is among those who are allowed, which everybody is where nobody is named, and not among those who are denied.
fn answers(allow: &[IpNet], deny: &[IpNet], address: IpAddr) -> bool {
    (allow.is_empty() || holds(allow, address)) && !holds(deny, address)
}

fn holds(networks: &[IpNet], address: IpAddr) -> bool {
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

    fn check(places: &Places, peer: &str, said: &[&'static str], client: Result<&str, &str>) {
        let headers = said
            .iter()
            .map(|said| (FORWARDED, HeaderValue::from_static(said)));
        let peer = peer.parse().expect("an address");
        let found = places.client(peer, &headers.collect());
        let found = found
            .as_ref()
            .map(|ClientAddress(address)| address.to_string())
            .map_err(Problem::code);
        assert_eq!(found.as_deref().map_err(|code| *code), client, "{said:?}");
    }

    #[test]
    fn only_trusted_proxies_say_for_whom_they_speak() {
        let places = Places {
            proxies: networks("10.0.0.0/8 ::1/128"),
            ..Places::default()
        };
        let check = |peer, said: &[&'static str], client| check(&places, peer, said, client);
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
    fn a_door_answers_where_it_is_allowed_to_and_not_denied() {
        let places = Places {
            allow: networks("192.0.2.0/24 2001:db8::/32"),
            deny: networks("192.0.2.66/32"),
            proxies: networks("192.0.2.1/32"),
            origins: Vec::new(),
        };
        let check = |peer, said: &[&'static str], client| check(&places, peer, said, client);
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
    fn a_service_has_its_callers_where_it_says_and_others_have_theirs_anywhere() {
        let mut settings = Settings::default();
        let office = settings.services.entry("office".to_owned()).or_default();
        office.allow = networks("192.0.2.0/24 2001:db8::/32");
        office.deny = networks("192.0.2.66/32");
        let services = ServiceNetworks::new(&settings);
        let check = |service: &str, address: &str, answered: bool| {
            let found = services.check(service, address.parse().expect("an address"));
            assert_eq!(found.is_ok(), answered, "{service} from {address}");
        };
        check("office", "192.0.2.7", true);
        check("office", "::ffff:192.0.2.7", true);
        check("office", "2001:db8::7", true);
        check("office", "192.0.2.66", false);
        check("office", "198.51.100.7", false);
        check("default", "198.51.100.7", true);
    }
}
