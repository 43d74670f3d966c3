//! Lists.

use larder_engine::CommandSpec;
use larder_engine::exec::number;
use larder_keyspace::changes::Change;
use larder_keyspace::collections::list::End;
use larder_protocol::Args;

pub mod blmove;
pub mod bpop;
pub mod lmove;
pub mod lpos;
pub mod lrange;
pub mod lset;
pub mod pop;
pub mod push;

/// Parses LEFT or RIGHT.
fn end_of(word: &[u8]) -> Option<End> {
    if word.eq_ignore_ascii_case(b"LEFT") {
        Some(End::Left)
    } else {
        word.eq_ignore_ascii_case(b"RIGHT").then_some(End::Right)
    }
}

/// The keyspace notification of a command that pops from one of several lists, whose number is in argument `count`.
fn popped(args: Args<'_>, count: usize) -> &'static [&'static str] {
    let keys = number::integer(&args[count]).map_or(0, |keys| keys as usize);
    match args.get(keys.saturating_add(count + 1)).and_then(end_of) {
        Some(End::Right) => &["rpop"],
        _ => &["lpop"],
    }
}

/// The keyspace notifications of a command that moves an element from the list in argument 1 to the one in argument 2.
/// As in Redis, the push is reported first.
fn moved_between(from: End, to: End, args: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    match (args[1] == args[2], change.key == args[1], from, to) {
        (true, _, End::Left, End::Left) => (0, &["lpush", "lpop"]),
        (true, _, End::Left, End::Right) => (0, &["rpush", "lpop"]),
        (true, _, End::Right, End::Left) => (0, &["lpush", "rpop"]),
        (true, _, End::Right, End::Right) => (0, &["rpush", "rpop"]),
        (false, true, End::Left, _) => (1, &["lpop"]),
        (false, true, End::Right, _) => (1, &["rpop"]),
        (false, false, _, End::Left) => (0, &["lpush"]),
        (false, false, _, End::Right) => (0, &["rpush"]),
    }
}

/// Like `moved_between`, for commands that name the ends in arguments 3 and 4.
fn moved(args: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    let end = |at: usize| end_of(&args[at]).unwrap_or(End::Left);
    moved_between(end(3), end(4), args, change)
}

/// The family's commands. Ids 256 to 319 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &blmove::BLMOVE,
    &bpop::BLMPOP,
    &bpop::BLPOP,
    &bpop::BRPOP,
    &blmove::BRPOPLPUSH,
    &lrange::LINDEX,
    &lset::LINSERT,
    &lrange::LLEN,
    &lmove::LMOVE,
    &pop::LMPOP,
    &pop::LPOP,
    &lpos::LPOS,
    &push::LPUSH,
    &push::LPUSHX,
    &lrange::LRANGE,
    &lset::LREM,
    &lset::LSET,
    &lset::LTRIM,
    &pop::RPOP,
    &lmove::RPOPLPUSH,
    &push::RPUSH,
    &push::RPUSHX,
];
