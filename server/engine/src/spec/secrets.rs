//! Redaction of secret arguments for MONITOR and the command logs.

use super::lookup::CommandEntry;
use larder_protocol::Args;

const HIDDEN: &[u8] = b"(redacted)";

/// The arguments, with secrets redacted.
pub fn shown<'a>(entry: &CommandEntry, args: Args<'a>) -> Vec<&'a [u8]> {
    let is_secret = |at| entry.spec.secrets.is_some_and(|is_secret| is_secret(args, at));
    args.iter().enumerate().map(|(at, arg)| if is_secret(at) { HIDDEN } else { arg }).collect()
}

/// Whether the argument `at` is one of `count` that follow an option. Options begin at `from`.
pub fn follows(args: Args<'_>, at: usize, from: usize, option: &str, count: usize) -> bool {
    (from.max(at.saturating_sub(count))..at).any(|before| args[before].eq_ignore_ascii_case(option.as_bytes()))
}
