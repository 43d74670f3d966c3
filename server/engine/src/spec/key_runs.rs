//! The runs of keys that COMMAND describes, and what a command does to each.

use super::lookup::CommandEntry;
use crate::{CommandSpec, KeyAccess};
use larder_protocol::{Args, Flags, KeySpec};

/// A run of keys with the same flags.
pub struct KeyRun {
    /// Position of the first.
    pub first: u16,
    /// Position of the last as COMMAND's `find_keys` has it: relative to the first, or negative from the end.
    pub last: i64,
    /// Distance between keys.
    pub step: u16,
    pub flags: &'static [&'static str],
}

/// Options of SET that look at the value before it is replaced.
const COMPARISONS: [&[u8]; 4] = [b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"];

/// What one particular call does to its key, if that depends on the arguments.
pub fn of_call(spec: &CommandSpec, args: Args<'_>) -> Option<&'static [&'static str]> {
    let has = |word: &[u8]| args.from(3).iter().any(|option| option.eq_ignore_ascii_case(word));
    let gets = || has(b"GET");
    let access = match spec.reads {
        _ if spec.access == [KeyAccess::DELETE_IF] && args.len() == 2 => KeyAccess::REMOVE,
        _ if spec.access != [KeyAccess::VARIABLE] => return None,
        Some(reading) if reading.is_certain(args) => KeyAccess::READ,
        Some(_) => KeyAccess::CHANGE,
        None if gets() => KeyAccess::CHANGE,
        None if COMPARISONS.iter().any(|word| has(word)) => KeyAccess::UPDATE,
        None => KeyAccess::OVERWRITE,
    };
    Some(access.0)
}

/// The runs of keys of `spec`.
pub fn runs(spec: &CommandSpec) -> Vec<KeyRun> {
    let usual = if spec.flags.contains(Flags::WRITE) { &[KeyAccess::CHANGE] } else { &[KeyAccess::READ] };
    let access = if spec.access.is_empty() { usual } else { spec.access };
    let (first, last, step) = match spec.keys {
        KeySpec::None => return Vec::new(),
        KeySpec::Range { first, last, step } => (first, last, step),
        KeySpec::Migrate => {
            let run = |first, last, flags| KeyRun { first, last, step: 1, flags };
            return vec![run(3, 0, access[0].0), run(6, -1, access[1].0)];
        }
        KeySpec::Streams => return vec![KeyRun { first: 0, last: -1, step: 1, flags: access[0].0 }],
        KeySpec::Counted { count } => return vec![KeyRun { first: count + 1, last: 0, step: 1, flags: access[0].0 }],
        KeySpec::CountedPairs { count } => {
            return vec![KeyRun { first: count + 1, last: 0, step: 2, flags: access[0].0 }];
        }
        KeySpec::StoreCounted { count } => {
            let run = |first, flags| KeyRun { first, last: 0, step: 1, flags };
            return vec![run(count - 1, KeyAccess::OVERWRITE.0), run(count + 1, KeyAccess::READ.0)];
        }
        KeySpec::WithStore { key, options, .. } => {
            let run = |first, flags| KeyRun { first, last: 0, step: 1, flags };
            return vec![run(key, KeyAccess::READ.0), run(options, KeyAccess::OVERWRITE.0)];
        }
    };
    if access.len() > 1 {
        // Two kinds of keys, such as source and destination. There may be several of the second kind.
        let one = |(at, access): (usize, &'static KeyAccess)| KeyRun {
            first: first + at as u16 * step,
            last: if at > 0 && last < 0 { i64::from(last) } else { 0 },
            step: 1,
            flags: access.0,
        };
        return access.iter().enumerate().map(one).collect();
    }
    let last = if last < 0 { i64::from(last) } else { i64::from(last) - i64::from(first) };
    vec![KeyRun { first, last, step, flags: access[0].0 }]
}

/// The flags of the key at a position of the arguments.
pub fn flags_at(spec: &CommandSpec, runs: &[KeyRun], args: Args<'_>, at: usize) -> &'static [&'static str] {
    let run = runs.iter().rev().find(|run| usize::from(run.first) <= at).or(runs.first());
    run.map_or(&[][..], |run| of_call(spec, args).unwrap_or(run.flags))
}

/// Whether a command returns the value at a position of its arguments, and whether it changes it.
pub fn access(entry: &CommandEntry, args: Args<'_>, at: usize) -> (bool, bool) {
    let flags = flags_at(entry.spec, &entry.key_runs, args, at);
    (flags.contains(&"access"), flags.iter().any(|flag| matches!(*flag, "update" | "insert" | "delete")))
}
