use super::*;
use proptest::prelude::*;
use std::panic::{AssertUnwindSafe, catch_unwind};

fn with_function(body: impl Fn(&mut Stack<'_>) -> mlua::Result<()> + 'static) -> Lua {
    let lua = Lua::new();
    lua.globals().set("f", function(&lua, body, |error, _| error).unwrap()).unwrap();
    lua
}

#[test]
fn arguments_are_read_and_results_returned_also_in_a_coroutine() {
    let lua = with_function(|stack| {
        let names: Vec<_> = (0..stack.arguments()).map(|at| stack.get(at).type_name()).collect();
        stack.push(Slot::Text(names.join(" ").as_bytes()));
        let text = stack.text_argument(2).unwrap();
        stack.push(Slot::Text(text));
        Ok(())
    });
    let call = "return table.concat({f(nil, true, 2.5, '', {}, f, coroutine.create(function() end))}, '; ')";
    for code in [call.to_owned(), format!("return coroutine.wrap(function() {call} end)()")] {
        assert_eq!(lua.load(code).eval::<String>().unwrap(), "nil boolean number string table function thread; 2.5");
    }
}

#[test]
fn the_limit_of_memory_holds_for_lua_alone() {
    let lua = with_function(|stack| {
        stack.push(Slot::Text(&vec![b'x'; 1 << 20]));
        Ok(())
    });
    let failed = lua.load("return ...").into_function().unwrap();
    let run = |code: &str| {
        let code = lua.load(code).into_function().unwrap();
        call(&lua, &code, &failed, 1 << 19, |_| Ok(()), |stack, at| stack.get(at) == Slot::Number(1048576.0))
    };
    assert_eq!(run("return #f()"), Ok(true));
    assert_eq!(run("return f() .. 'x'").unwrap_err().to_string().unwrap(), "not enough memory");
    assert_eq!(lua.set_memory_limit(0).unwrap(), 0);
}

/// Applies one operation to the stack, valid or not.
fn step(stack: &mut Stack<'_>, walks: &mut Vec<Walk>, (what, at): (u8, usize)) {
    let values = [Slot::Nil, Slot::Number(f64::NAN), Slot::Number(1.0), Slot::Text(b"a"), Slot::Null, Slot::Table];
    match what {
        0..4 => stack.push(values[at % values.len()]),
        4 => stack.push_table(at, at),
        5 => stack.pop(),
        6 => stack.replace(at),
        7 => drop(stack.set_element(at)),
        8 => drop(stack.set_pair()),
        9 => drop(stack.push_element(at, 1)),
        10 => drop(stack.push_field(at, "a")),
        11 => walks.push(stack.begin_walk(at)),
        12..15 => drop(walks.get(at % 2).map(|walk| stack.next_pair(walk))),
        15 => walks.pop().into_iter().for_each(|walk| stack.end_walk(walk)),
        16 => drop(stack.text_argument(at)),
        17 => drop(stack.reserve(at * 1500)),
        _ => drop(stack.get(at)),
    }
}

proptest! {
    /// In this profile Lua checks how its functions are used, and ends the process if that is wrong.
    #[test]
    fn the_tracked_length_always_matches_the_lua_stack(steps in prop::collection::vec((0..19u8, 0..8usize), 0..60)) {
        let lua = with_function(move |stack| {
            let mut walks = Vec::new();
            for next in &steps {
                let _refused = catch_unwind(AssertUnwindSafe(|| step(stack, &mut walks, *next)));
                // SAFETY: it only reads the state.
                assert_eq!(unsafe { ffi::lua_gettop(stack.state) } - stack.base, stack.len as c_int, "{next:?}");
            }
            Ok(())
        });
        lua.load("local t = {1, 2, a = {}} t[3] = t; f(t, 7, 'a') collectgarbage()").exec().unwrap();
    }
}
