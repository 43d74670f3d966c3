//! Estimates the cost of JSON commands, from their arguments and from the part of a document that a path visits.

use super::arrays::pop_path_at;
use super::get::Options;
use larder_engine::CommandSpec;
use larder_engine::exec::cost::Cost;
use larder_json::{Path, Weight};
use larder_keyspace::{Keyspace, ValueRef};
use larder_protocol::{Args, ProtocolVersion};

/// The cost of a byte that is parsed or compared, and of one that a path searches.
const BYTE: Cost = 8;
const SEARCHED_BYTE: Cost = 20;
/// The cost of a byte for each part of a path.
const PART_BYTE: Cost = 10;
/// The cost of compiling a regular expression, and of a byte that it may search.
const PATTERN: Cost = 50_000;
const PATTERN_BYTE: Cost = 10_000;
/// Up to this length, a document is too cheap to look for the value.
const SHORT_BYTES_MAX: Cost = 32 << 10;

pub(super) fn of_path(keyspace: &Keyspace, key: &[u8], path: &[u8], byte: Cost) -> Cost {
    let Some(ValueRef::Json(root)) = keyspace.peek(key, 0).and_then(|item| item.plain()) else { return 0 };
    let bytes = root.text_bytes() as Cost;
    // Each of these can visit values again. Inside quotes they cannot, which only makes the estimate too high.
    let repeats =
        path.iter().filter(|it| b"?,".contains(it)).count() + path.windows(2).filter(|it| it == b"..").count();
    let search = (bytes * SEARCHED_BYTE).saturating_mul((repeats as Cost + 1).saturating_pow(2));
    if bytes <= SHORT_BYTES_MAX && repeats == 0 {
        return bytes * byte;
    }
    match Path::parse(path) {
        Ok(path) if path.is_definite() => {
            path.select(root).iter().flatten().map(|found| found.value.text_bytes() as Cost * byte).sum()
        }
        Ok(path) => {
            let Weight { parts, searches } = path.weight();
            search.max(parts as Cost * PART_BYTE * bytes + searches as Cost * (PATTERN + PATTERN_BYTE * bytes))
        }
        Err(_) => 0,
    }
}

fn of_arguments(args: Args<'_>) -> Cost {
    args.span_bytes() as Cost * BYTE
}

/// A command that works on all of the selected values.
pub(super) fn of_value(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    of_path(keyspace, &args[1], args.get(2).unwrap_or(b"."), BYTE).saturating_add(of_arguments(args))
}

/// A command for which the size of the selected values does not matter.
pub(super) fn of_lookup(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    of_path(keyspace, &args[1], args.get(2).unwrap_or(b"."), 0).saturating_add(of_arguments(args))
}

pub(super) fn of_pop(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    of_path(keyspace, &args[1], args.get(pop_path_at(args)).unwrap_or(b"."), 0).saturating_add(of_arguments(args))
}

pub(super) fn of_memory(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    of_path(keyspace, &args[2], args.get(3).unwrap_or(b"."), 0)
}

pub(super) fn of_get(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    let Ok(Options { paths, layout, format }) = Options::new(args, ProtocolVersion::Resp3) else { return 0 };
    let byte = if layout == Default::default() && format.is_none() { 1 } else { BYTE };
    paths.iter().map(|path| of_path(keyspace, &args[1], path, byte)).fold(0, Cost::saturating_add)
}

pub(super) fn of_mget(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    let last = args.len() - 1;
    args.between(1, last).iter().map(|key| of_path(keyspace, key, &args[last], 1)).fold(0, Cost::saturating_add)
}

pub(super) fn of_mset(_: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    let paths = (2..args.len()).step_by(3).map(|at| of_path(keyspace, &args[at - 1], &args[at], 1));
    paths.fold(of_arguments(args), Cost::saturating_add)
}
