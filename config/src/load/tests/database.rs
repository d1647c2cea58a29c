//! Tests of `database.url`: the accepted schemes, and that it is never displayed.

use super::*;

#[test]
fn a_postgresql_url_is_kept_and_never_displayed() {
    for scheme in ["postgres", "postgresql", "postgresql+asyncpg"] {
        let url = format!("{scheme}://u:hunter2@db/x");
        let loaded = load_from("", &[("DATABASE_URL", url.as_str())], &[]).expect("settles");
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
        let kept = loaded.settings.database.url.as_ref().expect("a URL");
        assert_eq!(kept.expose(), "postgresql://u:hunter2@db/x");
        let shown = format!("{loaded:?} {} {:?}", to_yaml(&loaded), effective(&loaded));
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn a_conflict_displays_neither_url() {
    let env = [
        ("DATABASE_URL", "postgresql://u:hunter2@a/x"),
        ("ULTRAKV_DATABASE__URL", "postgresql://u:hunter2@b/x"),
    ];
    let error = load_from("", &env, &[]).expect_err("a conflict");
    assert!(!format!("{error} {error:?}").contains("hunter2"));
}
