//! Runs scripts, one after the other, in a Luau state that is kept between runs. `prelude.lua` builds their globals.

use crate::{
    json,
    library::{self, Invocation, LibraryFunction},
    limits::{self, Abort, Limits},
    msgpack,
    script::{Digest, Script, digest},
    structs,
    value::{self, ReplyReader, Tags, Value},
};
use bytes::Bytes;
use mlua::{
    Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as LuaValue,
    chunk::{ChunkMode, Compiler},
};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, atomic::AtomicBool},
};

/// A state that holds more after a run is replaced. That frees its garbage, and bounds its loaded scripts.
const IDLE_BYTES_MAX: usize = 4 << 20;
/// What one run may log; the rest is dropped.
const LOG_MESSAGES_MAX: usize = 16;
const LOG_MESSAGE_BYTES_MAX: usize = 1 << 10;

const LIBRARIES: [(&str, &[(&str, LibraryFunction)]); 3] = [
    ("cjson", &[("encode", json::encode), ("decode", json::decode)]),
    (
        "cmsgpack",
        &[
            ("pack", msgpack::pack),
            ("unpack", msgpack::unpack),
            ("unpack_one", msgpack::unpack_one),
            ("unpack_limit", msgpack::unpack_limit),
        ],
    ),
    ("struct", &[("pack", structs::pack), ("unpack", structs::unpack), ("size", structs::size)]),
];

/// What a script can reach.
pub trait Host {
    /// Executes a command, and may block. `None` aborts the run.
    fn call(&mut self, args: Vec<Bytes>) -> Option<Value>;

    /// Called after the run, for each `redis.log`.
    fn log(&mut self, level: LogLevel, message: &str);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    Notice,
    Warning,
}

/// The input of one run.
pub struct Call<'a> {
    pub script: &'a Script,
    pub keys: &'a [Bytes],
    pub arguments: &'a [Bytes],
    /// For `math.random`.
    pub seed: i32,
    /// Another thread sets it to abort the run.
    pub stop: &'a Arc<AtomicBool>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Returned(Value),
    /// The text of an error that it did not catch, with its code.
    Raised(String),
}

pub struct Sandbox {
    limits: Rc<Limits>,
    state: Option<State>,
}

impl Sandbox {
    /// Each run may allocate `memory_bytes_max`, its garbage included.
    pub fn new(memory_bytes_max: usize) -> Self {
        Sandbox { limits: Rc::new(Limits::new(memory_bytes_max)), state: None }
    }

    pub fn run(&mut self, call: &Call<'_>, host: &mut dyn Host) -> Result<Outcome, Abort> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => State::new(&self.limits).expect("the prelude is valid"),
        };
        self.limits.start(call.stop.clone());
        let outcome = state.run(call, host, &self.limits);
        for (level, message) in state.log.take() {
            host.log(level, &message);
        }
        if let Some(reason) = self.limits.reason() {
            return Err(reason);
        }
        // The prelude catches the script's errors, so what is left is a failed allocation.
        let outcome = outcome.map_err(|_| Abort::Memory)?;
        if state.lua.used_memory() <= IDLE_BYTES_MAX {
            self.state = Some(state);
        }
        Ok(outcome)
    }
}

type Log = Rc<RefCell<Vec<(LogLevel, String)>>>;

struct State {
    /// What the prelude returns.
    runner: Function,
    loaded: BTreeMap<Digest, Function>,
    tags: Tags,
    log: Log,
    lua: Lua,
}

