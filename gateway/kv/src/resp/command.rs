//! A parsed command, and where its keys are.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::resp::integer;

use super::options::keyword;
use super::script::Script;
use super::service::Service;
use super::table::{Run, TABLE};
use super::{Outcome, Reply, error};

/// The length limit of a key, which a transaction's record sets.
pub(super) const KEY_BYTES_MAX: usize = 65_535;

pub(super) fn check_key(key: &[u8]) -> Outcome<()> {
    if key.len() <= KEY_BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "a key is limited to {KEY_BYTES_MAX} bytes, this one has {}",
        key.len()
    );
    Err(error::failed(Problem::bad_request("name_invalid", detail)))
}

/// What a command does with stored data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// No access: the command concerns only the connection.
    Local,
}

/// Which arguments are keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Zero,
    First,
    Second,
    Two,
    All,
    /// The command's arguments alternate between keys and values.
    Pairs,
    /// The command's arguments are a key count, then the keys.
    Counted,
    /// The command's arguments are a destination key, a key count, then the keys.
    StoreCounted,
    /// The command's arguments are a script, a key count, then the keys.
    Script,
}

/// A known command with an accepted number of arguments.
pub(super) struct Command {
    /// The command name in lower case.
    pub(super) name: &'static str,
    /// The command's index in the table of all Redis commands.
    pub(super) index: usize,
    arity: i8,
    pub(super) access: Access,
    pub(super) layout: Keys,
    pub(super) run: Option<Run>,
    /// The command's name as it was sent, then its arguments.
    pub(super) argv: Vec<Bytes>,
    /// The script that `EVAL` or one of its forms names, once it has been looked up.
    pub(super) script: Option<Box<Outcome<Script>>>,
}

impl Command {
    pub(super) fn parse(argv: Vec<Bytes>) -> Outcome<Self> {
        Self::parse_counted(argv, None)
    }

    /// Parses a client's command, and counts it for the client's service.
    pub(super) fn parse_counted(argv: Vec<Bytes>, service: Option<&Service>) -> Outcome<Self> {
        let (given, arguments) = argv.split_first().ok_or_else(error::syntax)?;
        let mut command = find(given).ok_or_else(|| error::unknown(given, arguments))?;
        command.argv = argv;
        let checked = command.check();
        if let Some([calls, rejected]) = service.and_then(|it| it.calls.get(command.index)) {
            if checked.is_ok() { calls } else { rejected }.add(1);
        }
        checked.map(|()| command)
    }

    pub(super) fn check(&self) -> Outcome<()> {
        let least = usize::from(self.arity.unsigned_abs());
        if self.argv.len() < least || (self.arity > 0 && self.argv.len() > least) {
            return Err(error::arity(self.name));
        }
        self.keys().try_for_each(|key| check_key(key))
    }

    pub(super) fn arguments(&self) -> &[Bytes] {
        self.argv.get(1..).debug_unwrap_or_default()
    }

