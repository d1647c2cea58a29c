//! What the string commands do, over a snapshot of their keys. There is no I/O here.

use std::collections::BTreeMap;

use bytes::Bytes;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::EntryRefusal;
use ultrakv_wire::resp::Reply;

use super::command::Command;
use super::options::{Condition, Options, Unit, keyword, number};
use super::{Outcome, error, server};

/// No entry is larger; a transaction stops appending here.
const VALUE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct Value {
    pub(super) bytes: Bytes,
    /// In milliseconds since 1970.
    pub(super) expires: Option<i64>,
    pub(super) class: EntryClass,
}

/// One key, as it was read and as the commands have left it.
#[derive(Default)]
pub(super) struct Key {
    /// None if it was absent.
    pub(super) version: Option<u64>,
    pub(super) value: Option<Value>,
    pub(super) is_changed: bool,
}

pub(super) struct Snapshot {
    pub(super) keys: BTreeMap<Bytes, Key>,
    pub(super) now_ms: i64,
}

impl Snapshot {
    /// Runs a command whose keys were read. One that fails changes nothing.
    pub(super) fn execute(&mut self, command: &Command) -> Outcome {
        let (name, arguments) = (command.name, command.arguments());
        if let Some((key, value, options)) = Options::of_set(name, arguments, self.now_ms)? {
            let (old, is_written) = self.set(key, value, options);
            return Ok(match name {
                "setnx" => flag(is_written),
                _ if options.returns_old => old,
                _ if is_written => Reply::OK,
                _ => Reply::Null,
            });
        }
        match (name, arguments) {
            ("get", [key]) => Ok(self.get(key)),
            ("mget", keys) => Ok(Reply::Array(keys.iter().map(|key| self.get(key)).collect())),
            ("exists", keys) => {
                let present = keys.iter().filter_map(|key| self.value(key));
                Ok(Reply::count(present.count()))
            }
            ("del" | "unlink", keys) => {
                let removed = keys.iter().filter_map(|key| self.remove(key));
                Ok(Reply::count(removed.count()))
            }
            ("mset" | "msetnx", _) => self.set_all(command),
            ("getdel", [key]) => Ok(self.remove(key).map_or(Reply::Null, Reply::Bulk)),
            ("getex", [key, rest @ ..]) => {
                let (options, reply) = (Options::parse(name, rest, self.now_ms)?, self.get(key));
                if !options.keeps_ttl {
                    self.set_expiry(key, options.expires);
                }
                Ok(reply)
            }
            ("strlen", [key]) => Ok(Reply::count(self.bytes(key).len())),
            ("type", [key]) => Ok(Reply::Status(self.value(key).map_or("none", |_| "string"))),
            ("getrange", [key, start, end]) => {
                let range = substring(&self.bytes(key), number(start)?, number(end)?);
                Ok(Reply::Bulk(range.unwrap_or_default()))
            }
            ("append", [key, more]) => self.append(key, more),
            ("incr", [key]) => self.add(key, 1),
            ("decr", [key]) => self.add(key, -1),
            ("incrby", [key, by]) => self.add(key, number(by)?),
            ("decrby", [key, by]) => match number(by)?.checked_neg() {
                Some(by) => self.add(key, by),
                None => Err(Reply::error("decrement would overflow")),
            },
            ("ttl" | "pttl" | "expiretime" | "pexpiretime", [key]) => {
                Ok(Reply::Integer(self.time(key, Unit::of(name))))
            }
            ("persist", [key]) => Ok(flag(self.set_expiry(key, None))),
            ("expire" | "pexpire" | "expireat" | "pexpireat", [key, time, flags @ ..]) => {
                self.expire(name, key, time, flags)
            }
            ("unwatch", []) => Ok(Reply::OK),
            _ => server::stateless(command),
        }
    }

    fn value(&self, key: &Bytes) -> Option<&Value> {
        self.keys.get(key)?.value.as_ref()
    }

    fn get(&self, key: &Bytes) -> Reply {
        let value = self.value(key);
        value.map_or(Reply::Null, |value| Reply::Bulk(value.bytes.clone()))
    }

    /// The value; empty if there is none.
    fn bytes(&self, key: &Bytes) -> Bytes {
        let value = self.value(key);
        value.map(|value| value.bytes.clone()).unwrap_or_default()
    }

    /// A value that has expired is removed.
    fn write(&mut self, key: &Bytes, value: Option<Value>) {
        let now_ms = self.now_ms;
        let key = self.keys.entry(key.clone()).or_default();
        key.value = value.filter(|value| value.expires.is_none_or(|at| at > now_ms));
        key.is_changed = true;
    }

