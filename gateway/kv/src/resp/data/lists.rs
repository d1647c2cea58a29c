//! Lists.

use bytes::Bytes;
use ultrakv_base::to_usize;

use super::multi_pop;
use crate::resp::collection::{self, Edit, Editor, Elements};
use crate::resp::command::Command;
use crate::resp::error::{arity, syntax};
use crate::resp::number::{at_least, number, pop_count, position, range};
use crate::resp::options::keyword;
use crate::resp::snapshot::Snapshot;
use crate::resp::{Outcome, Reply};

type List<'a> = Editor<'a, Elements>;

pub(in crate::resp) fn read(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    let list = snapshot.get::<Elements>(key)?;
    match (command.name, arguments) {
        ("llen", []) => Ok(Reply::count(list.len())),
        ("lindex", [index]) => {
            let element = position(number(index)?, list.len()).and_then(|at| list.get(at));
            Ok(Reply::optional(element.cloned()))
        }
        ("lrange", [start, stop]) => {
            let elements = list.range(range(number(start)?, number(stop)?, list.len()));
            Ok(Reply::Array(Reply::strings(elements)))
        }
        ("lpos", [element, options @ ..]) => find(&list, element, options),
        _ => Err(syntax()),
    }
}

pub(in crate::resp) fn write(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    match (command.name, command.arguments()) {
        ("rpoplpush", [from, to]) => transfer(snapshot, (from, false), (to, true)),
        ("lmove", [from, to, source, target]) => {
            let source = is_left(&keyword(source))?;
            let target = is_left(&keyword(target))?;
            transfer(snapshot, (from, source), (to, target))
        }
        ("lmpop", arguments) => {
            let (keys, end, count) = multi_pop(arguments)?;
            let is_left = is_left(&end)?;
            for key in keys {
                let popped = snapshot.edit(key, |list| Ok(pop(list, is_left, count)))?;
                if !popped.is_empty() {
                    let popped = Reply::Array(Reply::strings(&popped));
                    return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), popped]));
                }
            }
            Ok(Reply::NullArray)
        }
        (name, [key, arguments @ ..]) => snapshot.edit(key, |list| edit(list, name, arguments)),
        _ => Err(syntax()),
    }
}

fn edit(list: &mut List<'_>, name: &str, arguments: &[Bytes]) -> Outcome {
    let is_left = name.starts_with('l');
    match (name, arguments) {
        ("lpushx" | "rpushx" | "linsert", _) if list.is_empty() => {}
        ("lpush" | "rpush" | "lpushx" | "rpushx", elements) => push(list, is_left, elements),
        ("lpop" | "rpop", []) => return Ok(Reply::optional(pop(list, is_left, 1).pop())),
        ("lpop" | "rpop", [count]) => {
            let count = pop_count(count)?;
            let is_absent = list.is_empty();
            let popped = Reply::Array(Reply::strings(&pop(list, is_left, count)));
            return Ok(if is_absent { Reply::NullArray } else { popped });
        }
        ("linsert", [side, pivot, element]) => {
            let offset = ["before", "after"]
                .iter()
                .position(|it| *it == keyword(side));
            let offset = offset.ok_or_else(syntax)?;
            let Some(at) = list.iter().position(|it| it == pivot) else {
                return Ok(Reply::Integer(-1));
            };
            list.apply(
                Edit::Insert,
                &[collection::position(at + offset), element.clone()],
            );
        }
        ("lset", _) if list.is_empty() => return Err(Reply::error("no such key")),
        ("lset", [index, element]) => {
            let at = position(number(index)?, list.len())
                .ok_or_else(|| Reply::error("index out of range"))?;
            list.apply(Edit::Replace, &[collection::position(at), element.clone()]);
            return Ok(Reply::OK);
        }
        ("ltrim", [start, stop]) => {
            let kept = range(number(start)?, number(stop)?, list.len());
            list.remove_range(kept.end..list.len());
            list.remove_range(0..kept.start);
            return Ok(Reply::OK);
        }
        ("lrem", [count, element]) if count == "1" || count == "-1" => {
            let found = if count == "1" {
                list.iter().position(|it| it == element)
            } else {
                list.iter().rposition(|it| it == element)
            };
            list.remove_range(found.map_or(0..0, |at| at..at + 1));
            return Ok(Reply::flag(found.is_some()));
        }
        ("lrem", [count, element]) => {
            let count = number(count)?;
            let found = list.iter().filter(|it| *it == element).count();
            let wanted = to_usize(count.unsigned_abs());
            let removed = if count == 0 { found } else { wanted.min(found) };
            let first = if count < 0 { found - removed } else { 0 };
            let [start, end] = [first, first + removed].map(collection::position);
            list.apply(Edit::RemoveEqual, &[start, end, element.clone()]);
            return Ok(Reply::count(removed));
        }
        _ => return Err(arity(name)),
    }
    Ok(Reply::count(list.len()))
}

