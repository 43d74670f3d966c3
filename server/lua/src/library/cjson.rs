//! The library `cjson`: JSON.

mod decode;
mod encode;
mod settings;

use super::{Fault, function, stack_function};
use crate::stack::{Slot, Stack};
use mlua::{Lua, Table, Value};
use settings::{Settings, State};
use std::rc::Rc;

/// The settings of the library that all scripts share.
#[derive(Clone)]
pub struct Shared(Rc<State>);

impl Shared {
    /// The settings of an interpreter that has the library.
    pub fn of(lua: &Lua) -> Option<Self> {
        lua.app_data_ref::<Self>().map(|shared| shared.clone())
    }

    /// Puts the settings back to their defaults, so that what one script sets does not reach the next.
    pub fn reset(&self) {
        self.0.settings.set(Settings::DEFAULT);
    }
}

/// The library's table.
///
/// # Errors
/// If Lua has no memory.
pub fn table(lua: &Lua) -> mlua::Result<Table> {
    let state = Rc::new(State::new());
    let table = instance(lua, &state)?;
    lua.set_app_data(Shared(state));
    Ok(table)
}

/// A table of functions with settings of their own.
fn instance(lua: &Lua, state: &Rc<State>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.raw_set("_NAME", "cjson")?;
    table.raw_set("_VERSION", "2.1.0")?;
    table.raw_set("null", Value::NULL)?;
    table.raw_set("new", function(lua, |lua, _| Ok(instance(lua, &Rc::new(State::new()))?))?)?;
    let shared = state.clone();
    let encode = stack_function(lua, move |stack| {
        check_count(stack)?;
        let mut buffer = shared.buffer.take();
        let written = encode::write(stack, 0, &shared.settings.get(), &mut buffer);
        let pushed = written.map(|()| stack.push(Slot::Text(&buffer)));
        shared.keep(buffer);
        pushed
    })?;
    table.raw_set("encode", encode)?;
    let shared = state.clone();
    let decode = stack_function(lua, move |stack| {
        check_count(stack)?;
        let text = stack.string(1)?;
        decode::read(stack, text, &shared.settings.get())
    })?;
    table.raw_set("decode", decode)?;
    settings::add_functions(lua, &table, state)?;
    Ok(table)
}

fn check_count(stack: &Stack<'_>) -> Result<(), Fault> {
    if stack.arguments() == 1 { Ok(()) } else { Err(Fault::argument(1, "expected 1 argument")) }
}

#[cfg(test)]
mod tests {
    use crate::library::testing::{Bench, Tree};
    use proptest::prelude::*;

    #[test]
    fn values_are_written() {
        let bench = Bench::new(super::table);
        assert_eq!(bench.eval("library.encode({1, 'a/b', {x = 0.5}, {}})"), r#"[1,"a\/b",{"x":0.5},{}]"#);
        assert_eq!(bench.eval("library.encode({[3] = 1})"), "[null,null,1]");
        assert_eq!(bench.eval("library.encode({1, x = 2})"), r#"{"1":1,"x":2}"#);
    }

    #[test]
    fn errors_say_what_is_wrong_and_where() {
        let bench = Bench::new(super::table);
        let start = "runtime error: script:1: ";
        for (code, text) in [
            ("library.decode('[1 2]')", "Expected comma or array end but found T_NUMBER at character 4"),
            ("library.decode('{1')", "Expected object key string but found T_NUMBER at character 2"),
            ("library.decode({})", "bad argument #1 to 'decode' (string expected, got table)"),
            ("library.encode({[11] = 1})", "Cannot serialise table: excessively sparse array"),
            ("library.encode(print)", "Cannot serialise function: type not supported"),
        ] {
            assert_eq!(bench.eval(code), format!("{start}{text}"), "{code}");
        }
    }

    #[test]
    fn settings_are_reset() {
        let bench = Bench::new(super::table);
        assert_eq!(bench.eval("library.encode_max_depth(5)"), "5");
        super::Shared::of(&bench.lua).unwrap().reset();
        assert_eq!(bench.eval("library.encode_max_depth()"), "1000");
    }

    /// The deepest tables that are allowed by default.
    #[test]
    fn deep_tables_need_little_stack() {
        let deep = || {
            let bench = Bench::new(super::table);
            for (open, close) in [("[", "]"), (r#"{"a":"#, "}")] {
                let text = open.repeat(999) + "[1]" + &close.repeat(999);
                bench.lua.globals().set("text", text.as_str()).unwrap();
                assert_eq!(bench.eval("library.encode(library.decode(text))"), text);
            }
        };
        std::thread::Builder::new().stack_size(1 << 20).spawn(deep).unwrap().join().unwrap();
    }

    proptest! {
        #[test]
        fn decoding_reverses_encoding(tree in Tree::any()) {
            let bench = Bench::new(super::table);
            prop_assert!(tree.is(&bench.there_and_back("encode", &tree, "decode"), &bench.lua));
        }

        #[test]
        fn any_text_is_read_or_refused(
            bytes: Vec<u8>,
            text in r#"([\[{}\],:"\\ ]|"[a-z]{0,3}"|-?[0-9.eExX]{1,9}|true|null|NaN|\\u[0-9a-fA-F]{0,4}){0,40}"#,
        ) {
            let bench = Bench::new(super::table);
            let _ = (bench.read("decode", &bytes), bench.read("decode", text.as_bytes()));
        }
    }
}
