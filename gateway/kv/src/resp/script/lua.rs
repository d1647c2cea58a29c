//! Runs scripts in Lua 5.1. Each thread keeps an interpreter for each of a few services, with their scripts compiled. The sandbox lets
//! nothing pass from one call to the next.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value,
    VmState,
};
use ultrakv_actors::clock::{Clock, Stopwatch};
use ultrakv_cluster::entry::RECORD_BYTES_MAX;

use super::{Job, MEMORY_BYTES_MAX, Script, convert, decode, pack, pattern, sha1, stopped};
use crate::resp::error::ErrorReply;
use crate::resp::error::shown;
use crate::resp::server::REDIS_VERSION;
use crate::resp::{Outcome, Reply};

const SANDBOX: &str = include_str!("sandbox.lua");
/// The Lua libraries that are compiled when a script first uses them.
const LIBRARIES: [(&str, &str); 4] = [
    ("bit", include_str!("bit.lua")),
    ("cjson", include_str!("cjson.lua")),
    ("cmsgpack", include_str!("cmsgpack.lua")),
    ("struct", include_str!("struct.lua")),
];
/// The flags that a script's `#!lua flags=` line may have. Only `no-writes` has an effect here.
const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

/// Instructions between two deadline checks. It is small because one instruction can copy a string of the largest size.
const INSTRUCTIONS_PER_CHECK: u32 = 100;

/// The most `and`, `or`, `elseif` and `break` keywords in a script. Lua's compiler cannot be interrupted, and its time grows with the
/// square of the jumps in one expression or statement.
const JUMPS_MAX: usize = 20_000;

/// The limits on the interpreters that a thread keeps, and on the scripts and the memory of each.
const INTERPRETERS_MAX: usize = 8;
const COMPILED_MAX: usize = 256;
const KEPT_BYTES_MAX: usize = 2 << 20;

/// The most that Lua needs for a string in a list, in addition to its bytes.
const STRING_OVERHEAD_BYTES: usize = 64;

thread_local! {
    /// By the service's number, the most recently used last.
    static INTERPRETERS: RefCell<Vec<(usize, Interpreter)>> = const { RefCell::new(Vec::new()) };
}

/// What one run may take.
#[derive(Clone, Copy, Default)]
pub(super) struct Limits {
    pub(super) time: Duration,
    pub(super) memory_bytes: usize,
    /// The longest source that it may compile.
    pub(super) source_bytes: usize,
}

pub(super) struct Ran {
    /// `None` if the script reached a limit, or a command stopped it.
    pub(super) reply: Option<Reply>,
    pub(super) job: Job,
    pub(super) time: Duration,
}

/// The run in progress, as the native functions see it.
#[derive(Default)]
struct Context {
    job: RefCell<Option<Job>>,
    watch: Cell<Option<Stopwatch>>,
    limits: Cell<Limits>,
    waited: Cell<Duration>,
    is_abandoned: Cell<bool>,
}

struct Interpreter {
    /// The sandbox's function that runs a script.
    run: Function,
    compiled: BTreeMap<Bytes, Function>,
    context: Rc<Context>,
    lua: Lua,
}

/// Parses a first line such as `#!lua flags=no-writes`. Returns whether it has that flag, and the rest of the script.
pub(super) fn parse_header(source: &[u8]) -> Outcome<(bool, &[u8])> {
    if !source.starts_with(b"#!") {
        return Ok((false, source));
    }
    let end =
        memchr::memchr(b'\n', source).ok_or_else(|| Reply::error("Invalid script shebang"))?;
    let (header, body) = source.split_at(end);
    let header = String::from_utf8_lossy(header);
    let refused =
        |what: &str, text: &str| Reply::error(format!("{what}: {}", shown(text.as_bytes())));
    let mut options = header.split_whitespace();
    let mut is_read_only = false;
    if let Some(engine) = options.next().filter(|it| *it != "#!lua") {
        return Err(refused("Unexpected engine in script shebang", engine));
    }
    for option in options {
        let flags = option.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| refused("Unknown lua shebang option", option))?;
        for flag in flags.split_terminator(',') {
            if !FLAGS.contains(&flag) {
                return Err(refused("Unexpected flag in script shebang", flag));
            }
            is_read_only |= flag == "no-writes";
        }
    }
    Ok((is_read_only, body))
}

fn interpreter() -> mlua::Result<Lua> {
    let lua = Lua::new_with(
        StdLib::TABLE | StdLib::STRING | StdLib::MATH,
        LuaOptions::new(),
    )?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    Ok(lua)
}

