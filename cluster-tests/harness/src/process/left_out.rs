//! Reports tests that cannot run on this machine, or only in part. (The server's tests include this file, too.)

use std::io::Write;

/// Reports what the calling test leaves out, and why. It bypasses the test harness, which hides the output of tests
/// that pass.
///
/// # Panics
/// If nothing may be left out: with `LARDER_COMPAT=required`, as in `.ci/run`.
pub fn leave_out(why: &str) {
    let is_required = std::env::var_os("LARDER_COMPAT").is_some_and(|value| value == "required");
    assert!(!is_required, "LARDER_COMPAT=required, but this would be left out: {why}");
    let thread = std::thread::current();
    // Written in one piece, because other tests write as well.
    let line = format!("left out of {}: {why}\n", thread.name().unwrap_or("a test"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}
