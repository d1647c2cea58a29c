//! Reads settings from environment variables.
//!
//! An unknown variable with one of our prefixes is an error, so that a typo is not silently ignored. Variables that Kubernetes
//! injects for a service named `ultrakv` or `kv-cache` are skipped, as are unknown variables without a prefix.

use crate::key::{self, SERVICES_SECTION, TARGETS_PATH};
use crate::problem::{Origin, Problem, Warning};
use crate::source::{Collector, InputLocation, Layer, Named, Target};
use crate::suggest::closest;

/// Variable prefixes: UltraKV's own and the original system's.
const PREFIXES: [&str; 2] = ["ULTRAKV_", "KV_CACHE_"];

/// Variables that the CLI reads together with its arguments; they are not settings.
pub const COMMAND_LINE_VARIABLES: [&str; 9] = [
    "ULTRAKV_CONFIG",
    "ULTRAKV_ENV_FILE",
    "ULTRAKV_URL",
    "ULTRAKV_ADMIN_URL",
    "ULTRAKV_TOKEN_FILE",
    "ULTRAKV_CA",
    "ULTRAKV_CLIENT_CERT",
    "ULTRAKV_TIMEOUT",
    "ULTRAKV_OUTPUT",
];

/// Variables of the tests and benchmarks, which stay exported in a developer's shell.
const TOOL_VARIABLES: [&str; 6] = [
    "ULTRAKV_BIN",
    "ULTRAKV_PYTHON",
    "ULTRAKV_GPU_DRIVER",
    "ULTRAKV_TEST_GPUS",
    "ULTRAKV_TEST_GPU_BYTES",
    "ULTRAKV_TEST_GPU_CONTROL",
];

