//! Checks in front of functions of Lua 5.1 that trust their arguments too much.
//!
//! A guard calls its function in its own place on Lua's stack of calls, so errors are worded and placed as without it.
//! They jump over the guard's frame, which therefore holds nothing that has to be dropped.

use crate::brief;
use mlua::{Function, Lua, Table, ffi};
use std::ffi::{CStr, c_int};

/// Lua's matcher recurses for each repetition in a pattern. This many frames fit into half of a thread's stack.
const PATTERN_DEPTH_MAX: usize = 4_000;
/// `unpack` returns no more values than Lua's stack takes, but its own check of that can overflow.
const UNPACKED_MAX: i64 = 1 << 30;

/// Puts the guard of this name in front of one of Lua's own functions that has no upvalues. `read_only` has the tables
/// as keys that must not change.
pub fn guard(lua: &Lua, (name, function, read_only): (String, Function, Table)) -> mlua::Result<Function> {
    let guard: ffi::lua_CFunction = match &*name {
        "unpack" => unpack,
        "insert" => insert,
        "find" => find,
        _ => with_pattern,
    };
    // SAFETY: the two values are on the stack, and the closure takes their place.
    unsafe { lua.exec_raw((function, read_only), |state| ffi::lua_pushcclosure(state, guard, 2)) }
}

/// Raises `refusal` if there is one, and otherwise calls the function behind the running guard.
///
/// # Safety
/// To be called by a guard, with the stack as it has found it.
unsafe fn go_on(state: *mut ffi::lua_State, refusal: Option<&'static CStr>) -> c_int {
    // SAFETY: a function finds room for the error's text, which has no `%`. The first upvalue is only read.
    unsafe {
        match (refusal, ffi::lua_tocfunction(state, ffi::lua_upvalueindex(1))) {
            (None, Some(function)) => function(state),
            _ => ffi::luaL_error(state, refusal.unwrap_or(c"no function of Lua's own").as_ptr()),
        }
    }
}

unsafe extern "C-unwind" fn unpack(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua allows to look at arguments that are missing. They are converted as the function does it, and stay as
    // they are.
    unsafe {
        let bound = |index| (ffi::lua_isnumber(state, index) != 0).then(|| ffi::lua_tointeger_(state, index) as c_int);
        let is_table = ffi::lua_type(state, 1) == ffi::LUA_TTABLE;
        let last = || bound(3).map_or_else(|| ffi::lua_objlen(state, 1) as i64, i64::from);
        let is_too_long =
            is_table && ffi::lua_gettop(state) > 1 && last() - i64::from(bound(2).unwrap_or(1)) > UNPACKED_MAX;
        go_on(state, is_too_long.then_some(c"too many results to unpack"))
    }
}

/// `table.insert` ignores metatables.
unsafe extern "C-unwind" fn insert(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: there is room for one value, which is popped again. The second upvalue is a table.
    unsafe {
        let mut is_read_only = false;
        if ffi::lua_gettop(state) > 0 && ffi::lua_getmetatable(state, 1) != 0 {
            ffi::lua_pop(state, 1);
            ffi::lua_pushvalue(state, 1);
            ffi::lua_rawget_(state, ffi::lua_upvalueindex(2));
            is_read_only = ffi::lua_type(state, -1) != ffi::LUA_TNIL;
            ffi::lua_pop(state, 1);
        }
        go_on(state, is_read_only.then_some(c"Attempt to modify a readonly table"))
    }
}

/// `string.find`, whose fourth argument makes plain text of the pattern.
unsafe extern "C-unwind" fn find(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: Lua allows to look at an argument that is missing.
    unsafe { if ffi::lua_toboolean(state, 4) != 0 { go_on(state, None) } else { with_pattern(state) } }
}

/// A function whose second argument is a pattern.
unsafe extern "C-unwind" fn with_pattern(state: *mut ffi::lua_State) -> c_int {
    // SAFETY: the text is that of an argument, and is used before anything else happens.
    unsafe {
        let is_brief = ffi::lua_gethookcount(state) == brief::BRIEF_CHECK_INSTRUCTIONS as c_int;
        let are_texts = [1, 2].iter().all(|at| ffi::lua_type(state, *at) == ffi::LUA_TSTRING);
        if is_brief && are_texts && brief::may_match_for_long(super::text(state, 1).len(), super::text(state, 2)) {
            return go_on(state, Some(c"not enough memory"));
        }
        let is_too_deep = ffi::lua_type(state, 2) == ffi::LUA_TSTRING && is_too_deep(super::text(state, 2));
        go_on(state, is_too_deep.then_some(c"pattern too complex"))
    }
}

/// Literal repetition characters count, too. Lua limits captures by itself.
fn is_too_deep(pattern: &[u8]) -> bool {
    pattern.len() > PATTERN_DEPTH_MAX
        && pattern.iter().filter(|byte| b"?*+-".contains(byte)).count() > PATTERN_DEPTH_MAX
}
