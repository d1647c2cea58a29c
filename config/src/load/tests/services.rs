//! Tests of service settings from files and variables.

use super::*;
use crate::settings::{BlockEncoding, CodecLevel};

#[test]
fn services_are_named_by_files_and_variables() {
    let env = [("ULTRAKV_SERVICES__BUL__SHARE_GROUP", "writers")];
    let settings = load_from(
        "services:\n  gamma-app:\n  export.ia: {share_group: writers}\n",
        &env,
        &[],
    )
    .expect("settles")
    .settings;
    let names: Vec<&str> = settings.services.keys().map(String::as_str).collect();
    assert_eq!(names, ["bul", "default", "export.ia", "gamma-app"]);
    assert_eq!(
        settings.services["bul"].share_group.as_deref(),
        Some("writers")
    );
    assert_eq!(
        settings.services["export.ia"].share_group.as_deref(),
        Some("writers")
    );
    assert_eq!(settings.services["gamma-app"].share_group, None);
}

#[test]
fn a_service_has_a_strategy_of_its_own_which_is_shown_and_decides_how_its_blocks_are_stored() {
    let env = [("ULTRAKV_SERVICES__BUL__STRATEGY", "compressed")];
    let loaded = load_from("services: {export.ia: {strategy: adaptive}}", &env, &[]);
    let loaded = loaded.expect("settles");
    let strategy = |name: &str| loaded.settings.services[name].strategy;
    assert_eq!(strategy("bul"), Some(Strategy::Compressed));
    assert_eq!(strategy("export.ia"), Some(Strategy::Adaptive));
    assert_eq!(strategy("default"), None);
    assert_eq!(loaded.warnings, []);
    let encoding = |name: &str| loaded.settings.storage(name).encoding();
    let exact = BlockEncoding::Exact {
        coarsest: CodecLevel::Planes,
    };
    assert_eq!(encoding("bul"), exact);
    let late = BlockEncoding::Late {
        error_ppm: 0,
        coarsest: CodecLevel::Planes,
    };
    assert_eq!((encoding("export.ia"), encoding("default")), (late, late));
    let again = load_from(&to_yaml(&loaded), &[], &[]).expect("what is shown loads");
    assert_eq!(again.settings, loaded.settings);
}

#[test]
fn task_webhook_requires_a_target_with_a_signing_secret() {
    let with = |target: &str| {
        format!(
            "outbound: {{targets: {{hooks: {{{target}}}}}}}\nservices: {{bul: {{webhook: hooks}}}}"
        )
    };
    let settings = settings_of(&with("url: 'http://a', secret_file: /run/secrets/hooks"));
    assert_eq!(settings.services["bul"].webhook.as_deref(), Some("hooks"));
    assert_refused(
        &with("url: 'http://a'"),
        "error[config.contradiction]: services.bul.webhook: names `hooks`, which has no secret_file, so its webhooks could be forged\n  --> kv.yaml:2:27\n  hint: create one with: printf 'whsec_%s\\n' \"$(openssl rand -base64 32)\"",
    );
    assert_refused(
        "services: {bul: {webhook: hooks}}",
        "error[config.contradiction]: services.bul.webhook: names `hooks`, which is not a configured target\n  --> kv.yaml:1:27\n  hint: add it under `outbound.targets`, with its url",
    );
}
