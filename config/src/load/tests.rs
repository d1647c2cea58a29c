//! End-to-end tests of loading: inputs against the resulting settings, and invalid inputs against their error messages.

mod book;
mod database;
mod folders;
mod saved;
mod services;

use std::path::PathBuf;

use proptest::prelude::*;

use super::*;
use crate::settings::{Devices, KvDtype, Settings, Strategy};
use crate::source::FlagValue;
use crate::{effective, to_yaml};

/// The settings of a node that sets nothing.
fn defaults() -> Settings {
    let mut settings = Settings::default();
    settings.node.data = Some("ultrakv-data".into());
    settings
}

/// Loads settings from a file named `kv.yaml`, variables and flags.
fn load_from(
    yaml: &str,
    env: &[(&str, &str)],
    flags: &[(&str, &str)],
) -> Result<Loaded, ConfigError> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("kv.yaml");
    std::fs::write(&path, yaml).expect("a file");
    let sources = Sources {
        files: vec![path],
        env_files: Vec::new(),
        env: env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect(),
        flags: flags
            .iter()
            .map(|(key, value)| FlagValue {
                key: (*key).to_owned(),
                value: (*value).to_owned(),
                flag: "--set".to_owned(),
            })
            .collect(),
        policies: Vec::new(),
    };
    load(&sources).map_err(|mut error| {
        let shown = folder.path().display().to_string();
        for problem in &mut error.problems {
            if let Origin::File { path, .. } = &mut problem.origin {
                *path = path.replace(&format!("{shown}/"), "");
            }
            problem.reason = problem.reason.replace(&format!("{shown}/"), "");
        }
        error
    })
}

fn settings_of(yaml: &str) -> Settings {
    load_from(yaml, &[], &[])
        .unwrap_or_else(|error| panic!("{yaml}\n{error}"))
        .settings
}

#[track_caller]
fn assert_refused(yaml: &str, expected: &str) {
    let error = load_from(yaml, &[], &[]).expect_err(yaml);
    assert_eq!(error.to_string(), expected, "for\n{yaml}");
}

#[test]
fn empty_input_gives_the_defaults() {
    for yaml in [
        "",
        "\n",
        "# only a comment\n",
        "---\n",
        "kv_cache:\n",
        "kv_cache: {}\nservices:\n",
        "null",
    ] {
        assert_eq!(settings_of(yaml), defaults(), "{yaml:?}");
    }
    assert_eq!(
        load(&Sources::default()).expect("defaults").settings,
        defaults()
    );
}

#[test]
fn original_and_native_keys_are_equivalent() {
    let documented = settings_of(
        "kv_cache: {max_tokens: 4_096, max_memory_mb: 200, block_size: 128, cache_strategy: lfu, dtype: bfloat16, gc_threshold: 0.5, enabled: no}",
    );
    let ours = settings_of(
        "cache: {tokens_max: 4096, bytes_max: 200MiB, block_tokens: 128, strategy: LFU, watermark_high: 0.5, enabled: false}\nmodel: {kv_dtype: bfloat16}",
    );
    assert_eq!(documented, ours);
    assert_eq!(ours.cache.tokens_max, Some(4_096));
    assert_eq!(ours.cache.bytes_max, 200 << 20);
    assert_eq!(ours.cache.strategy, Strategy::Lfu);
    assert_eq!(ours.cache.policy_name(), "lfuda");
    assert_eq!(ours.model.kv_dtype, KvDtype::Bf16);
    assert!(
        (ours.cache.watermark_low - 0.4).abs() < 1e-9,
        "stops ten points below"
    );
}

