//! Scopes: a verb on a service, written `bul:read`.
//!
//! `write` includes `read`. `*` matches every configured service except `admin`, which stands for the admin listener and must
//! be granted explicitly.
//!
//! A scope list can also hold quotas: `rate:100/minute` replaces the listener's request rate, and `rate:200000tokens/day` and
//! `rate:1GiB/day` limit usage.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use thiserror::Error;
use ultrakv_config::ADMIN_SERVICE;

use super::quota::Quota;

/// The wildcard for every service except `admin`.
const EVERY_SERVICE: &str = "*";

/// The prefix of a quota in a scope list.
const RATE: &str = "rate:";

/// The kind of access that a request needs to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// A request that changes nothing and computes nothing.
    Read,
    /// A request that changes or computes something. Write access includes `Read`.
    Write,
}

impl Verb {
    /// The name of this kind of access in scopes: `read` or `write`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// A permission: one kind of access to one service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    service: String,
    verb: Verb,
}

/// A text that is not a valid scope or quota.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{given:?} is not SERVICE:read, SERVICE:write or rate:AMOUNT/TIME")]
pub struct ScopeError {
    /// The invalid scope or quota, truncated to 80 characters.
    pub given: String,
}

impl ScopeError {
    fn of(text: &str) -> Self {
        let given = text.chars().take(80).collect();
        Self { given }
    }

    /// The stable name of this kind of error.
    pub const CODE: &'static str = "scope_invalid";
    /// A hint on the valid syntax of scopes and quotas.
    pub const HINT: &'static str = "use scopes such as bul:read, bul:write, *:read for every service, admin:write for the admin listener, rate:100/minute, rate:200000tokens/day or rate:1GiB/day";
}

impl Scope {
    /// Whether the scope's service is in `known`, or is `*` or `admin`.
    #[must_use]
    pub fn is_known(&self, known: &BTreeSet<String>) -> bool {
        let service = &self.service;
        service == EVERY_SERVICE || service == ADMIN_SERVICE || known.contains(service)
    }

    /// The name of the scope's service, as it was written.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.service
    }

    fn covers(&self, service: &str) -> bool {
        self.service == service || (self.service == EVERY_SERVICE && service != ADMIN_SERVICE)
    }
}

impl FromStr for Scope {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        let refused = || ScopeError::of(text);
        let (service, verb) = text.split_once(':').ok_or_else(refused)?;
        let verb = [Verb::Read, Verb::Write]
            .into_iter()
            .find(|known| known.name() == verb)
            .ok_or_else(refused)?;
        let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if service == EVERY_SERVICE || (!service.is_empty() && service.chars().all(is_name)) {
            let service = service.to_owned();
            return Ok(Self { service, verb });
        }
        Err(refused())
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.service, self.verb.name())
    }
}

/// One item of a scope list: a scope or a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScopeItem {
    /// A permission to read or write one service.
    Scope(Scope),
    /// A quota, which applies across all services and listeners.
    Quota(Quota),
}

impl FromStr for ScopeItem {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, ScopeError> {
        // A service may be called `rate`; no verb has a slash.
        match text.strip_prefix(RATE).filter(|rate| rate.contains('/')) {
            Some(rate) => rate
                .parse()
                .map(Self::Quota)
                .map_err(|_| ScopeError::of(text)),
            None => text.parse().map(Self::Scope),
        }
    }
}

impl ScopeItem {
    /// Parses an item of a list that may contain foreign ones. Returns `None` for an unknown item, which may belong to another
    /// system or a later version.
    ///
    /// # Errors
    /// [`ScopeError`] for a malformed quota. Ignoring it would let its holder use more than was intended.
    pub(crate) fn among_others(text: &str) -> Result<Option<Self>, ScopeError> {
        match text.parse() {
            Ok(item) => Ok(Some(item)),
            Err(error) if holds_rate(text) => Err(error),
            Err(_foreign) => Ok(None),
        }
    }
}

/// Whether a text looks like a quota, in any letter case.
fn holds_rate(text: &str) -> bool {
    let mut parts = text.split(|c: char| c.is_whitespace() || c == ',');
    parts.any(|part| {
        let begin = part.get(..RATE.len());
        begin.is_some_and(|begin| begin.eq_ignore_ascii_case(RATE))
    })
}

impl fmt::Display for ScopeItem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scope(scope) => scope.fmt(formatter),
            Self::Quota(quota) => write!(formatter, "{RATE}{quota}"),
        }
    }
}

/// The scopes and quotas of one caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scopes {
    on: BTreeSet<Scope>,
    quotas: Vec<Quota>,
}

impl Scopes {
    /// Full access to one service.
    #[must_use]
    pub fn whole(service: &str) -> Self {
        let service = service.to_owned();
        let verb = Verb::Write;
        [ScopeItem::Scope(Scope { service, verb })]
            .into_iter()
            .collect()
    }

    /// Full access to all services and to the admin listener, as on a listener without authentication.
    #[must_use]
    pub fn everything() -> Self {
        let whole = [EVERY_SERVICE, ADMIN_SERVICE].map(|service| {
            ScopeItem::Scope(Scope {
                service: service.to_owned(),
                verb: Verb::Write,
            })
        });
        whole.into_iter().collect()
    }

