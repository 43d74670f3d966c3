//! The libraries that scripts find beside Lua's own.
//!
//! They behave as those of redis-server 7.0 on x86-64 do, down to the wording of their errors. An error is a
//! [`mlua::Error::RuntimeError`] with the text that the script reads, and with the place in the script at its front.

pub mod bit;
pub mod cjson;
pub mod cmsgpack;
pub mod structs;

mod arguments;
mod fault;
mod item;
mod number;
#[cfg(test)]
mod testing;

use crate::stack::{self, Stack};
use arguments::Arguments;
use fault::Fault;
use mlua::{Function, IntoLuaMulti, Lua};

/// Makes a function of a library.
fn function<R: IntoLuaMulti>(
    lua: &Lua,
    body: impl Fn(&Lua, Arguments) -> Result<R, Fault> + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, arguments| {
        // While memory is limited, each value that is made costs several times as much. What a library makes is in
        // proportion to what it is given, so it is enough that the limit holds again afterwards.
        let limit = lua.set_memory_limit(0)?;
        let result = body(lua, Arguments(arguments)).map_err(|fault| fault.raise(lua));
        lua.set_memory_limit(limit)?;
        result
    })
}

/// Makes a function of a library that reads or makes whole tables, and so works on the stack.
fn stack_function(lua: &Lua, body: impl Fn(&mut Stack<'_>) -> Result<(), Fault> + 'static) -> mlua::Result<Function> {
    stack::function(lua, body, Fault::raise)
}
