//! Parses keywords, database numbers, expiry times and the options of `SET` and `GETEX`.

#![warn(clippy::indexing_slicing)]

use bytes::Bytes;
use ultrakv_cluster::OnlyIf;

use super::number::number;
use super::{Outcome, Reply, error};
use crate::store::DATABASES;

/// An upper bound on the length of a Redis option keyword, in bytes.
const KEYWORD_BYTES_MAX: usize = 32;

/// Lower-cases an argument, for matching against keywords.
pub(super) fn keyword(arg: &[u8]) -> String {
    let bytes = arg.iter().take(KEYWORD_BYTES_MAX);
    bytes
        .map(|byte| char::from(byte.to_ascii_lowercase()))
        .collect()
}

pub(super) fn database(arg: &[u8]) -> Outcome<u8> {
    let index = u8::try_from(number(arg)?).ok().filter(|it| *it < DATABASES);
    index.ok_or_else(|| Reply::error("DB index is out of range"))
}

/// The unit of a time argument, and whether the time is absolute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Unit {
    pub(super) ms: i64,
    pub(super) is_absolute: bool,
}

impl Unit {
    /// The unit of a command or option that takes or returns a time.
    pub(super) fn of(name: &str) -> Self {
        Self {
            ms: if name.starts_with('p') { 1 } else { 1_000 },
            is_absolute: name.ends_with("at") || name.ends_with("time"),
        }
    }

    /// Converts a time to milliseconds since 1970.
    pub(super) fn instant(self, time: i64, now_ms: i64, command: &str) -> Outcome<i64> {
        let base = if self.is_absolute { 0 } else { now_ms };
        let instant = time.checked_mul(self.ms);
        let instant = instant.and_then(|ms| ms.checked_add(base));
        instant.ok_or_else(|| invalid_time(command))
    }

    /// Converts a time argument, which must be a positive number, to milliseconds since 1970.
    pub(super) fn positive(self, arg: &[u8], now_ms: i64, command: &str) -> Outcome<i64> {
        match number(arg)? {
            time @ 1.. => self.instant(time, now_ms, command),
            _ => Err(invalid_time(command)),
        }
    }
}

fn invalid_time(command: &str) -> Reply {
    Reply::error(format!("invalid expire time in '{command}' command"))
}

/// The options of `SET` or `GETEX`.
#[derive(Clone, Copy)]
pub(super) struct Options<'a> {
    pub(super) only_if: OnlyIf,
    /// The value that the key must have, with `IFEQ`.
    pub(super) expected: Option<&'a Bytes>,
    /// The expiry time in milliseconds since 1970.
    pub(super) expires: Option<i64>,
    /// Whether it was given as a time, and not as a TTL.
    pub(super) is_absolute: bool,
    /// Whether the key keeps its TTL: with `KEEPTTL` for `SET`, and without `PERSIST` or a time for `GETEX`.
    pub(super) keeps_ttl: bool,
    pub(super) returns_old: bool,
}

impl<'a> Options<'a> {
    pub(super) const PLAIN: Self = Self {
        only_if: OnlyIf::Always,
        expected: None,
        expires: None,
        is_absolute: false,
        keeps_ttl: false,
        returns_old: false,
    };

    /// Parses the options. An option may be repeated, but not combined with another of its group.
    pub(super) fn parse(command: &str, args: &'a [Bytes], now_ms: i64) -> Outcome<Self> {
        let mut options = Self::PLAIN;
        let is_set = command == "set";
        let mut condition = None::<String>;
        let mut expiry = None::<String>;
        let mut args = args.iter();
        let mut time = None;
        while let Some(arg) = args.next() {
            let arg = keyword(arg);
            let group = match (arg.as_str(), is_set) {
                ("get", true) => {
                    options.returns_old = true;
                    continue;
                }
                ("nx", true) => {
                    options.only_if = OnlyIf::Absent;
                    &mut condition
                }
                ("xx", true) => {
                    options.only_if = OnlyIf::Present;
                    &mut condition
                }
                ("ifeq", true) if condition.is_none() => {
                    options.only_if = OnlyIf::Present;
                    options.expected = Some(args.next().ok_or_else(error::syntax)?);
                    &mut condition
                }
                ("keepttl", true) | ("persist", false) => &mut expiry,
                ("ex" | "px" | "exat" | "pxat", _) => {
                    time = Some((Unit::of(&arg), args.next().ok_or_else(error::syntax)?));
                    &mut expiry
                }
                _ => return Err(error::syntax()),
            };
            if group.as_ref().is_some_and(|earlier| *earlier != arg) {
                return Err(error::syntax());
            }
            *group = Some(arg);
        }
        options.keeps_ttl = expiry.map_or(!is_set, |arg| arg == "keepttl");
        if let Some((unit, arg)) = time {
            options.expires = Some(unit.positive(arg, now_ms, command)?);
            options.is_absolute = unit.is_absolute;
        }
        Ok(options)
    }
}
