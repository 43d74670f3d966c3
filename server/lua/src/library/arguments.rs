//! The arguments of a call, checked and converted as Lua's own libraries do it.

use super::fault::Fault;
use crate::stack::{Slot, Stack};
use mlua::{Lua, LuaString, MultiValue, Value};

/// What a script passes to a function. Arguments are counted from 1, as in messages.
pub(super) struct Arguments(pub(super) MultiValue);

impl Arguments {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, index: usize) -> Option<&Value> {
        self.0.get(index - 1)
    }

    /// Whether it is missing or nil, so that a default takes its place.
    pub(super) fn is_none(&self, index: usize) -> bool {
        matches!(self.get(index), None | Some(Value::Nil))
    }

    /// A string, or a number as text.
    pub(super) fn string(&self, lua: &Lua, index: usize) -> Result<LuaString, Fault> {
        let text = match self.get(index) {
            Some(Value::String(text)) => Some(text.clone()),
            Some(number @ (Value::Integer(_) | Value::Number(_))) => lua.coerce_string(number.clone())?,
            _ => None,
        };
        text.ok_or_else(|| self.expected("string", index))
    }

    /// A number, or a string that reads like one.
    pub(super) fn number(&self, lua: &Lua, index: usize) -> Result<f64, Fault> {
        let number = match self.get(index) {
            Some(Value::Integer(number)) => Some(*number as f64),
            Some(Value::Number(number)) => Some(*number),
            Some(text @ Value::String(_)) => lua.coerce_number(text.clone())?,
            _ => None,
        };
        number.ok_or_else(|| self.expected("number", index))
    }

    pub(super) fn integer(&self, lua: &Lua, index: usize) -> Result<i64, Fault> {
        self.number(lua, index).map(super::number::truncate)
    }

    fn expected(&self, wanted: &str, index: usize) -> Fault {
        expected(wanted, index, self.get(index).map(type_name))
    }
}

fn expected(wanted: &str, index: usize, found: Option<&str>) -> Fault {
    Fault::argument(index, format!("{wanted} expected, got {}", found.unwrap_or("no value")))
}

/// The same for arguments that are on the stack.
impl<'l> Stack<'l> {
    fn argument(&self, index: usize) -> Option<Slot<'_>> {
        (index <= self.arguments()).then(|| self.get(index - 1))
    }

    /// A string, or a number as text.
    pub(super) fn string(&mut self, index: usize) -> Result<&'l [u8], Fault> {
        self.text_argument(index - 1)
            .ok_or_else(|| expected("string", index, self.argument(index).map(Slot::type_name)))
    }

    /// A number, or a string that reads like one. If there is a `default`, it may be missing or nil.
    pub(super) fn integer(&self, index: usize, default: Option<i64>) -> Result<i64, Fault> {
        let (number, found) = (self.number_argument(index - 1), self.argument(index));
        let default = default.filter(|_| matches!(found, None | Some(Slot::Nil)));
        number
            .map(super::number::truncate)
            .or(default)
            .ok_or_else(|| expected("number", index, found.map(Slot::type_name)))
    }
}

/// Lua's name for the type of a value; mlua distinguishes more types.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        other => other.type_name(),
    }
}
