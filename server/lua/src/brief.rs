//! Brief runs: a script that runs on a thread with other duties must be stopped before it has taken long.
//!
//! No hook fires within a library call, whose time grows with its data. So a brief run is checked more often, and may
//! allocate only a little. A run that fails for that limit has *outgrown* it, also if the script has caught the error,
//! and has to be repeated as an ordinary one.

use crate::host::{HOST, Host};
use mlua::Value;
use std::cell::Cell;

/// Instructions between two calls of [`Host::interrupted`](crate::Host::interrupted), in an ordinary and a brief run.
pub const CHECK_INSTRUCTIONS: u32 = 10_000;
pub const BRIEF_CHECK_INSTRUCTIONS: u32 = 500;
/// How much the heap may grow in a brief run.
pub(crate) const GROWTH_BYTES_MAX: usize = 256 * 1024;
/// How many steps one match may take at worst in a brief run: some milliseconds.
const MATCH_STEPS_MAX: u64 = 1_000_000;

thread_local! {
    /// How often scripts on this thread have hit a memory limit.
    static REFUSALS: Cell<u64> = const { Cell::new(0) };
}

pub(crate) fn refusals() -> u64 {
    REFUSALS.get()
}

/// Calls the host, which may suspend the script. The refusals of the scripts that run meanwhile do not count for it.
#[inline]
pub(crate) fn in_host<R>(call: impl FnOnce(&mut dyn Host) -> R) -> R {
    let own = REFUSALS.get();
    let result = HOST.with(|host| call(host));
    REFUSALS.set(own);
    result
}

pub(crate) fn note_refusal() {
    REFUSALS.set(REFUSALS.get() + 1);
}

/// Counts an error that ends a script, or that it catches, if it is one of memory.
pub(crate) fn note_error(error: &Value) {
    const TEXT: &[u8] = b"not enough memory";
    let says_so = |text: &[u8]| text.windows(TEXT.len()).any(|part| part == TEXT);
    let is_refusal = match error {
        Value::String(text) => says_so(&text.as_bytes()),
        Value::Error(error) => says_so(error.to_string().as_bytes()),
        _ => false,
    };
    if is_refusal {
        note_refusal();
    }
}

/// Whether a match may backtrack for long. At worst it tries each way to divide the text among the pattern's
/// repetitions and, without an anchor, its start.
pub(crate) fn may_match_for_long(text_bytes: usize, pattern: &[u8]) -> bool {
    let (mut bytes, mut choices) = (pattern.iter(), u64::from(!pattern.starts_with(b"^")));
    while let Some(byte) = bytes.next() {
        choices += u64::from(match byte {
            b'%' => bytes.next() == Some(&b'b'),
            _ => b"?*+-".contains(byte),
        });
    }
    let more =
        |steps: u64, choice| Some(steps * (text_bytes as u64 + choice) / choice).filter(|it| *it <= MATCH_STEPS_MAX);
    (1..=choices).try_fold(1, more).is_none()
}