#[test]
fn a_flag_wins_over_a_variable_over_a_file_over_a_preset() {
    let yaml = "preset: production\nkv_cache: {max_tokens: 1000}\n";
    let tokens = |env: &[(&str, &str)], flags: &[(&str, &str)]| {
        let loaded = load_from(yaml, env, flags).expect("settles");
        (
            loaded.settings.cache.tokens_max,
            loaded.origins["cache.tokens_max"].clone(),
        )
    };
    assert_eq!(tokens(&[], &[]).0, Some(1_000));
    let env = [("KV_CACHE_MAX_TOKENS", "2000")];
    assert_eq!(tokens(&env, &[]).0, Some(2_000));
    let (value, origin) = tokens(&env, &[("cache.tokens_max", "3000")]);
    assert_eq!(
        (value, origin.to_string().as_str()),
        (Some(3_000), "flag --set")
    );
    let preset = load_from("preset: production", &[], &[]).expect("settles");
    assert_eq!(preset.settings.cache.tokens_max, None);
    assert_eq!(preset.settings.cache.bytes_max, 8 << 30);
    assert_eq!(preset.warnings, []);
    let env = [
        ("KV_CACHE_PRESET", "memory_efficient"),
        ("ULTRAKV_CACHE__BYTES_MAX", "64MiB"),
    ];
    let chosen = load_from("preset: production", &env, &[])
        .expect("settles")
        .settings;
    assert_eq!(
        (
            chosen.process.generations_concurrent_max,
            chosen.cache.bytes_max
        ),
        (2, 64 << 20)
    );
}

#[test]
fn no_preset_limits_the_tokens_or_a_gateways_requests() {
    let gateway =
        "model: {name: m, servers: [s]}\noutbound: {targets: {s: {url: 'http://127.0.0.1:1'}}}";
    let default = load_from(gateway, &[], &[])
        .expect("settles")
        .settings
        .process;
    for preset in crate::key::PRESETS {
        let loaded = load_from(gateway, &[], &[("preset", preset)]);
        let Settings { cache, process, .. } = loaded.expect(preset).settings;
        assert_eq!(cache.tokens_max, None, "{preset}");
        assert_eq!(
            process.generations_concurrent_max, default.generations_concurrent_max,
            "{preset}"
        );
        assert!(process.queue_max >= default.queue_max, "{preset}");
    }
}

#[test]
fn a_later_file_wins_over_an_earlier_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let write = |name: &str, text: &str| -> PathBuf {
        let path = folder.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path
    };
    let files = vec![
        write("a.yaml", "cache: {bytes_max: 1GiB, devices: 3}"),
        write("b.yaml", "cache: {bytes_max: 2GiB}"),
    ];
    let env_files = vec![write("c.env", "KV_CACHE_MAX_TOKENS=700\nIGNORED=1\n")];
    let loaded = load(&Sources {
        files,
        env_files,
        ..Sources::default()
    })
    .expect("settles");
    assert_eq!(loaded.settings.cache.bytes_max, 2 << 30);
    assert_eq!(loaded.settings.cache.devices, Devices::Count(3));
    assert_eq!(loaded.settings.cache.tokens_max, Some(700));
    let origin = loaded.origins["cache.tokens_max"].to_string();
    assert!(
        origin.ends_with("c.env:1 (KV_CACHE_MAX_TOKENS)"),
        "{origin}"
    );
}

#[test]
fn targets_are_named_by_files_variables_and_flags_and_are_shown() {
    let yaml = "outbound:\n  targets:\n    vllm.0: {url: 'http://10.0.0.7:8000', networks: [10.0.0.0/8], timeout: 2m}\n    b: {url: 'https://b.example'}\nmodel: {servers: [vllm.0, b], name: llama}\n";
    let env = [("ULTRAKV_OUTBOUND__TARGETS__B__RETRIES", "0")];
    let flags = [("outbound.targets.c.url", "http://c.example/v2")];
    let loaded = load_from(yaml, &env, &flags).expect("settles");
    let targets = &loaded.settings.outbound.targets;
    let url = |name: &str| targets[name].url.as_ref().map(url::Url::as_str);
    assert_eq!(url("vllm.0"), Some("http://10.0.0.7:8000/"));
    assert_eq!(url("c"), Some("http://c.example/v2"));
    assert_eq!(targets["b"].retries, 0);
    assert_eq!(targets["vllm.0"].networks.len(), 1);
    assert_eq!(loaded.settings.model.servers, ["vllm.0", "b"]);
    let shown = to_yaml(&loaded);
    let again = load_from(&shown, &[], &[]).unwrap_or_else(|error| panic!("{shown}\n{error}"));
    assert_eq!(again.settings, loaded.settings, "{shown}");
}

