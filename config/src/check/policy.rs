//! Validates the eviction policy and the services' strategies. The caller supplies the list of known policies.

use super::problem;
use crate::key::SERVICES_SECTION;
use crate::problem::{Origin, Problem};
use crate::settings::Strategy;
use crate::settle::Loaded;
use crate::suggest::closest;

/// The largest arena page, in bytes, that the cache strategy `paged` accepts.
const PAGED_PAGE_BYTES: u32 = 16 << 10;

/// Rejects an unknown policy, and services that need another page size.
pub(super) fn check(loaded: &Loaded, policies: &[&'static str], problems: &mut Vec<Problem>) {
    let cache = &loaded.settings.cache;
    if let Some(name) = &cache.policy
        && !policies.contains(&name.as_str())
    {
        problems.push(unknown(loaded, name, policies));
        return;
    }
    check_services(loaded, problems);
}

/// Rejects services that need smaller pages than the node has.
pub(super) fn check_services(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let cache = &loaded.settings.cache;
    if cache.page_bytes <= PAGED_PAGE_BYTES || cache.strategy == Strategy::Paged {
        return;
    }
    for (service, settings) in &loaded.settings.services {
        if settings.strategy == Some(Strategy::Paged) {
            let key = format!("{SERVICES_SECTION}.{service}.strategy");
            let reason = format!(
                "`paged` needs small pages, but this node's pages are {} bytes",
                cache.page_bytes
            );
            let hint = "remove it, or start the node with a cache.page_bytes of 16KiB or less";
            problems.push(problem(loaded, &key, "config.contradiction", reason, hint));
        }
    }
}

fn unknown(loaded: &Loaded, name: &str, policies: &[&'static str]) -> Problem {
    let all: Vec<String> = policies.iter().map(|name| format!("`{name}`")).collect();
    let all = all.join(", ");
    let hint = match closest(name, policies.iter().copied()) {
        Some(known) => format!("did you mean `{known}`? Possible: {all}"),
        None => format!("possible: {all}"),
    };
    let key = "cache.policy";
    Problem {
        code: "config.unknown_policy",
        key: key.to_owned(),
        origin: loaded.origins.get(key).cloned().unwrap_or(Origin::Default),
        given: Some(name.to_owned()),
        reason: "is not a known eviction policy".to_owned(),
        hint: Some(hint),
    }
}

#[cfg(test)]
mod tests {
    use crate::source::{FlagValue, Sources};

    /// Loads the flags and returns the eviction policy's name, or the formatted problems.
    fn found(flags: &[(&str, &str)]) -> Result<String, Vec<String>> {
        let flag = |(key, value): &(&str, &str)| FlagValue {
            key: (*key).to_owned(),
            value: (*value).to_owned(),
            flag: "--set".to_owned(),
        };
        let loaded = crate::load(&Sources {
            flags: flags.iter().map(flag).collect(),
            policies: vec!["lru", "lfuda", "s3-fifo", "adaptive"],
            ..Sources::default()
        });
        loaded
            .map(|loaded| loaded.settings.cache.policy_name().to_owned())
            .map_err(|error| error.problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn every_strategy_has_its_order_and_a_policy_by_name_wins() {
        let strategies = [
            ("lru", "lru"),
            ("lfu", "lfuda"),
            ("adaptive", "adaptive"),
            ("paged", "adaptive"),
            ("compressed", "adaptive"),
            ("quantized", "adaptive"),
        ];
        for (strategy, policy) in strategies {
            let of_strategy = [("cache.strategy", strategy)];
            assert_eq!(found(&of_strategy), Ok(policy.to_owned()), "{strategy}");
            let named = [("cache.strategy", strategy), ("cache.policy", "s3-fifo")];
            assert_eq!(found(&named), Ok("s3-fifo".to_owned()), "{strategy}");
        }
        assert_eq!(found(&[]), Ok("adaptive".to_owned()));
    }

    #[test]
    fn unknown_policy_is_refused_with_the_nearest_name() {
        let problems = found(&[("cache.policy", "s3fifo")]).expect_err("unknown");
        assert_eq!(
            problems,
            [
                "error[config.unknown_policy]: cache.policy: is not a known eviction policy\n  --> flag --set\n  given: s3fifo\n  hint: did you mean `s3-fifo`? Possible: `lru`, `lfuda`, `s3-fifo`, `adaptive`"
            ]
        );
        let problems = found(&[("cache.policy", "oracle")]).expect_err("unknown");
        assert!(
            problems[0].contains("hint: possible: `lru`"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_service_has_any_strategy_but_small_pages_among_large_ones() {
        let check = |node: &[(&str, &str)], strategy, is_accepted: bool| {
            let mut flags = node.to_vec();
            flags.push(("services.bul.strategy", strategy));
            let found = found(&flags);
            assert_eq!(found.is_ok(), is_accepted, "{flags:?}: {found:?}");
            for problem in found.err().unwrap_or_default() {
                assert!(problem.contains("services.bul.strategy"), "{problem}");
                assert!(problem.contains("hint: remove it"), "{problem}");
            }
        };
        for strategy in super::Strategy::ALL.map(super::Strategy::name) {
            check(&[], strategy, true);
            check(&[("cache.policy", "s3-fifo")], strategy, true);
            check(
                &[("cache.page_bytes", "64KiB")],
                strategy,
                strategy != "paged",
            );
        }
    }
}
