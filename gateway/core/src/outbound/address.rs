//! Address filter for outbound calls: allows public addresses and the networks that a target's settings list.
//!
//! It fails closed: an address is public only if it is known to be, so a missing range blocks a call instead of allowing one.
//!
//! # Source
//! The IANA registries of special-purpose addresses for IPv4 and IPv6 (RFC 6890 and its successors).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use url::{Host, Url};

const fn v4(a: u8, b: u8, c: u8, d: u8, bits: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), bits)
}

const fn v6(first: u16, second: u16, bits: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), bits)
}

/// Non-public IPv4 ranges, which outbound calls may not reach by default. They include the cloud metadata addresses 169.254.169.254,
/// 100.100.100.200, 192.0.0.192 and 168.63.129.16.
const CLOSED_V4: [Ipv4Net; 16] = [
    v4(0, 0, 0, 0, 8),
    v4(10, 0, 0, 0, 8),
    v4(100, 64, 0, 0, 10),
    v4(127, 0, 0, 0, 8),
    v4(169, 254, 0, 0, 16),
    v4(172, 16, 0, 0, 12),
    v4(192, 0, 0, 0, 24),
    v4(192, 0, 2, 0, 24),
    v4(192, 88, 99, 0, 24),
    v4(192, 168, 0, 0, 16),
    v4(198, 18, 0, 0, 15),
    v4(198, 51, 100, 0, 24),
    v4(203, 0, 113, 0, 24),
    v4(224, 0, 0, 0, 4),
    v4(240, 0, 0, 0, 4),
    v4(168, 63, 129, 16, 32),
];

/// The global unicast range.
const GLOBAL_V6: Ipv6Net = v6(0x2000, 0, 3);
/// The parts of the global range that are reserved for protocols, including tunnels, and for documentation.
const CLOSED_V6: [Ipv6Net; 3] = [v6(0x2001, 0, 23), v6(0x2001, 0x0db8, 32), v6(0x3fff, 0, 20)];
/// Prefixes that embed an IPv4 address: 6to4 in the second and third groups, and NAT64 in the last two.
const SIX_TO_FOUR: Ipv6Net = v6(0x2002, 0, 16);
const TRANSLATED: Ipv6Net = v6(0x0064, 0xff9b, 96);

/// The addresses that one target may resolve to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AllowedNetworks {
    listed: Vec<IpNet>,
}

impl AllowedNetworks {
    /// Builds a target's allow list: public addresses, `networks`, and the URL's own host if that is an IP address or `localhost`.
    pub(super) fn new(url: &Url, networks: &[IpNet]) -> Self {
        let mut listed = networks.to_vec();
        match url.host() {
            Some(Host::Ipv4(address)) => listed.push(IpAddr::from(address).into()),
            Some(Host::Ipv6(address)) => {
                listed.push(IpAddr::from(address).to_canonical().into());
            }
            Some(Host::Domain("localhost")) => {
                listed.push(v4(127, 0, 0, 0, 8).into());
                listed.push(IpAddr::from(Ipv6Addr::LOCALHOST).into());
            }
            Some(Host::Domain(_)) | None => {}
        }
        Self { listed }
    }

    /// Whether the target may be called at this address.
    pub(super) fn allows(&self, address: IpAddr) -> bool {
        is_public(address.to_canonical()) || self.lists(address)
    }

    /// Whether the operator named this address or its network.
    pub(super) fn lists(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.listed.iter().any(|network| network.contains(&address))
    }
}

fn is_public(address: IpAddr) -> bool {
    let address = match address {
        IpAddr::V4(address) => return is_public_v4(address),
        IpAddr::V6(address) => address,
    };
    let [_, second, third, _, _, _, seventh, eighth] = address.segments();
    if TRANSLATED.contains(&address) {
        return is_public_v4(from_groups(seventh, eighth));
    }
    if SIX_TO_FOUR.contains(&address) {
        return is_public_v4(from_groups(second, third));
    }
    GLOBAL_V6.contains(&address) && !CLOSED_V6.iter().any(|range| range.contains(&address))
}

fn is_public_v4(address: Ipv4Addr) -> bool {
    !CLOSED_V4.iter().any(|range| range.contains(&address))
}

fn from_groups(high: u16, low: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reach(url: &str, networks: &[&str]) -> AllowedNetworks {
        let networks: Vec<IpNet> = networks.iter().map(|it| it.parse().unwrap()).collect();
        AllowedNetworks::new(&url.parse().unwrap(), &networks)
    }

    #[test]
    fn only_public_addresses_are_allowed_by_default() {
        let reach = reach("https://example.com", &[]);
        for open in [
            "1.1.1.1",
            "172.32.0.1",
            "100.128.0.1",
            "2606:4700::1111",
            "64:ff9b::101:101",
            "2002:101:101::1",
            "::ffff:1.1.1.1",
        ] {
            assert!(reach.allows(open.parse().unwrap()), "{open}");
        }
        for closed in [
            "0.0.0.0",
            "127.0.0.1",
            "127.9.9.9",
            "10.1.2.3",
            "172.16.0.1",
            "172.31.255.255",
            "192.168.1.1",
            "169.254.169.254",
            "100.100.100.200",
            "168.63.129.16",
            "192.0.0.192",
            "224.0.0.1",
            "255.255.255.255",
            "::",
            "::1",
            "::127.0.0.1",
            "::ffff:127.0.0.1",
            "::ffff:169.254.169.254",
            "fd00:ec2::254",
            "fe80::1",
            "ff02::1",
            "2001::1",
            "2001:db8::1",
            "64:ff9b::7f00:1",
            "64:ff9b:1::1",
            "2002:7f00:1::1",
        ] {
            assert!(!reach.allows(closed.parse().unwrap()), "{closed}");
        }
    }

    #[test]
    fn target_allows_its_listed_networks_and_its_url_address() {
        let rows: [(&str, &[&str], &str, bool); 8] = [
            ("http://a.example", &["10.0.0.0/8"], "10.9.9.9", true),
            ("http://a.example", &["10.0.0.0/8"], "192.168.0.1", false),
            ("http://a.example", &["10.0.0.0/8"], "::ffff:10.0.0.1", true),
            ("http://192.168.0.7:8000", &[], "192.168.0.7", true),
            ("http://192.168.0.7:8000", &[], "192.168.0.8", false),
            ("http://localhost:8000", &[], "127.0.0.1", true),
            ("http://localhost:8000", &[], "10.0.0.1", false),
            ("http://[::1]:8000", &[], "::1", true),
        ];
        for (url, networks, address, open) in rows {
            let allowed = reach(url, networks).allows(address.parse().unwrap());
            assert_eq!(allowed, open, "{url} {networks:?} {address}");
        }
    }
}
