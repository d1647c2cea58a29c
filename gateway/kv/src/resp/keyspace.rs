//! Commands over all keys of a database: `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY` and `FLUSHDB`.

use bytes::Bytes;
use ultrakv_cache::INTERNAL_PREFIX;
use ultrakv_cluster::entry::EntrySlots;

use super::collection::put_element;
use super::command::{Command, check_key};
use super::error::{failed, shown, syntax};
use super::memory::Budget;
use super::number::number;
use super::options::keyword;
use super::{Outcome, Reply, Scope, batch, owner};
use crate::name;
use crate::store::DATABASES;

/// The maximum number of key names requested per page of a listing.
const PAGE_NAMES_MAX: usize = 1_024;
/// What the reply to `KEYS` takes for each name, in addition to its bytes.
const NAME_OVERHEAD_BYTES: usize = 10;
/// The exclusive upper bound of `SCAN` cursors, which consist of a 14-bit slot and 48 further bits.
const CURSOR_END: u64 = 1 << 62;
const TYPES: [&str; 6] = ["string", "list", "set", "zset", "hash", "stream"];

pub(super) async fn run(scope: &Scope<'_>, command: &Command, budget: &mut Budget) -> Outcome {
    match (command.name, command.arguments()) {
        ("scan", arguments) => budget.hold(scan(scope, arguments).await?),
        ("keys", [pattern]) => matching(scope, pattern, budget).await.map(Reply::Packed),
        ("dbsize", _) => size(scope).await,
        ("randomkey", _) => random(scope).await,
        (name, options) => {
            check_flush(options)?;
            for database in (0..DATABASES).filter(|it| name == "flushall" || *it == scope.database)
            {
                flush(&scope.in_space(database)?).await?;
            }
            Ok(Reply::OK)
        }
    }
}

/// Pages of Redis key names, from a cursor to the end.
struct Pages<'a>(Scope<'a>, Option<u64>);

impl Pages<'_> {
    async fn next(&mut self) -> Outcome<Option<Vec<Bytes>>> {
        let Some(cursor) = self.1 else {
            return Ok(None);
        };
        let (next, names) = page(&self.0, cursor, PAGE_NAMES_MAX).await?;
        self.1 = Some(next).filter(|next| *next > 0);
        Ok(Some(names))
    }
}

/// Returns the keys that match a pattern, as in [`Reply::Packed`].
pub(super) async fn matching(
    scope: &Scope<'_>,
    pattern: &[u8],
    budget: &mut Budget,
) -> Outcome<Bytes> {
    let pattern = checked(pattern)?;
    let mut pages = Pages(*scope, Some(0));
    let mut found = Vec::new();
    while let Some(names) = pages.next().await? {
        for name in names {
            if is_match(pattern, &name) {
                budget.add(name.len() + NAME_OVERHEAD_BYTES)?;
                put_element(&mut found, &name);
            }
            tokio::task::consume_budget().await;
        }
    }
    Ok(found.into())
}

/// Deletes the keys of all nodes, whichever listener received the command.
pub(super) async fn flush(scope: &Scope<'_>) -> Outcome {
    // A follower may hold a key that the owner has evicted, and would serve it after a failover.
    for slots in [EntrySlots::All, EntrySlots::Copies] {
        let mut pages = Pages(Scope { slots, ..*scope }, Some(0));
        while let Some(names) = pages.next().await? {
            batch::key_by_key(scope, "del", names.chunks(1), &mut scope.budget()).await?;
        }
    }
    Ok(Reply::OK)
}

async fn size(scope: &Scope<'_>) -> Outcome {
    let entries = &scope.service.entries;
    let domains = [scope.domain];
    if let Ok(counts) = entries.count(&domains, scope.slots, scope.deadline).await
        && let [(keys, _)] = *counts.domains
    {
        return Ok(Reply::Integer(keys.cast_signed()));
    }
    // Fall back to a scan, which waits for moving slots.
    let mut pages = Pages(*scope, Some(0));
    let mut count = 0;
    while let Some(names) = pages.next().await? {
        count += names.len();
    }
    Ok(Reply::count(count))
}

