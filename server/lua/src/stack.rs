//! Direct access to the values on Lua's stack (decision 0036).
//!
//! mlua gives each string and table a handle, which costs more than most commands. [`Stack`] is a vector with checked
//! positions instead. Wrong use of it panics. With [`guards`] it is the only `unsafe` code of the crate.
//!
//! Two things make every call of Lua's C functions here sound:
//!
//! - **Positions exist and there is room.** `len` and `room` mirror the stack, and are checked before each call.
//! - **Lua raises no error**, which would jump over Rust's frames. Memory has no limit while a [`Stack`] is used, no
//!   metamethod runs, invalid table keys are rejected beforehand, tables stay below Lua's maximum size, and the key of
//!   a walk cannot be changed.
#![expect(unsafe_code, reason = "Lua's C functions have no safe names")]

pub mod guards;

use mlua::state::RawLua;
use mlua::{Error, FromLuaMulti, Function, IntoLuaMulti, Lua, MultiValue, Value, ffi};
use std::ffi::c_int;
use std::marker::PhantomData;

/// Free slots that a function finds on the stack. Lua promises 20, of which mlua may take one.
const ROOM_AT_FIRST: usize = 16;
/// No table can have more elements than this in one of its parts.
const ELEMENTS_MAX: usize = 1 << 26;

/// A value. One that is read from the stack cannot outlive its place there.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Slot<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    Text(&'a [u8]),
    /// `cjson.null`.
    Null,
    /// A table, whose content is accessed by its position. Pushing this creates an empty table.
    Table,
    /// A value that exists only in Lua, with its type name. Pushing this pushes nil.
    Other(&'static str),
}

impl Slot<'_> {
    /// What Lua calls its type.
    pub fn type_name(self) -> &'static str {
        match self {
            Self::Nil => "nil",
            Self::Boolean(_) => "boolean",
            Self::Number(_) => "number",
            Self::Text(_) => "string",
            Self::Null => "userdata",
            Self::Table => "table",
            Self::Other(name) => name,
        }
    }
}

/// An iteration over the pairs of a table.
#[must_use = "it has to be ended"]
pub struct Walk {
    table: usize,
    /// Position of the present key. Its value comes next.
    pub key: usize,
    /// What [`Stack::fixed`] was before.
    fixed: usize,
}

/// The arguments of a function from position 0 on, and what was pushed behind them.
pub struct Stack<'l> {
    lua: PhantomData<&'l Lua>,
    state: *mut ffi::lua_State,
    /// Lua's index of what lies below position 0.
    base: c_int,
    len: usize,
    /// The reserved capacity of the stack.
    room: usize,
    arguments: usize,
    /// Number of values that cannot be popped: the arguments, and all up to the key of the innermost walk.
    fixed: usize,
    /// How many more pairs may be put into tables.
    pairs_left: usize,
    /// The limit of the interpreter's memory; 0 if it has none.
    bytes_max: usize,
}

/// Values that stay on the stack when mlua hands them over or takes them back: their number.
struct InPlace(c_int);

impl FromLuaMulti for InPlace {
    fn from_lua_multi(_: MultiValue, _: &Lua) -> mlua::Result<Self> {
        Err(Error::runtime("the arguments are not on the stack"))
    }

    unsafe fn from_stack_multi(count: c_int, _: &RawLua) -> mlua::Result<Self> {
        Ok(Self(count))
    }
}

impl IntoLuaMulti for InPlace {
    fn into_lua_multi(self, _: &Lua) -> mlua::Result<MultiValue> {
        Err(Error::runtime("the results are on the stack"))
    }

    unsafe fn push_into_stack_multi(self, _: &RawLua) -> mlua::Result<c_int> {
        Ok(self.0)
    }
}