#[test]
fn a_target_has_an_address_and_a_model_has_servers_that_are_targets() {
    assert_refused(
        "outbound: {targets: {a: {retries: 1}}}",
        "error[config.missing]: outbound.targets.a: has no `url`\n  --> kv.yaml:1:22\n  hint: add its address, such as `url: http://10.0.0.7:8000`",
    );
    assert_refused(
        "outbound: {targets: {a: {ulr: x}}}",
        "error[config.unknown_key]: outbound.targets.a.ulr: is not a setting\n  --> kv.yaml:1:26\n  hint: a target has `url`, `networks`, `token_file`, `secret_file`, `timeout`, `retries`, `calls_max`, `system`, `answer_bytes_max`",
    );
    assert_refused(
        "outbound: {target: {}}",
        "error[config.unknown_key]: outbound.target: is not a setting\n  --> kv.yaml:1:12\n  hint: `outbound` has `targets`: servers by name, each with its `url`",
    );
    assert_refused(
        "outbound: {targets: {vllm: {url: 'http://a'}}}\nmodel: {servers: vlm, name: m}",
        "error[config.contradiction]: model.servers: names `vlm`, which is not a configured target\n  --> kv.yaml:2:18\n  hint: did you mean `vllm`?",
    );
    assert_refused(
        "outbound: {targets: {vllm: {url: 'http://a'}}}\nmodel: {servers: vllm}",
        "error[config.contradiction]: model.servers: needs model.name, the model to request from these servers\n  --> kv.yaml:2:18\n  hint: set model.name to a name that their /v1/models lists",
    );
}

#[test]
fn paged_strategy_defaults_to_small_pages() {
    let page = |yaml: &str| settings_of(yaml).cache.page_bytes;
    assert_eq!(page("cache: {strategy: adaptive}"), 1 << 10);
    assert_eq!(page("cache: {strategy: paged}"), 1 << 10);
    assert_eq!(page("cache: {strategy: paged, page_bytes: 4KiB}"), 4 << 10);
}

#[test]
fn host_and_port_each_set_part_of_the_main_listener_address() {
    let bind = |env: &[(&str, &str)]| load_from("", env, &[]).expect("settles").settings.http.bind;
    assert_eq!(bind(&[("PORT", "0")]).to_string(), "127.0.0.1:0");
    assert_eq!(
        bind(&[("PORT", "81"), ("HOST", "127.0.0.2")]).to_string(),
        "127.0.0.2:81"
    );
    assert_eq!(bind(&[("HOST", "my-laptop")]).to_string(), "127.0.0.1:7800");
}

#[test]
fn a_plain_scalar_keeps_its_spelling() {
    let settings = settings_of("model: {name: 1.10}\nlog: {level: \"info\"}\nnode: {name: 0755}");
    assert_eq!(settings.model.name.as_deref(), Some("1.10"));
    assert_eq!(settings.node.name, "0755");
    let aliased = settings_of("cache: {lease_ms_max: &a 0_500}\nprocess: {queue_max: *a}");
    assert_eq!(
        (aliased.cache.lease_ms_max, aliased.process.queue_max),
        (500, 500)
    );
}

