//! Validation across settings: finds values that contradict each other.
//!
//! Each problem names the key to change and where it was set. The checks do not inspect the machine.

mod cluster;
mod encoding;
mod outbound;
mod policy;
mod switches;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::problem::{Origin, Problem, Warning};
use crate::settings::{DEFAULT_SERVICE, ListenerSettings, Settings, Strategy, StrategyOptions};
use crate::settle::{Loaded, ShapeHints};

/// Returns all contradictions between settings. `policies` are the valid policy names.
pub(crate) fn check(loaded: &Loaded, policies: &[&'static str]) -> Vec<Problem> {
    let mut problems = Vec::new();
    check_cache(loaded, &mut problems);
    policy::check(loaded, policies, &mut problems);
    check_listeners(loaded, &mut problems);
    check_ephemeral(loaded, &mut problems);
    encoding::check(loaded, &mut problems);
    cluster::check(loaded, &mut problems);
    outbound::check(loaded, &mut problems);
    problems
}

fn check_ephemeral(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    let lifecycle = &settings.lifecycle;
    let keeps_data = settings.node.data.is_some() && !settings.cluster.is_member();
    let keepers = [
        ("node.data", keeps_data),
        ("persistence.enabled", settings.persistence.enabled),
        ("cache.memory_path", lifecycle.memory_path.is_some()),
    ];
    for (key, keeps) in keepers {
        if keeps && lifecycle.ephemeral {
            let reason = "cannot be used with --ephemeral, which keeps nothing".to_owned();
            let hint = "remove one of the two";
            problems.push(problem(loaded, key, "config.contradiction", reason, hint));
        }
    }
}

/// Checks a service's own strategy against the current settings. Returns the first problem, if any.
pub(crate) fn strategy(
    settings: &Settings,
    service: &str,
    strategy: Strategy,
    options: StrategyOptions,
) -> Option<Problem> {
    let mut settings = settings.clone();
    // Other services are not checked, and may have been changed at run time.
    settings.services.retain(|name, _| name == service);
    let own = settings.services.entry(service.to_owned()).or_default();
    own.strategy = Some(strategy);
    own.options = own.options.overridden_by(own.strategy, options);
    let loaded = Loaded {
        settings,
        warnings: Vec::new(),
        origins: BTreeMap::new(),
        shape: ShapeHints::default(),
    };
    let mut problems = Vec::new();
    policy::check_services(&loaded, &mut problems);
    encoding::check(&loaded, &mut problems);
    encoding::check_command(&loaded, service, options, &mut problems);
    problems.into_iter().next()
}

/// Returns warnings for settings that are valid but questionable. `chosen` has the paths of those that the operator has set.
pub(crate) fn warnings_for(loaded: &Loaded, chosen: &BTreeSet<String>) -> Vec<Warning> {
    let origins = loaded
        .origins
        .iter()
        .filter(|(path, _)| chosen.contains(*path));
    let without_switch =
        origins.filter_map(|(path, origin)| switches::warning(loaded, path, origin));
    without_switch
        .chain(cluster::plain_bulk_warning(loaded))
        .collect()
}

fn problem(loaded: &Loaded, key: &str, code: &'static str, reason: String, hint: &str) -> Problem {
    let origin = loaded.origins.get(key).cloned().unwrap_or(Origin::Default);
    Problem {
        code,
        key: key.to_owned(),
        origin,
        given: None,
        reason,
        hint: Some(hint.to_owned()),
    }
}

fn check_cache(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let cache = &loaded.settings.cache;
    let contradiction = "config.contradiction";
    let mut refuse = |key: &str, reason: String, hint: &str| {
        problems.push(problem(loaded, key, contradiction, reason, hint));
    };
    if cache.watermark_low >= cache.watermark_high {
        let reason = format!(
            "{} is not below cache.watermark_high, which is {}",
            cache.watermark_low, cache.watermark_high
        );
        refuse(
            "cache.watermark_low",
            reason,
            "eviction must stop below the level where it starts",
        );
    }
    if !cache.page_bytes.is_power_of_two() {
        let reason = format!("{} is not a power of two", cache.page_bytes);
        refuse(
            "cache.page_bytes",
            reason,
            "use a size such as 4KiB, 64KiB or 2MiB",
        );
    }
    if cache.bytes_max < u64::from(cache.page_bytes) {
        let reason = format!(
            "{} bytes is less than one page of {} bytes",
            cache.bytes_max, cache.page_bytes
        );
        refuse(
            "cache.bytes_max",
            reason,
            "raise the budget or lower cache.page_bytes",
        );
    }
    if cache.entry_bytes_max > cache.bytes_max {
        let reason = format!(
            "{} bytes exceeds cache.bytes_max, which is {}",
            cache.entry_bytes_max, cache.bytes_max
        );
        refuse(
            "cache.entry_bytes_max",
            reason,
            "entries share that budget: lower this value, or raise cache.bytes_max",
        );
    }
    let process = &loaded.settings.process;
    if process.default_max_length > process.max_length_max {
        let reason = format!(
            "{} is more than process.max_length_max, which is {}",
            process.default_max_length, process.max_length_max
        );
        refuse(
            "process.default_max_length",
            reason,
            "lower it, or raise process.max_length_max",
        );
    }
}

fn check_listeners(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    let with_tls: [(&str, &ListenerSettings); 2] =
        [("http", &settings.http), ("admin", &settings.admin)];
    for (name, listener) in with_tls {
        check_tls(loaded, name, listener, problems);
    }
    check_issuer(loaded, problems);
    debug_assert!(
        settings.services.contains_key(DEFAULT_SERVICE),
        "the default service is never removed"
    );
    let mut listeners = vec![
        ("http.bind".to_owned(), settings.http.bind),
        ("admin.bind".to_owned(), settings.admin.bind),
    ];
    let resp = settings.resp.bind;
    listeners.extend(resp.map(|bind| ("resp.bind".to_owned(), bind)));
    for (name, service) in &settings.services {
        let key = format!("services.{name}.port");
        match (service.port, &service.profile) {
            (Some(port), Some(_)) => {
                listeners.push((key, SocketAddr::new(settings.service_doors.host, port)));
            }
            (None, Some(_)) => {
                let reason = format!("`{name}` has a profile and no port");
                let hint = "add `settings: {port: NUMBER}` to the profile; 0 picks a free port";
                problems.push(problem(loaded, &key, "config.no_port", reason, hint));
            }
            (_, None) => {}
        }
    }
    for (index, (key, listener)) in listeners.iter().enumerate() {
        let mut earlier = listeners.iter().take(index);
        let clash = earlier.find(|(_, other)| other == listener && listener.port() != 0);
        if let Some((other, _)) = clash {
            let reason = format!("{listener} is also used by {other}");
            let hint = "give each listener its own port";
            let code = "config.contradiction";
            problems.push(problem(loaded, key, code, reason, hint));
        }
    }
    check_exposure(loaded, problems);
}

/// Refuses a listener that other machines can reach, if it has no authentication, or would take credentials in clear.
fn check_exposure(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    let bound = |bind: SocketAddr| (bind.ip(), bind.to_string());
    let listeners = &settings.service_doors;
    let service_host = listeners
        .open
        .then(|| (listeners.host, listeners.host.to_string()));
    let http = ("http", &settings.http);
    let admin = ("admin", &settings.admin);
    let listeners = [
        ("http.bind", Some(bound(settings.http.bind)), http),
        ("admin.bind", Some(bound(settings.admin.bind)), admin),
        ("resp.bind", settings.resp.bind.map(bound), http),
        ("service_doors.host", service_host, http),
    ];
    for (key, address, (section, listener)) in listeners {
        let Some((_, shown)) = address.filter(|(host, _)| !host.is_loopback()) else {
            continue;
        };
        if !settings.auth.asks_proof() {
            let reason = format!(
                "{shown} is reachable from other machines, and without auth.token_file there is no authentication"
            );
            let hint = "set auth.token_file (lines of `service token`), or bind 127.0.0.1";
            let code = "config.exposed_without_token";
            problems.push(problem(loaded, key, code, reason, hint));
        } else if listener.tls_cert.is_none() && !settings.auth.allow_plain {
            let reason =
                format!("{shown} is reachable from other machines, and would take tokens in clear");
            let hint = format!(
                "set {section}.tls_cert and {section}.tls_key (`ultrakv certs node --host` makes them), \
                 or set auth.allow_plain=true if nobody else can read this network"
            );
            let code = "config.exposed_without_tls";
            problems.push(problem(loaded, key, code, reason, &hint));
        }
    }
}

/// Rejects an incomplete TLS configuration, which would leave a listener unprotected although it looks protected.
fn check_tls(
    loaded: &Loaded,
    name: &str,
    listener: &ListenerSettings,
    problems: &mut Vec<Problem>,
) {
    let files = [
        ("tls_cert", listener.tls_cert.is_some()),
        ("tls_key", listener.tls_key.is_some()),
    ];
    let is_enabled = listener.tls_client_ca.is_some() || files.iter().any(|(_, given)| *given);
    for (setting, given) in files {
        if is_enabled && !given {
            problems.push(problem(
                loaded,
                &format!("{name}.{setting}"),
                "config.contradiction",
                format!("is missing, and the {name} listener needs it for TLS"),
                "set both tls_cert and tls_key, or remove them and tls_client_ca",
            ));
        }
    }
}

/// Requires JWT keys, issuer and audience together. Otherwise a token from any issuer, for any audience, could pass.
fn check_issuer(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let auth = &loaded.settings.auth;
    let settings = [
        ("auth.jwt_keys", auth.jwt_keys.is_some()),
        ("auth.jwt_issuer", auth.jwt_issuer.is_some()),
        ("auth.jwt_audience", auth.jwt_audience.is_some()),
    ];
    let is_enabled = settings.iter().any(|(_, given)| *given);
    for (key, given) in settings {
        if is_enabled && !given {
            let reason = "is missing, and JWTs cannot be verified without it".to_owned();
            let hint = "set all of jwt_keys, jwt_issuer and jwt_audience, or none";
            problems.push(problem(loaded, key, "config.contradiction", reason, hint));
        }
    }
    let url = auth.jwt_keys.as_deref().filter(|it| it.contains("://"));
    if url.is_some_and(|url| crate::ShownUrl(url).has_password()) {
        let reason = "contains a password".to_owned();
        let hint = "use the issuer's public URL, or a file with the keys";
        problems.push(problem(
            loaded,
            "auth.jwt_keys",
            "config.wrong_type",
            reason,
            hint,
        ));
    }
}
