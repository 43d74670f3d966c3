//! WAIT and WAITAOF: <https://redis.io/docs/latest/commands/wait/>
//!
//! This file has the specs and parses the arguments. The client executor runs the commands, because they are part of a
//! connection's control flow.

use crate::tips;
use larder_engine::exec::number::{integer, parse_i64};
use larder_engine::node::WalStats;
use larder_engine::spec::blocking::{WaitFor, milliseconds};
use larder_engine::{CommandError, CommandSpec, Control, Family, Handler};
use larder_protocol::{Args, Arity, Flags};

pub static WAIT: CommandSpec = CommandSpec {
    name: "wait",
    arity: Arity::Exactly(3),
    flags: Flags::NOSCRIPT,
    family: Family::Generic,
    since: "3.0.0",
    usage: "numreplicas timeout",
    summary: "Wait until the given number of other replicas have this connection's writes, or until the timeout.",
    categories: &["@connection"],
    tips: Some(&[tips::ALL_SHARDS, tips::LEAST]),
    handler: Handler::Control(Control::Wait),
    ..CommandSpec::BASE
};

pub static WAITAOF: CommandSpec = CommandSpec {
    name: "waitaof",
    arity: Arity::Exactly(4),
    flags: Flags::BLOCKING,
    family: Family::Generic,
    since: "7.2.0",
    usage: "numlocal numreplicas timeout",
    summary: "Wait until the given number of nodes have this connection's writes on disk.",
    differs: "Nodes count only with appendonly and appendfsync always. Otherwise both counts are 0, and numlocal must be 0.",
    categories: &["@connection"],
    tips: Some(&[tips::ALL_SHARDS, tips::LEAST]),
    handler: Handler::Control(Control::WaitAof),
    ..CommandSpec::BASE
};

/// Parses WAIT's arguments: the number of replicas, and the timeout.
pub fn read_wait(args: Args<'_>) -> Result<(i64, WaitFor), CommandError> {
    Ok((integer(&args[1])?, milliseconds(&args[2])?))
}

/// Parses WAITAOF's arguments: the number of replicas that must have the writes on disk, and the timeout. `log` has the
/// stats of this node's write-ahead log.
///
/// # Errors
/// The errors of a Redis server without AOF, unless every write is synced before it is acknowledged.
pub fn read_waitaof(args: Args<'_>, log: Option<WalStats>) -> Result<(i64, WaitFor), CommandError> {
    const RANGE: CommandError = CommandError::text("ERR value is out of range, value must between 0 and 1");
    let local = Some(integer(&args[1])?).filter(|local| (0..=1).contains(local)).ok_or(RANGE)?;
    let replicas = parse_i64(&args[2]).filter(|replicas| *replicas >= 0).ok_or(CommandError::NotPositive)?;
    let wait = milliseconds(&args[3])?;
    match log {
        _ if local == 0 => {}
        Some(log) if log.is_synced => {}
        Some(_) => return Err(CommandError::text("ERR WAITAOF with numlocal needs appendfsync always.")),
        None => {
            return Err(CommandError::text(
                "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            ));
        }
    }
    Ok((replicas, wait))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// The errors of Redis 7.4 (`waitaofCommand`), which reads all arguments before it checks whether it has an AOF.
    #[test]
    fn arguments_of_waitaof_are_read_as_redis_reads_them() {
        let log = Cell::new(None);
        let read = |line: &str| {
            let (mut buffer, mut ranges) = (String::new(), Vec::new());
            for word in line.split(' ') {
                ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
                buffer.push_str(word);
            }
            read_waitaof(Args::new(buffer.as_bytes(), &ranges), log.get()).map_err(|error| error.to_string())
        };
        assert_eq!(read("WAITAOF 0 2 0"), Ok((2, WaitFor::Ever)));
        for (line, error) in [
            ("WAITAOF x 0 0", "ERR value is not an integer or out of range"),
            ("WAITAOF 2 0 0", "ERR value is out of range, value must between 0 and 1"),
            ("WAITAOF -1 x x", "ERR value is out of range, value must between 0 and 1"),
            ("WAITAOF 0 -1 0", "ERR value is out of range, must be positive"),
            ("WAITAOF 0 x 0", "ERR value is out of range, must be positive"),
            ("WAITAOF 1 0 x", "ERR timeout is not an integer or out of range"),
            ("WAITAOF 1 0 -5", "ERR timeout is negative"),
            ("WAITAOF 1 0 5", "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled."),
        ] {
            assert_eq!(read(line), Err(error.to_string()), "{line}");
        }
        log.set(Some(WalStats::default()));
        assert!(read("WAITAOF 1 0 5").unwrap_err().contains("appendfsync always"));
        log.set(Some(WalStats { is_synced: true, ..WalStats::default() }));
        assert_eq!(read("WAITAOF 1 2 0"), Ok((2, WaitFor::Ever)));
    }
}
