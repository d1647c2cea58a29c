//! Encodes Lua values as MessagePack, with the choices of lua-cmsgpack.

#![warn(clippy::indexing_slicing)]

use mlua::{Error, Result, Table, Value};
use rmp::encode;

use super::MEMORY_BYTES_MAX;

/// The nesting limit for encoding Lua tables as MessagePack; a deeper table, as in a cycle, is encoded as nil.
const DEPTH_MAX: usize = 16;

pub(super) fn pack(value: &Value, is_stopped: &dyn Fn() -> bool) -> Result<Vec<u8>> {
    let mut packer = Packer {
        out: Vec::new(),
        is_stopped,
    };
    packer.value(value, 0)?;
    Ok(packer.out)
}

struct Packer<'a> {
    out: Vec<u8>,
    is_stopped: &'a dyn Fn() -> bool,
}

impl Packer<'_> {
    #[expect(
        clippy::as_conversions,
        reason = "a float is narrowed only if that loses nothing"
    )]
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        if (self.is_stopped)() {
            return Err(super::lua::stop());
        }
        // Tables can share their elements, so the output can be far larger than the interpreter's memory.
        if self.out.len() > MEMORY_BYTES_MAX {
            return Err(Error::MemoryError("not enough memory".to_owned()));
        }
        let out = &mut self.out;
        match value {
            Value::Boolean(flag) => encode::write_bool(out, *flag)?,
            Value::Integer(number) => {
                encode::write_sint(out, *number).map_err(Error::external)?;
            }
            Value::Number(number) if f64::from(*number as f32) == *number => {
                encode::write_f32(out, *number as f32).map_err(Error::external)?;
            }
            Value::Number(number) => encode::write_f64(out, *number).map_err(Error::external)?,
            Value::String(text) => {
                let bytes = text.as_bytes();
                let length = u32::try_from(bytes.len()).map_err(Error::external)?;
                encode::write_str_len(out, length).map_err(Error::external)?;
                out.extend_from_slice(&bytes);
            }
            Value::Table(table) if depth < DEPTH_MAX => self.table(table, depth + 1)?,
            _ => encode::write_nil(out)?,
        }
        Ok(())
    }

    /// Encodes a Lua table in MessagePack: as an array if its keys are exactly 1 to n, and otherwise as a map.
    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let mut count = 0_u32;
        let mut last = 0;
        table.for_each(|key: Value, _: Value| {
            count += 1;
            last = last.max(key.as_integer().filter(|it| *it > 0).unwrap_or(i64::MAX));
            Ok(())
        })?;
        if last == i64::from(count) {
            encode::write_array_len(&mut self.out, count).map_err(Error::external)?;
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        encode::write_map_len(&mut self.out, count).map_err(Error::external)?;
        table.for_each(|key: Value, value: Value| {
            self.value(&key, depth)?;
            self.value(&value, depth)
        })
    }
}
