//! The Lua interpreter of the current thread.

use super::Scripts;
use crate::CommandError;
use larder_lua::{LogLevel, Vm};
use std::cell::Cell;
use std::sync::atomic::Ordering;

thread_local! {
    /// The interpreter of this thread. A script leaves nothing in it, so it does not matter which thread runs it.
    static VM: Cell<Option<Box<Vm>>> = const { Cell::new(None) };
    /// Its size, as it was last counted.
    static BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Calls `work` with this thread's interpreter. If it panics, the next script gets a new one.
pub fn with_vm<R>(scripts: &Scripts, work: impl FnOnce(&mut Vm) -> R) -> Result<R, CommandError> {
    let mut vm = match VM.take() {
        Some(vm) => vm,
        None => Box::new(Vm::new(version()).map_err(|error| {
            CommandError::Repeating(format!("ERR no interpreter for scripts: {error}").into_bytes())
        })?),
    };
    vm.limit_bytes(scripts.heap_bytes_max.load(Ordering::Relaxed));
    let result = work(&mut vm);
    let bytes = vm.bytes();
    let before = BYTES.replace(bytes);
    if bytes != before {
        scripts.heap_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }
    VM.set(Some(vm));
    Ok(result)
}

fn version() -> (u8, u8, u8) {
    let mut numbers = REDIS_VERSION.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// The Redis version that clients see: the newest whose core commands Larder has.
pub const REDIS_VERSION: &str = "8.8.0";

/// Writes the output of `redis.log` to the node's log.
pub fn log(level: LogLevel, text: &[u8]) {
    let text = String::from_utf8_lossy(text);
    match level {
        LogLevel::Debug | LogLevel::Verbose => larder_base::debug!("script: {text}"),
        LogLevel::Notice => tracing::info!("script: {text}"),
        LogLevel::Warning => tracing::warn!("script: {text}"),
    }
}
