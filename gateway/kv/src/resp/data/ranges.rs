//! Ranges of a sorted set: by rank, by score or by member.

use std::ops::Range;

use bytes::Bytes;

use crate::resp::collection::Ranked;
use crate::resp::error::syntax;
use crate::resp::number::{number, parse_float, range};
use crate::resp::options::keyword;
use crate::resp::{Outcome, Reply};

#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Member,
}

/// The members that `ZRANGE` or one of its older forms selects.
pub(super) struct Selection {
    /// The ranks of the selected sorted-set members, in ascending order.
    pub(super) ranks: Range<usize>,
    pub(super) is_reversed: bool,
    pub(super) has_scores: bool,
}

impl Selection {
    /// Parses a range over a sorted set from `arguments`: two bounds and the options. The command's name may imply options.
    pub(super) fn parse(members: &Ranked, name: &str, arguments: &[Bytes]) -> Outcome<Self> {
        let ([from, to], options) = arguments.split_first_chunk().ok_or_else(syntax)?;
        let mut by = match name {
            _ if name.ends_with("score") || name == "zcount" => By::Score,
            _ if name.contains("lex") => By::Member,
            _ => By::Rank,
        };
        let is_general = matches!(name, "zrange" | "zrangestore");
        let mut is_reversed = name.starts_with("zrev");
        let mut has_scores = false;
        let mut limit = None;
        let mut options = options.iter();
        while let Some(arg) = options.next() {
            match keyword(arg).as_str() {
                "withscores" if name != "zrangestore" => has_scores = true,
                "rev" if is_general && !is_reversed => is_reversed = true,
                "byscore" if is_general && by == By::Rank => by = By::Score,
                "bylex" if is_general && by == By::Rank => by = By::Member,
                "limit" => {
                    let (offset, count) = options.next().zip(options.next()).ok_or_else(syntax)?;
                    limit = Some((number(offset)?, number(count)?));
                }
                _ => return Err(syntax()),
            }
        }
        if by == By::Rank && limit.is_some_and(|(_, count)| count != -1) {
            return Err(Reply::error(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if by == By::Member && has_scores {
            return Err(Reply::error(
                "syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        let ranks = select(members, by, (from, to), is_reversed)?;
        let limit = limit.filter(|_| by != By::Rank);
        Ok(Self {
            ranks: limited(ranks, limit.unwrap_or((0, -1)), is_reversed),
            is_reversed,
            has_scores,
        })
    }

    /// Returns the selected members and their scores, in the requested order.
    pub(super) fn of<'a>(&self, members: &'a Ranked) -> Vec<&'a (Bytes, f64)> {
        let mut found = Vec::from_iter(members.range(self.ranks.clone()));
        if self.is_reversed {
            found.reverse();
        }
        found
    }
}

fn select(
    members: &Ranked,
    by: By,
    (from, to): (&Bytes, &Bytes),
    is_reversed: bool,
) -> Outcome<Range<usize>> {
    let length = members.len();
    let (min, max) = if is_reversed { (to, from) } else { (from, to) };
    let (start, end) = match by {
        By::Rank => {
            let ranks = range(number(from)?, number(to)?, length);
            return Ok(if is_reversed {
                length - ranks.end..length - ranks.start
            } else {
                ranks
            });
        }
        By::Score => (
            score_rank(members, min, false)?,
            score_rank(members, max, true)?,
        ),
        By::Member => (
            member_rank(members, min, false)?,
            member_rank(members, max, true)?,
        ),
    };
    Ok(start.min(end)..end)
}

fn limited(ranks: Range<usize>, (offset, count): (i64, i64), is_reversed: bool) -> Range<usize> {
    // A negative offset selects nothing, and a negative count everything.
    let offset = usize::try_from(offset)
        .unwrap_or(usize::MAX)
        .min(ranks.len());
    let count = usize::try_from(count)
        .unwrap_or(usize::MAX)
        .min(ranks.len() - offset);
    let start = if is_reversed {
        ranks.end - offset - count
    } else {
        ranks.start + offset
    };
    start..start + count
}

/// Converts a score bound, such as `5` or `(5`, to the rank at which the range starts, or ends if `is_max`.
fn score_rank(members: &Ranked, bound: &[u8], is_max: bool) -> Outcome<usize> {
    let excluded = bound.strip_prefix(b"(");
    let bound = parse_float(excluded.unwrap_or(bound));
    let bound = bound.ok_or_else(|| Reply::error("min or max is not a float"))?;
    let cuts_after = is_max != excluded.is_some();
    Ok(members.partition_point(|_, score| {
        if cuts_after {
            score <= bound
        } else {
            score < bound
        }
    }))
}

fn member_rank(members: &Ranked, bound: &[u8], is_max: bool) -> Outcome<usize> {
    let (bound, cuts_after) = match bound {
        b"-" => return Ok(0),
        b"+" => return Ok(members.len()),
        [b'[', bound @ ..] => (bound, is_max),
        [b'(', bound @ ..] => (bound, !is_max),
        _ => return Err(Reply::error("min or max not valid string range item")),
    };
    Ok(members.partition_point(|it, _| if cuts_after { it <= bound } else { it < bound }))
}
