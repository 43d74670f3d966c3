//! Building Lua's tables from decoded text.

use super::fault::Fault;
use crate::stack::Stack;
use smallvec::SmallVec;

/// A text that holds values within each other. `Nest` is what it has to know of an array or map that it is in.
pub(super) trait Source {
    type Nest;

    /// Pushes the next value. Of an array or map that is an empty table; then it says whether it is a map.
    fn start(&mut self, stack: &mut Stack<'_>) -> Result<Option<(bool, Self::Nest)>, Fault>;

    /// Goes to the next item of an array; false at its end.
    fn next_item(&mut self, nest: &mut Self::Nest) -> Result<bool, Fault>;

    /// Goes to the next value of a map, and pushes its key; false at its end.
    fn next_key(&mut self, nest: &mut Self::Nest, stack: &mut Stack<'_>) -> Result<bool, Fault>;

    /// What is wrong if Lua has no room for the content of the table that was started last.
    fn too_deep(&self, is_map: bool) -> Fault;
}

/// A table on the stack that is being filled.
struct Open<N> {
    is_map: bool,
    nest: N,
    length: usize,
}

/// Pushes a whole value, for which there is room. However deep it is, this does not call itself.
pub(super) fn read<S: Source>(stack: &mut Stack<'_>, source: &mut S) -> Result<(), Fault> {
    let mut open = SmallVec::<[Open<S::Nest>; 8]>::new();
    loop {
        let mut is_whole = match source.start(stack)? {
            Some((is_map, nest)) => {
                stack.reserve(2).map_err(|_| source.too_deep(is_map))?;
                open.push(Open { is_map, nest, length: 0 });
                false
            }
            None => true,
        };
        // Puts what is whole into its table, until one has more to come.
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
