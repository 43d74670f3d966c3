//! The settings of `cjson`, and the functions that change them.

use crate::library::arguments::Arguments;
use crate::library::{Fault, function};
use mlua::{Either, IntoLuaMulti, Lua, Table, Value};
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

/// A longer buffer is not kept for the next call.
const BUFFER_BYTES_MAX: usize = 1 << 16;

/// How numbers are written that JSON does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    /// Whether an array with too many holes is written as an object, instead of being refused.
    pub sparse_as_object: bool,
    /// An array has too many holes if its length is more than this many times the number of its items; 0 allows all.
    pub sparse_ratio: i32,
    /// An array that is no longer than this never has too many holes.
    pub sparse_safe: i32,
    pub encode_depth_max: i32,
    pub decode_depth_max: i32,
    pub precision: i32,
    pub encode_invalid_numbers: InvalidNumbers,
    pub decode_invalid_numbers: bool,
    /// Scripts can ask for it, but it makes no difference.
    keep_buffer: bool,
}

impl Settings {
    pub const DEFAULT: Self = Self {
        sparse_as_object: false,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth_max: 1000,
        decode_depth_max: 1000,
        precision: 14,
        encode_invalid_numbers: InvalidNumbers::Refused,
        decode_invalid_numbers: true,
        keep_buffer: true,
    };
}

/// What the functions of one table share.
pub(super) struct State {
    pub settings: Cell<Settings>,
    /// The reusable output buffer.
    pub buffer: Cell<Vec<u8>>,
}

impl State {
    pub fn new() -> Self {
        Self { settings: Cell::new(Settings::DEFAULT), buffer: Cell::default() }
    }

    pub fn keep(&self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= BUFFER_BYTES_MAX {
            buffer.clear();
            self.buffer.set(buffer);
        }
    }
}

/// Changes settings as the arguments say, and returns their new values. Arguments before an invalid one take effect.
type Change<R> = fn(&Lua, &Arguments, &mut Settings) -> Result<R, Fault>;

pub(super) fn add_functions(lua: &Lua, table: &Table, state: &Rc<State>) -> mlua::Result<()> {
    add(lua, table, state, "encode_sparse_array", 3, |lua, given, settings| {
        set_flag(lua, given, &mut settings.sparse_as_object)?;
        set_integer(lua, given, 2, 0..=i32::MAX, &mut settings.sparse_ratio)?;
        set_integer(lua, given, 3, 0..=i32::MAX, &mut settings.sparse_safe)?;
        Ok((settings.sparse_as_object, settings.sparse_ratio, settings.sparse_safe))
    })?;
    add(lua, table, state, "encode_max_depth", 1, |lua, given, settings| {
        set_integer(lua, given, 1, 1..=i32::MAX, &mut settings.encode_depth_max)
    })?;
    add(lua, table, state, "decode_max_depth", 1, |lua, given, settings| {
        set_integer(lua, given, 1, 1..=i32::MAX, &mut settings.decode_depth_max)
    })?;
    add(lua, table, state, "encode_number_precision", 1, |lua, given, settings| {
        set_integer(lua, given, 1, 1..=14, &mut settings.precision)
    })?;
    add(lua, table, state, "encode_keep_buffer", 1, |lua, given, settings| {
        set_flag(lua, given, &mut settings.keep_buffer)
    })?;
    add(lua, table, state, "decode_invalid_numbers", 1, |lua, given, settings| {
        set_flag(lua, given, &mut settings.decode_invalid_numbers)
    })?;
    add(lua, table, state, "encode_invalid_numbers", 1, |lua, given, settings| {
        let setting = &mut settings.encode_invalid_numbers;
        *setting = match option(lua, given, &["off", "on", "null"])? {
            Some(0) => InvalidNumbers::Refused,
            Some(1) => InvalidNumbers::Written,
            Some(_) => InvalidNumbers::Null,
            None => *setting,
        };
        Ok(match setting {
            InvalidNumbers::Null => Either::Left("null"),
            other => Either::Right(*other == InvalidNumbers::Written),
        })
    })
}

fn add<R: IntoLuaMulti + 'static>(
    lua: &Lua,
    table: &Table,
    state: &Rc<State>,
    name: &str,
    count_max: usize,
    change: Change<R>,
) -> mlua::Result<()> {
    let state = state.clone();
    let function = function(lua, move |lua, given| {
        if given.count() > count_max {
            return Err(Fault::argument(count_max + 1, "found too many arguments"));
        }
        let mut settings = state.settings.get();
        let result = change(lua, &given, &mut settings);
        state.settings.set(settings);
        result
    })?;
    table.raw_set(name, function)
}

fn set_integer(
    lua: &Lua,
    given: &Arguments,
    index: usize,
    range: RangeInclusive<i32>,
    setting: &mut i32,
) -> Result<i32, Fault> {
    if !given.is_none(index) {
        let value = given.integer(lua, index)? as i32;
        if !range.contains(&value) {
            // The error always names the first argument.
            let (from, to) = range.into_inner();
            return Err(Fault::argument(1, format!("expected integer between {from} and {to}")));
        }
        *setting = value;
    }
    Ok(*setting)
}

fn set_flag(lua: &Lua, given: &Arguments, setting: &mut bool) -> Result<bool, Fault> {
    if let Some(option) = option(lua, given, &["off", "on"])? {
        *setting = option == 1;
    }
    Ok(*setting)
}

/// The index of the word that the first argument is; false and true stand for the first two.
fn option(lua: &Lua, given: &Arguments, words: &[&str]) -> Result<Option<usize>, Fault> {
    match given.get(1) {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Boolean(on)) => Ok(Some(usize::from(*on))),
        Some(_) => {
            let word = given.string(lua, 1)?;
            let index = words.iter().position(|known| *known.as_bytes() == *word.as_bytes());
            index.map(Some).ok_or_else(|| Fault::argument(1, format!("invalid option '{}'", word.to_string_lossy())))
        }
    }
}
