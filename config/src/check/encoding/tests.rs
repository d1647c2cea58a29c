//! Tests of compression and quantization settings against the services' error limits.

use crate::settings::{BlockEncoding, CodecLevel, Strategy, StrategyOptions};
use crate::{ConfigError, FlagValue, Loaded, Sources, load, to_yaml};

/// Loads settings from `--set` flags, with `model.kv_dtype` preset to bfloat16.
fn load_flags(pairs: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
    let dtype = [("model.kv_dtype", "bfloat16")];
    let flags = dtype.iter().chain(pairs).map(|(key, value)| FlagValue {
        key: (*key).to_owned(),
        value: (*value).to_owned(),
        flag: "--set".to_owned(),
    });
    load(&Sources {
        flags: flags.collect(),
        ..Sources::default()
    })
}

#[track_caller]
fn assert_encoding(pairs: &[(&str, &str)], encoding: BlockEncoding) -> Loaded {
    let loaded = load_flags(pairs).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(loaded.settings.storage("default").encoding(), encoding);
    loaded
}

#[track_caller]
fn refused(pairs: &[(&str, &str)], key: &str, names: &str) {
    let error = load_flags(pairs).expect_err(key);
    let problem = &error.problems[0];
    assert_eq!(
        (problem.code, problem.key.as_str()),
        ("config.contradiction", key),
        "{error}"
    );
    assert!(problem.reason.contains(names), "{error}");
    assert!(problem.hint.is_some(), "{error}");
}

#[track_caller]
fn warned(pairs: &[(&str, &str)], key: &str) {
    let loaded = load_flags(pairs).unwrap_or_else(|error| panic!("{error}"));
    let is_warned = loaded
        .warnings
        .iter()
        .any(|warning| (warning.code, warning.key.as_str()) == ("config.no_effect", key));
    assert!(is_warned, "{:?}", loaded.warnings);
}

const fn exact(coarsest: CodecLevel) -> BlockEncoding {
    BlockEncoding::Exact { coarsest }
}

const fn lossy(error_ppm: u32, coarsest: CodecLevel) -> BlockEncoding {
    BlockEncoding::Lossy {
        error_ppm,
        coarsest,
    }
}

const fn late(error_ppm: u32, coarsest: CodecLevel) -> BlockEncoding {
    BlockEncoding::Late {
        error_ppm,
        coarsest,
    }
}

#[test]
fn documented_settings_apply_under_any_strategy() {
    assert_encoding(&[], late(0, CodecLevel::Planes));
    assert_encoding(&[("cache.shrink", "false")], BlockEncoding::Raw);
    assert_encoding(
        &[("kv_cache.use_compression", "true")],
        exact(CodecLevel::Planes),
    );
    assert_encoding(
        &[("cache.strategy", "lfu"), ("cache.compress", "true")],
        exact(CodecLevel::Planes),
    );
    assert_encoding(
        &[
            ("kv_cache.use_compression", "true"),
            ("kv_cache.compression_ratio", "0.8"),
        ],
        exact(CodecLevel::Exponent),
    );
    assert_encoding(
        &[
            ("kv_cache.use_quantization", "true"),
            ("kv_cache.quantization_bits", "8"),
        ],
        lossy(20_000, CodecLevel::Int8),
    );
    assert_encoding(
        &[
            ("kv_cache.cache_strategy", "quantized"),
            ("kv_cache.quantization_bits", "4"),
            ("services.default.error_max", "0.3"),
        ],
        lossy(300_000, CodecLevel::Int4),
    );
    assert_encoding(
        &[
            ("cache.quantize", "true"),
            ("cache.compression_ratio", "0.3"),
            ("services.default.error_max", "0.35"),
        ],
        lossy(350_000, CodecLevel::Int4),
    );
}

#[test]
fn a_service_that_accepts_nothing_stays_exact_beside_one_that_does() {
    let loaded = assert_encoding(
        &[
            ("cache.strategy", "quantized"),
            ("services.default.error_max", "0"),
            ("services.a.b.error_max", "0.05"),
        ],
        exact(CodecLevel::Planes),
    );
    let settings = &loaded.settings;
    assert_eq!(
        settings.storage("a.b").encoding(),
        lossy(50_000, CodecLevel::Entropy)
    );
    let shown = to_yaml(&loaded);
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("shown.yaml");
    std::fs::write(&path, &shown).expect("a file");
    let again = load(&Sources {
        files: vec![path],
        ..Sources::default()
    });
    let again = again.unwrap_or_else(|error| panic!("{shown}\n{error}"));
    assert_eq!(again.settings, loaded.settings, "{shown}");
}