#[test]
fn invalid_input_is_reported_with_location_and_hint() {
    assert_refused(
        "kv_cache:\n  max_token: 4096\n",
        "error[config.unknown_key]: kv_cache.max_token: is not a setting\n  --> kv.yaml:2:3\n  hint: did you mean `max_tokens`?",
    );
    assert_refused(
        "kvcache:\n  max_tokens: 4096\n",
        "error[config.unknown_key]: kvcache: is not a setting\n  --> kv.yaml:1:1\n  hint: did you mean `kv_cache`?",
    );
    assert_refused(
        "max_tokens: 4096\n",
        "error[config.unknown_key]: max_tokens: is not a setting\n  --> kv.yaml:1:1\n  hint: did you mean `kv_cache.max_tokens`?",
    );
    assert_refused(
        "cache:\n  max_memory_mb: 200\n",
        "error[config.unknown_key]: cache.max_memory_mb: is not a setting\n  --> kv.yaml:2:3\n  hint: did you mean `kv_cache.max_memory_mb`?",
    );
    assert_refused(
        "cache:\n  bytes_max: 0\n",
        "error[config.out_of_range]: cache.bytes_max: must be at least 1\n  --> kv.yaml:2:14\n  given: 0",
    );
    assert_refused(
        "kv_cache: {max_tokens: 127}",
        "error[config.out_of_range]: kv_cache.max_tokens: must be at least 128\n  --> kv.yaml:1:24\n  given: 127",
    );
    assert_refused(
        "kv_cache: {max_memory_mb: 99}",
        "error[config.out_of_range]: kv_cache.max_memory_mb: must be at least 100\n  --> kv.yaml:1:27\n  given: 99",
    );
    assert_refused(
        "kv_cache: {cache_strategy: lruu}",
        "error[config.wrong_type]: kv_cache.cache_strategy: is not one of the allowed values\n  --> kv.yaml:1:28\n  given: lruu\n  hint: did you mean `lru`? Possible: `lru`, `lfu`, `adaptive`, `paged`, `compressed`, `quantized`",
    );
    assert_refused(
        "limits: {request_timeout: 30}",
        "error[config.wrong_type]: limits.request_timeout: is not a duration\n  --> kv.yaml:1:27\n  given: 30\n  hint: use a number with a unit, such as `500ms`, `30s` or `1h`",
    );
    assert_refused(
        "http: {bind: 0.0.0.0:7800}",
        "error[config.exposed_without_token]: http.bind: 0.0.0.0:7800 is reachable from other machines, and without auth.token_file there is no authentication\n  --> kv.yaml:1:14\n  hint: set auth.token_file (lines of `service token`), or bind 127.0.0.1",
    );
    assert_refused(
        "admin: {bind: 127.0.0.1:7800}",
        "error[config.contradiction]: admin.bind: 127.0.0.1:7800 is also used by http.bind\n  --> kv.yaml:1:15\n  hint: give each listener its own port",
    );
    assert_refused(
        "cache: {watermark_high: 0.5, watermark_low: 0.6}",
        "error[config.contradiction]: cache.watermark_low: 0.6 is not below cache.watermark_high, which is 0.5\n  --> kv.yaml:1:45\n  hint: eviction must stop below the level where it starts",
    );
    assert_refused(
        "cache: {bytes_max: 200MiB}\nkv_cache: {max_memory_mb: 300}",
        "error[config.conflict]: kv_cache.max_memory_mb: conflicts with cache.bytes_max (kv.yaml:1:20); both set cache.bytes_max\n  --> kv.yaml:2:27\n  given: 300\n  hint: keep one of the two",
    );
    assert_refused(
        "cache: [1, 2]",
        "error[config.wrong_type]: cache: must be a mapping of settings\n  --> kv.yaml:1:8",
    );
    assert_refused(
        "cache: {devices: [1]}",
        "error[config.wrong_type]: cache.devices: must be one value, not a list\n  --> kv.yaml:1:18",
    );
    assert_refused(
        "services: {Bul: {}}",
        "error[config.wrong_type]: services.Bul: is not a name\n  --> kv.yaml:1:12\n  given: Bul\n  hint: use 1 to 63 characters from a-z, 0-9, `-`, `_` and `.`",
    );
    assert_refused(
        "services: {bul: {group: x}}",
        "error[config.unknown_key]: services.bul.group: is not a setting\n  --> kv.yaml:1:18\n  hint: a service has: share_group, strategy, error_max, compress, quantize, quantization_bits, compression_ratio, prefetch_blocks, port, response_ttl, priority, requests_concurrent_max, bytes_max, tokens_max, rate, weight, wait_max, allow, deny, webhook, ack, resp_values, \
             retention_is_hint",
    );
}

#[test]
fn invalid_yaml_is_reported_with_its_location() {
    for (yaml, location, fragment) in [
        ("cache: {bytes_max: 1GiB", "kv.yaml:1:", ""),
        (
            "cache:\n  bytes_max: 1\n  bytes_max: 2\n",
            "kv.yaml:3:3",
            "duplicate",
        ),
        ("a: 1\n---\nb: 2\n", "kv.yaml:", ""),
        ("cache:\n\tbytes_max: 1\n", "kv.yaml:2:", ""),
        ("cache: *nobody\n", "kv.yaml:1:8", "unknown anchor"),
    ] {
        let error = load_from(yaml, &[], &[]).expect_err(yaml);
        assert_eq!(error.code(), "config.bad_yaml", "{yaml:?}: {error}");
        let text = error.to_string();
        assert!(
            text.contains(location) && text.contains(fragment),
            "{yaml:?}: {text}"
        );
        assert_eq!(text.lines().count(), 2, "{text}");
    }
}

