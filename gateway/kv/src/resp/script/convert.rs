//! Converts between replies and Lua values, by Redis's rules. `is_resp3` is the protocol that the script chose with `redis.setresp`.

use std::fmt::NumBuffer;

use bytes::Bytes;
use mlua::{Lua, LuaString, Table, Value};

use crate::resp::number::format_float;
use crate::resp::reply::unpacked;
use crate::resp::{Outcome, Reply};

const DEPTH_MAX: usize = 64;
/// This many strings are created without a look at the clock.
const FEW_STRINGS: usize = 16;
/// The length limit of a status or error reply from a Lua script, in bytes.
const LINE_BYTES_MAX: usize = 4 << 10;

/// Converts the Lua arguments of `redis.call` to bytes.
pub(super) fn to_args(
    values: impl ExactSizeIterator<Item = Value>,
    mut left: usize,
) -> Outcome<Vec<Bytes>> {
    if values.len() == 0 {
        return Err(Reply::error(
            "Please specify at least one argument for this call",
        ));
    }
    let to_arg = |value: Value| match value {
        Value::String(text) => {
            let bytes = text.as_bytes();
            // One string can be passed many times, so the total is limited.
            left = left.checked_sub(bytes.len()).ok_or_else(super::stopped)?;
            Ok(Bytes::copy_from_slice(&bytes))
        }
        Value::Integer(number) => Ok(Bytes::copy_from_slice(
            number.format_into(&mut NumBuffer::new()).as_bytes(),
        )),
        Value::Number(number) => Ok(format_float(number).into()),
        _ => Err(Reply::error(
            "Command arguments must be strings or integers",
        )),
    };
    values.map(to_arg).collect()
}

/// Converts `KEYS` or `ARGV`. Polls `is_stopped` as [`to_lua`] does.
pub(super) fn to_list(
    lua: &Lua,
    strings: &[Bytes],
    is_stopped: &dyn Fn() -> bool,
) -> Option<Table> {
    let in_time = strings
        .iter()
        .enumerate()
        .map(|(index, it)| (index < FEW_STRINGS || !is_stopped()).then(|| LuaString::wrap(it)));
    let list = lua.create_sequence_from(in_time).ok();
    list.filter(|_| strings.len() <= FEW_STRINGS || !is_stopped())
}

/// Converts a reply to a Lua value. Polls `is_stopped`, because creating strings whose hashes collide takes quadratic time.
pub(super) fn to_lua(
    lua: &Lua,
    reply: Reply,
    is_resp3: bool,
    is_stopped: &dyn Fn() -> bool,
) -> mlua::Result<Value> {
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let field = |name: &str, value: Value| lua.create_table_from([(name, value)]).map(Value::Table);
    let convert = |item: Reply| {
        if is_stopped() {
            Err(super::lua::stop())
        } else {
            to_lua(lua, item, is_resp3, is_stopped)
        }
    };
    match reply {
        Reply::Status(text) => field("ok", string(text.as_bytes())?),
        Reply::Line(text) => field("ok", string(text.as_bytes())?),
        Reply::Error(error) => field("err", string(error.line.as_bytes())?),
        Reply::Integer(number) => Ok(Value::Integer(number)),
        Reply::Boolean(flag) => Ok(Value::Boolean(flag)),
        Reply::Double(number) if is_resp3 => field("double", Value::Number(number)),
        Reply::Double(number) => string(format_float(number).as_bytes()),
        Reply::Bulk(bytes) => string(&bytes),
        Reply::Pieces(pieces) => string(&pieces.concat()),
        Reply::Packed(packed) => {
            convert(Reply::Array(unpacked(&packed).map(Reply::Bulk).collect()))
        }
        Reply::Verbatim(text) | Reply::BigNumber(text) => string(text.as_bytes()),
        Reply::Null | Reply::NullArray if is_resp3 => Ok(Value::Nil),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Pairs(items) if is_resp3 => convert(Reply::Array(
            items
                .chunks(2)
                .map(|pair| Reply::Array(pair.to_vec()))
                .collect(),
        )),
        Reply::Set(items) if is_resp3 => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(convert(item)?, true)?;
            }
            field("set", Value::Table(set))
        }
        Reply::Map(items) if is_resp3 => {
            let map = lua.create_table()?;
            let mut items = items.into_iter();
            while let Some((name, value)) = items.next().zip(items.next()) {
                map.raw_set(convert(name)?, convert(value)?)?;
            }
            field("map", Value::Table(map))
        }
        Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Pairs(items) => {
            let table = lua.create_table()?;
            for (index, item) in (1_usize..).zip(items) {
                table.raw_set(index, convert(item)?)?;
            }
            Ok(Value::Table(table))
        }
    }
}

/// Converts a Lua value to a reply. Returns `None` if it would exceed the memory limit, which can happen when tables share elements.
pub(super) fn to_reply(value: &Value, is_resp3: bool, bytes_max: usize) -> Option<Reply> {
    Converter {
        left: bytes_max,
        is_resp3,
    }
    .reply(value, 0)
}

struct Converter {
    left: usize,
    is_resp3: bool,
}

impl Converter {
    #[expect(clippy::as_conversions, reason = "Redis truncates the number")]
    fn reply(&mut self, value: &Value, depth: usize) -> Option<Reply> {
        self.left = self.left.checked_sub(size_of::<Reply>())?;
        Some(match value {
            Value::Boolean(flag) if self.is_resp3 => Reply::Boolean(*flag),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::String(text) => {
                self.left = self.left.checked_sub(text.as_bytes().len())?;
                Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes()))
            }
            Value::Table(_) if depth >= DEPTH_MAX => Reply::error("reached lua stack limit"),
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => Reply::Null,
        })
    }

    /// Converts a Lua table to a reply, ignoring its metamethods.
    fn table(&mut self, table: &Table, depth: usize) -> Option<Reply> {
        let field = |name: &str| table.raw_get::<Value>(name).unwrap_or_default();
        let lines: [fn(String) -> Reply; 3] = [Reply::error_line, Reply::Line, Reply::BigNumber];
        for (name, line) in ["err", "ok", "big_number"].into_iter().zip(lines) {
            if let Value::String(text) = field(name) {
                let bytes = text.as_bytes();
                let text = String::from_utf8_lossy(bytes.get(..LINE_BYTES_MAX).unwrap_or(&bytes));
                self.left = self.left.checked_sub(text.len())?;
                return Some(line(text.replace(['\r', '\n'], " ")));
            }
        }
        if let Value::Table(verbatim) = field("verbatim_string")
            && let Ok(Value::String(text)) = verbatim.raw_get("string")
        {
            self.left = self.left.checked_sub(text.as_bytes().len())?;
            return Some(Reply::Verbatim(text.to_string_lossy()));
        }
        let mut items = Vec::new();
        match (field("double"), field("map"), field("set")) {
            (Value::Number(number), ..) => Some(Reply::Double(number)),
            (Value::Integer(number), ..) => number.to_string().parse().ok().map(Reply::Double),
            (_, Value::Table(map), _) => {
                for (name, value) in map.pairs::<Value, Value>().flatten() {
                    items.extend([self.reply(&name, depth)?, self.reply(&value, depth)?]);
                }
                Some(Reply::Map(items))
            }
            (_, _, Value::Table(set)) => {
                for (member, _) in set.pairs::<Value, Value>().flatten() {
                    items.push(self.reply(&member, depth)?);
                }
                Some(Reply::Set(items))
            }
            _ => {
                for item in table.sequence_values::<Value>() {
                    items.push(self.reply(&item.ok()?, depth)?);
                }
                Some(Reply::Array(items))
            }
        }
    }
}
