//! `host:port` endpoints to connect to, as opposed to bind addresses.
//!
//! Host names are kept unresolved and looked up for each connection, because a name can have several addresses and they can
//! change.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::{Refusal, Value, out_of_range, wrong_type};
use crate::source::shown;

/// The length limit of a DNS name.
const HOST_BYTES_MAX: usize = 253;
/// The length limit of a DNS label, the part of a name between two dots.
const LABEL_BYTES_MAX: usize = 63;
/// Most endpoints in a list; one reachable seed is enough.
pub(super) const ENDPOINTS_MAX: usize = 64;

const HINT: &str =
    "use a host and a port, such as `node-1:7802`, `10.0.0.7:7802` or `[fd00::7]:7802`";

/// Parses one `host:port` endpoint.
pub(super) fn parse_one(text: &str) -> Result<Value, Refusal> {
    if is_endpoint(text) {
        Ok(Value::Text(text.to_owned()))
    } else {
        Err(wrong_type("is not a host and a port", Some(HINT)))
    }
}

/// Parses `host:port` endpoints, separated by commas; an empty text is an empty list.
pub(super) fn parse_list(text: &str) -> Result<Value, Refusal> {
    if text.is_empty() {
        return Ok(Value::List(Vec::new()));
    }
    let items: Vec<&str> = text.split(',').map(str::trim).collect();
    if items.len() > ENDPOINTS_MAX {
        return Err(out_of_range(
            format!("lists more than {ENDPOINTS_MAX} addresses"),
            None,
        ));
    }
    match items.iter().find(|item| !is_endpoint(item)) {
        Some(wrong) => {
            let reason = format!("lists `{}`, which is not a host and a port", shown(wrong));
            Err(wrong_type(reason, Some(HINT)))
        }
        None => Ok(Value::List(items.into_iter().map(str::to_owned).collect())),
    }
}

fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    // Port 0 can be bound but not connected to.
    let is_valid_port = digits && port.parse::<u16>().is_ok_and(|port| port > 0);
    is_valid_port && is_host(host)
}

fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        return inner
            .strip_suffix(']')
            .is_some_and(|inner| inner.parse::<Ipv6Addr>().is_ok());
    }
    host.parse::<Ipv4Addr>().is_ok() || is_name(host)
}

/// Returns whether `host` is a DNS or container name. A numeric last label indicates a mistyped address.
fn is_name(host: &str) -> bool {
    let mut labels = host.trim_suffix('.').split('.');
    let fits = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    let number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    host.len() <= HOST_BYTES_MAX
        && labels.clone().all(fits)
        && labels.next_back().is_some_and(|last| !number(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_or_addresses_with_a_port_to_dial() {
        for good in [
            "node-1:7802",
            "ultrakv-0.ultrakv.default.svc.cluster.local:7802",
            "project_node-1_1:1",
            "10.0.0.7:65535",
            "[fd00::7]:7802",
            "localhost:7802",
            "a.:7802",
        ] {
            assert_eq!(parse_one(good), Ok(Value::Text(good.to_owned())), "{good}");
        }
        for wrong in [
            "",
            ":",
            "node-1",
            "node-1:",
            ":7802",
            "node-1:0",
            "node-1:65536",
            "node-1:+1",
            "node 1:7802",
            "fd00::7:7802",
            "[fd00::7]",
            "[10.0.0.7]:1",
            "300.1.1.1:7802",
            "-a:1",
            "a-:1",
            "a..b:1",
            "a/b:1",
            "é:1",
            "http://node-1:7802",
            "user@node-1:7802",
        ] {
            assert!(parse_one(wrong).is_err(), "{wrong}");
        }
        assert!(parse_one(&format!("{}:1", "a".repeat(64))).is_err());
        assert!(parse_one(&format!("{}a:1", "a.".repeat(127))).is_err());
    }

    #[test]
    fn list_error_names_the_invalid_item() {
        let list =
            |items: &[&str]| Value::List(items.iter().map(|item| (*item).to_owned()).collect());
        assert_eq!(parse_list(""), Ok(list(&[])));
        assert_eq!(parse_list("a:1 , b:2"), Ok(list(&["a:1", "b:2"])));
        for (text, named) in [("a:1,b", "`b`"), ("a:1,,b:2", "``"), ("a:1,", "``")] {
            let refusal = parse_list(text).expect_err(text);
            assert!(refusal.reason.contains(named), "{}", refusal.reason);
        }
        let many = vec!["a:1"; ENDPOINTS_MAX + 1].join(",");
        assert_eq!(
            parse_list(&many).expect_err("many").code,
            "config.out_of_range"
        );
    }
}