#[test]
fn a_bomb_of_aliases_is_refused() {
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let below = level - 1;
        bomb.push_str(&format!("a{level}: &a{level} [*a{below}, *a{below}, *a{below}, *a{below}, *a{below}, *a{below}, *a{below}, *a{below}]\n"));
    }
    assert_eq!(
        load_from(&bomb, &[], &[]).expect_err("a bomb").code(),
        "config.bad_yaml"
    );
}

#[test]
fn deep_or_wide_file_is_refused_with_a_short_error() {
    let nested = |levels: usize| -> String {
        let line = |level| format!("{}a:\n", " ".repeat(level));
        (0..levels).map(line).collect()
    };
    let too_deep =
        "error[config.bad_yaml]: is nested more than 16 levels deep\n  --> kv.yaml:17:17";
    for levels in [17, 60, 1_000] {
        assert_refused(&nested(levels), too_deep);
    }
    for opener in ["[", "{a: ", "- ", "? "] {
        let error = load_from(&opener.repeat(200_000), &[], &[]).expect_err(opener);
        assert!(error.to_string().len() < 300, "{error}");
    }
    let long = format!("cache: {{bytes_max: {}}}", "1".repeat(900_000));
    let error = load_from(&long, &[], &[]).expect_err("too long");
    assert!(error.to_string().len() < 300);
}

#[test]
fn all_problems_are_reported_together() {
    let env = [
        ("KV_CACHE_MAX_TOKNS", "1"),
        ("ULTRAKV_CACHE__DEVICES", "none"),
        ("ULTRAKV_PORT", "7800"),
    ];
    let error = load_from(
        "cache: {bytes_max: x}\nlog: {colour: red}\n",
        &env,
        &[("a.b", "1")],
    )
    .expect_err("four problems");
    let reported: Vec<(&str, &str)> = error
        .problems
        .iter()
        .map(|problem| (problem.code, problem.key.as_str()))
        .collect();
    assert_eq!(
        reported,
        [
            ("config.wrong_type", "cache.bytes_max"),
            ("config.unknown_key", "log.colour"),
            ("config.unknown_variable", "KV_CACHE_MAX_TOKNS"),
            ("config.wrong_type", "ULTRAKV_CACHE__DEVICES"),
            ("config.unknown_variable", "ULTRAKV_PORT"),
            ("config.unknown_key", "a.b"),
        ]
    );
    assert_eq!(
        error.problems[2].hint.as_deref(),
        Some("did you mean `KV_CACHE_MAX_TOKENS`?")
    );
    assert_eq!(
        error.problems[2].to_string(),
        "error[config.unknown_variable]: KV_CACHE_MAX_TOKNS: is not a known variable\n  --> environment variable KV_CACHE_MAX_TOKNS\n  hint: did you mean `KV_CACHE_MAX_TOKENS`?"
    );
}

#[test]
fn kubernetes_and_foreign_variables_are_skipped() {
    let env = [
        ("ULTRAKV_SERVICE_HOST", "10.0.0.1"),
        ("ULTRAKV_PORT", "tcp://10.0.0.1:7800"),
        ("ULTRAKV_PORT_7800_TCP_PROTO", "tcp"),
        ("ULTRAKV_URL", "http://127.0.0.1:7800"),
        ("KV_CACHE_MAX_TOKENS", ""),
        ("PATH", "/bin"),
        ("CACHE_BYTES_MAX", "1"),
    ];
    let loaded = load_from("", &env, &[]).expect("settles");
    assert_eq!((loaded.settings, loaded.warnings), (defaults(), Vec::new()));
}

