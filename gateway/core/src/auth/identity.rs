//! A caller's identity, as a string that keys counters and appears in logs.
//!
//! It never contains a secret, and callers with different credentials never share one.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// A caller's identity, such as `address 10.0.0.7`, `token ci` or `user ana`. Cheap to clone and to compare.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity(Arc<str>);

/// The length of an IPv6 network prefix. A client with one address usually controls the whole network.
const NETWORK_BITS: u32 = 64;

impl Identity {
    /// An anonymous caller at this address. All addresses of one IPv6 network are one caller.
    #[must_use]
    pub fn address(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self::named("address", &address),
            IpAddr::V6(address) => {
                let network = address.to_bits() >> NETWORK_BITS << NETWORK_BITS;
                let network = Ipv6Addr::from_bits(network);
                Self::named("address", &format_args!("{network}/{NETWORK_BITS}"))
            }
        }
    }

    /// The bearer of a token, by the token's name.
    #[must_use]
    pub fn token(name: &str) -> Self {
        Self::named("token", &name)
    }

    /// A user who has logged in.
    #[must_use]
    pub fn user(name: &str) -> Self {
        Self::named("user", &name)
    }

    /// The holder of the signing key with this name.
    #[must_use]
    pub fn signer(name: &str) -> Self {
        Self::named("signer", &name)
    }

    /// The subject of an external issuer's JWT.
    #[must_use]
    pub fn subject(name: &str) -> Self {
        Self::named("subject", &name)
    }

    /// A service itself, for work that continues after its request.
    #[must_use]
    pub fn service(name: &str) -> Self {
        Self::named("service", &name)
    }

    /// Restores an identity from its stored string.
    pub(super) fn from_stored(text: &str) -> Self {
        Self(text.into())
    }

    fn named(kind: &str, name: &dyn fmt::Display) -> Self {
        Self(format!("{kind} {name}").into())
    }

    /// The identity as a string, if it is that of a person: a user who has logged in, or the subject of a JWT.
    #[must_use]
    pub fn person(&self) -> Option<&str> {
        let (kind, _) = self.0.split_once(' ')?;
        matches!(kind, "user" | "subject").then_some(self.as_str())
    }

    /// The identity as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_network_is_one_caller_and_one_ipv4_address_is_one_too() {
        let check = |text: &str, expected: &str| {
            let address = text.parse().expect("an address");
            assert_eq!(Identity::address(address).as_str(), expected);
        };
        check("10.0.0.7", "address 10.0.0.7");
        check("::ffff:10.0.0.7", "address 10.0.0.7");
        check("2001:db8:1:2:3:4:5:6", "address 2001:db8:1:2::/64");
        check("2001:db8:1:2::9", "address 2001:db8:1:2::/64");
    }

    #[test]
    fn names_of_different_kinds_stay_apart() {
        assert_ne!(Identity::token("bul"), Identity::service("bul"));
        assert_eq!(Identity::token("user ana").person(), None);
        assert_eq!(Identity::user("ana").person(), Some("user ana"));
        assert_eq!(Identity::subject("ana").person(), Some("subject ana"));
    }
}
