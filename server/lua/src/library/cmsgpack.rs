//! The library `cmsgpack`: MessagePack.

mod pack;
mod unpack;

use super::{Fault, item, stack_function};
use crate::stack::{Slot, Stack};
use mlua::{Lua, Table};
use unpack::Reader;

/// The library's table.
///
/// # Errors
/// If Lua has no memory.
pub fn table(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    table.raw_set("_NAME", "cmsgpack")?;
    table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    let pack = stack_function(lua, |stack| {
        if stack.arguments() == 0 {
            return Err(Fault::argument(0, "MessagePack pack needs input."));
        }
        if stack.arguments() > ARGUMENTS_MAX {
            return Err(Fault::argument(0, "Too many arguments for MessagePack pack."));
        }
        let mut out = Vec::with_capacity(256);
        stack.reserve(pack::ROOM)?;
        (0..stack.arguments()).for_each(|at| pack::write(stack, at, 0, &mut out));
        if stack.is_too_long(out.len()) {
            return Err(Fault::too_long());
        }
        stack.push(Slot::Text(&out));
        Ok(())
    })?;
    table.raw_set("pack", pack)?;
    table.raw_set("unpack", stack_function(lua, |stack| unpack(stack, 0, 0))?)?;
    table.raw_set("unpack_one", stack_function(lua, |stack| unpack(stack, 1, stack.integer(2, Some(0))?))?)?;
    let unpack_limit = |stack: &mut Stack<'_>| unpack(stack, stack.integer(2, None)?, stack.integer(3, Some(0))?);
    table.raw_set("unpack_limit", stack_function(lua, unpack_limit)?)?;
    Ok(table)
}

/// Redis needs a second stack slot for each argument.
const ARGUMENTS_MAX: usize = 4000;

/// More results do not fit on Lua's stack.
const VALUES_MAX: usize = 7990;

const MANY: &str = "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)";

/// Reads up to `limit` values, and puts before them where the next one begins, or -1 at the end. Without a limit and an
/// offset it reads all, and returns only them.
fn unpack(stack: &mut Stack<'_>, limit: i64, offset: i64) -> Result<(), Fault> {
    let input = stack.string(1)?;
    let length = input.len();
    // Error messages show the lower 32 bits of the numbers.
    let shown = offset as i32;
    let Some(limit) = usize::try_from(limit).ok().filter(|_| offset >= 0) else {
        return Err(Fault::text(format!("Invalid request to unpack with offset of {shown} and limit of {length}.")));
    };
    let start = offset as usize;
    if start > length {
        return Err(Fault::text(format!("Start offset {shown} greater than input length {length}.")));
    }
    let is_whole = limit == 0 && offset == 0;
    let mut reader = Reader::new(input, start);
    if !is_whole {
        stack.push(Slot::Nil);
    }
    let mut count = 0;
    while !reader.is_at_end() && (is_whole || count < limit) {
        if count >= VALUES_MAX || stack.reserve(2).is_err() {
            return Err(Fault::text(MANY));
        }
        item::read(stack, &mut reader)?;
        count += 1;
    }
    if !is_whole {
        stack.push(Slot::Number(if reader.is_at_end() { -1.0 } else { reader.at() as f64 }));
        stack.replace(stack.arguments());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::library::testing::{Bench, Tree};
    use proptest::prelude::*;

    #[test]
    fn values_are_read_one_by_one() {
        let bench = Bench::new(super::table);
        let values = |call: &str| bench.eval(&format!("table.concat({{library.{call}}}, ' ')"));
        assert_eq!(values("unpack(library.pack(1, 'a', 2.5))"), "1 a 2.5");
        assert_eq!(values(r"unpack_one('\1\2\3')"), "1 1");
        assert_eq!(values(r"unpack_one('\1\2\3', 2)"), "-1 3");
        assert_eq!(values(r"unpack_limit('\1\2\3', 2)"), "2 1 2");
    }

    /// An announced length alone allocates neither memory nor stack.
    #[test]
    fn lengths_are_not_trusted() {
        let bench = Bench::new(super::table);
        for kind in [0xdb, 0xdd, 0xdf] {
            assert!(bench.read("unpack", &[kind, 0xff, 0xff, 0xff, 0xff, 1]).is_err());
        }
        for unit in [&[0x91][..], &[0x81], &[0x81, 1], &[0xdd, 0xff, 0xff, 0xff, 0xff]] {
            assert!(bench.read("unpack", &unit.repeat(100_000)).is_err());
        }
    }

    proptest! {
        #[test]
        fn unpacking_reverses_packing(tree in Tree::any()) {
            let bench = Bench::new(super::table);
            prop_assert!(tree.is(&bench.there_and_back("pack", &tree, "unpack"), &bench.lua));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes: Vec<u8>, kinds in prop::collection::vec(0x80_u8.., 0..40)) {
            let bench = Bench::new(super::table);
            let _ = (bench.read("unpack", &bytes), bench.read("unpack", &kinds));
        }
    }
}