/// Returns whether `name` starts with `ULTRAKV_` or `KV_CACHE_`. An unknown variable with such a prefix is an error.
#[must_use]
pub fn is_prefixed(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Reads one environment variable as a setting. An empty value counts as unset, so that templates can leave blanks.
pub(crate) fn read(
    name: &str,
    value: &str,
    origin: Origin,
    layer: Layer,
    collector: &mut Collector,
) {
    if value.trim().is_empty()
        || COMMAND_LINE_VARIABLES.contains(&name)
        || TOOL_VARIABLES.contains(&name)
    {
        return;
    }
    let prefixed = is_prefixed(name);
    if prefixed && injected_by_kubernetes(name, value) {
        return;
    }
    let location = InputLocation {
        written: name.to_owned(),
        origin,
        layer,
    };
    if let Some(found) = key::find_variable(name) {
        let target = Target {
            named: Named::Key(found),
            service: String::new(),
        };
        // An unprefixed variable with an invalid value was probably meant for another program.
        let foreign = !prefixed && layer == Layer::Environment;
        if foreign && found.kind.parse(value).is_err() {
            return collector.warnings.push(Warning {
                code: "config.foreign_variable",
                key: name.to_owned(),
                origin: location.origin,
                message: "has a value that is invalid for this setting; ignored, because it is probably meant for another program".to_owned(),
                hint: None,
            });
        }
        collector.add(target, value, location);
    } else if let Some(target) = target_variable(name) {
        collector.add(target, value, location);
    } else if let Some(target) = service_variable(name) {
        collector.add_service(
            &target.service.clone(),
            InputLocation {
                written: name.to_owned(),
                origin: location.origin.clone(),
                layer,
            },
        );
        collector.add(target, value, location);
    } else if prefixed {
        unknown(name, location, collector);
    } else if is_prefixed(&name.to_ascii_uppercase()) {
        collector.warnings.push(Warning {
            code: "config.foreign_variable",
            key: location.written,
            origin: location.origin,
            message: "is ignored, because it is not in upper case".to_owned(),
            hint: Some(format!("write `{}`", name.to_ascii_uppercase())),
        });
    }
}

/// Maps a variable to a service's setting, such as `ULTRAKV_SERVICES__BUL__SHARE_GROUP` to `services.bul.share_group`.
fn service_variable(name: &str) -> Option<Target> {
    let rest = name.strip_prefix("ULTRAKV_SERVICES__")?;
    let path = format!(
        "{SERVICES_SECTION}.{}",
        rest.to_ascii_lowercase().replace("__", ".")
    );
    Target::find(&path)
}

/// Maps a variable to an outbound target's setting, such as `ULTRAKV_OUTBOUND__TARGETS__VLLM__URL` to `outbound.targets.vllm.url`.
fn target_variable(name: &str) -> Option<Target> {
    let rest = name.strip_prefix("ULTRAKV_OUTBOUND__TARGETS__")?;
    let rest = rest.to_ascii_lowercase().replace("__", ".");
    Target::find(&format!("{TARGETS_PATH}.{rest}"))
}

fn unknown(name: &str, location: InputLocation, collector: &mut Collector) {
    let known = key::variable_names();
    let hint = match closest(name, known.iter().map(String::as_str)) {
        Some(known) => format!("did you mean `{known}`?"),
        None if name.starts_with("ULTRAKV_") => {
            "write the section, two underscores and the key: `cache.bytes_max` is `ULTRAKV_CACHE__BYTES_MAX`".to_owned()
        }
        None => "`ultrakv config schema` lists every key; `kv_cache.max_tokens`, for example, is `KV_CACHE_MAX_TOKENS`".to_owned(),
    };
    collector.problems.push(Problem {
        code: "config.unknown_variable",
        key: location.written,
        origin: location.origin,
        given: None,
        reason: "is not a known variable".to_owned(),
        hint: Some(hint),
    });
}

/// Returns whether `name` is a variable that Kubernetes injects into every pod for a service in its namespace. A service's name in upper
/// case can start with one of our prefixes.
///
/// # Source
/// "Discovering services", and the Docker links format it imitates: `X_SERVICE_HOST`, `X_SERVICE_PORT[_name]`,
/// `X_PORT` with a URL, `X_PORT_<n>_<protocol>[_PROTO|_PORT|_ADDR]`.
fn injected_by_kubernetes(name: &str, value: &str) -> bool {
    // Our names contain a double underscore; those from Kubernetes never do.
    if name.contains("__") {
        return false;
    }
    if name.ends_with("_SERVICE_HOST") || name.ends_with("_SERVICE_PORT") {
        return true;
    }
    if name
        .split_once("_SERVICE_PORT_")
        .is_some_and(|(service, _)| !service.is_empty())
    {
        return true;
    }
    let url = ["tcp://", "udp://", "sctp://"]
        .iter()
        .any(|scheme| value.starts_with(scheme));
    if name.ends_with("_PORT") && url {
        return true;
    }
    name.split_once("_PORT_").is_some_and(|(_, rest)| {
        let mut parts = rest.split('_');
        let number = parts.next().is_some_and(|part| part.parse::<u16>().is_ok());
        let protocol = parts
            .next()
            .is_some_and(|part| matches!(part, "TCP" | "UDP" | "SCTP"));
        let field = parts
            .next()
            .is_none_or(|part| matches!(part, "PROTO" | "PORT" | "ADDR"));
        number && protocol && field && parts.next().is_none()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_kubernetes_injects_are_recognised_and_ours_are_not() {
        for (name, value) in [
            ("ULTRAKV_SERVICE_HOST", "10.0.0.1"),
            ("ULTRAKV_SERVICE_PORT", "7800"),
            ("ULTRAKV_SERVICE_PORT_HTTP", "7800"),
            ("ULTRAKV_PORT", "tcp://10.0.0.1:7800"),
            ("ULTRAKV_PORT_7800_TCP", "tcp://10.0.0.1:7800"),
            ("ULTRAKV_PORT_7800_TCP_ADDR", "10.0.0.1"),
            ("ULTRAKV_PORT_7800_TCP_PORT", "7800"),
            ("ULTRAKV_PORT_7800_TCP_PROTO", "tcp"),
            ("ULTRAKV_ADMIN_PORT", "tcp://10.0.0.1:7801"),
            ("KV_CACHE_SERVICE_HOST", "10.0.0.1"),
            ("KV_CACHE_PORT_53_UDP_ADDR", "10.0.0.1"),
        ] {
            assert!(injected_by_kubernetes(name, value), "{name}={value}");
        }
        for (name, value) in [
            ("ULTRAKV_PORT", "7800"),
            ("ULTRAKV_HTTP__BIND", "tcp://x"),
            ("ULTRAKV_PORT_X_TCP", "1"),
            ("ULTRAKV_PORT_7800_TCP_ADDR_X", "1"),
            ("KV_CACHE_MAX_TOKENS", "4096"),
        ] {
            assert!(!injected_by_kubernetes(name, value), "{name}={value}");
        }
    }
}
