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

/// Every service but the operators'.
const EVERY_SERVICE: &str = "*";

/// How a quota among scopes begins.
const RATE: &str = "rate:";

/// What a request does to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    /// It changes nothing and computes nothing.
    Read,
    /// Anything else; whoever may do it may read as well.
    Write,
}

impl Verb {
    /// The word for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// A verb on a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    service: String,
    verb: Verb,
}

/// A text that is no scope.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{given:?} is not SERVICE:read, SERVICE:write or rate:AMOUNT/TIME")]
pub struct ScopeError {
    /// What was given.
    pub given: String,
}

impl ScopeError {
    fn of(text: &str) -> Self {
        let given = text.chars().take(80).collect();
        Self { given }
    }

    /// The stable name of this kind of error.
    pub const CODE: &'static str = "scope_invalid";
    /// What to write instead.
    pub const HINT: &'static str = "use scopes such as bul:read, bul:write, *:read for every service, admin:write for the admin listener, rate:100/minute, rate:200000tokens/day or rate:1GiB/day";
}

impl Scope {
    /// Whether it names a service that `known` holds, or none in particular.
    #[must_use]
    pub fn is_known(&self, known: &BTreeSet<String>) -> bool {
        let service = &self.service;
        service == EVERY_SERVICE || service == ADMIN_SERVICE || known.contains(service)
    }

    /// The service as it was written.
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

/// One word of what somebody may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Word {
    /// A verb on a service.
    Scope(Scope),
    /// How much, over all services and doors together.
    Quota(Quota),
}

impl FromStr for Word {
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

impl Word {
    /// A word among those of others: one that is none of ours means nothing here, for it may be another system's or a later version's.
    ///
    /// # Errors
    /// [`ScopeError`] for a quota that cannot be read. Were it taken for a foreign word, its holder could use more than was meant.
    pub fn among_others(text: &str) -> Result<Option<Self>, ScopeError> {
        match text.parse() {
            Ok(word) => Ok(Some(word)),
            Err(error) if holds_rate(text) => Err(error),
            Err(_foreign) => Ok(None),
        }
    }
}

/// Whether a text means to say how often, however it is written.
fn holds_rate(text: &str) -> bool {
    let mut parts = text.split(|c: char| c.is_whitespace() || c == ',');
    parts.any(|part| {
        let begin = part.get(..RATE.len());
        begin.is_some_and(|begin| begin.eq_ignore_ascii_case(RATE))
    })
}

impl fmt::Display for Word {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scope(scope) => scope.fmt(formatter),
            Self::Quota(quota) => write!(formatter, "{RATE}{quota}"),
        }
    }
}

/// Everything one caller may do, and how much of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scopes {
    on: BTreeSet<Scope>,
    quotas: Vec<Quota>,
}

impl Scopes {
    /// Everything on one service.
    #[must_use]
    pub fn whole(service: &str) -> Self {
        let service = service.to_owned();
        let verb = Verb::Write;
        [Word::Scope(Scope { service, verb })].into_iter().collect()
    }

    /// Everything at every door: what a door without tokens allows.
    #[must_use]
    pub fn everything() -> Self {
        let whole = [EVERY_SERVICE, ADMIN_SERVICE].map(|service| {
            Word::Scope(Scope {
                service: service.to_owned(),
                verb: Verb::Write,
            })
        });
        whole.into_iter().collect()
    }

    /// The scopes among these words. Words that are none allow nothing.
    ///
    /// # Errors
    /// [`ScopeError`] for a quota that cannot be read: nobody may do anything by such words.
    pub fn among<'w>(words: impl IntoIterator<Item = &'w str>) -> Result<Self, ScopeError> {
        let words = words.into_iter().map(Word::among_others);
        words.filter_map(Result::transpose).collect()
    }

    /// Whether nothing is allowed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.on.is_empty()
    }

    /// Each of them.
    pub fn iter(&self) -> impl Iterator<Item = &Scope> {
        self.on.iter()
    }

    /// How much, where that is said: each of them holds.
    #[must_use]
    pub fn quotas(&self) -> &[Quota] {
        &self.quotas
    }

    /// The most that may be done to a service.
    #[must_use]
    pub fn on(&self, service: &str) -> Option<Verb> {
        let covering = self.on.iter().filter(|scope| scope.covers(service));
        covering.map(|scope| scope.verb).max()
    }

    /// The service that is meant where none is named: the only one, or `default` where it is among them.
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

impl FromIterator<Word> for Scopes {
    fn from_iter<I: IntoIterator<Item = Word>>(words: I) -> Self {
        let mut scopes = Self::default();
        for word in words {
            match word {
                Word::Scope(scope) => {
                    scopes.on.insert(scope);
                }
                Word::Quota(quota) if scopes.quotas.contains(&quota) => {}
                Word::Quota(quota) => scopes.quotas.push(quota),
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
    fn write_includes_read_and_no_star_opens_the_admin_door() {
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
            let word: Word = text.parse().expect("a rate");
            assert_eq!(word.to_string(), written);
            assert_eq!(written.parse(), Ok(word));
        }
        for wrong in ["rate:0/minute", "rate:5/week", "rate:/", "rate:5"] {
            assert!(wrong.parse::<Word>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn foreign_words_allow_nothing() {
        let among = Scopes::among(["openid", "bul:read", "bul:own", "profile"]);
        assert_eq!(among, Ok(scopes("bul:read")));
        let urn = Scopes::among(["urn:corporate:read", "separate:1/x"]);
        assert_eq!(urn, Ok(Scopes::default()));
    }

    #[test]
    fn a_rate_that_cannot_be_read_leaves_no_scope_worth_anything() {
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