#[test]
fn a_ratio_that_no_contract_allows_stops_the_start_and_names_the_best() {
    let ratio = "cache.compression_ratio";
    // The documented 0.3, without permission for any loss.
    refused(
        &[
            ("kv_cache.use_compression", "true"),
            ("kv_cache.compression_ratio", "0.3"),
        ],
        ratio,
        "0.7 is the best ratio possible for bfloat16",
    );
    refused(
        &[("cache.strategy", "quantized"), (ratio, "0.3")],
        ratio,
        "the service `default` accepts 0.02: 0.53 is the best ratio possible",
    );
    refused(
        &[
            ("cache.strategy", "quantized"),
            (ratio, "0.6"),
            ("services.default.error_max", "0.001"),
        ],
        ratio,
        "the service `default` accepts 0.001: 0.7 is the best ratio possible",
    );
    refused(
        &[
            ("cache.strategy", "quantized"),
            (ratio, "0.05"),
            ("services.default.error_max", "1"),
        ],
        ratio,
        "is unreachable at any error_max: 0.2 is the best",
    );
    refused(
        &[
            ("cache.strategy", "quantized"),
            ("cache.quantization_bits", "8"),
            (ratio, "0.3"),
            ("services.default.error_max", "0.5"),
        ],
        ratio,
        "with 8 bits per number: the best ratio is 0.53",
    );
    // Services with the default limit are not checked if another has an explicit one.
    let stated = [
        ("cache.strategy", "quantized"),
        (ratio, "0.3"),
        ("services.bul.error_max", "0.3"),
    ];
    assert!(load_flags(&stated).is_ok());
}

#[test]
fn contradictory_targets_prevent_startup() {
    refused(
        &[("cache.strategy", "compressed"), ("cache.compress", "no")],
        "cache.compress",
        "`compressed` requires it",
    );
    refused(
        &[("cache.strategy", "quantized"), ("cache.quantize", "no")],
        "cache.quantize",
        "`quantized` requires it",
    );
    refused(
        &[("cache.quantize", "yes"), ("cache.quantization_bits", "6")],
        "cache.quantization_bits",
        "6 bits per number",
    );
    refused(
        &[("cache.quantize", "yes"), ("cache.quantization_bits", "4")],
        "cache.quantization_bits",
        "int4, which causes a relative error of about 0.3",
    );
}

#[test]
fn settings_without_effect_cause_warnings() {
    warned(
        &[("cache.quantization_bits", "8")],
        "cache.quantization_bits",
    );
    warned(
        &[("cache.compression_ratio", "0.5")],
        "cache.compression_ratio",
    );
    warned(
        &[
            ("cache.strategy", "lfu"),
            ("services.default.error_max", "0.1"),
        ],
        "services.default.error_max",
    );
}

#[test]
fn adaptive_is_lossy_only_within_an_explicit_limit_and_when_space_is_short() {
    let error = ("services.default.error_max", "0.1");
    let loaded = assert_encoding(&[error], late(100_000, CodecLevel::Entropy));
    assert_eq!(loaded.warnings, []);
    let loaded = assert_encoding(
        &[error, ("cache.quantization_bits", "8")],
        late(100_000, CodecLevel::Int8),
    );
    assert_eq!(loaded.warnings, []);
    assert_encoding(
        &[error, ("cache.quantize", "no")],
        late(0, CodecLevel::Planes),
    );
}

#[test]
fn a_service_of_its_own_strategy_is_held_to_that_and_bound_by_nothing_else() {
    let loaded = assert_encoding(
        &[
            ("services.bul.strategy", "quantized"),
            ("services.bul.error_max", "0.05"),
        ],
        late(0, CodecLevel::Planes),
    );
    let settings = &loaded.settings;
    assert_eq!(
        settings.storage("bul").encoding(),
        lossy(50_000, CodecLevel::Entropy)
    );
    assert_eq!(loaded.warnings, []);
    refused(
        &[
            ("services.bul.strategy", "quantized"),
            ("services.bul.error_max", "0.05"),
            ("cache.quantization_bits", "4"),
        ],
        "cache.quantization_bits",
        "the service `bul` accepts 0.05",
    );
    refused(
        &[
            ("services.bul.strategy", "compressed"),
            ("cache.compression_ratio", "0.3"),
        ],
        "cache.compression_ratio",
        "0.7 is the best ratio possible for bfloat16",
    );
    // The error limit of a service that is stored raw is ignored, even if the node quantizes.
    let raw = [
        ("cache.strategy", "quantized"),
        ("cache.compression_ratio", "0.53"),
        ("cache.shrink", "no"),
        ("services.bul.strategy", "adaptive"),
        ("services.bul.error_max", "0.001"),
    ];
    warned(&raw, "services.bul.error_max");
    let loaded = assert_encoding(&raw, lossy(20_000, CodecLevel::Int8));
    assert_eq!(
        loaded.settings.storage("bul").encoding(),
        BlockEncoding::Raw
    );
}

