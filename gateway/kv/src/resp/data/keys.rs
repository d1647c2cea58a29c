//! Commands for keys of any type.

use bytes::Bytes;
use ultrakv_base::to_usize;
use ultrakv_cache::{ENTRY_OVERHEAD_BYTES, EntryClass};

use crate::resp::command::Command;
use crate::resp::error::{shown, syntax, unknown_subcommand};
use crate::resp::number::number;
use crate::resp::options::{Unit, database, keyword};
use crate::resp::snapshot::{Snapshot, Value};
use crate::resp::{Outcome, Reply};
use crate::store::Name;

pub(in crate::resp) fn run(snapshot: &mut Snapshot, command: &Command) -> Outcome {
    let name = command.name;
    match (name, command.arguments()) {
        ("exists" | "touch", keys) => {
            let present = keys.iter().filter_map(|key| snapshot.value(key));
            Ok(Reply::count(present.count()))
        }
        ("del" | "unlink", keys) => {
            let removed = keys.iter().filter_map(|key| snapshot.remove(key));
            Ok(Reply::count(removed.count()))
        }
        ("type", [key]) => {
            let value = snapshot.value(key);
            Ok(Reply::Status(
                value.map_or("none", |it| it.data.type_name()),
            ))
        }
        ("ttl" | "pttl" | "expiretime" | "pexpiretime", [key]) => {
            Ok(Reply::Integer(snapshot.time(key, Unit::of(name))))
        }
        ("persist", [key]) => Ok(Reply::flag(snapshot.set_expiry(key, None))),
        ("expire" | "pexpire" | "expireat" | "pexpireat", [key, time, flags @ ..]) => {
            snapshot.expire(name, key, time, flags)
        }
        ("rename" | "renamenx", [key, new]) => {
            if snapshot.value(key).is_none() {
                return Err(Reply::error("no such key"));
            }
            let is_moved =
                key != new && snapshot.copy(key, snapshot.name(new), name == "rename")?;
            if is_moved {
                snapshot.remove(key);
            }
            Ok(if name == "rename" {
                Reply::OK
            } else {
                Reply::flag(is_moved)
            })
        }
        ("copy" | "move", [key, ..]) => {
            let (target, replaces) = target(command, snapshot.database)?;
            if target == snapshot.name(key) {
                return Err(Reply::error("source and destination objects are the same"));
            }
            let is_copied = snapshot.copy(key, target, replaces)?;
            if is_copied && name == "move" {
                snapshot.remove(key);
            }
            Ok(Reply::flag(is_copied))
        }
        ("memory", [arg, key, ..]) if keyword(arg) == "usage" => {
            let overhead = to_usize(ENTRY_OVERHEAD_BYTES) + key.len();
            let bytes = snapshot.value(key).map(|it| it.data.encoded_bytes());
            Ok(bytes.map_or(Reply::Null, |bytes| Reply::count(overhead + bytes)))
        }
        ("memory", [arg, ..]) => Err(unknown_subcommand(name, arg)),
        _ => Err(syntax()),
    }
}

/// Parses the destination key of `COPY` or `MOVE`, and whether an existing value there may be replaced.
pub(in crate::resp) fn target(command: &Command, current: u8) -> Outcome<(Name, bool)> {
    let (key, mut options) = match (command.name, command.arguments()) {
        ("move", [key, index]) => return Ok(((database(index)?, key.clone()), false)),
        (_, [_, key, options @ ..]) => (key, options.iter()),
        _ => return Err(syntax()),
    };
    let mut index = current;
    let mut replaces = false;
    while let Some(arg) = options.next() {
        match keyword(arg).as_str() {
            "replace" => replaces = true,
            "db" => index = database(options.next().ok_or_else(syntax)?)?,
            _ => return Err(syntax()),
        }
    }
    Ok(((index, key.clone()), replaces))
}

impl Snapshot {
    fn copy(&mut self, key: &Bytes, target: Name, replaces: bool) -> Outcome<bool> {
        let value = self
            .value(key)
            .filter(|_| replaces || self.value_of(&target).is_none());
        let Some(value) = value.cloned() else {
            return Ok(false);
        };
        // The policy decides the class of the new key.
        let class = EntryClass::Kept;
        self.write(target, Some(Value { class, ..value }))
            .map(|()| true)
    }

    /// When the key expires; -1 if it never does, and -2 if it is absent.
    fn time(&self, key: &Bytes, unit: Unit) -> i64 {
        let base = if unit.is_absolute { 0 } else { self.now_ms };
        match self.value(key).map(|value| value.expires) {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => (at - base).max(0).saturating_add(unit.ms / 2) / unit.ms,
        }
    }

    fn expire(&mut self, name: &str, key: &Bytes, time: &[u8], flags: &[Bytes]) -> Outcome {
        let mut nx = false;
        let mut xx = false;
        let mut gt = false;
        let mut lt = false;
        for arg in flags {
            match keyword(arg).as_str() {
                "nx" => nx = true,
                "xx" => xx = true,
                "gt" => gt = true,
                "lt" => lt = true,
                _ => return Err(Reply::error(format!("Unsupported option {}", shown(arg)))),
            }
        }
        if (nx && (xx || gt || lt)) || (gt && lt) {
            let which = if nx {
                "NX and XX, GT or LT"
            } else {
                "GT and LT"
            };
            let text = format!("{which} options at the same time are not compatible");
            return Err(Reply::error(text));
        }
        let at = Unit::of(name).instant(number(time)?, self.now_ms, name)?;
        let is_refused = match self.value(key).and_then(|value| value.expires) {
            None => xx || gt,
            Some(old) => nx || (gt && at <= old) || (lt && at >= old),
        };
        Ok(Reply::flag(!is_refused && self.set_expiry(key, Some(at))))
    }
}
