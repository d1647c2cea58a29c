//! The table of commands: their arity, their access and where their keys are.

use bytes::Bytes;
use ultrakv_wire::resp::Reply;

use super::{Outcome, error};
use crate::name;

/// What a command does with stored data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// Nothing: it concerns the connection.
    Local,
}

/// Which arguments are keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Zero,
    First,
    All,
    /// Keys and values alternate.
    Pairs,
}

/// A command's name, arity, access and keys. The arity counts the name; a negative one is a minimum.
type Row = (&'static str, i8, Access, Keys);

/// The most frequent come first.
const TABLE: &[Row] = &[
    ("get", 2, Access::Read, Keys::First),
    ("set", -3, Access::Write, Keys::First),
    ("exists", -2, Access::Read, Keys::All),
    ("del", -2, Access::Write, Keys::All),
    ("setex", 4, Access::Write, Keys::First),
    ("mget", -2, Access::Read, Keys::All),
    ("mset", -3, Access::Write, Keys::Pairs),
    ("append", 3, Access::Write, Keys::First),
    ("decr", 2, Access::Write, Keys::First),
    ("decrby", 3, Access::Write, Keys::First),
    ("expire", -3, Access::Write, Keys::First),
    ("expireat", -3, Access::Write, Keys::First),
    ("expiretime", 2, Access::Read, Keys::First),
    ("getdel", 2, Access::Write, Keys::First),
    ("getex", -2, Access::Write, Keys::First),
    ("getrange", 4, Access::Read, Keys::First),
    ("getset", 3, Access::Write, Keys::First),
    ("incr", 2, Access::Write, Keys::First),
    ("incrby", 3, Access::Write, Keys::First),
    ("msetnx", -3, Access::Write, Keys::Pairs),
    ("persist", 2, Access::Write, Keys::First),
    ("pexpire", -3, Access::Write, Keys::First),
    ("pexpireat", -3, Access::Write, Keys::First),
    ("pexpiretime", 2, Access::Read, Keys::First),
    ("psetex", 4, Access::Write, Keys::First),
    ("pttl", 2, Access::Read, Keys::First),
    ("setnx", 3, Access::Write, Keys::First),
    ("strlen", 2, Access::Read, Keys::First),
    ("ttl", 2, Access::Read, Keys::First),
    ("type", 2, Access::Read, Keys::First),
    ("unlink", -2, Access::Write, Keys::All),
    ("watch", -2, Access::Read, Keys::All),
    ("dbsize", 1, Access::Read, Keys::Zero),
    ("flushall", -1, Access::Write, Keys::Zero),
    ("flushdb", -1, Access::Write, Keys::Zero),
    ("keys", 2, Access::Read, Keys::Zero),
    ("scan", -2, Access::Read, Keys::Zero),
    ("cluster", -2, Access::Read, Keys::Zero),
    ("auth", -2, Access::Local, Keys::Zero),
    ("client", -2, Access::Local, Keys::Zero),
    ("command", -1, Access::Local, Keys::Zero),
    ("config", -2, Access::Local, Keys::Zero),
    ("discard", 1, Access::Local, Keys::Zero),
    ("echo", 2, Access::Local, Keys::Zero),
    ("exec", 1, Access::Local, Keys::Zero),
    ("hello", -1, Access::Local, Keys::Zero),
    ("info", -1, Access::Local, Keys::Zero),
    ("multi", 1, Access::Local, Keys::Zero),
    ("ping", -1, Access::Local, Keys::Zero),
    ("quit", -1, Access::Local, Keys::Zero),
    ("readonly", 1, Access::Local, Keys::Zero),
    ("readwrite", 1, Access::Local, Keys::Zero),
    ("select", 2, Access::Local, Keys::Zero),
    ("unwatch", 1, Access::Local, Keys::Zero),
];

/// A known command with an accepted number of arguments.
pub(super) struct Command {
    /// In lower case.
    pub(super) name: &'static str,
    pub(super) access: Access,
    pub(super) layout: Keys,
    /// The name as it was sent, then the arguments.
    pub(super) words: Vec<Bytes>,
}

impl Command {
    pub(super) fn parse(words: Vec<Bytes>) -> Outcome<Self> {
        let (given, arguments) = words.split_first().ok_or_else(error::syntax)?;
        let (name, arity, access, layout) =
            find(given).ok_or_else(|| error::unknown(given, arguments))?;
        let least = usize::from(arity.unsigned_abs());
        if words.len() < least || (arity > 0 && words.len() > least) {
            return Err(error::arity(name));
        }
        let command = Self {
            name,
            access,
            layout,
            words,
        };
        for key in command.keys() {
            name::check(key, "key").map_err(error::failed)?;
        }
        Ok(command)
    }

    pub(super) fn arguments(&self) -> &[Bytes] {
        self.words.get(1..).unwrap_or_default()
    }

    pub(super) fn keys(&self) -> std::iter::StepBy<std::slice::Iter<'_, Bytes>> {
        let arguments = self.arguments();
        let (count, step) = match self.layout {
            Keys::Zero => (0, 1),
            Keys::First => (1, 1),
            Keys::All => (arguments.len(), 1),
            Keys::Pairs => (arguments.len(), 2),
        };
        let keys = arguments.get(..count).unwrap_or_default();
        keys.iter().step_by(step)
    }

    /// The keys and values of `MSET`.
    pub(super) fn pairs(&self) -> Outcome<&[[Bytes; 2]]> {
        match self.arguments().as_chunks::<2>() {
            (pairs, []) => Ok(pairs),
            _ => Err(error::arity(self.name)),
        }
    }
}

fn find(name: &[u8]) -> Option<Row> {
    let mut rows = TABLE.iter().copied();
    rows.find(|row| name.eq_ignore_ascii_case(row.0.as_bytes()))
}

/// `COMMAND`, from which cluster clients learn where the keys are.
pub(super) fn describe(arguments: &[Bytes]) -> Outcome {
    let all = || Reply::Array(TABLE.iter().copied().map(description).collect());
    let Some((subcommand, names)) = arguments.split_first() else {
        return Ok(all());
    };
    match (super::options::keyword(subcommand).as_str(), names) {
        ("info", []) => Ok(all()),
        ("info", _) => {
            let rows = names.iter().map(|name| find(name));
            let rows = rows.map(|row| row.map_or(Reply::Null, description));
            Ok(Reply::Array(rows.collect()))
        }
        ("count", []) => Ok(Reply::count(TABLE.len())),
        ("list", []) => Ok(Reply::Array(
            TABLE.iter().map(|row| Reply::text(row.0)).collect(),
        )),
        _ => Err(error::unknown_subcommand("command", subcommand)),
    }
}

fn description((name, arity, access, layout): Row) -> Reply {
    let flags = match access {
        Access::Read => vec![Reply::Status("readonly")],
        Access::Write => vec![Reply::Status("write")],
        Access::Local => Vec::new(),
    };
    let positions: [i64; 3] = match layout {
        Keys::Zero => [0, 0, 0],
        Keys::First => [1, 1, 1],
        Keys::All => [1, -1, 1],
        Keys::Pairs => [1, -1, 2],
    };
    let mut fields = vec![
        Reply::text(name),
        Reply::Integer(i64::from(arity)),
        Reply::Array(flags),
    ];
    fields.extend(positions.map(Reply::Integer));
    // No categories, tips, key specifications or subcommands.
    fields.resize(10, Reply::Array(Vec::new()));
    Reply::Array(fields)
}