async fn random(scope: &Scope<'_>) -> Outcome {
    for start in [fastrand::u64(..CURSOR_END), 0] {
        let mut pages = Pages(*scope, Some(start));
        while let Some(names) = pages.next().await? {
            if let Some(name) = fastrand::choice(names) {
                return Ok(Reply::Bulk(name));
            }
        }
    }
    Ok(Reply::Null)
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
    let entries = &scope.service.entries;
    let keys = (&scope.domain, scope.slots);
    let page = entries.scan(keys, cursor, count, scope.deadline);
    let (next, mut names) = page.await.map_err(failed)?;
    names.retain(|name| scope.database != 0 || !name.starts_with(INTERNAL_PREFIX));
    Ok((next, names))
}

/// The arguments of `SCAN`, and those of `HSCAN` and similar commands after the key.
pub(super) struct ScanOptions<'a> {
    cursor: u64,
    pub(super) pattern: &'a [u8],
    count: usize,
    kind: Option<String>,
    pub(super) is_names_only: bool,
}

impl<'a> ScanOptions<'a> {
    /// Parses the scan arguments. `extra` is the one option that the command has beside `MATCH` and `COUNT`.
    pub(super) fn parse(arguments: &'a [Bytes], extra: &str) -> Outcome<Self> {
        let mut args = arguments.iter();
        let cursor = args.next().and_then(|arg| shown(arg).parse().ok());
        let mut options = Self {
            cursor: cursor.ok_or_else(|| Reply::error("invalid cursor"))?,
            pattern: b"*",
            count: 10,
            kind: None,
            is_names_only: false,
        };
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or_else(syntax);
            match keyword(arg).as_str() {
                "match" => options.pattern = checked(value()?)?,
                "count" => options.count = usize::try_from(number(value()?)?).unwrap_or(0),
                arg if arg != extra || arg.is_empty() => return Err(syntax()),
                "type" => {
                    let kind = keyword(value()?);
                    if !TYPES.contains(&kind.as_str()) {
                        return Err(Reply::error(format!("unknown type name '{kind}'")));
                    }
                    options.kind = Some(kind);
                }
                _ => options.is_names_only = true,
            }
            if options.count == 0 {
                return Err(syntax());
            }
        }
        Ok(options)
    }
}

pub(super) async fn scan(scope: &Scope<'_>, arguments: &[Bytes]) -> Outcome {
    let options = ScanOptions::parse(arguments, "type")?;
    let (next, names) = page(scope, options.cursor, options.count.min(PAGE_NAMES_MAX)).await?;
    let mut found = Vec::new();
    for key in names {
        tokio::task::consume_budget().await;
        let mut is_wanted = is_match(options.pattern, &key);
        if is_wanted && let Some(kind) = options.kind.as_ref() {
            let command = Command::parse(vec!["type".into(), key.clone()])?;
            let reply = Box::pin(owner::run_one(scope, &command, &mut scope.budget())).await?;
            is_wanted = matches!(reply, Reply::Status(it) if it == kind)
                || reply == Reply::Line(kind.clone());
        }
        found.extend(is_wanted.then_some(Reply::Bulk(key)));
    }
    Ok(Reply::Array(vec![
        Reply::text(next.to_string()),
        Reply::Array(found),
    ]))
}

/// Refuses a glob pattern that goes on for long after its first star, which bounds the cost of matching.
pub(super) fn checked(pattern: &[u8]) -> Outcome<&[u8]> {
    check_key(pattern)?;
    if let Some(star) = memchr::memchr(b'*', pattern) {
        name::check(&pattern[star..], "pattern").map_err(failed)?;
    }
    Ok(pattern)
}

/// Matches a glob pattern with `*`, `?`, `[...]` and `\`.
pub(super) fn is_match(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // Backtracking to the last star is enough.
    let mut star = None;
    while let Some((byte, rest)) = text.split_first() {
        if pattern == b"*" {
            return true;
        } else if let [b'*', after @ ..] = pattern {
            pattern = after;
            star = Some((after, rest));
        } else if let Some(after) = match_one(pattern, *byte) {
            pattern = after;
            text = rest;
        } else if let Some((after, resumed)) = star {
            pattern = after;
            text = resumed;
            star = resumed.get(1..).map(|rest| (after, rest));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Matches a glob pattern's first element against `byte`, and returns the rest of the pattern if it matches.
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
