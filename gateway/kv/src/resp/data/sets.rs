//! Sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{counted, draw, limit, scan};
use crate::resp::collection::{Collection, Edit, Editor, Members};
use crate::resp::command::Command;
use crate::resp::error::syntax;
use crate::resp::number::{at_least, number, pop_count, random_below};
use crate::resp::snapshot::Snapshot;
use crate::resp::value::Data;
use crate::resp::{Outcome, Reply};

pub(in crate::resp) fn read(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    match command.name {
        "sinter" | "sunion" | "sdiff" => {
            let result = combine(snapshot, command.name, command.arguments())?;
            return Ok(Reply::Set(Reply::strings(&result)));
        }
        "sintercard" => {
            if at_least(1, key, "numkeys should be greater than 0")? > arguments.len() {
                return Err(Reply::error(
                    "Number of keys can't be greater than number of args",
                ));
            }
            let (keys, options) = counted(command.arguments())?;
            let limit = limit(options)?;
            return Ok(Reply::count(
                combine(snapshot, "sinter", keys)?.len().min(limit),
            ));
        }
        _ => {}
    }
    let set = snapshot.get::<Members>(key)?;
    let is_member = |member: &Bytes| Reply::flag(set.contains(member));
    match (command.name, arguments) {
        ("scard", []) => Ok(Reply::count(set.len())),
        ("smembers", []) => Ok(Reply::Set(Reply::strings(set.iter()))),
        ("sismember", [member]) => Ok(is_member(member)),
        ("smismember", members) => Ok(Reply::Array(members.iter().map(is_member).collect())),
        ("srandmember", []) => Ok(Reply::optional(
            set.get_index(random_below(set.len())).cloned(),
        )),
        ("srandmember", [count]) => {
            let drawn = draw(number(count)?, set.len())?.into_iter();
            Ok(Reply::Array(Reply::strings(
                drawn.filter_map(|at| set.get_index(at)),
            )))
        }
        ("sscan", options) => scan(options, "", set.iter().map(|member| (member, None))),
        _ => Err(syntax()),
    }
}

pub(in crate::resp) fn write(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    match (command.name, arguments) {
        ("sadd", members) => change(snapshot, key, Edit::Add, members),
        ("srem", members) => change(snapshot, key, Edit::Remove, members),
        ("spop", []) => Ok(Reply::optional(pop(snapshot, key, 1)?.pop())),
        ("spop", [count]) => Ok(Reply::Set(Reply::strings(&pop(
            snapshot,
            key,
            pop_count(count)?,
        )?))),
        ("smove", [target, member]) => {
            let source = snapshot.get::<Members>(key)?;
            if !source.is_empty() {
                snapshot.get::<Members>(target)?;
            }
            let is_member = source.contains(member);
            if is_member && key != target {
                change(snapshot, target, Edit::Add, std::slice::from_ref(member))?;
                change(snapshot, key, Edit::Remove, std::slice::from_ref(member))?;
            }
            Ok(Reply::flag(is_member))
        }
        (name @ ("sinterstore" | "sunionstore" | "sdiffstore"), keys) => {
            let result = combine(snapshot, name.trim_end_matches("store"), keys)?;
            let count = Reply::count(result.len());
            snapshot
                .put(key, Data::Set(Collection::of(&result)), None)
                .map(|()| count)
        }
        _ => Err(syntax()),
    }
}

/// Adds or removes members, and returns how many.
fn change(snapshot: &mut Snapshot, key: &Bytes, edit: Edit, members: &[Bytes]) -> Outcome {
    snapshot.edit(key, |set: &mut Editor<'_, Members>| {
        let before = set.len();
        set.apply(edit, members);
        Ok(Reply::count(set.len().abs_diff(before)))
    })
}

fn pop(snapshot: &mut Snapshot, key: &Bytes, count: usize) -> Outcome<Vec<Bytes>> {
    snapshot.edit(key, |set: &mut Editor<'_, Members>| {
        let drawn = draw(i64::try_from(count).unwrap_or(i64::MAX), set.len())?;
        let popped = Vec::from_iter(
            drawn
                .into_iter()
                .filter_map(|at| set.get_index(at))
                .cloned(),
        );
        set.apply(Edit::Remove, &popped);
        Ok(popped)
    })
}

fn combine(snapshot: &Snapshot, operation: &str, keys: &[Bytes]) -> Outcome<Vec<Bytes>> {
    let (first, others) = keys.split_first().ok_or_else(syntax)?;
    let mut first = snapshot.get::<Members>(first)?;
    let others = BTreeSet::from_iter(others)
        .into_iter()
        .map(|key| snapshot.get::<Members>(key));
    let mut others = others.collect::<Outcome<Vec<_>>>()?;
    let smallest = others.iter_mut().min_by_key(|it| it.len());
    if let Some(smallest) = smallest.filter(|it| operation == "sinter" && it.len() < first.len()) {
        std::mem::swap(&mut first, smallest);
    }
    let mut result = Members::clone(&first);
    for other in &others {
        match operation {
            "sunion" => result.extend(other.iter().cloned()),
            "sdiff" if other.len() < result.len() => {
                other.iter().for_each(|it| _ = result.swap_remove(it))
            }
            _ => result.retain(|member| other.contains(member) == (operation == "sinter")),
        }
    }
    Ok(result.into_iter().collect())
}
