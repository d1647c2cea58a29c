//! Decodes JSON and MessagePack. Lua values are built during the parse, so the interpreter's limit on memory applies.

#![warn(clippy::indexing_slicing)]

use std::fmt;

use mlua::{Lua, Value};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The deepest nesting of JSON or MessagePack that a Lua script may decode, which bounds the stack.
const DEPTH_MAX: usize = 127;

/// Decodes JSON for a Lua script. Returns the decoded value, or nil and the error message.
pub(super) fn json(
    lua: &Lua,
    text: &[u8],
    depth_max: usize,
    is_stopped: &dyn Fn() -> bool,
) -> (Value, Option<String>) {
    let mut parser = serde_json::Deserializer::from_slice(text);
    let builder = Builder {
        lua,
        is_stopped,
        null: &Value::NULL,
        depth_left: depth_max.min(DEPTH_MAX),
    };
    match builder
        .deserialize(&mut parser)
        .and_then(|value| parser.end().map(|()| value))
    {
        Ok(value) => (value, None),
        Err(error) => (Value::Nil, Some(error.to_string())),
    }
}

/// Returns the first value of some MessagePack, and the number of bytes after it.
pub(super) fn message_pack(
    lua: &Lua,
    mut bytes: &[u8],
    is_stopped: &dyn Fn() -> bool,
) -> mlua::Result<(Value, usize)> {
    let builder = Builder {
        lua,
        is_stopped,
        null: &Value::Nil,
        depth_left: DEPTH_MAX,
    };
    let value = builder.deserialize(&mut rmp_serde::Deserializer::new(&mut bytes));
    Ok((value.map_err(mlua::Error::runtime)?, bytes.len()))
}

#[derive(Clone, Copy)]
struct Builder<'a> {
    lua: &'a Lua,
    is_stopped: &'a dyn Fn() -> bool,
    null: &'a Value,
    depth_left: usize,
}

impl Builder<'_> {
    /// Returns a new table, and the builder of its elements.
    fn table<E: Error>(self) -> Result<(mlua::Table, Self), E> {
        let too_deep = || E::custom("Found too many nested data structures");
        let depth_left = self.depth_left.checked_sub(1).ok_or_else(too_deep)?;
        Ok((
            self.lua.create_table().map_err(E::custom)?,
            Self { depth_left, ..self },
        ))
    }
}

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        if (self.is_stopped)() {
            return Err(Error::custom(super::lua::stop()));
        }
        parser.deserialize_any(self)
    }
}

#[expect(clippy::as_conversions, reason = "every Lua number is a float")]
impl<'de> Visitor<'de> for Builder<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a value that Lua can hold")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(self.null.clone())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Number(value as f64))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Number(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.visit_bytes(value.as_bytes())
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<Value, E> {
        self.lua
            .create_string(value)
            .map(Value::String)
            .map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let (table, inner) = self.table()?;
        let mut index = 0_usize;
        while let Some(item) = items.next_element_seed(inner)? {
            index += 1;
            table.raw_set(index, item).map_err(Error::custom)?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let (table, inner) = self.table()?;
        while let Some((name, value)) = fields.next_entry_seed(inner, inner)? {
            table.raw_set(name, value).map_err(Error::custom)?;
        }
        Ok(Value::Table(table))
    }
}
