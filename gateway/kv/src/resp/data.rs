//! Executes commands on a snapshot of their keys. There is no I/O here, and a command that fails changes nothing.

pub(super) mod bits;
pub(super) mod hashes;
pub(super) mod keys;
pub(super) mod lists;
pub(super) mod ranges;
pub(super) mod sets;
pub(super) mod sorted;
pub(super) mod strings;

use bytes::Bytes;
use indexmap::IndexSet;
use ultrakv_base::to_usize;

use super::error::syntax;
use super::keyspace::{ScanOptions, is_match};
use super::number::{at_least, number, random_below};
use super::options::keyword;
use super::{Outcome, Reply};

/// The most elements that `SRANDMEMBER` and similar commands may draw with repeats.
const DRAWS_MAX: usize = 1 << 20;
/// The most comparisons that a pattern may need for one collection.
const MATCH_STEPS_MAX: usize = 1 << 28;

/// Draws random positions for `SRANDMEMBER` and similar commands: distinct ones, or exactly `-count` with repeats if `count` is
/// negative.
fn draw(count: i64, length: usize) -> Outcome<Vec<usize>> {
    let wanted = to_usize(count.unsigned_abs());
    if count >= 0 && wanted < length / 2 {
        let mut drawn = IndexSet::with_capacity(wanted);
        while drawn.len() < wanted {
            drawn.insert(random_below(length));
        }
        return Ok(drawn.into_iter().collect());
    }
    if count >= 0 || length == 0 {
        return Ok(fastrand::choose_multiple(0..length, wanted.min(length)));
    }
    if wanted > DRAWS_MAX {
        return Err(Reply::error("value is out of range"));
    }
    Ok((0..wanted).map(|_| random_below(length)).collect())
}

/// Runs `HRANDFIELD` or `ZRANDMEMBER`. The option named by `with` adds the values.
fn random_pairs(
    options: &[Bytes],
    with: &str,
    length: usize,
    pair: impl Fn(usize) -> Option<[Reply; 2]>,
) -> Outcome {
    let name = |index| pair(index).map(|[name, _]| name);
    let Some((count, rest)) = options.split_first() else {
        return Ok(name(random_below(length)).unwrap_or(Reply::Null));
    };
    let drawn = draw(number(count)?, length)?.into_iter();
    match rest {
        [] => Ok(Reply::Array(drawn.filter_map(name).collect())),
        [arg] if keyword(arg) == with => {
            Ok(Reply::Pairs(drawn.filter_map(&pair).flatten().collect()))
        }
        _ => Err(syntax()),
    }
}

/// Runs `HSCAN` or a similar command, returning all elements at once. The option named by `without` omits the values.
fn scan<'a>(
    arguments: &[Bytes],
    without: &str,
    elements: impl Iterator<Item = (&'a Bytes, Option<Bytes>)>,
) -> Outcome {
    let options = ScanOptions::parse(arguments, without)?;
    let mut found = Vec::new();
    let mut steps = 0;
    for (name, value) in elements {
        steps += name.len() * options.pattern.len();
        if steps > MATCH_STEPS_MAX {
            return Err(Reply::error(
                "the pattern is too long for a collection of this size",
            ));
        }
        if !is_match(options.pattern, name) {
            continue;
        }
        found.push(Reply::Bulk(name.clone()));
        found.extend(value.filter(|_| !options.is_names_only).map(Reply::Bulk));
    }
    Ok(Reply::Array(vec![Reply::text("0"), Reply::Array(found)]))
}

/// Splits the arguments after a key count into the keys and the rest.
fn counted(arguments: &[Bytes]) -> Outcome<(&[Bytes], &[Bytes])> {
    let (count, rest) = arguments.split_first().ok_or_else(syntax)?;
    let count = at_least(1, count, "numkeys should be greater than 0")?;
    rest.split_at_checked(count).ok_or_else(syntax)
}

/// Parses the arguments of `LMPOP` or `ZMPOP` into the keys, the end to pop from, and the count.
fn multi_pop(arguments: &[Bytes]) -> Outcome<(&[Bytes], String, usize)> {
    match counted(arguments)? {
        (keys, [end]) => Ok((keys, keyword(end), 1)),
        (keys, [end, arg, count]) if keyword(arg) == "count" => {
            let count = at_least(1, count, "count should be greater than 0")?;
            Ok((keys, keyword(end), count))
        }
        _ => Err(syntax()),
    }
}

/// The `LIMIT` of `SINTERCARD` or `ZINTERCARD`.
fn limit(options: &[Bytes]) -> Outcome<usize> {
    match options {
        [] => Ok(usize::MAX),
        [arg, limit] if keyword(arg) == "limit" => {
            let limit = at_least(0, limit, "LIMIT can't be negative")?;
            Ok(if limit == 0 { usize::MAX } else { limit })
        }
        _ => Err(syntax()),
    }
}
