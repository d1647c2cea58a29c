//! Tests of compression and quantization settings against the services' error limits.

use crate::settings::{BlockEncoding, Rung, Strategy, StrategyOptions};
use crate::{ConfigError, FlagValue, Loaded, Sources, load, to_yaml};

/// Settles `--set` flags, for bf16.
fn settled(pairs: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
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
fn becomes(pairs: &[(&str, &str)], encoding: BlockEncoding) -> Loaded {
    let loaded = settled(pairs).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(loaded.settings.storage("default").encoding(), encoding);
    loaded
}

#[track_caller]
fn refused(pairs: &[(&str, &str)], key: &str, names: &str) {
    let error = settled(pairs).expect_err(key);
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
    let loaded = settled(pairs).unwrap_or_else(|error| panic!("{error}"));
    let is_told = loaded
        .warnings
        .iter()
        .any(|warning| (warning.code, warning.key.as_str()) == ("config.no_effect", key));
    assert!(is_told, "{:?}", loaded.warnings);
}

const fn exact(coarsest: Rung) -> BlockEncoding {
    BlockEncoding::Exact { coarsest }
}

const fn lossy(error_ppm: u32, coarsest: Rung) -> BlockEncoding {
    BlockEncoding::Lossy {
        error_ppm,
        coarsest,
    }
}

const fn late(error_ppm: u32, coarsest: Rung) -> BlockEncoding {
    BlockEncoding::Late {
        error_ppm,
        coarsest,
    }
}

#[test]
fn the_documented_words_do_what_they_say_under_any_strategy() {
    becomes(&[], late(0, Rung::Planes));
    becomes(&[("cache.shrink", "false")], BlockEncoding::Raw);
    becomes(&[("kv_cache.use_compression", "true")], exact(Rung::Planes));
    becomes(
        &[("cache.strategy", "lfu"), ("cache.compress", "true")],
        exact(Rung::Planes),
    );
    becomes(
        &[
            ("kv_cache.use_compression", "true"),
            ("kv_cache.compression_ratio", "0.8"),
        ],
        exact(Rung::Exponent),
    );
    becomes(
        &[
            ("kv_cache.use_quantization", "true"),
            ("kv_cache.quantization_bits", "8"),
        ],
        lossy(20_000, Rung::Int8),
    );
    becomes(
        &[
            ("kv_cache.cache_strategy", "quantized"),
            ("kv_cache.quantization_bits", "4"),
            ("services.default.error_max", "0.3"),
        ],
        lossy(300_000, Rung::Int4),
    );
    becomes(
        &[
            ("cache.quantize", "true"),
            ("cache.compression_ratio", "0.3"),
            ("services.default.error_max", "0.35"),
        ],
        lossy(350_000, Rung::Int4),
    );
}

#[test]
fn a_service_that_accepts_nothing_stays_exact_beside_one_that_does() {
    let loaded = becomes(
        &[
            ("cache.strategy", "quantized"),
            ("services.default.error_max", "0"),
            ("services.a.b.error_max", "0.05"),
        ],
        exact(Rung::Planes),
    );
    let settings = &loaded.settings;
    assert_eq!(
        settings.storage("a.b").encoding(),
        lossy(50_000, Rung::Entropy)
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
    // The documented 0.3, without leave to lose anything.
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
    // Who states nothing is not asked, when somebody states enough.
    let stated = [
        ("cache.strategy", "quantized"),
        (ratio, "0.3"),
        ("services.bul.error_max", "0.3"),
    ];
    assert!(settled(&stated).is_ok());
}

#[test]
fn wishes_that_contradict_each_other_stop_the_start() {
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
fn what_nothing_heeds_is_told() {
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
fn adaptive_loses_what_a_service_states_and_nothing_else_and_only_when_room_is_short() {
    let error = ("services.default.error_max", "0.1");
    let loaded = becomes(&[error], late(100_000, Rung::Entropy));
    assert_eq!(loaded.warnings, []);
    let loaded = becomes(
        &[error, ("cache.quantization_bits", "8")],
        late(100_000, Rung::Int8),
    );
    assert_eq!(loaded.warnings, []);
    becomes(&[error, ("cache.quantize", "no")], late(0, Rung::Planes));
}

#[test]
fn a_service_of_its_own_strategy_is_held_to_that_and_bound_by_nothing_else() {
    let loaded = becomes(
        &[
            ("services.bul.strategy", "quantized"),
            ("services.bul.error_max", "0.05"),
        ],
        late(0, Rung::Planes),
    );
    let settings = &loaded.settings;
    assert_eq!(
        settings.storage("bul").encoding(),
        lossy(50_000, Rung::Entropy)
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
    // One that is stored raw under a node that quantizes accepts no error that anybody would have to keep.
    let raw = [
        ("cache.strategy", "quantized"),
        ("cache.compression_ratio", "0.53"),
        ("cache.shrink", "no"),
        ("services.bul.strategy", "adaptive"),
        ("services.bul.error_max", "0.001"),
    ];
    warned(&raw, "services.bul.error_max");
    let loaded = becomes(&raw, lossy(20_000, Rung::Int8));
    assert_eq!(
        loaded.settings.storage("bul").encoding(),
        BlockEncoding::Raw
    );
}

#[test]
fn a_services_own_options_count_before_the_nodes() {
    let loaded = becomes(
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
        lossy(20_000, Rung::Int8),
    );
    assert_eq!(loaded.warnings, []);
    let of = |service| {
        let storage = loaded.settings.storage(service);
        (storage.encoding(), storage.prefetch_blocks())
    };
    assert_eq!(of("small"), (lossy(300_000, Rung::Int4), 40));
    assert_eq!(of("exact"), (exact(Rung::Exponent), 16));
    assert_eq!(of("raw"), (BlockEncoding::Raw, 16));
}

#[test]
fn a_services_own_options_are_checked_as_the_nodes_are() {
    let quantized = ("services.bul.strategy", "quantized");
    let (bits, ratio) = (
        "services.bul.quantization_bits",
        "services.bul.compression_ratio",
    );
    // That another accepts more is no help to it.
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
fn a_ban_on_loss_outlasts_a_strategy_that_does_not_ask_for_loss() {
    let banned = [
        ("cache.quantize", "no"),
        ("services.default.strategy", "adaptive"),
        ("services.default.error_max", "0.1"),
    ];
    becomes(&banned, late(0, Rung::Planes));
    let lifted = [
        banned[0],
        ("services.default.strategy", "quantized"),
        banned[2],
    ];
    let settings = becomes(&lifted, lossy(100_000, Rung::Entropy)).settings;
    let ordered = settings
        .storage("default")
        .under(Some(Strategy::Adaptive), StrategyOptions::default());
    assert_eq!(ordered.encoding(), late(0, Rung::Planes));
}

#[test]
fn an_order_is_judged_by_what_it_makes_of_its_own_service() {
    let node = [
        ("cache.quantize", "yes"),
        ("cache.compression_ratio", "0.3"),
        ("services.a.error_max", "0.3"),
    ];
    let settings = settled(&node).expect("settings").settings;
    let is_refused = |strategy, said: &[(&str, &str)]| {
        let said = said.iter().map(|(word, text)| (*word, (*text).to_owned()));
        let options = StrategyOptions::parse(said).expect("options");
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
