//! Tests of profile parsing and its error messages.

use std::collections::BTreeMap;

use super::find::EMBEDDED;
use super::read::read;
use crate::source::{FlagValue, Sources};
use crate::{Settings, load, ports};

const GOOD: &str = "name: echo\ntitle: {en: Echo, es: Eco}\nsummary: {en: Says it again., es: Lo repite.}\nsettings: {port: 8123, strategy: compressed}\n\
    routes:\n  - route: POST /echo/{id}\n    summary: {en: Says it again., es: Lo repite.}\n    body: {text: {required: true, maxLength: 9}}\n    \
    action: generate\n";

fn load_with(folder: Option<&str>, flags: &[(&str, &str)]) -> Result<Settings, String> {
    let mut all = vec![("service_doors.open", "true")];
    all.extend(folder.map(|folder| ("service_doors.profiles", folder)));
    all.extend(flags);
    let flags = all.into_iter().map(|(key, value)| FlagValue {
        key: key.to_owned(),
        value: value.to_owned(),
        flag: "--set".to_owned(),
    });
    let sources = Sources {
        flags: flags.collect(),
        ..Sources::default()
    };
    load(&sources)
        .map(|loaded| loaded.settings)
        .map_err(|error| error.to_string())
}

#[test]
fn built_in_profiles_are_embedded_and_use_their_ports() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/services");
    let files = std::fs::read_dir(folder).expect("the folder").count();
    assert_eq!(files, EMBEDDED.len());
    let settings = load_with(None, &[]).expect("settles");
    let service_ports: BTreeMap<&str, u16> = settings
        .services
        .iter()
        .filter(|(_, service)| service.profile.is_some())
        .filter_map(|(name, service)| Some((name.as_str(), service.port?)))
        .collect();
    for (name, port) in &service_ports {
        assert!(
            ports::SERVICES.contains(&(*name, *port)),
            "{name} on {port}"
        );
    }
    assert_eq!(service_ports.len(), EMBEDDED.len());
}

#[test]
fn operator_settings_override_profile_settings() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("echo.yaml"), GOOD).expect("written");
    let path = folder.path().to_str();
    let echo = |flags: &[(&str, &str)]| {
        let mut settings = load_with(path, flags).expect("settles");
        settings.services.remove("echo").expect("the service")
    };
    let plain = echo(&[]);
    assert_eq!(plain.port, Some(8123));
    assert_eq!(plain.strategy, Some(crate::Strategy::Compressed));
    let profile = plain.profile.expect("a profile");
    assert_eq!((profile.routes.len(), profile.routes[0].line), (1, 6));
    let typed = echo(&[
        ("services.echo.port", "9"),
        ("services.echo.priority", "low"),
    ]);
    assert_eq!(
        (typed.port, typed.priority.as_deref()),
        (Some(9), Some("low"))
    );
    assert_eq!(typed.strategy, plain.strategy);
}

#[test]
fn profiles_are_not_loaded_without_service_listeners() {
    let settings = load(&Sources::default()).expect("settles").settings;
    assert_eq!(settings.services, Settings::default().services);
}

#[test]
fn invalid_key_is_reported_with_location_and_suggestion() {
    let check = |good: &str, bad: &str, location: &str, expected: &str| {
        let text = GOOD.replace(good, bad);
        assert_ne!(text, GOOD, "{good}");
        let problem = read("echo.yaml", &text).expect_err(bad);
        let message = problem.to_string();
        assert!(
            message.contains(&format!("--> echo.yaml:{location}")),
            "{message}"
        );
        assert!(message.contains(expected), "{message}");
    };
    check("    action", "    acton", "9:", "did you mean `action`?");
    check("maxLength", "maxLenght", "8:", "did you mean `maxLength`?");
    check(
        "name: echo",
        "name: Echo Two",
        "1:",
        "is not a valid service name",
    );
    check("maxLength: 9", "maxLength: nine", "8:46", "invalid u32");
    check("maxLength: 9", "maxLength: '~'", "8:46", "invalid u32");
    check("required: true", "required: ''", "8:29", "invalid bool");
    check("POST /echo", "PAST /echo", "6:", "is not a route");
    check("/{id}", "/{id", "6:", "is not a valid route path");
    check(
        "body: {text",
        "body: {id",
        "6:",
        "in the body and in the path",
    );
    check(
        "title: {en: Echo, es: Eco}",
        "title: {en: Echo}",
        "2:",
        "es",
    );
}

#[test]
fn numbers_and_switches_may_be_quoted() {
    let template = GOOD.replace(
        "{required: true, maxLength: 9}",
        "{required: |true|, minLength: |1|, maxLength: |9|, minimum: |-0.5|, maximum: |1e3|, minItems: |2|, maxItems: null}",
    ) + "    status: |201|\n    keep: {name: last, firmly: |yes|}\nkv_cache: |true|\nwebhooks: |on|\n";
    let read_with = |quote: &str| {
        let profile = read("echo.yaml", &template.replace('|', quote)).expect(quote);
        (profile.kv_cache, profile.webhooks, profile.routes)
    };
    let plain = read_with("");
    assert!(plain.0 && plain.1 && plain.2[0].status == 201);
    assert_eq!(read_with("\""), plain);
    assert_eq!(read_with("'"), plain);
}

#[test]
fn invalid_profile_setting_is_reported_like_any_setting() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(
        folder.path().join("echo.yaml"),
        GOOD.replace("strategy", "stratgy"),
    )
    .expect("written");
    let message = load_with(folder.path().to_str(), &[]).expect_err("refused");
    assert!(
        message.contains("services.echo.stratgy") && message.contains("echo.yaml:4:"),
        "{message}"
    );
    assert!(message.contains("did you mean `strategy`?"), "{message}");
}

#[test]
fn duplicate_profiles_are_refused_and_one_replaces_the_built_in() {
    let folder = tempfile::tempdir().expect("a folder");
    let write =
        |file: &str, text: &str| std::fs::write(folder.path().join(file), text).expect("written");
    write("a.yaml", &GOOD.replace("name: echo", "name: gamma_app"));
    let settings = load_with(folder.path().to_str(), &[]).expect("settles");
    let gamma = &settings.services["gamma_app"];
    assert_eq!(gamma.port, Some(8123));
    assert_eq!(
        gamma.response_ttl, None,
        "nothing is left of the one it replaced"
    );
    write("b.yaml", &GOOD.replace("name: echo", "name: gamma_app"));
    let message = load_with(folder.path().to_str(), &[]).expect_err("refused");
    assert!(message.contains("also defines"), "{message}");
}
