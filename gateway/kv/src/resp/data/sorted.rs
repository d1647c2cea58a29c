//! Sorted sets.

use bytes::Bytes;
use indexmap::IndexMap;

use super::ranges::Selection;
use super::{counted, limit, multi_pop, random_pairs, scan};
use crate::resp::collection::{self, Collection, Edit, Editor, Ranked};
use crate::resp::command::Command;
use crate::resp::error::{arity, syntax};
use crate::resp::number::{float, format_float, number, parse_float, pop_count};
use crate::resp::options::keyword;
use crate::resp::snapshot::{Snapshot, wrong_type};
use crate::resp::value::Data;
use crate::resp::{Outcome, Reply};

/// The maximum number of input members for one union, intersection or difference.
const COMBINED_MAX: usize = 4 << 20;

type SortedSet<'a> = Editor<'a, Ranked>;
type Scores = IndexMap<Bytes, f64>;

pub(in crate::resp) fn read(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let name = command.name;
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    if matches!(name, "zunion" | "zinter" | "zdiff" | "zintercard") {
        let (members, options) = combine(snapshot, name, command.arguments())?;
        return match name {
            "zintercard" => Ok(Reply::count(members.len().min(options.limit))),
            _ => Ok(listed(members.range(0..members.len()), options.has_scores)),
        };
    }
    let members = snapshot.get::<Ranked>(key)?;
    let score = |member: &Bytes| {
        members
            .scores()
            .get(member)
            .copied()
            .map_or(Reply::Null, Reply::Double)
    };
    match (name, arguments) {
        ("zcard", []) => Ok(Reply::count(members.len())),
        ("zscore", [member]) => Ok(score(member)),
        ("zmscore", names) => Ok(Reply::Array(names.iter().map(score).collect())),
        ("zrank" | "zrevrank", [member, options @ ..]) => {
            let rank = members.rank(member);
            let rank = rank.map(|at| {
                Reply::count(if name == "zrank" {
                    at
                } else {
                    members.len() - 1 - at
                })
            });
            match options {
                [] => Ok(rank.unwrap_or(Reply::Null)),
                [arg] if keyword(arg) == "withscore" => Ok(rank.map_or(Reply::NullArray, |rank| {
                    Reply::Array(vec![rank, score(member)])
                })),
                [_] => Err(syntax()),
                _ => Err(arity(name)),
            }
        }
        ("zrandmember", options) => random_pairs(options, "withscores", members.len(), |index| {
            members
                .scores()
                .get_index(index)
                .map(|it| pair(it.0, *it.1))
        }),
        ("zscan", options) => {
            let scored = members
                .range(0..members.len())
                .map(|(it, score)| (it, Some(format_float(*score).into())));
            scan(options, "noscores", scored)
        }
        ("zcount" | "zlexcount", _) => Ok(Reply::count(
            Selection::parse(&members, name, arguments)?.ranks.len(),
        )),
        _ => {
            let selection = Selection::parse(&members, name, arguments)?;
            Ok(listed(selection.of(&members), selection.has_scores))
        }
    }
}

pub(in crate::resp) fn write(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let name = command.name;
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    let stored = match (name, arguments) {
        ("zunionstore" | "zinterstore" | "zdiffstore", _) => combine(snapshot, name, arguments)?.0,
        ("zrangestore", [source, arguments @ ..]) => {
            let members = snapshot.get::<Ranked>(source)?;
            let ranks = Selection::parse(&members, name, arguments)?.ranks;
            collect(members.range(ranks).cloned())
        }
        ("zmpop", _) => return pop_first(snapshot, command.arguments()),
        ("zpopmin" | "zpopmax", [count]) => {
            let count = pop_count(count)?;
            return snapshot.edit(key, |members| {
                Ok(Reply::Pairs(
                    pop(members, name == "zpopmin", count).concat(),
                ))
            });
        }
        _ => return snapshot.edit(key, |members| edit(members, name, arguments)),
    };
    let count = Reply::count(stored.len());
    snapshot
        .put(key, Data::SortedSet(stored), None)
        .map(|()| count)
}