#[test]
fn a_services_own_options_count_before_the_nodes() {
    let loaded = assert_encoding(
        &[
            ("cache.strategy", "quantized"),
            ("cache.quantization_bits", "8"),
            ("services.small.compression_ratio", "0.3"),
            ("services.small.error_max", "0.3"),
            ("services.small.prefetch_blocks", "40"),
            ("services.exact.strategy", "lru"),
            ("services.exact.compress", "yes"),
            ("services.exact.compression_ratio", "0.76"),
            ("services.raw.quantize", "no"),
        ],
        lossy(20_000, CodecLevel::Int8),
    );
    assert_eq!(loaded.warnings, []);
    let of = |service| {
        let storage = loaded.settings.storage(service);
        (storage.encoding(), storage.prefetch_blocks())
    };
    assert_eq!(of("small"), (lossy(300_000, CodecLevel::Int4), 40));
    assert_eq!(of("exact"), (exact(CodecLevel::Exponent), 16));
    assert_eq!(of("raw"), (BlockEncoding::Raw, 16));
}

#[test]
fn a_services_own_options_are_checked_as_the_nodes_are() {
    let quantized = ("services.bul.strategy", "quantized");
    let (bits, ratio) = (
        "services.bul.quantization_bits",
        "services.bul.compression_ratio",
    );
    // Another service's higher limit does not help.
    let other = [
        ("cache.quantize", "yes"),
        ("services.other.error_max", "0.5"),
    ];
    refused(
        &[quantized, (ratio, "0.3"), other[0], other[1]],
        ratio,
        "0.53 is the best",
    );
    refused(
        &[("services.bul.compress", "yes"), (ratio, "0.3")],
        ratio,
        "0.7 is the best",
    );
    refused(&[quantized, (bits, "6")], bits, "6 bits per number");
    let quantize = "services.bul.quantize";
    refused(&[quantized, (quantize, "no")], quantize, "requires it");
    warned(&[(bits, "8")], bits);
    warned(&[(ratio, "0.8")], ratio);
    let ahead = "services.bul.prefetch_blocks";
    warned(&[("cache.prefetch", "no"), (ahead, "8")], ahead);
}

#[test]
fn disabled_quantization_persists_unless_the_strategy_requires_it() {
    let banned = [
        ("cache.quantize", "no"),
        ("services.default.strategy", "adaptive"),
        ("services.default.error_max", "0.1"),
    ];
    assert_encoding(&banned, late(0, CodecLevel::Planes));
    let lifted = [
        banned[0],
        ("services.default.strategy", "quantized"),
        banned[2],
    ];
    let settings = assert_encoding(&lifted, lossy(100_000, CodecLevel::Entropy)).settings;
    let ordered = settings
        .storage("default")
        .under(Some(Strategy::Adaptive), StrategyOptions::default());
    assert_eq!(ordered.encoding(), late(0, CodecLevel::Planes));
}

#[test]
fn command_is_validated_against_its_own_service_only() {
    let node = [
        ("cache.quantize", "yes"),
        ("cache.compression_ratio", "0.3"),
        ("services.a.error_max", "0.3"),
    ];
    let settings = load_flags(&node).expect("settings").settings;
    let is_refused = |strategy, pairs: &[(&str, &str)]| {
        let pairs = pairs
            .iter()
            .map(|(setting, text)| (*setting, (*text).to_owned()));
        let options = StrategyOptions::parse(pairs).expect("options");
        settings.refuses_strategy("a", strategy, options).is_some()
    };
    let (bits, ratio) = (("quantization_bits", "8"), ("compression_ratio", "0.3"));
    assert!(!is_refused(Strategy::Lru, &[]));
    assert!(!is_refused(Strategy::Quantized, &[bits]));
    assert!(!is_refused(Strategy::Adaptive, &[ratio]));
    assert!(is_refused(
        Strategy::Adaptive,
        &[ratio, ("error_max", "0.01")]
    ));
    assert!(is_refused(Strategy::Quantized, &[bits, ("error_max", "0")]));
    assert!(is_refused(Strategy::Lru, &[ratio]));
    assert!(is_refused(Strategy::Compressed, &[bits]));
}