    /// Parses a scope list, ignoring unknown items.
    ///
    /// # Errors
    /// [`ScopeError`] for a malformed quota, which invalidates the whole list.
    pub fn among<'w>(items: impl IntoIterator<Item = &'w str>) -> Result<Self, ScopeError> {
        let items = items.into_iter().map(ScopeItem::among_others);
        items.filter_map(Result::transpose).collect()
    }

    /// Whether the scopes allow nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.on.is_empty()
    }

    /// Iterates over the scopes.
    pub fn iter(&self) -> impl Iterator<Item = &Scope> {
        self.on.iter()
    }

    /// The caller's quotas, all of which apply.
    #[must_use]
    pub fn quotas(&self) -> &[Quota] {
        &self.quotas
    }

    /// The strongest access (read or write) that the scopes allow on a service.
    #[must_use]
    pub fn on(&self, service: &str) -> Option<Verb> {
        let covering = self.on.iter().filter(|scope| scope.covers(service));
        covering.map(|scope| scope.verb).max()
    }

    /// The service of a request that names none: the only one in the scopes, or else `default` if it is covered.
    #[must_use]
    pub fn implied<'s>(&'s self, default: &'s str) -> Option<&'s str> {
        let mut named = self.on.iter().map(Scope::service);
        let named = named.find(|service| *service != ADMIN_SERVICE)?;
        let is_only = |scope: &Scope| [named, ADMIN_SERVICE].contains(&scope.service());
        if named != EVERY_SERVICE && self.on.iter().all(is_only) {
            return Some(named);
        }
        self.on(default).map(|_| default)
    }
}

impl FromIterator<ScopeItem> for Scopes {
    fn from_iter<I: IntoIterator<Item = ScopeItem>>(items: I) -> Self {
        let mut scopes = Self::default();
        for item in items {
            match item {
                ScopeItem::Scope(scope) => {
                    scopes.on.insert(scope);
                }
                ScopeItem::Quota(quota) if scopes.quotas.contains(&quota) => {}
                ScopeItem::Quota(quota) => scopes.quotas.push(quota),
            }
        }
        scopes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scopes(text: &str) -> Scopes {
        let parsed = text.split_whitespace().map(str::parse);
        parsed.collect::<Result<_, _>>().expect("scopes")
    }

    #[test]
    fn a_scope_is_written_as_it_is_read() {
        for text in ["bul:read", "*:write", "admin:read", "export-ia:write"] {
            let scope: Scope = text.parse().expect("a scope");
            assert_eq!(scope.to_string(), text);
        }
        for text in [
            "",
            "bul",
            "bul:",
            ":read",
            "bul:admin",
            "bul:read:write",
            "b l:read",
            "**:read",
        ] {
            let refused = text.parse::<Scope>().expect_err(text);
            assert_eq!(refused.given, text);
        }
    }

    #[test]
    fn write_includes_read_and_wildcard_excludes_admin() {
        let check = |text: &str, service: &str, most: Option<Verb>| {
            assert_eq!(scopes(text).on(service), most, "{text} on {service}");
        };
        check("bul:read", "bul", Some(Verb::Read));
        check("bul:read bul:write", "bul", Some(Verb::Write));
        check("bul:write", "gamma", None);
        check("*:read bul:write", "gamma", Some(Verb::Read));
        check("*:read bul:write", "bul", Some(Verb::Write));
        check("*:write", "admin", None);
        check("admin:write", "admin", Some(Verb::Write));
        check("admin:write", "bul", None);
        assert!(Verb::Write > Verb::Read);
    }

    #[test]
    fn a_service_that_is_not_named_is_the_only_one_or_the_default() {
        let check = |text: &str, implied: Option<&str>| {
            assert_eq!(scopes(text).implied("default"), implied, "{text}");
        };
        check("bul:read", Some("bul"));
        check("admin:write bul:read bul:write", Some("bul"));
        check("bul:read default:write", Some("default"));
        check("*:read", Some("default"));
        check("bul:read gamma:read", None);
        check("admin:write", None);
        check("", None);
    }

    #[test]
    fn rates_stand_among_scopes_and_allow_nothing_by_themselves() {
        let held = scopes("bul:read rate:100/minute rate:5000/day rate:100/60s rate:read");
        let quotas: Vec<String> = held.quotas().iter().map(Quota::to_string).collect();
        assert_eq!(quotas, ["100/1m", "5000/1day"]);
        assert_eq!(held.on("rate"), Some(Verb::Read), "a service of that name");
        assert!(scopes("rate:1/minute").is_empty());
        for (text, written) in [
            ("rate:100/minute", "rate:100/1m"),
            ("rate:7/90s", "rate:7/1m30s"),
            ("rate:1024MiB/day", "rate:1GiB/1day"),
        ] {
            let item: ScopeItem = text.parse().expect("a rate");
            assert_eq!(item.to_string(), written);
            assert_eq!(written.parse(), Ok(item));
        }
        for wrong in ["rate:0/minute", "rate:5/week", "rate:/", "rate:5"] {
            assert!(wrong.parse::<ScopeItem>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn foreign_items_allow_nothing() {
        let among = Scopes::among(["openid", "bul:read", "bul:own", "profile"]);
        assert_eq!(among, Ok(scopes("bul:read")));
        let urn = Scopes::among(["urn:corporate:read", "separate:1/x"]);
        assert_eq!(urn, Ok(Scopes::default()));
    }

    #[test]
    fn malformed_rate_invalidates_all_scopes() {
        for wrong in [
            "rate:5",
            "rate:",
            "rate:0/minute",
            "rate:5/fortnight",
            "rate:60/minute/address",
            "Rate:5/minute",
            " rate:5/minute",
            "bul:write,rate:5/minute",
        ] {
            let among = Scopes::among(["bul:write", wrong]);
            assert_eq!(among, Err(ScopeError::of(wrong)), "{wrong}");
        }
        let readable = Scopes::among(["bul:write", "rate:5/minute", "rate:read"]);
        assert_eq!(readable, Ok(scopes("bul:write rate:5/minute rate:read")));
    }
}