fn edit(members: &mut SortedSet<'_>, name: &str, arguments: &[Bytes]) -> Outcome {
    match (name, arguments) {
        ("zadd", _) => add(members, arguments),
        ("zincrby", [by, member]) => add(members, &["incr".into(), by.clone(), member.clone()]),
        ("zrem", names) => {
            let before = members.len();
            members.apply(Edit::Remove, names);
            Ok(Reply::count(before - members.len()))
        }
        ("zpopmin" | "zpopmax", []) => {
            Ok(Reply::Array(pop(members, name == "zpopmin", 1).concat()))
        }
        ("zpopmin" | "zpopmax", _) => Err(syntax()),
        _ => {
            let ranks = Selection::parse(members, name, arguments)?.ranks;
            members.remove_range(ranks.clone());
            Ok(Reply::count(ranks.len()))
        }
    }
}

fn collect(members: impl IntoIterator<Item = (Bytes, f64)>) -> Collection<Ranked> {
    let elements = members
        .into_iter()
        .flat_map(|it| [it.0, collection::score(it.1)]);
    Collection::of(&Vec::from_iter(elements))
}

fn pair(member: &Bytes, score: f64) -> [Reply; 2] {
    [Reply::Bulk(member.clone()), Reply::Double(score)]
}

fn listed<'a>(members: impl IntoIterator<Item = &'a (Bytes, f64)>, has_scores: bool) -> Reply {
    if has_scores {
        return Reply::Pairs(
            members
                .into_iter()
                .flat_map(|it| pair(&it.0, it.1))
                .collect(),
        );
    }
    Reply::Array(Reply::strings(members.into_iter().map(|it| &it.0)))
}

fn pop(members: &mut SortedSet<'_>, is_min: bool, count: usize) -> Vec<[Reply; 2]> {
    let count = count.min(members.len());
    let length = members.len();
    let ranks = if is_min {
        0..count
    } else {
        length - count..length
    };
    let mut popped = Vec::from_iter(members.range(ranks.clone()).map(|it| pair(&it.0, it.1)));
    members.remove_range(ranks);
    if !is_min {
        popped.reverse();
    }
    popped
}

/// Runs `ZMPOP`.
fn pop_first(snapshot: &mut Snapshot, arguments: &[Bytes]) -> Outcome {
    let (keys, end, count) = multi_pop(arguments)?;
    if !matches!(end.as_str(), "min" | "max") {
        return Err(syntax());
    }
    for key in keys {
        let popped = snapshot.edit(key, |members| Ok(pop(members, end == "min", count)))?;
        if !popped.is_empty() {
            let popped = popped
                .into_iter()
                .map(|it| Reply::Array(it.into()))
                .collect();
            return Ok(Reply::Array(vec![
                Reply::Bulk(key.clone()),
                Reply::Array(popped),
            ]));
        }
    }
    Ok(Reply::NullArray)
}