/// Compiles source, and never precompiled code, which Lua does not verify.
fn load(lua: &Lua, source: &[u8], name: &str) -> Result<Function, String> {
    let words = source.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    let jumps = words.filter(|word| matches!(*word, b"and" | b"or" | b"elseif" | b"break"));
    if source.len() > RECORD_BYTES_MAX || jumps.count() > JUMPS_MAX {
        return Err(format!(
            "source is limited to 1 MiB and {JUMPS_MAX} uses of and, or, elseif and break"
        ));
    }
    let chunk = lua.load(source).set_name(name).set_mode(ChunkMode::Text);
    chunk.into_function().map_err(|error| match error {
        Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}

fn compile(lua: &Lua, source: &[u8]) -> Outcome<Function> {
    load(lua, parse_header(source)?.1, "@user_script")
        .map_err(|why| Reply::error(format!("Error compiling script (new function): {why}")))
}

/// Refuses a script that does not compile.
pub(super) fn check(source: &[u8]) -> Outcome<()> {
    compile(&interpreter().map_err(Reply::error)?, source).map(drop)
}

/// Runs a script with its `KEYS` and `ARGV`. Returns `None` if no interpreter could be created.
pub(super) fn run(
    service: usize,
    clock: &Clock,
    limits: Limits,
    script: &Script,
    args: [&[Bytes]; 2],
    job: Job,
) -> Option<Ran> {
    let kept = INTERPRETERS.with_borrow_mut(|all| {
        all.iter()
            .position(|it| it.0 == service)
            .map(|at| all.remove(at).1)
    });
    let mut interpreter = kept.or_else(|| Interpreter::new().ok())?;
    let context = Rc::clone(&interpreter.context);
    context.job.replace(Some(job));
    context.limits.set(limits);
    context.waited.take();
    context.is_abandoned.take();
    context.watch.set(Some(clock.stopwatch()));
    let reply = interpreter
        .run(script, args)
        .filter(|_| !context.is_abandoned.get());
    let time = context.watch.take()?.elapsed();
    if interpreter.lua.used_memory() <= KEPT_BYTES_MAX {
        INTERPRETERS.with_borrow_mut(|all| {
            all.drain(..all.len().saturating_sub(INTERPRETERS_MAX - 1));
            all.push((service, interpreter));
        });
    }
    context.job.take().map(|job| Ran { reply, job, time })
}

impl Context {
    fn elapsed(&self) -> Duration {
        self.watch.get().map(|it| it.elapsed()).unwrap_or_default()
    }

    fn is_stopped(&self) -> bool {
        self.is_abandoned.get() || self.elapsed() > self.limits.get().time + self.waited.get()
    }

    fn abandon(&self) -> Error {
        self.is_abandoned.set(true);
        stop()
    }

    fn call(
        &self,
        lua: &Lua,
        args: impl ExactSizeIterator<Item = Value>,
        is_resp3: bool,
    ) -> mlua::Result<Value> {
        let reply = match convert::to_args(args, self.limits.get().memory_bytes) {
            Ok(args) => self.job.borrow_mut().as_mut().and_then(|job| {
                let reply = job.call(args);
                self.waited.set(job.waited);
                reply
            }),
            Err(error) => Some(error).filter(|it| *it != stopped()),
        };
        convert::to_lua(lua, reply.ok_or_else(|| self.abandon())?, is_resp3, &|| {
            self.is_stopped()
        })
    }
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = interpreter()?;
        let context = Rc::new(Context::default());
        let native = lua.create_table()?;
        add_calls(&lua, &native, &context)?;
        let own = Rc::clone(&context);
        native.set(
            "clock",
            lua.create_function(move |_, ()| Ok(own.elapsed().as_secs_f64()))?,
        )?;
        let own = Rc::clone(&context);
        let load_string = move |lua: &Lua, (source, name): (LuaString, Option<String>)| {
            if source.as_bytes().len() > own.limits.get().source_bytes {
                return Err(own.abandon());
            }
            let loaded = load(
                lua,
                &source.as_bytes(),
                name.as_deref().unwrap_or("=loadstring"),
            );
            if loaded
                .as_ref()
                .is_err_and(|it| it.starts_with("memory error"))
            {
                return Err(own.abandon());
            }
            Ok((loaded.clone().ok(), loaded.err()))
        };
        native.set("load", lua.create_function(load_string)?)?;
        let own = Rc::clone(&context);
        let is_stopped = move || own.is_stopped();
        add_slow_functions(&lua, &native, is_stopped.clone())?;
        add_pure_functions(&lua, &native)?;
        let run = lua.load(SANDBOX).set_name("=sandbox").call(native)?;
        let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK);
        // A hook for one thread takes stack slots, and would fail at random during a call with nearly 8 000 arguments.
        lua.set_global_hook(triggers, move |_, _| {
            if is_stopped() {
                Err(stop())
            } else {
                Ok(VmState::Continue)
            }
        })?;
        Ok(Self {
            run,
            compiled: BTreeMap::new(),
            context,
            lua,
        })
    }

    fn run(&mut self, script: &Script, args: [&[Bytes]; 2]) -> Option<Reply> {
        let lua = &self.lua;
        let limits = self.context.limits.get();
        // Under a limit, mlua wraps each allocation in a protected call, which costs several times as much.
        let strings = args.into_iter().flatten();
        let do_fit = strings
            .map(|it| it.len() + STRING_OVERHEAD_BYTES)
            .sum::<usize>()
            <= limits.memory_bytes;
        let memory_limit = lua.used_memory() + limits.memory_bytes;
        lua.set_memory_limit(if do_fit { 0 } else { memory_limit })
            .ok()?;
        let [keys, arguments] =
            args.map(|it| convert::to_list(lua, it, &|| self.context.is_stopped()));
        lua.set_memory_limit(memory_limit).ok()?;
        if !self.compiled.contains_key(&script.sha) {
            if script.source.len() > limits.source_bytes {
                return None;
            }
            if self.compiled.len() >= COMPILED_MAX {
                self.compiled.clear();
            }
            // It has compiled before, so only a limit can be in the way.
            let function = compile(lua, &script.source).ok()?;
            self.compiled
                .insert(Bytes::copy_from_slice(&script.sha), function);
        }
        let given = (
            self.compiled.get(&script.sha)?,
            keys?,
            arguments?,
            fastrand::u32(..),
        );
        let (has_returned, value, is_resp3): (Option<bool>, Value, bool) =
            self.run.call(given).ok()?;
        match (
            has_returned?,
            convert::to_reply(&value, is_resp3, limits.memory_bytes)?,
        ) {
            (true, reply) => Some(reply),
            (false, Reply::Error(ErrorReply { line: text, .. })) => Some(Reply::error_line(
                format!("{text} script: {}", shown(&script.sha)),
            )),
            _ => None,
        }
    }
}