/// Makes a function that returns all that `body` leaves behind its arguments. `raise` makes the error that the script
/// gets.
///
/// What `body` makes has to be in proportion to the limit of memory, which holds again only afterwards. An interpreter
/// that has passed its limit in that way calls no further function. `body` must not use handles of mlua.
pub fn function<E>(
    lua: &Lua,
    body: impl Fn(&mut Stack<'_>) -> Result<(), E> + 'static,
    raise: impl Fn(E, &Lua) -> Error + 'static,
) -> mlua::Result<Function> {
    lua.create_function(move |lua, InPlace(arguments)| {
        let limit = lua.set_memory_limit(0)?;
        let is_over = || limit != 0 && lua.used_memory() > limit;
        if is_over() && (lua.gc_collect().is_err() || is_over()) {
            lua.set_memory_limit(limit)?;
            return Err(Error::runtime("not enough memory"));
        }
        let mut stack = Stack { bytes_max: limit, ..Stack::above(lua, arguments) };
        let result = body(&mut stack).map_err(|error| raise(error, lua));
        lua.set_memory_limit(limit)?;
        result.map(|()| InPlace((stack.len - stack.arguments) as c_int))
    })
}

/// Has the interpreter's hook fire after each `instructions`, counted from now.
pub fn set_hook_period(lua: &Lua, instructions: u32) {
    let state = lua.exec_raw_lua(RawLua::state);
    // SAFETY: the hook and its events stay the same, and Lua allows this call at any time.
    unsafe { ffi::lua_sethook(state, ffi::lua_gethook(state), ffi::lua_gethookmask(state), instructions as c_int) };
}

/// Calls `function` with the arguments that `push` pushes, under the memory limit `bytes_max` (0: none), and passes the
/// position of its first result to `read`. `failed` is the error handler: it runs where an error is raised, and its
/// result is returned as the error.
///
/// Neither closure may use handles of mlua.
pub fn call<R>(
    lua: &Lua,
    function: &Function,
    failed: &Function,
    bytes_max: usize,
    push: impl FnOnce(&mut Stack<'_>) -> mlua::Result<()>,
    read: impl FnOnce(&mut Stack<'_>, usize) -> R,
) -> Result<R, Value> {
    /// Leaves the stack as it was found, also after a panic.
    struct Restore(*mut ffi::lua_State, c_int);
    impl Drop for Restore {
        fn drop(&mut self) {
            // SAFETY: the interpreter outlives this function, and nothing below this index was popped.
            unsafe { ffi::lua_settop(self.0, self.1) }
        }
    }
    let value = |error| Value::Error(Box::new(error));
    let before = lua.set_memory_limit(0).map_err(value)?;
    let mut stack = Stack { room: 0, bytes_max, ..Stack::above(lua, 0) };
    let _restore = Restore(stack.state, stack.base);
    stack.reserve(ROOM_AT_FIRST).map_err(value)?;
    for handle in [failed, function] {
        stack.grow();
        // SAFETY: there is room for it, and mlua checks that it belongs to this interpreter.
        lua.exec_raw_lua(|raw| unsafe { raw.push(handle) }).map_err(value)?;
    }
    (stack.arguments, stack.fixed) = (2, 2);
    push(&mut stack).map_err(value)?;
    assert_eq!(stack.fixed, 2, "all walks have ended");
    lua.set_memory_limit(bytes_max).map_err(value)?;
    // SAFETY: the function and its arguments are on top, the handler below them. Errors are caught. One value takes
    // their place.
    let status = unsafe { ffi::lua_pcall(stack.state, stack.len as c_int - 2, 1, stack.base + 1) };
    lua.set_memory_limit(0).map_err(value)?;
    (stack.len, stack.room) = (2, 2);
    stack.reserve(ROOM_AT_FIRST).map_err(value)?;
    let result = match status {
        ffi::LUA_OK => Ok(read(&mut stack, 1)),
        // SAFETY: the error is on top, with room above it. The stack is not used again.
        _ => Err(lua.exec_raw_lua(|raw| unsafe { raw.pop::<Value>() }).unwrap_or_else(value)),
    };
    lua.set_memory_limit(before).map_err(value)?;
    result
}

impl<'l> Stack<'l> {
    /// The stack of the running function, whose arguments are on top.
    #[inline]
    fn above(lua: &'l Lua, arguments: c_int) -> Self {
        let state = lua.exec_raw_lua(RawLua::state);
        // SAFETY: it only reads the state, which lives as long as `lua`.
        let base = unsafe { ffi::lua_gettop(state) } - arguments;
        let len = arguments as usize;
        let (lua, room) = (PhantomData, len + ROOM_AT_FIRST);
        Self { lua, state, base, len, room, arguments: len, fixed: len, pairs_left: ELEMENTS_MAX, bytes_max: 0 }
    }

    /// Lua's index of a position that exists.
    #[inline]
    fn index(&self, at: usize) -> c_int {
        assert!(at < self.len);
        self.base + 1 + at as c_int
    }

    /// Lua's index of a table.
    #[inline]
    fn table(&self, at: usize) -> c_int {
        let index = self.index(at);
        // SAFETY: the position exists.
        assert_eq!(unsafe { ffi::lua_type(self.state, index) }, ffi::LUA_TTABLE);
        index
    }

    /// Counts a value that is about to be pushed.
    #[inline]
    fn grow(&mut self) {
        assert!(self.len < self.room);
        self.len += 1;
    }

    /// Counts values that are about to be popped.
    #[inline]
    fn shrink(&mut self, count: usize) {
        assert!(self.len >= self.fixed + count);
        self.len -= count;
    }

    /// Number of the arguments.
    pub fn arguments(&self) -> usize {
        self.arguments
    }

    /// Whether a text of this length exceeds a script's memory limit. Tables with repeated or cyclic references
    /// serialize to far more than their size in memory.
    #[inline]
    pub fn is_too_long(&self, bytes: usize) -> bool {
        let is_too_long = self.bytes_max != 0 && bytes > self.bytes_max;
        if is_too_long {
            crate::brief::note_refusal();
        }
        is_too_long
    }

    /// Position of the last value.
    pub fn top(&self) -> usize {
        self.len - 1
    }

    /// Reserves stack slots for `count` more values.
    ///
    /// # Errors
    /// If there would be more than Lua allows a function, which is 8,000.
    #[inline]
    pub fn reserve(&mut self, count: usize) -> mlua::Result<()> {
        if self.len + count > self.room {
            // SAFETY: it refuses what is too much, and has the memory for the rest.
            if c_int::try_from(count).map_or(0, |count| unsafe { ffi::lua_checkstack(self.state, count) }) == 0 {
                return Err(Error::StackError);
            }
            self.room = self.len + count;
        }
        Ok(())
    }

    /// The value at a position.
    #[inline]
    pub fn get(&self, at: usize) -> Slot<'_> {
        let (state, index) = (self.state, self.index(at));
        // SAFETY: the position exists, and each value is read as the type that it has. A string is not collected while
        // it is on the stack, from which it is taken only by methods that borrow `self` mutably.
        unsafe {
            match ffi::lua_type(state, index) {
                ffi::LUA_TSTRING => Slot::Text(text(state, index)),
                ffi::LUA_TNUMBER => Slot::Number(ffi::lua_tonumber(state, index)),
                ffi::LUA_TTABLE => Slot::Table,
                ffi::LUA_TNIL => Slot::Nil,
                ffi::LUA_TBOOLEAN => Slot::Boolean(ffi::lua_toboolean(state, index) != 0),
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_touserdata(state, index).is_null() => Slot::Null,
                ffi::LUA_TFUNCTION => Slot::Other("function"),
                ffi::LUA_TTHREAD => Slot::Other("thread"),
                _ => Slot::Other("userdata"),
            }
        }
    }

    /// An argument that is a string, or a number, which becomes one. It can be used while values are pushed.
    pub fn text_argument(&mut self, at: usize) -> Option<&'l [u8]> {
        let is_text = at < self.arguments && matches!(self.get(at), Slot::Text(_) | Slot::Number(_));
        // SAFETY: the position exists and is no key of a walk. Arguments stay until the function returns, and the
        // closure that is given the stack has to work for any lifetime `'l`, so it cannot keep the text.
        is_text.then(|| unsafe { text(self.state, self.index(at)) })
    }

    /// An argument that is a number, or a string that reads like one.
    pub fn number_argument(&self, at: usize) -> Option<f64> {
        let index = (at < self.arguments).then(|| self.index(at))?;
        // SAFETY: the position exists.
        unsafe { (ffi::lua_isnumber(self.state, index) != 0).then(|| ffi::lua_tonumber(self.state, index)) }
    }

    /// Adds a value.
    #[inline]
    pub fn push(&mut self, value: Slot<'_>) {
        self.grow();
        let state = self.state;
        // SAFETY: there is room. Lua copies the bytes of a text.
        unsafe {
            match value {
                Slot::Nil | Slot::Other(_) => ffi::lua_pushnil(state),
                Slot::Boolean(value) => ffi::lua_pushboolean(state, value.into()),
                Slot::Number(number) => ffi::lua_pushnumber(state, number),
                Slot::Text([]) => ffi::lua_pushlstring_(state, c"".as_ptr(), 0),
                Slot::Text(text) => ffi::lua_pushlstring_(state, text.as_ptr().cast(), text.len()),
                Slot::Null => ffi::lua_pushlightuserdata(state, std::ptr::null_mut()),
                Slot::Table => ffi::lua_createtable(state, 0, 0),
            }
        }
    }

    /// Pushes a table with capacity for `elements` array elements and `pairs` other pairs.
    #[inline]
    pub fn push_table(&mut self, elements: usize, pairs: usize) {
        self.grow();
        let [elements, pairs] = [elements, pairs].map(|count| count.min(ELEMENTS_MAX) as c_int);
        // SAFETY: there is room, and a table may be so large.
        unsafe { ffi::lua_createtable(self.state, elements, pairs) }
    }

    /// Removes the last value.
    #[inline]
    pub fn pop(&mut self) {
        self.shrink(1);
        // SAFETY: it is there, and no borrow or walk refers to it.
        unsafe { ffi::lua_pop(self.state, 1) }
    }

    /// Moves the last value into the place of an earlier one that was pushed.
    pub fn replace(&mut self, at: usize) {
        assert!(at >= self.fixed && at < self.top());
        self.shrink(1);
        // SAFETY: both are there, and no borrow or walk refers to them.
        unsafe { ffi::lua_replace(self.state, self.index(at)) }
    }

    /// Accounts for a pair that is about to be stored, and returns Lua's index of the table, which lies below `values`
    /// values.
    #[inline]
    fn takes_pair(&mut self, values: usize) -> mlua::Result<c_int> {
        self.pairs_left = self.pairs_left.checked_sub(1).ok_or_else(|| Error::runtime("table overflow"))?;
        // Tables that were pushed during a walk may be the one that is walked.
        assert!(self.fixed == self.arguments && self.len > self.fixed + values);
        let table = self.table(self.top() - values);
        self.shrink(values);
        Ok(table)
    }

    /// Moves the last value into the table before it, as the element of this number.
    ///
    /// # Errors
    /// If tables become too large.
    #[inline]
    pub fn set_element(&mut self, number: usize) -> mlua::Result<()> {
        let table = self.takes_pair(1)?;
        // SAFETY: that is a table with a value above it, and no walk is under way. Any number is a valid key.
        unsafe { ffi::lua_rawseti_(self.state, table, number as c_int) };
        Ok(())
    }

    /// Moves the last two values into the table before them, as a key and its value.
    ///
    /// # Errors
    /// If that is no key, or tables become too large.
    #[inline]
    pub fn set_pair(&mut self) -> mlua::Result<()> {
        match self.get(self.top() - 1) {
            Slot::Nil => return Err(Error::runtime("table index is nil")),
            Slot::Number(number) if number.is_nan() => return Err(Error::runtime("table index is NaN")),
            _ => {}
        }
        let table = self.takes_pair(2)?;
        // SAFETY: that is a table with a valid key and a value above it, and no walk is under way.
        unsafe { ffi::lua_rawset(self.state, table) };
        Ok(())
    }

    /// Adds the element of this number of the table at a position, and returns where it is.
    #[inline]
    pub fn push_element(&mut self, table: usize, number: usize) -> usize {
        let table = self.table(table);
        self.grow();
        // SAFETY: that is a table, and there is room.
        unsafe { ffi::lua_rawgeti_(self.state, table, number as c_int) };
        self.top()
    }

    /// Adds what the table at a position has for a name, and returns where it is.
    #[inline]
    pub fn push_field(&mut self, table: usize, name: &str) -> usize {
        let table = self.table(table);
        self.push(Slot::Text(name.as_bytes()));
        // SAFETY: that is a table. The value takes the place of the name, which is on top.
        unsafe { ffi::lua_rawget_(self.state, table) };
        self.top()
    }

    /// Starts iterating over the table at a position. Needs two stack slots.
    #[inline]
    pub fn begin_walk(&mut self, table: usize) -> Walk {
        self.table(table);
        self.push(Slot::Nil);
        Walk { table, key: self.top(), fixed: std::mem::replace(&mut self.fixed, self.len) }
    }

    /// Goes to the next pair of the innermost walk, and removes what was pushed since the last one. False after the
    /// last pair; then the walk restarts.
    #[inline]
    pub fn next_pair(&mut self, walk: &Walk) -> bool {
        assert!(self.fixed == walk.key + 1 && self.fixed < self.room);
        let (table, key) = (self.table(walk.table), self.index(walk.key));
        // SAFETY: the key is nil or the one that the last call left, since it is fixed, and the table has not changed.
        // There is room for the value. At the end the key is gone, and nil takes its place.
        let is_more = unsafe {
            ffi::lua_settop(self.state, key);
            let is_more = ffi::lua_next(self.state, table) != 0;
            if !is_more {
                ffi::lua_pushnil(self.state);
            }
            is_more
        };
        self.len = self.fixed + usize::from(is_more);
        is_more
    }

    /// Ends the innermost walk, and removes all that was pushed since it began.
    #[inline]
    pub fn end_walk(&mut self, walk: Walk) {
        assert_eq!(self.fixed, walk.key + 1);
        // SAFETY: the position exists.
        unsafe { ffi::lua_settop(self.state, self.index(walk.key) - 1) };
        (self.len, self.fixed) = (walk.key, walk.fixed);
    }
}

/// The bytes of a string on the stack.
///
/// # Safety
/// There has to be a string or number at `index`, which stays there for `'a`.
#[inline]
unsafe fn text<'a>(state: *mut ffi::lua_State, index: c_int) -> &'a [u8] {
    let mut length = 0;
    // SAFETY: Lua returns the bytes of such a value with their number, and neither moves nor changes them.
    unsafe {
        let bytes = ffi::lua_tolstring(state, index, &mut length);
        std::slice::from_raw_parts(bytes.cast(), length)
    }
}

#[cfg(test)]
mod tests;
