//! Runs one script in a new Lua 5.1 interpreter, so that nothing passes from one script to the next.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::mpsc::Receiver;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, Variadic,
    VmState,
};
use tokio::sync::mpsc::Sender;
use ultrakv_actors::clock::{Clock, Deadline};

use super::{MEMORY_BYTES_MAX, convert, json, pattern, sha1};
use crate::resp::{Outcome, Reply};

const SANDBOX: &str = include_str!("sandbox.lua");

/// Instructions between two deadline checks. It is small because one instruction can copy a string of the largest size.
const INSTRUCTIONS_PER_CHECK: u32 = 100;

pub(super) struct Job {
    pub(super) source: Bytes,
    /// `KEYS`, then `ARGV`.
    pub(super) args: Vec<Bytes>,
    pub(super) key_count: usize,
    pub(super) clock: Clock,
    pub(super) deadline: Deadline,
    /// Sends the script's commands. Each gets one reply, unless the transaction has ended.
    pub(super) calls: Sender<Vec<Bytes>>,
    pub(super) replies: Receiver<Reply>,
}

/// Splits a script into a first line such as `#!lua flags=no-writes`, and the rest.
fn split_header(source: &[u8]) -> (&[u8], &[u8]) {
    let end = memchr::memchr(b'\n', source).filter(|_| source.starts_with(b"#!lua"));
    source.split_at(end.unwrap_or(0))
}

pub(super) fn declares_no_writes(source: &[u8]) -> bool {
    let mut flags = split_header(source).0.split(|byte| b" =,\r".contains(byte));
    flags.any(|flag| flag == b"no-writes")
}

fn interpreter() -> mlua::Result<Lua> {
    let lua = Lua::new_with(
        StdLib::TABLE | StdLib::STRING | StdLib::MATH,
        LuaOptions::new(),
    )?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    Ok(lua)
}

fn compile(lua: &Lua, source: &[u8]) -> Outcome<Function> {
    let chunk = lua.load(split_header(source).1).set_name("@user_script");
    chunk
        .set_mode(ChunkMode::Text)
        .into_function()
        .map_err(|error| {
            let message = match error {
                Error::SyntaxError { message, .. } => message,
                other => other.to_string(),
            };
            Reply::error(format!("Error compiling script (new function): {message}"))
        })
}

/// Refuses a script that does not compile.
pub(super) fn check(source: &[u8]) -> Outcome<()> {
    compile(&interpreter().map_err(Reply::error)?, source).map(drop)
}

impl Job {
    /// The reply, and whether the script compiled. None if it reached a limit.
    pub(super) fn run(self) -> Option<(Reply, bool)> {
        let lua = interpreter().ok()?;
        let script = match compile(&lua, &self.source) {
            Ok(script) => script,
            Err(error) => return Some((error, false)),
        };
        let sha = sha1(&self.source);
        let (status, value) = self.call(&lua, script).ok()?;
        let reply = match (&*status, convert::to_reply(&value)?) {
            ("returned", reply) => reply,
            ("failed", Reply::Error(text)) => Reply::Error(format!("{text} script: {sha}")),
            _ => return None,
        };
        Some((reply, true))
    }

    fn call(self, lua: &Lua, script: Function) -> mlua::Result<(String, Value)> {
        let (clock, deadline, calls, replies) =
            (self.clock, self.deadline, self.calls, self.replies);
        let is_abandoned = Rc::new(Cell::new(false));
        let abandoned = Rc::clone(&is_abandoned);
        let is_stopped = move || is_abandoned.get() || deadline.passed(clock.now());
        let native = lua.create_table()?;
        let check = is_stopped.clone();
        let call = move |lua: &Lua, args: Variadic<Value>| {
            let reply = match convert::to_args(&args) {
                Ok(args) => calls
                    .blocking_send(args)
                    .ok()
                    .and_then(|()| replies.recv().ok()),
                Err(error) => Some(error),
            };
            abandoned.set(reply.is_none());
            convert::to_lua(lua, reply.ok_or_else(stop)?, &check)
        };
        native.set("call", lua.create_function(call)?)?;
        let check = is_stopped.clone();
        native.set("is_stopped", lua.create_function(move |_, ()| Ok(check()))?)?;
        let check = is_stopped.clone();
        let search = move |lua: &Lua, arguments| pattern::search(lua, arguments, &check);
        native.set("search", lua.create_function(search)?)?;
        let check = is_stopped.clone();
        let decode = move |lua: &Lua, text: LuaString| json::decode(lua, &text.as_bytes(), &check);
        native.set("decode", lua.create_function(decode)?)?;
        add_pure_functions(lua, &native)?;
        let strings = |args| convert::to_lua(lua, Reply::Array(Reply::strings(args)), &is_stopped);
        let (keys, arguments) = self.args.split_at(self.key_count);
        let (keys, arguments) = (strings(keys)?, strings(arguments)?);
        let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK);
        lua.set_hook(triggers, move |_, _| {
            if is_stopped() {
                Err(stop())
            } else {
                Ok(VmState::Continue)
            }
        })?;
        let sandbox = lua.load(SANDBOX).set_name("=sandbox");
        sandbox.call((native, script, keys, arguments))
    }
}

pub(super) fn stop() -> Error {
    Error::runtime("the script was stopped")
}

fn add_pure_functions(lua: &Lua, native: &Table) -> mlua::Result<()> {
    native.set("seed", fastrand::u32(..))?;
    native.set("null", Value::NULL)?;
    native.set(
        "sha1",
        lua.create_function(|_, text: LuaString| Ok(sha1(&text.as_bytes())))?,
    )?;
    let bits = |_: &Lua, (operation, one, other): (u8, u32, u32)| {
        Ok(match operation {
            b'&' => one & other,
            b'|' => one | other,
            _ => one ^ other,
        })
    };
    native.set("bits", lua.create_function(bits)?)
}