#[test]
fn unimplemented_key_warns_and_describes_the_actual_behavior() {
    let env = [
        ("DATABASE_URL", "mysql://u:hunter2@db/x"),
        ("KV_CACHE_COMPRESSION", "true"),
        ("BACKUP_ENABLED", "false"),
    ];
    let yaml = "kv_cache: {cache_strategy: quantized, use_compression: false, adaptive_quantization: true, tenant_isolation: false, max_tokens: 400}";
    let loaded = load_from(yaml, &env, &[]).expect("settles");
    let reported: Vec<(&str, &str)> = loaded
        .warnings
        .iter()
        .map(|warning| (warning.code, warning.key.as_str()))
        .collect();
    assert_eq!(
        reported,
        [
            ("config.not_yet", "kv_cache.adaptive_quantization"),
            ("config.not_possible", "kv_cache.tenant_isolation"),
            ("config.small", "kv_cache.max_tokens"),
            ("config.not_yet", "DATABASE_URL"),
        ]
    );
    let all = format!("{:?}", loaded);
    assert!(!all.contains("hunter2"), "a secret is kept nowhere: {all}");
    assert!(
        loaded.warnings[0].to_string().starts_with("warning[config.not_yet]: kv_cache.adaptive_quantization: is not implemented: every block uses"),
        "{}",
        loaded.warnings[0]
    );
}

#[test]
fn a_secret_that_is_refused_is_not_shown() {
    let long = "hunter2".repeat(1_000);
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("x.env");
    std::fs::write(&path, format!("SECRET_KEY={long}\n")).expect("a file");
    let error = load(&Sources {
        env_files: vec![path],
        ..Sources::default()
    })
    .expect_err("too long");
    assert!(!format!("{error} {error:?}").contains("hunter2"));
}

#[test]
fn unreadable_file_is_reported_with_the_reason() {
    let folder = tempfile::tempdir().expect("a folder");
    let latin = folder.path().join("latin.yaml");
    std::fs::write(&latin, b"node: {name: \xe9}").expect("a file");
    let large = folder.path().join("large.yaml");
    std::fs::write(&large, "#".repeat(2 << 20)).expect("a file");
    let files = vec![folder.path().join("absent.yaml"), latin, large];
    let error = load(&Sources {
        files,
        ..Sources::default()
    })
    .expect_err("none can be read");
    let reasons: Vec<&str> = error
        .problems
        .iter()
        .map(|problem| problem.reason.as_str())
        .collect();
    assert!(
        reasons[0].starts_with("cannot be read: No such file"),
        "{reasons:?}"
    );
    assert_eq!(reasons[1], "is not valid UTF-8 in line 1");
    assert_eq!(reasons[2], "is longer than 1048576 bytes");
    assert!(
        error
            .problems
            .iter()
            .all(|problem| problem.code == "config.unreadable")
    );
}

#[test]
fn every_key_of_the_original_system_is_accepted() {
    let path = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/load/tests/original.yaml"
    ));
    let text = std::fs::read_to_string(&path).expect("the file");
    let loaded = load(&Sources {
        files: vec![path],
        ..Sources::default()
    })
    .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(loaded.settings.cache.tokens_max, Some(16_384));
    assert_eq!(loaded.settings.cache.bytes_max, 8 << 30);
    assert_eq!(loaded.settings.cache.block_tokens, 256);
    assert_eq!(loaded.settings.model.kv_dtype, KvDtype::F16);
    assert_eq!(
        loaded.settings.persistence_path(),
        Some("/data/kv_cache".into())
    );
    for key in crate::key::file_keys() {
        if let Some(field) = key.path.strip_prefix("kv_cache.") {
            assert!(
                text.contains(&format!("{field}: ")),
                "the file lacks {field}"
            );
        }
    }
}

#[test]
fn every_variable_of_the_original_system_is_accepted() {
    let path = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/load/tests/original.env"
    ));
    let text = std::fs::read_to_string(&path).expect("the file");
    let loaded = load(&Sources {
        env_files: vec![path],
        ..Sources::default()
    })
    .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(loaded.settings.cache.tokens_max, Some(16_384));
    assert_eq!(loaded.settings.http.bind.to_string(), "127.0.0.1:7800");
    assert_eq!(loaded.settings.log.level, "info");
    for name in crate::key::documented_variables() {
        // Two names that the original system never had; they follow its naming pattern.
        let derived = ["KV_CACHE_MODE", "ULTRAKV_PRESET"].contains(&name);
        assert!(
            derived || text.contains(&format!("{name}=")),
            "the file lacks {name}"
        );
    }
}

