//! The `redis` table of a library that is being loaded, mainly `register_function`.

use crate::failure::error;
use crate::redis::logging;
use crate::shebang::ScriptFlags;
use crate::vm::Shared;
use mlua::{Function, Lua, MultiValue, Table, Value};
use std::rc::Rc;

pub(crate) const BAD_NAME: &str =
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// A function of a library, as the library describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FunctionInfo {
    pub name: String,
    pub description: Option<Vec<u8>>,
    pub flags: ScriptFlags,
}

/// Whether a library or a function may have this name.
pub fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// The table `redis` of a library that is being loaded.
pub(crate) fn table(lua: &Lua, shared: &Rc<Shared>) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    logging(lua, &redis)?;
    let own = Rc::clone(shared);
    redis.set(
        "register_function",
        lua.create_function(move |_, args: MultiValue| {
            let function = read(&args).map_err(|text| error(format!("ERR {text}")))?;
            let mut registered = own.registered.borrow_mut();
            if registered.iter().any(|(other, _)| other.name.eq_ignore_ascii_case(&function.0.name)) {
                return Err(error("ERR Function already exists in the library"));
            }
            registered.push(function);
            Ok(())
        })?,
    )?;
    Ok(redis)
}

/// Reads the parameters: a name and a function, or a table of named ones.
fn read(args: &MultiValue) -> Result<(FunctionInfo, Function), &'static str> {
    let flags = ScriptFlags { declared: true, ..ScriptFlags::default() };
    match (args.len(), args.front(), args.get(1)) {
        (1, Some(Value::Table(named)), _) => read_named(named, flags),
        (1, ..) => Err("calling redis.register_function with a single argument is only applicable to Lua table"),
        (2, Some(given), Some(callback)) => {
            let name = name(given).ok_or("first argument to redis.register_function must be a string")??;
            let Value::Function(callback) = callback else {
                return Err("second argument to redis.register_function must be a function");
            };
            Ok((FunctionInfo { name, description: None, flags }, callback.clone()))
        }
        _ => Err("wrong number of arguments to redis.register_function"),
    }
}

/// As in Lua's own functions, a number passes for a string.
fn text(value: &Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        Value::Integer(_) | Value::Number(_) => value.to_string().ok().map(String::into_bytes),
        _ => None,
    }
}

fn name(value: &Value) -> Option<Result<String, &'static str>> {
    let text = text(value)?;
    Some(if is_name(&text) { Ok(String::from_utf8_lossy(&text).into_owned()) } else { Err(BAD_NAME) })
}

fn read_named(named: &Table, mut flags: ScriptFlags) -> Result<(FunctionInfo, Function), &'static str> {
    let (mut own_name, mut description, mut callback) = (None, None, None);
    for (key, value) in named.pairs::<Value, Value>().flatten() {
        let key = text(&key).ok_or("named argument key given to redis.register_function is not a string")?;
        match (&*key.to_ascii_lowercase(), value) {
            (b"function_name", value) => {
                own_name = Some(
                    name(&value)
                        .ok_or("function_name argument given to redis.register_function must be a string")??,
                );
            }
            (b"description", Value::String(text)) => description = Some(text.as_bytes().to_vec()),
            (b"description", _) => {
                return Err("description argument given to redis.register_function must be a string");
            }
            (b"callback", Value::Function(function)) => callback = Some(function),
            (b"callback", _) => return Err("callback argument given to redis.register_function must be a function"),
            (b"flags", Value::Table(names)) => {
                for name in names.sequence_values::<Value>().flatten() {
                    match name {
                        Value::String(name) if flags.set(&name.as_bytes()) => {}
                        _ => return Err("unknown flag given"),
                    }
                }
            }
            (b"flags", _) => {
                return Err("flags argument to redis.register_function must be a table representing function flags");
            }
            _ => return Err("unknown argument given to redis.register_function"),
        }
    }
    let name = own_name.ok_or("redis.register_function must get a function name argument")?;
    let callback = callback.ok_or("redis.register_function must get a callback argument")?;
    Ok((FunctionInfo { name, description, flags }, callback))
}
