//! Parsers for URLs, networks, CORS origins, target names and folders.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use url::Url;

use super::{Refusal, Value, out_of_range, parse_name, wrong_type};
use crate::source::shown;

/// Most items in a list setting.
const ITEMS_MAX: usize = 256;
/// Most block folders. Each has its own threads.
const FOLDERS_MAX: usize = 16;

const URL_HINT: &str =
    "use a URL such as `https://models.example.com` or `http://10.0.0.7:8000/v2`";

/// Parses a base URL: a scheme, a host, and optionally a port and a path.
pub(super) fn parse_url(text: &str) -> Result<Value, Refusal> {
    let url = Url::parse(text).map_err(|_| wrong_type("is not a URL", Some(URL_HINT)))?;
    let wrong = |reason, hint| Err(wrong_type(reason, Some(hint)));
    if !matches!(url.scheme(), "http" | "https") {
        return wrong("is neither http nor https", URL_HINT);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return wrong(
            "contains a user name or a password",
            "put the token in token_file",
        );
    }
    if url.query().is_some() || url.fragment().is_some() {
        return wrong(
            "has a query or a fragment",
            "give only the base URL that all calls share",
        );
    }
    Ok(Value::Text(url.into()))
}

/// Parses IP networks or single addresses, separated by commas.
pub(super) fn parse_networks(text: &str) -> Result<Value, Refusal> {
    let hint = "use an address or a network, such as `127.0.0.1`, `10.0.0.0/8` or `fd00::/8`";
    list(text, |item| {
        let network = item.parse::<IpAddr>().map(IpNet::from);
        let network = network.or_else(|_| item.parse::<IpNet>());
        let network = network.map_err(|_| {
            let reason = format!("lists `{}`, which is not a network", shown(item));
            wrong_type(reason, Some(hint))
        })?;
        Ok(network.trunc().to_string())
    })
}

/// Parses names of model servers, separated by commas.
pub(super) fn parse_names(text: &str) -> Result<Value, Refusal> {
    list(text, |item| {
        parse_name(item.trim_prefix(crate::PREFILL_PREFIX))
            .map(|_| item.to_owned())
            .map_err(|refusal| {
                let reason = format!("lists `{}`, which is not a name", shown(item));
                Refusal { reason, ..refusal }
            })
    })
}

/// Parses different folders, separated by commas.
pub(super) fn parse_folders(text: &str) -> Result<Value, Refusal> {
    let mut seen = BTreeSet::new();
    let mut items = text.split(',').map(str::trim);
    if let Some(item) = items.find(|item| !seen.insert(Path::new(*item))) {
        let reason = format!("lists `{}` twice", shown(item));
        return Err(wrong_type(reason, Some("list one folder on each disk")));
    }
    if seen.len() > FOLDERS_MAX {
        return Err(out_of_range(
            format!("lists more than {FOLDERS_MAX} folders"),
            None,
        ));
    }
    list(text, |item| match item {
        "" => Err(wrong_type("lists an empty path", None)),
        _ => Ok(item.to_owned()),
    })
}

/// Parses CORS origins, as browsers write them, separated by commas.
pub(super) fn parse_origins(text: &str) -> Result<Value, Refusal> {
    let hint = "use an origin as browsers send it, such as `https://tools.example.com`";
    list(text, |item| {
        let url = Url::parse(item).ok();
        let origin = url.map(|url| url.origin().ascii_serialization());
        // Origins are compared exactly, so one that a browser would never send is a typo.
        origin.filter(|origin| origin == item).ok_or_else(|| {
            let reason = format!("lists `{}`, which is not an origin", shown(item));
            wrong_type(reason, Some(hint))
        })
    })
}

fn list(text: &str, read: impl Fn(&str) -> Result<String, Refusal>) -> Result<Value, Refusal> {
    if text.is_empty() {
        return Ok(Value::List(Vec::new()));
    }
    if text.split(',').count() > ITEMS_MAX {
        return Err(out_of_range(
            format!("lists more than {ITEMS_MAX} items"),
            None,
        ));
    }
    let items = text.split(',').map(|item| read(item.trim()));
    items.collect::<Result<_, _>>().map(Value::List)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(found: Result<Value, Refusal>) -> Result<Vec<String>, String> {
        match found {
            Ok(Value::List(items)) => Ok(items),
            Ok(other) => panic!("{other:?} is no list"),
            Err(refusal) => Err(refusal.reason),
        }
    }

    #[test]
    fn a_url_is_what_all_calls_begin_with() {
        let good = parse_url("HTTP://Example.com:80/a");
        assert_eq!(good, Ok(Value::Text("http://example.com/a".to_owned())));
        for wrong in [
            "",
            "example.com",
            "ftp://example.com",
            "file:///etc/passwd",
            "http://",
            "http://user@example.com",
            "http://:secret@example.com",
            "http://example.com/?a=b",
            "http://example.com/#a",
        ] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn networks_are_addresses_or_ranges() {
        let found = items(parse_networks("127.0.0.1, 10.1.2.3/8,fd00::/8"));
        let expected = ["127.0.0.1/32", "10.0.0.0/8", "fd00::/8"];
        assert_eq!(found, Ok(expected.map(str::to_owned).to_vec()));
        assert_eq!(items(parse_networks("")), Ok(Vec::new()));
        for wrong in ["localhost", "10.0.0.0/33", "10.0.0.1,", "1.2.3"] {
            assert!(parse_networks(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_are_separated_by_commas() {
        let found = items(parse_names("vllm-0, vllm-1"));
        assert_eq!(found, Ok(vec!["vllm-0".to_owned(), "vllm-1".to_owned()]));
        let refused = items(parse_names("vllm-0,Big One")).expect_err("a wrong name");
        assert!(refused.contains("`Big One`"), "{refused}");
    }

    #[test]
    fn origins_are_as_browsers_write_them() {
        let found = items(parse_origins("https://a.example, http://localhost:3000"));
        let expected = ["https://a.example", "http://localhost:3000"];
        assert_eq!(found, Ok(expected.map(str::to_owned).to_vec()));
        for wrong in [
            "*",
            "null",
            "a.example",
            "https://a.example/",
            "https://a.example:443",
            "https://A.example",
            "file:///a",
        ] {
            assert!(parse_origins(wrong).is_err(), "{wrong}");
        }
    }
}
