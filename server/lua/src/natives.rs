//! Functions for `sandbox.lua` that Lua's own libraries do not have, or have in a form that scripts must not get.

use crate::failure::{self, Failure, error};
use crate::stack::guards;
use crate::vm::Shared;
use crate::{brief, registration};
use mlua::chunk::ChunkMode;
use mlua::{Function, IntoLua, Lua, LuaString, MultiValue, Table, Value};
use std::cell::RefCell;
use std::rc::Rc;

/// Code that a script loads may be this long.
const LOADED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The globals of loaded code, known once the sandbox is built.
type Environment = Rc<RefCell<Option<Table>>>;

/// The functions, by name.
pub fn table(lua: &Lua, shared: &Rc<Shared>, environment: &Environment) -> mlua::Result<Table> {
    let natives = lua.create_table()?;
    natives.set("nothing", lua.create_table()?)?;
    natives.set("guard", lua.create_function(guards::guard)?)?;
    natives.set("collectgarbage", lua.create_function(collect_garbage)?)?;
    natives.set(
        "text",
        lua.create_function(|lua, value: Value| {
            brief::note_error(&value);
            failure::text(&value).map_or(Ok(value), |text| lua.create_string(text)?.into_lua(lua))
        })?,
    )?;
    natives.set(
        "table",
        lua.create_function(|lua, value: Value| {
            brief::note_error(&value);
            let Some(text) = failure::text(&value).filter(|_| matches!(value, Value::Error(_))) else {
                return Ok(value);
            };
            let text = lua.create_string(text)?;
            if !failure::is_reply(&value) {
                return Ok(Value::String(text));
            }
            let table = lua.create_table()?;
            table.raw_set("err", text)?;
            Ok(Value::Table(table))
        })?,
    )?;
    let own = Rc::clone(shared);
    natives.set("go_on", lua.create_function(move |_, ()| own.stopped.get().map_or(Ok(()), |why| Err(error(why))))?)?;
    let own = Rc::clone(shared);
    natives.set(
        "failed",
        lua.create_function(move |lua, value: Value| {
            brief::note_error(&value);
            own.failure.replace(Some(Failure { text: failure::line(&value), place: place(lua) }));
            Ok(())
        })?,
    )?;
    natives.set("registration", registration::table(lua, shared)?)?;
    load(lua, &natives, environment)?;
    random(lua, &natives, shared)?;
    Ok(natives)
}

/// Where the script is now: the innermost function that is its own.
fn place(lua: &Lua) -> Option<(String, usize)> {
    for level in 1.. {
        let found = lua.inspect_stack(level, |debug| {
            let source = debug.source().source?.into_owned();
            Some((source, debug.current_line()?)).filter(|(source, _)| source.starts_with("@user_"))
        })?;
        if found.is_some() {
            return found;
        }
    }
    None
}

/// `collectgarbage`, without what would change the collector for the scripts that follow.
fn collect_garbage(lua: &Lua, (option, _): (Option<String>, Value)) -> mlua::Result<Value> {
    match option.as_deref().unwrap_or("collect") {
        "collect" => lua.gc_collect()?,
        "count" => return (lua.used_memory() as f64 / 1024.0).into_lua(lua),
        "step" => return lua.gc_step()?.into_lua(lua),
        "stop" | "restart" | "setpause" | "setstepmul" => {}
        other => {
            let text = format!("ERR bad argument #1 to 'collectgarbage' (invalid option '{other}')");
            return Err(error(text));
        }
    }
    0.into_lua(lua)
}

/// `load` and `loadstring`: text only, since bytecode can do what the language forbids.
fn load(lua: &Lua, natives: &Table, environment: &Environment) -> mlua::Result<()> {
    let compile = |environment: &Environment, lua: &Lua, code: &[u8], name: &[u8]| {
        let name = String::from_utf8_lossy(name).replace('\0', " ");
        let mut chunk = lua.load(code).set_name(name).set_mode(ChunkMode::Text);
        if let Some(globals) = &*environment.borrow() {
            chunk = chunk.set_environment(globals.clone());
        }
        match chunk.into_function() {
            Ok(function) => Ok((Value::Function(function), None)),
            Err(mlua::Error::SyntaxError { message, .. }) => Ok((Value::Nil, Some(message))),
            Err(other) => Err(other),
        }
    };
    let own = Rc::clone(environment);
    natives.set(
        "loadstring",
        lua.create_function(move |lua, (code, name): (LuaString, Option<LuaString>)| {
            let code = code.as_bytes();
            match name {
                Some(name) => compile(&own, lua, &code, &name.as_bytes()),
                None => compile(&own, lua, &code, &code),
            }
        })?,
    )?;
    let own = Rc::clone(environment);
    natives.set(
        "load",
        lua.create_function(move |lua, (next, name): (Value, Option<LuaString>)| {
            let Value::Function(next) = next else {
                let found = if next.is_nil() { "no value" } else { next.type_name() };
                return Err(error(format!("ERR bad argument #1 to 'load' (function expected, got {found})")));
            };
            let code = pieces(&next)?;
            match name {
                Some(name) => compile(&own, lua, &code, &name.as_bytes()),
                None => compile(&own, lua, &code, b"=(load)"),
            }
        })?,
    )
}

/// The code that a function returns piece by piece.
fn pieces(next: &Function) -> mlua::Result<Vec<u8>> {
    let mut code = Vec::new();
    loop {
        match next.call::<Value>(())? {
            Value::Nil => return Ok(code),
            Value::String(piece) if piece.as_bytes().is_empty() => return Ok(code),
            Value::String(piece) if code.len() < LOADED_BYTES_MAX => code.extend_from_slice(&piece.as_bytes()),
            Value::String(_) => return Err(error("ERR the code is too long")),
            _ => return Err(error("ERR reader function must return a string")),
        }
    }
}

/// `math.random` and `math.randomseed`, with a state of its own for each run of a script.
fn random(lua: &Lua, natives: &Table, shared: &Rc<Shared>) -> mlua::Result<()> {
    let own = Rc::clone(shared);
    natives.set(
        "random",
        lua.create_function(move |_, args: MultiValue| {
            // The generator of POSIX's lrand48, which Redis has, so that scripts with a seed of their own get the same
            // numbers.
            const LIMIT: u64 = (1 << 31) - 1;
            let state = own.random.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & ((1 << 48) - 1);
            own.random.set(state);
            let unit = (state >> 17) % LIMIT;
            let unit = unit as f64 / LIMIT as f64;
            let bound = |at: usize| match args.get(at) {
                Some(Value::Integer(number)) => Ok(*number as f64),
                Some(Value::Number(number)) => Ok(number.floor()),
                _ => Err(error(format!("ERR bad argument #{} to 'random' (number expected)", at + 1))),
            };
            let (low, high) = match args.len() {
                0 => return Ok(unit),
                1 => (1.0, bound(0)?),
                2 => (bound(0)?, bound(1)?),
                _ => return Err(error("ERR wrong number of arguments")),
            };
            if low > high {
                return Err(error(format!("ERR bad argument #{} to 'random' (interval is empty)", args.len())));
            }
            Ok(low + (unit * (high - low + 1.0)).floor())
        })?,
    )?;
    let own = Rc::clone(shared);
    natives.set(
        "randomseed",
        lua.create_function(move |_, seed: f64| {
            own.random.set(seeded(seed as i64 as u64));
            Ok(())
        })?,
    )
}

/// The state of POSIX's srand48 for a seed.
pub fn seeded(seed: u64) -> u64 {
    (seed & 0xffff_ffff) << 16 | 0x330E
}
