//! Commands over all keys of a service: `SCAN`, `KEYS`, `DBSIZE` and `FLUSHDB`.

use std::collections::BTreeSet;

use bytes::Bytes;
use ultrakv_wire::resp::Reply;

use super::command::Command;
use super::error::{failed, shown, syntax};
use super::memory::Budget;
use super::options::{keyword, number};
use super::{Outcome, Scope, batch};
use crate::name;

/// The most names that are asked for at a time.
const PAGE_NAMES_MAX: usize = 1_024;
/// What a listed name costs beside its bytes.
const NAME_OVERHEAD_BYTES: usize = 96;

pub(super) async fn run(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    let (mut cursor, mut count, mut found) = (0, 0, BTreeSet::new());
    let pattern = match (command.name, command.arguments()) {
        ("scan", [cursor, options @ ..]) => {
            return budget.hold(scan(scope, cursor, options).await?);
        }
        ("keys", [pattern]) => Some(checked(pattern)?),
        (_, options) => {
            check_flush(options)?;
            None
        }
    };
    loop {
        let (next, names) = page(scope, cursor, PAGE_NAMES_MAX).await?;
        count += names.len();
        if let Some(pattern) = pattern {
            for name in names {
                if is_match(pattern, &name) {
                    budget.add(name.len() + NAME_OVERHEAD_BYTES)?;
                    found.insert(name);
                }
                tokio::task::consume_budget().await;
            }
        } else if command.name != "dbsize" {
            let mut budget = Budget::new(&scope.shared.buffer_bytes);
            batch::for_keys(scope, "del", &names, &mut budget).await?;
        }
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    Ok(match command.name {
        "keys" => Reply::Array(found.into_iter().map(Reply::Bulk).collect()),
        "dbsize" => Reply::count(count),
        _ => Reply::OK,
    })
}

/// Accepts the options of `FLUSHDB`, which make no difference.
pub(super) fn check_flush(options: &[Bytes]) -> Outcome<()> {
    match options {
        [] => Ok(()),
        [mode] if matches!(keyword(mode).as_str(), "sync" | "async") => Ok(()),
        _ => Err(syntax()),
    }
}

async fn page(scope: &Scope<'_>, cursor: u64, count: usize) -> Outcome<(u64, Vec<Bytes>)> {
    let cluster = &scope.shared.state.cluster;
    let page = cluster.entry_scan(&scope.domain, cursor, count, scope.deadline);
    page.await.map_err(failed)
}

async fn scan(scope: &Scope<'_>, cursor: &[u8], options: &[Bytes]) -> Outcome {
    let cursor = shown(cursor).parse::<u64>().ok();
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
    let (mut pattern, mut count, mut has_strings) = (b"*".as_slice(), 10, true);
    for option in options.chunks(2) {
        let [word, value] = option else {
            return Err(syntax());
        };
        match keyword(word).as_str() {
            "match" => pattern = checked(value)?,
            "count" => count = usize::try_from(number(value)?).unwrap_or(0),
            "type" => match keyword(value).as_str() {
                "string" => has_strings = true,
                "list" | "set" | "zset" | "hash" | "stream" => has_strings = false,
                _ => {
                    return Err(Reply::error(format!(
                        "unknown type name '{}'",
                        shown(value)
                    )));
                }
            },
            _ => return Err(syntax()),
        }
        if count == 0 {
            return Err(syntax());
        }
    }
    let (next, mut names) = page(scope, cursor, count.min(PAGE_NAMES_MAX)).await?;
    names.retain(|name| has_strings && is_match(pattern, name));
    let names = Reply::Array(names.into_iter().map(Reply::Bulk).collect());
    Ok(Reply::Array(vec![Reply::text(next.to_string()), names]))
}

/// A pattern is no longer than a key, which bounds the cost of matching.
pub(super) fn checked(pattern: &[u8]) -> Outcome<&[u8]> {
    if !pattern.is_empty() {
        name::check(pattern, "pattern").map_err(failed)?;
    }
    Ok(pattern)
}

/// Matches a glob pattern with `*`, `?`, `[...]` and `\`.
pub(super) fn is_match(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Only the last star ever needs to take more.
    let mut star = None;
    while let Some((byte, rest)) = text.split_first() {
        if let [b'*', after @ ..] = pattern {
            (pattern, star) = (after, Some((after, rest)));
        } else if let Some(after) = match_one(pattern, *byte) {
            (pattern, text) = (after, rest);
        } else if let Some((after, resumed)) = star {
            (pattern, text) = (after, resumed);
            star = resumed.get(1..).map(|rest| (after, rest));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The pattern after its first element, if that matches the byte.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', rest @ ..] => (true, rest),
        [b'[', rest @ ..] => (false, rest),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut is_member = false;
    loop {
        let (from, to, after) = match rest {
            [] => return (is_member != is_negated).then_some(rest),
            [b']', after @ ..] => return (is_member != is_negated).then_some(after),
            [b'\\', literal, after @ ..] => (*literal, *literal, after),
            [from, b'-', to, after @ ..] => (*from, *to, after),
            [literal, after @ ..] => (*literal, *literal, after),
        };
        is_member |= (from.min(to)..=from.max(to)).contains(&byte);
        rest = after;
    }
}
