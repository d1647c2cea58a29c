//! The fields in which an order stores its request's `Cache-Control`, for `#[serde(flatten, with)]`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ultrakv_gateway_inference::process::CacheControl;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    cache: Directive,
    /// A field of its own, because a member of 0.3.0 ignores an unknown field but cannot run an order with an unknown directive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    max_stale: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Directive {
    #[default]
    Normal,
    NoCache,
    NoStore,
}

pub(crate) fn serialize<S: Serializer>(control: &CacheControl, to: S) -> Result<S::Ok, S::Error> {
    let cache = match control {
        CacheControl::Normal | CacheControl::MaxStale => Directive::Normal,
        CacheControl::NoCache => Directive::NoCache,
        CacheControl::NoStore => Directive::NoStore,
    };
    let max_stale = *control == CacheControl::MaxStale;
    Stored { cache, max_stale }.serialize(to)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<CacheControl, D::Error> {
    let Stored { cache, max_stale } = Stored::deserialize(from)?;
    Ok(match cache {
        Directive::Normal if max_stale => CacheControl::MaxStale,
        Directive::Normal => CacheControl::Normal,
        Directive::NoCache => CacheControl::NoCache,
        Directive::NoStore => CacheControl::NoStore,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Users' orders contain these fields, so they must stay readable.
    #[test]
    fn each_directive_keeps_its_golden_form() {
        let stale = json!({"cache": "normal", "max_stale": true});
        for (control, golden) in [
            (CacheControl::Normal, json!({"cache": "normal"})),
            (CacheControl::MaxStale, stale),
            (CacheControl::NoCache, json!({"cache": "no-cache"})),
            (CacheControl::NoStore, json!({"cache": "no-store"})),
        ] {
            let written = serialize(&control, serde_json::value::Serializer);
            assert_eq!(written.unwrap(), golden);
            assert_eq!(deserialize(golden).unwrap(), control);
        }
        assert_eq!(deserialize(json!({})).unwrap(), CacheControl::Normal);
    }
}
