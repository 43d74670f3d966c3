//! Building Lua's tables from decoded text.

use super::fault::Fault;
use crate::stack::Stack;
use smallvec::SmallVec;

/// An input with nested values. `Nest` is the parser's state for one open array or map.
pub(super) trait Source {
    type Nest;

    /// Pushes the next value. For an array or map, pushes an empty table and returns whether it is a map, with its
    /// state.
    fn start(&mut self, stack: &mut Stack<'_>) -> Result<Option<(bool, Self::Nest)>, Fault>;

    /// Goes to the next item of an array; false at its end.
    fn next_item(&mut self, nest: &mut Self::Nest) -> Result<bool, Fault>;

    /// Goes to the next value of a map, and pushes its key; false at its end.
    fn next_key(&mut self, nest: &mut Self::Nest, stack: &mut Stack<'_>) -> Result<bool, Fault>;

    /// The error if Lua's stack has no space for the content of the innermost table.
    fn too_deep(&self, is_map: bool) -> Fault;
}

/// A table on the stack that is being filled.
struct Open<N> {
    is_map: bool,
    nest: N,
    length: usize,
}

/// Pushes a complete value, without recursion. The caller has reserved a stack slot for it.
pub(super) fn read<S: Source>(stack: &mut Stack<'_>, source: &mut S) -> Result<(), Fault> {
    let mut open = SmallVec::<Open<S::Nest>, 8>::new();
    loop {
        let mut is_whole = match source.start(stack)? {
            Some((is_map, nest)) => {
                stack.reserve(2).map_err(|_| source.too_deep(is_map))?;
                open.push(Open { is_map, nest, length: 0 });
                false
            }
            None => true,
        };
        // Stores completed values in their tables, until a table has more items.
        loop {
            let Some(Open { is_map, nest, length }) = open.last_mut() else { return Ok(()) };
            if is_whole {
                *length += 1;
                if *is_map { stack.set_pair() } else { stack.set_element(*length) }?;
            }
            let has_more = if *is_map { source.next_key(nest, stack) } else { source.next_item(nest) };
            if has_more? {
                break;
            }
            open.pop();
            is_whole = true;
        }
    }
}
