//! Tests of settings as people save and type them.

use super::*;

#[test]
fn files_in_any_encoding_case_and_line_end_give_the_same_settings() {
    let folder = tempfile::tempdir().expect("a folder");
    let save = |name: &str, text: &str| {
        let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        std::fs::write(folder.path().join(name), bytes).expect("a file");
        vec![folder.path().join(name)]
    };
    let sources = Sources {
        files: save("kv.yaml", "\u{feff}# sizes\rcache:\r  bytes_max: 2GiB\r"),
        env_files: save(
            "kv.env",
            "\u{feff}# policy\rkv_cache_strategy=LRU\rport=none\r",
        ),
        ..Sources::default()
    };
    let cache = load(&sources).expect("settles").settings.cache;
    assert_eq!((cache.bytes_max, cache.strategy), (2 << 30, Strategy::Lru));
}

#[test]
fn a_no_break_space_is_named() {
    for yaml in [
        "cache:\n  strategy:\u{a0}lru\n",
        "cache:\n\u{a0}\u{a0}strategy: lru\n",
    ] {
        let error = load_from(yaml, &[], &[]).expect_err(yaml);
        assert!(
            error.hint().starts_with("line 2 has a no-break space"),
            "{error}"
        );
    }
}

#[test]
fn a_size_may_have_any_space_before_its_unit() {
    for size in ["1.5GiB", "1.5 GiB", "1.5\u{a0}GiB", "1.5\u{202f}gib"] {
        let settings = settings_of(&format!("cache:\n  bytes_max: {size}\n"));
        assert_eq!(settings.cache.bytes_max, 3 << 29, "{size}");
    }
}

#[test]
fn variables_of_the_tools_are_skipped_and_lower_case_ones_cause_a_warning() {
    let env = [
        ("ULTRAKV_PYTHON", "python3"),
        ("ULTRAKV_BIN", "ultrakv"),
        ("kv_cache_strategy", "lru"),
    ];
    let warnings = load_from("", &env, &[]).expect("settles").warnings;
    let hints = Vec::from_iter(warnings.iter().map(|warning| warning.hint.as_deref()));
    assert_eq!(hints, [Some("write `KV_CACHE_STRATEGY`")]);
}