fn add(members: &mut SortedSet<'_>, mut arguments: &[Bytes]) -> Outcome {
    const FLAGS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];
    let mut given = Vec::new();
    while let Some((arg, rest)) = arguments.split_first()
        && let Some(flag) = FLAGS.into_iter().find(|it| *it == keyword(arg))
    {
        given.push(flag);
        arguments = rest;
    }
    let [nx, xx, gt, lt, ch, incr] = FLAGS.map(|flag| given.contains(&flag));
    let (pairs @ [_, ..], []) = arguments.as_chunks::<2>() else {
        return Err(syntax());
    };
    if nx && xx {
        return Err(Reply::error(
            "XX and NX options at the same time are not compatible",
        ));
    }
    if (nx && (gt || lt)) || (gt && lt) {
        return Err(Reply::error(
            "GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if incr && pairs.len() > 1 {
        return Err(Reply::error(
            "INCR option supports a single increment-element pair",
        ));
    }
    let scores: Outcome<Vec<f64>> = pairs.iter().map(|[score, _]| float(score)).collect();
    let mut count = 0;
    let mut last = Reply::Null;
    for (score, [_, member]) in scores?.into_iter().zip(pairs) {
        let old = members.scores().get(member).copied();
        let new = score + old.filter(|_| incr).unwrap_or(0.0);
        if old.map_or(xx, |old| nx || (gt && new <= old) || (lt && new >= old)) {
            continue;
        }
        if new.is_nan() {
            return Err(Reply::error("resulting score is not a number (NaN)"));
        }
        count += usize::from(old.is_none() || (ch && old != Some(new)));
        members.apply(Edit::Add, &[member.clone(), collection::score(new)]);
        last = Reply::Double(new);
    }
    Ok(if incr { last } else { Reply::count(count) })
}

/// The options of a union, intersection or difference.
struct Combination {
    weights: Vec<f64>,
    aggregate: fn(f64, f64) -> f64,
    has_scores: bool,
    limit: usize,
}

impl Combination {
    fn parse(name: &str, keys: usize, mut args: &[Bytes]) -> Outcome<Self> {
        let mut options = Self {
            weights: vec![1.0; keys],
            aggregate: |one, other| one + other,
            has_scores: false,
            limit: usize::MAX,
        };
        if name == "zintercard" {
            options.limit = limit(std::mem::take(&mut args))?;
        }
        let has_weights = !name.starts_with("zdiff");
        while let Some(arg) = args.split_off_first() {
            match keyword(arg).as_str() {
                "withscores" if !name.ends_with("store") => options.has_scores = true,
                "weights" if has_weights => {
                    let weights = args.split_off(..keys).ok_or_else(syntax)?;
                    let weights: Option<_> = weights.iter().map(|it| parse_float(it)).collect();
                    options.weights =
                        weights.ok_or_else(|| Reply::error("weight value is not a float"))?;
                }
                "aggregate" if has_weights => {
                    options.aggregate =
                        match args.split_off_first().map(|it| keyword(it)).as_deref() {
                            Some("sum") => |one, other| one + other,
                            Some("min") => f64::min,
                            Some("max") => f64::max,
                            _ => return Err(syntax()),
                        };
                }
                _ => return Err(syntax()),
            }
        }
        Ok(options)
    }
}

fn combine(
    snapshot: &Snapshot,
    name: &str,
    arguments: &[Bytes],
) -> Outcome<(Collection<Ranked>, Combination)> {
    if number(arguments.first().ok_or_else(syntax)?)? < 1 {
        return Err(Reply::error(format!(
            "at least 1 input key is needed for '{name}' command"
        )));
    }
    let (keys, options) = counted(arguments)?;
    let options = Combination::parse(name, keys.len(), options)?;
    let or_zero = |score: f64| if score.is_nan() { 0.0 } else { score };
    let mut result = Scores::new();
    let mut seen = 0;
    for (index, (key, weight)) in keys.iter().zip(&options.weights).enumerate() {
        let input: Scores = match snapshot.value(key).map(|value| &value.data) {
            None => Scores::new(),
            Some(Data::SortedSet(it)) => it.scores().clone(),
            Some(Data::Set(it)) => it.iter().map(|member| (member.clone(), 1.0)).collect(),
            Some(_) => return Err(wrong_type()),
        };
        // A long member counts as several.
        seen += input
            .keys()
            .map(|member| 1 + member.len() / 64)
            .sum::<usize>();
        if seen > COMBINED_MAX {
            return Err(Reply::error("the inputs have too many members"));
        }
        if name.starts_with("zinter") {
            result.retain(|member, _| input.contains_key(member));
        }
        for (member, score) in input {
            let score = or_zero(score * weight);
            if index > 0 && name.starts_with("zdiff") {
                result.swap_remove(&member);
            } else if let Some(old) = result.get_mut(&member) {
                *old = or_zero((options.aggregate)(*old, score));
            } else if index == 0 || name.starts_with("zunion") {
                result.insert(member, score);
            }
        }
    }
    Ok((collect(result), options))
}
