//! `SET` and its older forms. Each comes down to one conditional write, which a transaction's snapshot or the key's shard applies.

use bytes::Bytes;
use ultrakv_cluster::OnlyIf;

use crate::resp::options::{Options, Unit};
use crate::resp::snapshot::{Snapshot, Value};
use crate::resp::value::Data;
use crate::resp::{Outcome, Reply};
use crate::store::is_met;

pub(in crate::resp) struct Set<'a> {
    pub(in crate::resp) key: &'a Bytes,
    pub(in crate::resp) value: &'a Bytes,
    pub(in crate::resp) options: Options<'a>,
}

impl<'a> Set<'a> {
    /// Returns `None` for other commands.
    pub(in crate::resp) fn parse(
        name: &str,
        arguments: &'a [Bytes],
        now_ms: i64,
    ) -> Outcome<Option<Self>> {
        let mut options = Options::PLAIN;
        let (key, value) = match (name, arguments) {
            ("set", [key, value, rest @ ..]) => {
                options = Options::parse(name, rest, now_ms)?;
                (key, value)
            }
            ("setex" | "psetex", [key, time, value]) => {
                options.expires = Some(Unit::of(name).positive(time, now_ms, name)?);
                (key, value)
            }
            ("setnx", [key, value]) => {
                options.only_if = OnlyIf::Absent;
                (key, value)
            }
            ("getset", [key, value]) => {
                options.returns_old = true;
                (key, value)
            }
            _ => return Ok(None),
        };
        Ok(Some(Self {
            key,
            value,
            options,
        }))
    }

    /// Whether the command is more than its write: it reads the key first, or has an expiry time, which only the owner can set exactly.
    pub(in crate::resp) const fn needs_snapshot(&self) -> bool {
        let options = &self.options;
        options.keeps_ttl
            || options.returns_old
            || options.expected.is_some()
            || options.is_absolute
    }

    /// The key's new value, and the condition for writing it.
    pub(in crate::resp) fn write(&self) -> (Value, OnlyIf) {
        let value = Value::new(Data::String(self.value.clone()), self.options.expires);
        (value, self.options.only_if)
    }

    /// The reply of a command that does not return the old value.
    pub(in crate::resp) fn reply(name: &str, is_written: bool) -> Reply {
        match name {
            "setnx" => Reply::flag(is_written),
            _ if is_written => Reply::OK,
            _ => Reply::Null,
        }
    }

    pub(super) fn run(&self, name: &str, snapshot: &mut Snapshot) -> Outcome {
        let key = self.key;
        let options = self.options;
        let (mut value, only_if) = self.write();
        let old = if options.returns_old || options.expected.is_some() {
            snapshot.string(key)?
        } else {
            None
        };
        if options.keeps_ttl {
            value.expires = snapshot.value(key).and_then(|it| it.expires);
        }
        let is_written = is_met(only_if, snapshot.value(key).map(|_| 0))
            && options.expected.is_none_or(|it| Some(it) == old.as_ref());
        if is_written {
            snapshot.write(snapshot.name(key), Some(value))?;
        }
        Ok(if options.returns_old {
            Reply::optional(old)
        } else {
            Self::reply(name, is_written)
        })
    }
}
