//! The Lua interpreter of the current thread.

use super::scripts::Scripts;
use crate::CommandError;
use crate::node::REDIS_VERSION;
use larder_lua::Vm;
use std::cell::RefCell;
use std::sync::atomic::Ordering;

thread_local! {
    /// The interpreter of this thread, and its size. A script leaves nothing in it, so it does not matter which thread
    /// runs it.
    static VM: RefCell<Option<(Vm, usize)>> = const { RefCell::new(None) };
}

/// Calls `work` with this thread's interpreter.
pub fn with_vm<R>(scripts: &Scripts, work: impl FnOnce(&mut Vm) -> R) -> Result<R, CommandError> {
    VM.with_borrow_mut(|vm| {
        let vm = match vm {
            Some(vm) => vm,
            None => {
                let new = Vm::new(version()).map_err(|error| {
                    CommandError::Repeating(format!("ERR no interpreter for scripts: {error}").into_bytes())
                })?;
                vm.insert((new, 0))
            }
        };
        vm.0.limit_bytes(scripts.heap_bytes_max.load(Ordering::Relaxed));
        let result = work(&mut vm.0);
        let bytes = vm.0.bytes();
        let before = std::mem::replace(&mut vm.1, bytes);
        if bytes != before {
            scripts.heap_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
        Ok(result)
    })
}

fn version() -> (u8, u8, u8) {
    let mut numbers = REDIS_VERSION.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