    /// Returns the keys. An invalid key count yields none, and the command then fails when it runs.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let arguments = self.arguments();
        let after = |at: usize| {
            let count = arguments.get(at).and_then(|arg| integer(arg));
            let count = count.and_then(|count| usize::try_from(count).ok());
            at + 1..count.unwrap_or(0).saturating_add(at + 1)
        };
        let range: Range<usize> = match self.layout {
            Keys::Zero => 0..0,
            Keys::First => 0..1,
            Keys::Second => 1..2,
            Keys::Two => 0..2,
            Keys::All | Keys::Pairs => 0..arguments.len(),
            Keys::Counted => after(0),
            Keys::StoreCounted | Keys::Script => after(1),
        };
        let target = arguments
            .first()
            .filter(|_| self.layout == Keys::StoreCounted);
        let keys = arguments.get(range).unwrap_or_default().iter();
        let step = if self.layout == Keys::Pairs { 2 } else { 1 };
        target.into_iter().chain(keys.step_by(step))
    }

    /// Returns the name-value pairs of `MSET` or `HSET`, after `skipped` other arguments.
    pub(super) fn pairs(&self, skipped: usize) -> Outcome<&[[Bytes; 2]]> {
        match self.arguments()[skipped..].as_chunks::<2>() {
            (pairs, []) => Ok(pairs),
            _ => Err(error::arity(self.name)),
        }
    }

    /// Whether the command reads the values of its keys.
    pub(super) fn needs_values(&self) -> bool {
        match self.name {
            "set" => self
                .argv
                .iter()
                .skip(3)
                .any(|it| matches!(keyword(it).as_str(), "get" | "ifeq")),
            "setex" | "psetex" | "setnx" | "mset" | "msetnx" | "del" | "unlink" | "exists"
            | "touch" | "ttl" | "pttl" | "expiretime" | "pexpiretime" => false,
            _ => true,
        }
    }

    /// Whether the command's time grows with the size of its collections, whatever its arguments.
    pub(super) fn visits_all_elements(&self) -> bool {
        const PREFIXES: [&str; 20] = [
            "hgetall",
            "hkeys",
            "hvals",
            "hscan",
            "linsert",
            "lpos",
            "lrem",
            "smembers",
            "sscan",
            "sdiff",
            "sinter",
            "sunion",
            "zscan",
            "zdiff",
            "zinter",
            "zunion",
            "zrangestore",
            "copy",
            "move",
            "rename",
        ];
        PREFIXES.iter().any(|it| self.name.starts_with(it))
    }

    pub(super) fn bytes(&self) -> usize {
        self.argv.iter().map(Bytes::len).sum()
    }

    fn description(self) -> Reply {
        let mut flags = match self.access {
            Access::Read => vec![Reply::Status("readonly")],
            Access::Write => vec![Reply::Status("write")],
            Access::Local => Vec::new(),
        };
        let positions: [i64; 3] = match self.layout {
            Keys::Zero | Keys::Counted | Keys::Script => [0, 0, 0],
            Keys::First | Keys::StoreCounted => [1, 1, 1],
            Keys::Second => [2, 2, 1],
            Keys::Two => [1, 2, 1],
            Keys::All => [1, -1, 1],
            Keys::Pairs => [1, -1, 2],
        };
        if matches!(
            self.layout,
            Keys::Counted | Keys::StoreCounted | Keys::Script
        ) {
            flags.push(Reply::Status("movablekeys"));
        }
        let mut fields = vec![
            Reply::text(self.name),
            Reply::Integer(i64::from(self.arity)),
            Reply::Array(flags),
        ];
        fields.extend(positions.map(Reply::Integer));
        // No categories, tips, key specifications or subcommands.
        fields.resize(10, Reply::Array(Vec::new()));
        Reply::Array(fields)
    }
}

/// Returns every known command, without arguments.
pub(super) fn all() -> impl Iterator<Item = Command> {
    let rows = TABLE
        .iter()
        .flat_map(|&(access, run, rows)| rows.iter().map(move |row| (access, run, row)));
    rows.enumerate()
        .map(|(index, (access, run, &(name, arity, layout)))| Command {
            name,
            index,
            arity,
            access,
            layout,
            run,
            argv: Vec::new(),
            script: None,
        })
}

pub(super) fn find(name: &[u8]) -> Option<Command> {
    static BY_LENGTH: LazyLock<Vec<Vec<Command>>> = LazyLock::new(|| {
        let longest = all().map(|it| it.name.len()).max().unwrap_or(0);
        let of_length = |length| all().filter(|it| it.name.len() == length).collect();
        (0..=longest).map(of_length).collect()
    });
    let mut commands = BY_LENGTH.get(name.len())?.iter();
    let found = commands.find(|it| name.eq_ignore_ascii_case(it.name.as_bytes()))?;
    Some(Command {
        argv: Vec::new(),
        script: None,
        ..*found
    })
}

/// Runs `COMMAND`, from which cluster clients learn the key positions.
pub(super) fn describe(arguments: &[Bytes]) -> Outcome {
    let described = || Reply::Array(all().map(Command::description).collect());
    let Some((subcommand, names)) = arguments.split_first() else {
        return Ok(described());
    };
    match (keyword(subcommand).as_str(), names) {
        ("info", []) => Ok(described()),
        ("info", _) => {
            let rows = names.iter().map(|name| find(name));
            let rows = rows.map(|row| row.map_or(Reply::Null, Command::description));
            Ok(Reply::Array(rows.collect()))
        }
        ("count", []) => Ok(Reply::count(all().count())),
        ("list", []) => Ok(Reply::Array(all().map(|it| Reply::text(it.name)).collect())),
        ("getkeys", [_, ..]) => match Reply::strings(Command::parse(names.to_vec())?.keys()) {
            keys if keys.is_empty() => Err(Reply::error("The command has no key arguments")),
            keys => Ok(Reply::Array(keys)),
        },
        _ => Err(error::unknown_subcommand("command", subcommand)),
    }
}
