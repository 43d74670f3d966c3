//! The Lua interpreters of the current thread: one, and more while scripts of distributed transactions are suspended.

use super::Scripts;
use crate::CommandError;
use larder_lua::{LogLevel, Vm};
use std::cell::RefCell;
use std::sync::atomic::Ordering;

/// Beside its first, a thread keeps this many idle interpreters, if they are no larger than this.
const SPARES_MAX: usize = 32;
const SPARE_BYTES_MAX: usize = 512 * 1024;

thread_local! {
    /// The idle interpreters of this thread, each with its size as it was last counted. A script leaves nothing in one,
    /// so it does not matter which runs it.
    static IDLE: RefCell<Vec<(Box<Vm>, usize)>> = const { RefCell::new(Vec::new()) };
}

/// Calls `work` with an interpreter of this thread. If it panics, the interpreter is dropped.
pub fn with_vm<R>(scripts: &Scripts, work: impl FnOnce(&mut Vm) -> R) -> Result<R, CommandError> {
    let failed = |error| CommandError::Repeating(format!("ERR no interpreter for scripts: {error}").into_bytes());
    let (mut vm, before) = match IDLE.with_borrow_mut(Vec::pop) {
        Some(idle) => idle,
        None => (Box::new(Vm::new(version()).map_err(failed)?), 0),
    };
    vm.limit_bytes(scripts.heap_bytes_max.load(Ordering::Relaxed));
    let result = work(&mut vm);
    let mut bytes = vm.bytes();
    IDLE.with_borrow_mut(|idle| match idle.is_empty() || idle.len() <= SPARES_MAX && bytes <= SPARE_BYTES_MAX {
        true => idle.push((vm, bytes)),
        false => bytes = 0,
    });
    if bytes != before {
        scripts.heap_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
    }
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