#[test]
fn shown_settings_load_back_unchanged() {
    let yaml = "preset: bulk_processing\nnode: {name: null}\nmodel: {folder: '/m: odd # path', name: 'true'}\nservices: {a.b: {share_group: g}, c: }\nlimits: {request_timeout: 1500ms}\nlog: {level: 'info,a=debug'}\n";
    let loaded = load_from(yaml, &[("KV_CACHE_ENABLED", "false")], &[]).expect("settles");
    let shown = to_yaml(&loaded);
    let again = load_from(&shown, &[], &[]).unwrap_or_else(|error| panic!("{shown}\n{error}"));
    assert_eq!(again.settings, loaded.settings, "{shown}");
    assert!(
        shown.contains("enabled: false  # environment variable KV_CACHE_ENABLED"),
        "{shown}"
    );
    assert!(
        shown.contains("queue_max: 4096  # preset bulk_processing"),
        "{shown}"
    );
    let bytes = effective(&loaded)
        .into_iter()
        .find(|setting| setting.key == "cache.bytes_max");
    assert_eq!(
        bytes.map(|setting| setting.value),
        Some(serde_json::json!(8_u64 << 30))
    );
}

#[test]
fn the_schema_names_every_key_and_allows_no_other() {
    let schema = serde_json::to_value(crate::schema()).expect("a schema");
    let properties = &schema["properties"];
    for key in crate::key::file_keys() {
        let found = match key.path.split_once('.') {
            Some((section, field)) => &properties[section]["properties"][field],
            None => &properties[key.path],
        };
        assert_eq!(found["description"], key.doc, "{}", key.path);
    }
    assert_eq!(properties["kv_cache"]["additionalProperties"], false);
    assert_eq!(
        properties["kv_cache"]["properties"]["max_tokens"]["anyOf"][0]["minimum"],
        128
    );
    assert_eq!(schema["additionalProperties"], false);
}

proptest! {
    #[test]
    fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
        let mut collector = Collector::default();
        yaml::read("x", &String::from_utf8_lossy(&bytes), Layer::File(0), &mut collector);
        let _ = resolve(collector);
    }

    #[test]
    fn no_yaml_like_text_panics(
        fragments in proptest::collection::vec(
            prop_oneof![
                Just("kv_cache"), Just("cache"), Just("services"), Just("preset"), Just("max_tokens"), Just(":"),
                Just(": "), Just("\n"), Just("\n  "), Just("- "), Just("{"), Just("}"), Just("["), Just("]"),
                Just("&a "), Just("*a"), Just("<<"), Just("'"), Just("\""), Just("|"), Just("!!int "), Just("0"),
                Just("é"), Just("\t"), Just("#"), Just("production"), Just("? "), Just("---\n"),
            ],
            0..40,
        ),
    ) {
        let mut collector = Collector::default();
        yaml::read("x", &fragments.concat(), Layer::File(0), &mut collector);
        let _ = resolve(collector);
    }

    #[test]
    fn no_variable_panics(name in "(ULTRAKV_|KV_CACHE_|)[A-Z_]{0,24}", value in ".{0,32}") {
        let mut collector = Collector::default();
        environment::read(&name, &value, Origin::Default, Layer::Environment, &mut collector);
        let _ = resolve(collector);
    }

    #[test]
    fn any_settled_budget_is_one_a_cache_can_keep(
        bytes in 0_u64..1 << 34, page in 0_u32..1 << 20, high in 0.0_f64..1.2, tokens in 0_u64..1 << 20,
    ) {
        let yaml = format!("cache: {{bytes_max: {bytes}, page_bytes: {page}, watermark_high: {high}, tokens_max: {tokens}}}");
        let mut collector = Collector::default();
        yaml::read("x", &yaml, Layer::File(0), &mut collector);
        if let Ok(loaded) = resolve(collector) {
            let cache = loaded.settings.cache;
            prop_assert!(cache.bytes_max >= u64::from(cache.page_bytes));
            prop_assert!(cache.page_bytes.is_power_of_two());
            prop_assert!(cache.watermark_low < cache.watermark_high && cache.watermark_high <= 1.0);
            prop_assert!(cache.entry_bytes_max <= cache.bytes_max);
            prop_assert!(cache.tokens_max.is_some_and(|tokens| tokens > 0));
        }
    }
}
