//! Strings and counters.

mod set;

use bytes::Bytes;
use ultrakv_cache::EntryClass;

pub(in crate::resp) use self::set::Set;
use crate::resp::command::Command;
use crate::resp::error::{arity, value_too_large};
use crate::resp::number::{add_floats, add_integers, float, number, range};
use crate::resp::options::Options;
use crate::resp::snapshot::{Snapshot, Value};
use crate::resp::value::Data;
use crate::resp::{Outcome, Reply};
use crate::store::VALUE_BYTES_MAX;

pub(in crate::resp) fn run(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let name = command.name;
    let arguments = command.arguments();
    if let Some(set) = Set::parse(name, arguments, snapshot.now_ms)? {
        return set.run(name, snapshot);
    }
    match (name, arguments) {
        ("get", [key]) => snapshot.string(key).map(Reply::optional),
        ("mget", keys) => {
            let value = |key| Reply::optional(snapshot.string(key).unwrap_or_default());
            Ok(Reply::Array(keys.iter().map(value).collect()))
        }
        ("mset" | "msetnx", _) => snapshot.set_all(command),
        ("getdel", [key]) => {
            let old = snapshot.string(key)?;
            snapshot.remove(key);
            Ok(Reply::optional(old))
        }
        ("getex", [key, rest @ ..]) => {
            let options = Options::parse(name, rest, snapshot.now_ms)?;
            let old = snapshot.string(key)?;
            if !options.keeps_ttl {
                snapshot.set_expiry(key, options.expires);
            }
            Ok(Reply::optional(old))
        }
        ("strlen", [key]) => Ok(Reply::count(snapshot.bytes(key)?.len())),
        ("getrange" | "substr", [key, start, end]) => {
            let start = number(start)?;
            let end = number(end)?;
            let bytes = snapshot.bytes(key)?;
            Ok(Reply::Bulk(bytes.slice(byte_range(
                start,
                end,
                bytes.len(),
            ))))
        }
        ("append", [key, more]) => snapshot.overwrite(key, snapshot.bytes(key)?.len(), more),
        ("setrange", [key, offset, new]) => match usize::try_from(number(offset)?) {
            Err(_) => Err(Reply::error("offset is out of range")),
            Ok(_) if new.is_empty() => Ok(Reply::count(snapshot.bytes(key)?.len())),
            Ok(offset) => snapshot.overwrite(key, offset, new),
        },
        ("incr", [key]) => snapshot.add(key, 1),
        ("decr", [key]) => snapshot.add(key, -1),
        ("incrby", [key, by]) => snapshot.add(key, number(by)?),
        ("decrby", [key, by]) => match number(by)?.checked_neg() {
            Some(by) => snapshot.add(key, by),
            None => Err(Reply::error("decrement would overflow")),
        },
        ("incrbyfloat", [key, by]) => {
            let old = snapshot.string(key)?.map_or(Ok(0.0), |old| float(&old))?;
            let sum = Bytes::from(add_floats(old, float(by)?)?);
            snapshot.replace(key, sum.clone())?;
            Ok(Reply::Bulk(sum))
        }
        _ => Err(arity(name)),
    }
}

impl Snapshot {
    /// Returns a key's string value; empty if the key is absent.
    pub(super) fn bytes(&self, key: &Bytes) -> Outcome<Bytes> {
        self.string(key).map(Option::unwrap_or_default)
    }

    /// Changes a key's string value, and keeps the expiry time and the class.
    fn replace(&mut self, key: &Bytes, bytes: Bytes) -> Outcome<()> {
        let old = self.value(key);
        let value = Value {
            data: Data::String(bytes),
            expires: old.and_then(|old| old.expires),
            class: old.map_or(EntryClass::Kept, |old| old.class),
        };
        self.write(self.name(key), Some(value))
    }

    fn set_all(&mut self, command: &Command) -> Outcome {
        let pairs = command.pairs(0)?;
        let only_new = command.name == "msetnx";
        if only_new && command.keys().any(|key| self.value(key).is_some()) {
            return Ok(Reply::flag(false));
        }
        for [key, value] in pairs {
            self.put(key, Data::String(value.clone()), None)?;
        }
        Ok(if only_new {
            Reply::flag(true)
        } else {
            Reply::OK
        })
    }

    /// Writes bytes at an offset of a key's string, after zeros if the string is shorter, and returns the length.
    pub(super) fn overwrite(&mut self, key: &Bytes, offset: usize, new: &[u8]) -> Outcome {
        let old = self.bytes(key)?;
        let end = offset.saturating_add(new.len());
        if end > VALUE_BYTES_MAX {
            return Err(value_too_large());
        }
        let mut bytes = vec![0; end.max(old.len())];
        bytes[..old.len()].copy_from_slice(&old);
        let written = &mut bytes[offset..end];
        written.copy_from_slice(new);
        let length = bytes.len();
        self.replace(key, bytes.into())?;
        Ok(Reply::count(length))
    }

    fn add(&mut self, key: &Bytes, by: i64) -> Outcome {
        let old = self.string(key)?.map_or(Ok(0), |old| number(&old))?;
        let sum = add_integers(old, by)?;
        self.replace(key, Bytes::from(sum.to_string()))?;
        Ok(Reply::Integer(sum))
    }
}

/// The positions from `start` to `end` inclusive. Unlike in a list, an end before the first position means the first.
pub(super) fn byte_range(start: i64, end: i64, length: usize) -> std::ops::Range<usize> {
    if end < start && start < 0 {
        return 0..0;
    }
    let first = -i64::try_from(length).unwrap_or(i64::MAX);
    range(start, end.max(first), length)
}
