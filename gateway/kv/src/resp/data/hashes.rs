//! Hashes.

use bytes::Bytes;
use ultrakv_wire::resp::integer;

use super::{random_pairs, scan};
use crate::resp::collection::{Edit, Editor, Fields};
use crate::resp::command::Command;
use crate::resp::error::syntax;
use crate::resp::number::{add_floats, add_integers, float, number, parse_float};
use crate::resp::snapshot::Snapshot;
use crate::resp::{Outcome, Reply};

pub(in crate::resp) fn read(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    let hash = snapshot.get::<Fields>(key)?;
    let value = |field: &Bytes| Reply::optional(hash.get(field).cloned());
    match (command.name, arguments) {
        ("hget", [field]) => Ok(value(field)),
        ("hmget", fields) => Ok(Reply::Array(fields.iter().map(value).collect())),
        ("hexists", [field]) => Ok(Reply::flag(hash.contains_key(field))),
        ("hstrlen", [field]) => Ok(Reply::count(hash.get(field).map_or(0, Bytes::len))),
        ("hlen", []) => Ok(Reply::count(hash.len())),
        ("hkeys", []) => Ok(Reply::Array(Reply::strings(hash.keys()))),
        ("hvals", []) => Ok(Reply::Array(Reply::strings(hash.values()))),
        ("hgetall", []) => Ok(Reply::Map(Reply::strings(
            hash.iter().flat_map(<[_; 2]>::from),
        ))),
        ("hrandfield", options) => random_pairs(options, "withvalues", hash.len(), |index| {
            Some(<[_; 2]>::from(hash.get_index(index)?).map(|it| Reply::Bulk(it.clone())))
        }),
        ("hscan", options) => {
            let fields = hash.iter().map(|(name, value)| (name, Some(value.clone())));
            scan(options, "novalues", fields)
        }
        _ => Err(syntax()),
    }
}

pub(in crate::resp) fn write(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let (key, arguments) = command.arguments().split_first().ok_or_else(syntax)?;
    let edit = |hash: &mut Editor<'_, Fields>| {
        let before = hash.len();
        match (command.name, arguments) {
            ("hset" | "hmset", _) => hash.apply(Edit::Add, command.pairs(1)?.as_flattened()),
            ("hsetnx", [field, _]) if hash.contains_key(field) => {}
            ("hsetnx", _) => hash.apply(Edit::Add, arguments),
            ("hdel", fields) => hash.apply(Edit::Remove, fields),
            ("hincrby", [field, by]) => {
                let by = number(by)?;
                let old = hash.get(field).map_or(Some(0), |it| integer(it));
                let old = old.ok_or_else(|| Reply::error("hash value is not an integer"))?;
                let sum = add_integers(old, by)?;
                hash.apply(Edit::Add, &[field.clone(), sum.to_string().into()]);
                return Ok(Reply::Integer(sum));
            }
            ("hincrbyfloat", [field, by]) => {
                let by = Some(float(by)?).filter(|by| by.is_finite());
                let by = by.ok_or_else(|| Reply::error("value is NaN or Infinity"))?;
                let old = hash.get(field).map_or(Some(0.0), |it| parse_float(it));
                let old = old.ok_or_else(|| Reply::error("hash value is not a float"))?;
                let sum = Bytes::from(add_floats(old, by)?);
                hash.apply(Edit::Add, &[field.clone(), sum.clone()]);
                return Ok(Reply::Bulk(sum));
            }
            _ => return Err(syntax()),
        }
        Ok(match command.name {
            "hmset" => Reply::OK,
            _ => Reply::count(hash.len().abs_diff(before)),
        })
    };
    snapshot.edit(key, edit)
}