pub(super) fn stop() -> Error {
    Error::runtime("the script was stopped")
}

/// Adds the two forms of `redis.call`. Rust can refer to fewer Lua values than a call can have, so many arguments come in a table.
fn add_calls(lua: &Lua, native: &Table, context: &Rc<Context>) -> mlua::Result<()> {
    let own = Rc::clone(context);
    let call = move |lua: &Lua, (is_resp3, args): (bool, MultiValue)| {
        own.call(lua, args.into_iter(), is_resp3)
    };
    native.set("call", lua.create_function(call)?)?;
    let own = Rc::clone(context);
    let call = move |lua: &Lua, (is_resp3, args, count): (bool, Table, usize)| {
        let args = (0..count).map(|index| args.raw_get(index + 1).unwrap_or_default());
        own.call(lua, args, is_resp3)
    };
    native.set("call_with_list", lua.create_function(call)?)
}

/// Adds the functions that can run for long, and so check the time limit themselves.
fn add_slow_functions(
    lua: &Lua,
    native: &Table,
    is_stopped: impl Fn() -> bool + Clone + 'static,
) -> mlua::Result<()> {
    let check = is_stopped.clone();
    let search = move |lua: &Lua, arguments| pattern::search(lua, arguments, &check);
    native.set("search", lua.create_function(search)?)?;
    let check = is_stopped.clone();
    let decode = move |lua: &Lua, (text, depth_max): (LuaString, usize)| {
        Ok(decode::json(lua, &text.as_bytes(), depth_max, &check))
    };
    native.set("decode", lua.create_function(decode)?)?;
    let check = is_stopped.clone();
    let unpack = move |lua: &Lua, (text, offset): (LuaString, usize)| {
        decode::message_pack(
            lua,
            text.as_bytes().get(offset..).unwrap_or_default(),
            &check,
        )
    };
    native.set("unpack", lua.create_function(unpack)?)?;
    let check = is_stopped.clone();
    let pack = move |lua: &Lua, value: Value| lua.create_string(pack::pack(&value, &check)?);
    native.set("pack", lua.create_function(pack)?)?;
    native.set(
        "is_stopped",
        lua.create_function(move |_, ()| Ok(is_stopped()))?,
    )
}

#[expect(clippy::as_conversions, reason = "the script chose single precision")]
fn add_pure_functions(lua: &Lua, native: &Table) -> mlua::Result<()> {
    native.set("null", Value::NULL)?;
    native.set("version", REDIS_VERSION)?;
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
    let library = |lua: &Lua, name: Value| {
        let is_named = |it: &(&str, &str)| name.as_string().is_some_and(|name| *name == it.0);
        let found = LIBRARIES.into_iter().find(is_named);
        found
            .map(|(name, source)| {
                lua.load(source)
                    .set_name(format!("={name}"))
                    .into_function()
            })
            .transpose()
    };
    native.set("library", lua.create_function(library)?)?;
    let pack_float = |lua: &Lua, (number, size): (f64, usize)| match size {
        4 => lua.create_string((number as f32).to_le_bytes()),
        _ => lua.create_string(number.to_le_bytes()),
    };
    native.set("pack_float", lua.create_function(pack_float)?)?;
    let unpack_float = |_: &Lua, text: LuaString| {
        let bytes = &*text.as_bytes();
        let single = bytes.try_into().map(|it| f32::from_le_bytes(it).into());
        Ok(bytes.try_into().map(f64::from_le_bytes).or(single).ok())
    };
    native.set("unpack_float", lua.create_function(unpack_float)?)?;
    native.set("bits", lua.create_function(bits)?)
}