    fn remove(&mut self, key: &Bytes) -> Option<Bytes> {
        let bytes = self.value(key)?.bytes.clone();
        self.write(key, None);
        Some(bytes)
    }

    /// Changes the bytes, and keeps the expiry time and the class.
    fn replace(&mut self, key: &Bytes, bytes: Bytes) {
        let old = self.value(key);
        let value = Value {
            bytes,
            expires: old.and_then(|old| old.expires),
            class: old.map_or(EntryClass::Kept, |old| old.class),
        };
        self.write(key, Some(value));
    }

    /// Returns the old value, and whether the condition held.
    fn set(&mut self, key: &Bytes, bytes: &Bytes, options: Options<'_>) -> (Reply, bool) {
        let (reply, old) = (self.get(key), self.value(key));
        let holds = match options.condition {
            Condition::Always => true,
            Condition::Absent => old.is_none(),
            Condition::Present => old.is_some(),
            Condition::Equal(expected) => old.is_some_and(|old| old.bytes == *expected),
        };
        let kept = old.filter(|_| options.keeps_ttl);
        let value = Value {
            bytes: bytes.clone(),
            expires: kept.map_or(options.expires, |old| old.expires),
            class: EntryClass::Kept,
        };
        if holds {
            self.write(key, Some(value));
        }
        (reply, holds)
    }

    fn set_all(&mut self, command: &Command) -> Outcome {
        let (pairs, only_new) = (command.pairs()?, command.name == "msetnx");
        if only_new && command.keys().any(|key| self.value(key).is_some()) {
            return Ok(flag(false));
        }
        for [key, value] in pairs {
            self.set(key, value, Options::PLAIN);
        }
        Ok(if only_new { flag(true) } else { Reply::OK })
    }

    fn append(&mut self, key: &Bytes, more: &[u8]) -> Outcome {
        let old = self.bytes(key);
        let length = old.len() + more.len();
        if length > VALUE_BYTES_MAX {
            return Err(error::failed(EntryRefusal::TooLarge));
        }
        self.replace(key, Bytes::from([&*old, more].concat()));
        Ok(Reply::count(length))
    }

    fn add(&mut self, key: &Bytes, by: i64) -> Outcome {
        let old = self.value(key).map_or(Ok(0), |old| number(&old.bytes))?;
        let overflow = || Reply::error("increment or decrement would overflow");
        let sum = old.checked_add(by).ok_or_else(overflow)?;
        self.replace(key, Bytes::from(sum.to_string()));
        Ok(Reply::Integer(sum))
    }

    /// When the key expires; -1 if it never does, and -2 if it is absent.
    fn time(&self, key: &Bytes, unit: Unit) -> i64 {
        let base = if unit.is_absolute { 0 } else { self.now_ms };
        match self.value(key).map(|value| value.expires) {
            None => -2,
            Some(None) => -1,
            Some(Some(at)) => (at - base).saturating_add(unit.ms / 2) / unit.ms,
        }
    }

    /// Returns whether that changed anything.
    fn set_expiry(&mut self, key: &Bytes, expires: Option<i64>) -> bool {
        let Some(mut value) = self.value(key).cloned() else {
            return false;
        };
        if value.expires.is_none() && expires.is_none() {
            return false;
        }
        value.expires = expires;
        self.write(key, Some(value));
        true
    }

    fn expire(&mut self, name: &str, key: &Bytes, time: &[u8], flags: &[Bytes]) -> Outcome {
        let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
        for word in flags {
            match keyword(word).as_str() {
                "nx" => nx = true,
                "xx" => xx = true,
                "gt" => gt = true,
                "lt" => lt = true,
                _ => {
                    let word = error::shown(word);
                    return Err(Reply::error(format!("Unsupported option {word}")));
                }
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
        Ok(flag(!is_refused && self.set_expiry(key, Some(at))))
    }
}

pub(super) fn flag(is_true: bool) -> Reply {
    Reply::Integer(i64::from(is_true))
}

/// The bytes from `start` to `end` inclusive; a negative position counts from the end.
fn substring(bytes: &Bytes, start: i64, end: i64) -> Option<Bytes> {
    if end < start && start < 0 {
        return None;
    }
    let length = i64::try_from(bytes.len()).ok()?;
    let position = |at: i64| if at < 0 { (length + at).max(0) } else { at };
    let start = usize::try_from(position(start)).ok()?;
    let end = usize::try_from(position(end).min(length - 1)).ok()?;
    (start <= end).then(|| bytes.slice(start..=end))
}
