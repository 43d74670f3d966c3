//! The Lua interpreters of the current thread: one, and more while scripts of distributed transactions are suspended.

use super::Scripts;
use crate::CommandError;
use larder_lua::{LogLevel, Vm};
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Beside its first, a thread keeps this many idle interpreters, if they are no larger than this.
const SPARES_MAX: usize = 32;
const SPARE_BYTES_MAX: usize = 512 * 1024;
/// The garbage that an idle interpreter may keep while all of them together exceed their allowance.
const GARBAGE_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// The idle interpreters of this thread. A script leaves nothing in one, so it does not matter which runs it.
    static IDLE: RefCell<Vec<Interpreter>> = const { RefCell::new(Vec::new()) };
}

/// An interpreter whose memory is counted until it is dropped, also by a panic or by the end of its thread.
struct Interpreter {
    vm: Box<Vm>,
    counted_bytes: usize,
    total_bytes: Arc<AtomicUsize>,
}

impl Interpreter {
    fn count(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.counted_bytes, bytes);
        if bytes != before {
            self.total_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

impl Drop for Interpreter {
    fn drop(&mut self) {
        self.count(0);
    }
}

/// Calls `work` with an interpreter of this thread. If it panics, the interpreter is dropped.
pub fn with_vm<R>(scripts: &Scripts, work: impl FnOnce(&mut Vm) -> R) -> Result<R, CommandError> {
    let failed = |error| CommandError::Repeating(format!("ERR no interpreter for scripts: {error}").into_bytes());
    let mut interpreter = match IDLE.with_borrow_mut(Vec::pop) {
        Some(idle) => idle,
        None => {
            let vm = Box::new(Vm::new(version()).map_err(failed)?);
            Interpreter { vm, counted_bytes: 0, total_bytes: Arc::clone(&scripts.heap_bytes) }
        }
    };
    interpreter.vm.limit_bytes(scripts.heap_bytes_max.load(Ordering::Relaxed));
    let result = work(&mut interpreter.vm);
    interpreter.count(interpreter.vm.bytes());
    let is_crowded = || scripts.heap_bytes.load(Ordering::Relaxed) > scripts.idle_bytes_max.load(Ordering::Relaxed);
    if is_crowded() {
        interpreter.vm.collect_garbage(GARBAGE_BYTES_MAX);
        interpreter.count(interpreter.vm.bytes());
    }
    IDLE.with_borrow_mut(|idle| {
        if idle.is_empty() || idle.len() <= SPARES_MAX && interpreter.counted_bytes <= SPARE_BYTES_MAX && !is_crowded()
        {
            idle.push(interpreter);
        }
    });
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interpreter_counts_until_its_thread_ends() {
        let scripts = Arc::new(Scripts::default());
        let shared = Arc::clone(&scripts);
        let thread = std::thread::spawn(move || {
            let bytes = with_vm(&shared, |vm| vm.bytes()).ok();
            assert_eq!(Some(shared.heap_bytes.load(Ordering::Relaxed)), bytes);
        });
        thread.join().unwrap();
        assert_eq!(scripts.heap_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn spares_are_kept_only_within_the_allowance() {
        for (allowance, kept) in [(usize::MAX, 2), (0, 1)] {
            let scripts = Scripts::default();
            scripts.idle_bytes_max.store(allowance, Ordering::Relaxed);
            assert!(with_vm(&scripts, |_| with_vm(&scripts, |_| ())).is_ok());
            assert_eq!(IDLE.take().len(), kept);
        }
    }
}
