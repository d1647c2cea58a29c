//! Tests of the defaults of a node's folders.

use std::path::Path;

use super::*;
use crate::TIER_SKIPPED_FILE;

#[test]
fn the_data_folder_is_in_the_working_directory_or_beside_the_tier() {
    let data = |flags| load_from("", &[], flags).unwrap().settings.node.data;
    assert_eq!(data(&[]).unwrap(), Path::new("ultrakv-data"));
    let beside = data(&[("persistence.path", "/var/kv.1/")]);
    assert_eq!(beside.unwrap(), Path::new("/var/kv.1.data"));
    assert_eq!(data(&[("node.ephemeral", "true")]), None);
}

#[test]
fn an_existing_tier_counts_as_asked_for() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path();
    let flags = [("node.data", data.to_str().unwrap())];
    let has_tier = |yaml| {
        let loaded = load_from(yaml, &[], &flags).unwrap();
        loaded.settings.persistence.enabled
    };
    assert!(!has_tier(""));
    std::fs::create_dir(data.join("cache")).unwrap();
    std::fs::write(data.join("cache/state"), "").unwrap();
    assert!(has_tier(""));
    assert!(!has_tier("persistence: {enabled: false}"));
    std::fs::write(data.join(TIER_SKIPPED_FILE), "").unwrap();
    assert!(!has_tier(""));
}

#[test]
fn an_ephemeral_node_refuses_settings_that_keep_data() {
    for keeper in [
        ("node.data", "/d"),
        ("persistence.enabled", "true"),
        ("cache.memory_path", "/m"),
    ] {
        let error = load_from("", &[], &[("node.ephemeral", "true"), keeper]).unwrap_err();
        assert_eq!(error.problems[0].key, keeper.0);
    }
}