impl State {
    fn new(limits: &Rc<Limits>) -> mlua::Result<State> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::BIT | StdLib::OS | StdLib::DEBUG;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let log = Log::default();
        // Without line numbers, so that no error message points into the prelude.
        let prelude = lua.load(include_str!("prelude.lua")).set_compiler(Compiler::new().set_debug_level(0));
        let runner = prelude.set_name("=prelude").call(native_functions(&lua, limits, &log)?)?;
        limits::enforce(&lua, limits.clone())?;
        Ok(State { runner, loaded: BTreeMap::new(), tags: Tags::new(&lua)?, log, lua })
    }

    fn run(&mut self, call: &Call<'_>, host: &mut dyn Host, limits: &Limits) -> mlua::Result<Outcome> {
        self.lua.set_memory_limit(self.lua.used_memory().saturating_add(limits.memory_bytes_max))?;
        let script = self.load(call.script)?;
        let keys = self.strings(call.keys)?;
        let arguments = self.strings(call.arguments)?;
        let (has_returned, result, is_resp3): (bool, LuaValue, bool) = self.lua.scope(|scope| {
            let call_host = scope.create_function_mut(|lua, (is_resp3, values): (bool, MultiValue)| {
                let reply = command(host, &values, limits)?;
                let is_error = matches!(reply, Value::Error(_));
                Ok((value::to_lua(lua, reply, is_resp3)?, is_error))
            })?;
            self.runner.call((script, call_host, keys, arguments, call.seed))
        })?;
        match result {
            LuaValue::String(text) if !has_returned => Ok(Outcome::Raised(text.to_string_lossy())),
            value => ReplyReader::new(limits, &self.tags, is_resp3).read(value, 0).map(Outcome::Returned),
        }
    }

    fn load(&mut self, script: &Script) -> mlua::Result<Function> {
        if let Some(function) = self.loaded.get(&script.digest) {
            return Ok(function.clone());
        }
        let chunk = self.lua.load(&script.bytecode[..]).set_name("@user_script").set_mode(ChunkMode::Binary);
        let function = chunk.into_function()?;
        self.loaded.insert(script.digest, function.clone());
        Ok(function)
    }

    fn strings(&self, strings: &[Bytes]) -> mlua::Result<Table> {
        self.lua.create_sequence_from(strings.iter().map(LuaString::wrap))
    }
}

fn command(host: &mut dyn Host, values: &MultiValue, limits: &Limits) -> mlua::Result<Value> {
    limits.check()?;
    if values.is_empty() {
        return Ok(Value::Error("ERR Please specify at least one argument for this call".to_owned()));
    }
    let Some(args) = value::arguments(values.iter(), limits)? else {
        return Ok(Value::Error("ERR Command arguments must be strings or integers".to_owned()));
    };
    host.call(args).ok_or_else(|| limits.abort(Abort::Stopped))
}

/// What the prelude cannot write in Lua. These functions raise an error only to abort the run.
fn native_functions(lua: &Lua, limits: &Rc<Limits>, log: &Log) -> mlua::Result<Table> {
    let native = lua.create_table()?;
    native.raw_set("null", LuaValue::NULL)?;

    let shared = limits.clone();
    let out_of_memory = move |_: &Lua, ()| Err::<(), _>(shared.abort(Abort::Memory));
    native.raw_set("out_of_memory", lua.create_function(out_of_memory)?)?;

    let sha1hex = |lua: &Lua, text: LuaString| lua.create_string(digest(&text.as_bytes()));
    native.raw_set("sha1hex", lua.create_function(sha1hex)?)?;

    for (library_name, functions) in LIBRARIES {
        let library = lua.create_table()?;
        for &(name, function) in functions {
            let shared = limits.clone();
            let call = move |lua: &Lua, arguments| {
                with_problem(function(&Invocation { lua, limits: &shared, name, arguments }))
            };
            library.raw_set(name, lua.create_function(call)?)?;
        }
        native.raw_set(library_name, library)?;
    }

    let log = log.clone();
    let add_message = move |_: &Lua, (level, text): (f64, LuaString)| {
        let level = match level as u8 {
            0 | 1 => LogLevel::Debug,
            2 => LogLevel::Notice,
            _ => LogLevel::Warning,
        };
        let text = text.as_bytes();
        let mut log = log.borrow_mut();
        if log.len() < LOG_MESSAGES_MAX {
            log.push((level, String::from_utf8_lossy(&text[..text.len().min(LOG_MESSAGE_BYTES_MAX)]).into_owned()));
        }
        Ok(())
    };
    native.raw_set("log", lua.create_function(add_message)?)?;
    Ok(native)
}

/// Puts an error that the script may catch before the results, for the prelude to raise.
fn with_problem(result: library::Result<Vec<LuaValue>>) -> mlua::Result<(Option<String>, MultiValue)> {
    match result {
        Ok(values) => Ok((None, MultiValue::from_vec(values))),
        Err(library::Error::Invalid(problem)) => Ok((Some(problem), MultiValue::new())),
        Err(library::Error::Aborted(error)) => Err(error),
    }
}