fn is_left(arg: &str) -> Outcome<bool> {
    match arg {
        "left" | "right" => Ok(arg == "left"),
        _ => Err(syntax()),
    }
}

fn push(list: &mut List<'_>, is_left: bool, elements: &[Bytes]) {
    if is_left {
        list.apply(
            Edit::Insert,
            &[&[collection::position(0)], elements].concat(),
        )
    } else {
        list.apply(Edit::Add, elements)
    }
}

fn pop(list: &mut List<'_>, is_left: bool, count: usize) -> Vec<Bytes> {
    let count = count.min(list.len());
    let length = list.len();
    let range = if is_left {
        0..count
    } else {
        length - count..length
    };
    let mut popped = Vec::from_iter(list.range(range.clone()).cloned());
    list.remove_range(range);
    if !is_left {
        popped.reverse();
    }
    popped
}

/// Moves one element between lists. Each key is paired with whether to use its left end.
fn transfer(snapshot: &mut Snapshot, from: (&Bytes, bool), to: (&Bytes, bool)) -> Outcome {
    let source = snapshot.get::<Elements>(from.0)?;
    let Some(element) = if from.1 {
        source.front()
    } else {
        source.back()
    }
    .cloned() else {
        return Ok(Reply::Null);
    };
    // In this order, a list that is its own target never becomes empty and keeps its TTL.
    snapshot.edit(to.0, |list| {
        push(list, to.1, std::slice::from_ref(&element));
        Ok(())
    })?;
    snapshot.edit(from.0, |list| Ok(pop(list, from.1, 1)))?;
    Ok(Reply::Bulk(element))
}

fn find(list: &Elements, element: &Bytes, options: &[Bytes]) -> Outcome {
    let mut rank = 1;
    let mut count = None;
    let mut compared = 0;
    for option in options.chunks(2) {
        let [arg, value] = option else {
            return Err(syntax());
        };
        match keyword(arg).as_str() {
            "rank" => rank = number(value)?,
            "count" => count = Some(at_least(0, value, "COUNT can't be negative")?),
            "maxlen" => compared = at_least(0, value, "MAXLEN can't be negative")?,
            _ => return Err(syntax()),
        }
    }
    let skipped = match rank.checked_abs().map(|rank| usize::try_from(rank - 1)) {
        Some(Ok(skipped)) => skipped,
        None => return Err(Reply::error("value is out of range")),
        Some(Err(_)) => {
            return Err(Reply::error(
                "RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
            ));
        }
    };
    let unless_zero = |limit: usize| if limit == 0 { usize::MAX } else { limit };
    let positions = (0..list.len()).map(|at| if rank < 0 { list.len() - 1 - at } else { at });
    let positions = positions.take(unless_zero(compared));
    let mut found = positions
        .filter(|at| list.get(*at) == Some(element))
        .skip(skipped)
        .map(Reply::count);
    Ok(match count {
        None => found.next().unwrap_or(Reply::Null),
        Some(count) => Reply::Array(found.take(unless_zero(count)).collect()),
    })
}
