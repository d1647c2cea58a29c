//! Per-credential quotas of requests, tokens or bytes in a time window, written `60/minute`, `200000tokens/day` and `1GiB/day`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use ultrakv_config::{Rate, RateError};

use super::{Caller, Identity, ScopeItem, Scopes};

/// The quantity that a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// A quota on the number of requests, counted on arrival.
    Requests,
    /// Computed tokens: uncached prompt tokens and generated tokens.
    Tokens,
    /// Kibibytes of requests and responses.
    Kibibytes,
}

/// Each quota unit's suffix, measure and size. Within a measure, the largest unit is first.
const UNITS: [(&str, Measure, u32); 6] = [
    ("", Measure::Requests, 1),
    ("tokens", Measure::Tokens, 1),
    ("TiB", Measure::Kibibytes, 1 << 30),
    ("GiB", Measure::Kibibytes, 1 << 20),
    ("MiB", Measure::Kibibytes, 1 << 10),
    ("KiB", Measure::Kibibytes, 1),
];

/// A limit on a quantity per time window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quota {
    /// The limited quantity.
    pub measure: Measure,
    /// The amount that the quota allows, and its time window.
    pub rate: Rate,
}

impl From<Rate> for Quota {
    fn from(rate: Rate) -> Self {
        let measure = Measure::Requests;
        Self { measure, rate }
    }
}

impl FromStr for Quota {
    type Err = RateError;

    fn from_str(text: &str) -> Result<Self, RateError> {
        let Some((amount, window)) = text.split_once('/') else {
            let rate: Rate = text.parse()?;
            return Ok(rate.into());
        };
        let count = amount.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = amount.strip_prefix(count).unwrap_or_default();
        let known = UNITS.into_iter().find(|(name, ..)| *name == unit);
        let (_, measure, size) = known.ok_or_else(|| RateError {
            reason: "has an unknown unit: use none for requests, `tokens`, KiB, MiB, GiB or TiB"
                .to_owned(),
        })?;
        let mut rate: Rate = format!("{count}/{window}").parse()?;
        rate.requests = rate.requests.checked_mul(size).ok_or_else(|| RateError {
            reason: "must be below 4 TiB".to_owned(),
        })?;
        Ok(Self { measure, rate })
    }
}

impl fmt::Display for Quota {
    /// Formats the quota without spaces, which separate fields in credential files.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let requests = self.rate.requests;
        let whole = |(_, measure, size): &(&str, Measure, u32)| {
            *measure == self.measure && requests.is_multiple_of(*size)
        };
        let (unit, _, size) = UNITS.into_iter().find(whole).unwrap_or(UNITS[0]);
        let rate = Rate {
            requests: requests / size,
            ..self.rate
        };
        let rate = rate.to_string().replace(' ', "");
        let (amount, window) = rate.split_once('/').unwrap_or_default();
        write!(formatter, "{amount}{unit}/{window}")
    }
}

/// The caller that ordered background work. It is stored with the work, whose computed tokens are charged to the caller's quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payer {
    identity: String,
    quotas: Vec<String>,
}

impl Caller {
    /// The payer for work that continues after this request; `None` unless the caller has a token quota or is a person, whose
    /// cached responses are their own.
    #[must_use]
    pub fn payer(&self) -> Option<Payer> {
        let quotas = self.scopes.quotas().iter();
        let quotas = quotas.filter(|quota| quota.measure == Measure::Tokens);
        let quotas: Vec<String> = quotas.map(ToString::to_string).collect();
        let is_needed = !quotas.is_empty() || self.identity.person().is_some();
        is_needed.then(|| Payer {
            identity: self.identity.as_str().to_owned(),
            quotas,
        })
    }

    /// The service itself as a caller, charged to the payer's quotas if there is one.
    #[must_use]
    pub fn paid_by(service: &str, payer: Option<&Payer>) -> Self {
        let itself = Self::itself(service);
        let Some(payer) = payer else {
            return itself;
        };
        let quotas = payer.quotas.iter().filter_map(|quota| quota.parse().ok());
        let scopes = itself.scopes.iter().cloned().map(ScopeItem::Scope);
        let scopes: Scopes = scopes.chain(quotas.map(ScopeItem::Quota)).collect();
        Self {
            identity: Identity::from_stored(&payer.identity),
            scopes: scopes.into(),
            ..itself
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_written_as_it_is_read() {
        let check = |text: &str, measure: Measure, amount: u32, written: &str| {
            let quota: Quota = text.parse().expect(text);
            assert_eq!((quota.measure, quota.rate.requests), (measure, amount));
            assert_eq!(quota.to_string(), written);
            assert_eq!(written.parse(), Ok(quota));
        };
        check("60/minute", Measure::Requests, 60, "60/1m");
        check(
            "200_000tokens/day",
            Measure::Tokens,
            200_000,
            "200000tokens/1day",
        );
        check("1GiB/day", Measure::Kibibytes, 1 << 20, "1GiB/1day");
        check("1536KiB/90s", Measure::Kibibytes, 1_536, "1536KiB/1m30s");
        check("2048KiB/hour", Measure::Kibibytes, 2_048, "2MiB/1h");
        for wrong in [
            "",
            "5",
            "tokens/day",
            "5token/day",
            "5MB/day",
            "0tokens/day",
            "5tokens/week",
            "4TiB/day",
        ] {
            assert!(wrong.parse::<Quota>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn background_work_is_charged_to_the_ordering_caller() {
        let scopes = ["bul:write", "rate:9/minute", "rate:500tokens/day"];
        let scopes = Scopes::among(scopes).expect("scopes");
        let ci = Caller {
            identity: Identity::token("ci"),
            scopes: scopes.into(),
            ..Caller::itself("bul")
        };
        let kept = serde_json::to_string(&ci.payer()).expect("plain data");
        let payer: Option<Payer> = serde_json::from_str(&kept).expect("as it was written");
        let later = Caller::paid_by("bul", payer.as_ref());
        assert_eq!(later.identity, ci.identity);
        let quotas: Vec<String> = later.scopes.quotas().iter().map(Quota::to_string).collect();
        assert_eq!(quotas, ["500tokens/1day"]);
        assert_eq!(
            later.scopes.on("bul"),
            Caller::itself("bul").scopes.on("bul")
        );
        assert_eq!(Caller::itself("bul").payer(), None);
        let mut ana = Caller::itself("bul");
        ana.identity = Identity::user("ana");
        let later = Caller::paid_by("bul", ana.payer().as_ref());
        assert_eq!(later.identity, ana.identity);
        assert_eq!(Caller::paid_by("bul", None), Caller::itself("bul"));
    }
}
