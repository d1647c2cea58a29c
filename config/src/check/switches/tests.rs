//! Each setting has a warning without its switch, and none with it.

use super::*;
use crate::{FlagValue, Sources, load};

/// Returns the keys without effect among these settings, which are separated by spaces.
fn ignored(settings: &str) -> Vec<String> {
    let flags = settings.split_whitespace().map(|setting| {
        let (key, value) = setting.split_once('=').unwrap();
        FlagValue {
            key: key.to_owned(),
            value: value.to_owned(),
            flag: "--set".to_owned(),
        }
    });
    let sources = Sources {
        flags: flags.collect(),
        ..Sources::default()
    };
    let warnings = load(&sources).unwrap().warnings.into_iter();
    warnings
        .filter(|it| it.code == "config.no_effect")
        .map(|it| it.key)
        .collect()
}

#[test]
fn a_setting_has_a_warning_until_its_switch_is_on() {
    // The setting | others that leave its switch off | those that then turn it on.
    let rows = "\
        backup.target=/b | | backup.enabled=true
        backup.target=/b | | backup.enabled=false
        backup.enabled=true | | backup.target=/b
        backup.interval=6h | backup.target=/b backup.enabled=false | backup.enabled=true
        backup.blocks=false | | backup.target=/b backup.enabled=true
        backup.keep=5 | | backup.target=/b backup.enabled=false
        persistence.path=/p | node.ephemeral=true | node.ephemeral=false
        persistence.block_paths=/a,/b | | persistence.enabled=true
        persistence.stripe=true | persistence.enabled=true | persistence.block_paths=/a,/b
        node.dedicated=true | model.folder=/m | cache.bytes_max=1GiB
        cluster.zone=a | | cluster.certs=/c node.data=/d
        cluster.rdma_devices=mlx5_0 | cluster.certs=/c node.data=/d | cluster.rdma=true
        binary.socket=/s | binary.local=false | binary.local=true
        resp.connections_max=9 | | resp.bind=127.0.0.1:0
        services.a.resp_values=blocks | | resp.bind=127.0.0.1:0
        services.bul.port=9000 | | service_doors.open=true
        services.bul.rate=5/minute | service_doors.open=true limits.rates=false | limits.rates=true
        audit.files_max=2 | | audit.file=/a
        cache.device=cuda:0 | cache.use_cuda=false | cache.use_cuda=true
        outbound.targets.a.url=http://127.0.0.1:1 | | model.servers=prefill:a model.name=m
        cache.gpu_bytes_max=1GiB | cache.device=cpu | cache.device=auto
        cache.shrink=true | cache.compress=true | cache.compress=false
        cache.prefetch_blocks=4 | cache.prefetch=false | cache.prefetch=true
        cache.prefetch_blocks=4 | cache.enabled=false | cache.enabled=true
        cache.prefetch=true | cache.enabled=false | cache.enabled=true
        model.kv_dtype=bfloat16 | outbound.targets.a.url=http://127.0.0.1:1 model.servers=a model.name=m cache.compress=true | cache.compression_ratio=0.8
        process.response_cache=true | cache.enabled=false | cache.enabled=true
        process.response_ttl=1m | cache.enabled=false | cache.enabled=true
        process.response_ttl=1m | process.response_cache=false | process.response_cache=true";
    for row in rows.lines() {
        let [setting, off, on] = Vec::from_iter(row.split('|').map(str::trim))[..] else {
            panic!("{row}");
        };
        let (key, _) = setting.split_once('=').unwrap();
        assert_eq!(ignored(&format!("{setting} {off}")), [key], "{row}");
        assert_eq!(ignored(&format!("{setting} {off} {on}")), [""; 0], "{row}");
    }
}

#[test]
fn a_name_of_the_original_system_has_the_same_warning() {
    assert_eq!(
        ignored("kv_cache.persistence_path=/p node.ephemeral=true"),
        ["persistence.path"]
    );
}

#[test]
fn leaving_a_feature_off_needs_no_switch() {
    let off = "backup.enabled=false cluster.rdma=false service_doors.open=false";
    assert_eq!(ignored(off), [""; 0]);
}

#[test]
fn every_pattern_names_a_key() {
    let of_services = key::service_keys()
        .iter()
        .map(|key| format!("services.a.{}", key.name));
    let of_targets = key::TARGET_KEYS
        .iter()
        .map(|key| format!("outbound.targets.a.{}", key.name));
    let paths = Vec::from_iter(
        key::settings()
            .map(|key| key.path.to_owned())
            .chain(of_services)
            .chain(of_targets),
    );
    for pattern in SWITCHES.iter().flat_map(|switch| switch.keys) {
        assert!(paths.iter().any(|path| matches(pattern, path)), "{pattern}");
    }
}
