//! The commands of the ordinary clients, and their replies.
//!
//! One model judges all kinds of keys: a string. A JSON document stands for the string in its field `value`, a
//! memcached item for its value, and each member of a Bloom filter for a string that is absent or [`PRESENT`].

use super::client::{Command, KeyKind, Scripts};
use super::panics::is_poisoned;
use crate::linearizability::{Outcome, StringInput, StringOutput};
use crate::process::Value;
use bytes::Bytes;

/// The value of a member of a Bloom filter.
pub const PRESENT: Bytes = Bytes::from_static(b"present");

const WITHIN_SLOT: &str = "return redis.call(unpack(ARGV))";
/// Is rolled back after its command, in sharded mode. Then it changes the mode, or runs as a distributed transaction.
const LEAVES_SLOT: &str = "local reply = redis.call(unpack(ARGV)) redis.pcall('EXISTS', 'elsewhere') return reply";

/// Appends the request for a command.
pub fn encode(command: &Command, scripts: Scripts, out: &mut Vec<u8>) {
    let mut words = words(command);
    if let Some(ttl_ms) = command.ttl_ms {
        words.extend(["PX".into(), ttl_ms.to_string()]);
    }
    if scripts.calls(command) {
        let script = if command.number % 8 == 3 { WITHIN_SLOT } else { LEAVES_SLOT };
        // A key that is not declared is usually outside of the commit partition, where it expires or is evicted.
        let is_undeclared = script == LEAVES_SLOT && command.connection % 2 == 1;
        let declared = if is_undeclared { "elsewhere" } else { &words[1] };
        let eval = ["EVAL", script, "1", declared].map(str::to_owned);
        words.splice(..0, eval);
    }
    crate::process::encode(&words.iter().map(String::as_bytes).collect::<Vec<_>>(), out);
}

/// The words of a command. The second is its key.
fn words(command: &Command) -> Vec<String> {
    use StringInput::{Append, Delete, Get, Increment, Set, SetIfAbsent};
    let (key, member) = command.key.split_once('#').unwrap_or((&command.key, ""));
    let value = match &command.input {
        Set(value) | SetIfAbsent(value) | Append(value) => String::from_utf8_lossy(value).into_owned(),
        Increment(by) => by.to_string(),
        Get | Delete => String::new(),
    };
    let (name, arguments) = match (KeyKind::of(key), &command.input) {
        (KeyKind::Json, Get) => ("JSON.GET", ".value".into()),
        (KeyKind::Json, Set(_)) if command.number.is_multiple_of(3) => ("JSON.SET", document(command, &value)),
        (KeyKind::Json, Set(_)) => ("JSON.MERGE", document(command, &value)),
        (KeyKind::Json, SetIfAbsent(_)) => ("JSON.SET", document(command, &value) + " NX"),
        (KeyKind::Json, Append(_)) => ("JSON.STRAPPEND", format!(".value \"{value}\"")),
        (KeyKind::Json, Delete) => ("JSON.DEL", value),
        (KeyKind::Bloom, Get) => ("BF.EXISTS", member.into()),
        // The filter is so small that it soon gets further layers. The model allows no false positive, and such small
        // layers far exceed their error rate: at 1e-9, eight of the members can set all bits of a ninth.
        (KeyKind::Bloom, _) => ("BF.INSERT", format!("CAPACITY 8 ERROR 1e-100 ITEMS {member}")),
        (KeyKind::Memcached, Get) if command.number.is_multiple_of(5) => ("MC.TOUCH", "0".into()),
        (KeyKind::Memcached, Get) => ("MC.GET", value),
        (KeyKind::Memcached, Set(_)) => ("MC.SET", format!("{value} {} 0", flags_of(value.as_bytes()))),
        (KeyKind::Memcached, SetIfAbsent(_)) => ("MC.SET", format!("{value} {} 0 ADD", flags_of(value.as_bytes()))),
        (_, Get) => ("GET", value),
        (_, Set(_)) => ("SET", value),
        (_, SetIfAbsent(_)) => ("SETNX", value),
        (_, Delete) => ("DEL", value),
        (_, Append(_)) => ("APPEND", value),
        (_, Increment(_)) => ("INCRBY", value),
    };
    [name, key].into_iter().chain(arguments.split_terminator(' ')).map(str::to_owned).collect()
}

/// The root path and a document. Merges add and remove other fields, so that the document gains and loses pages.
fn document(command: &Command, value: &str) -> String {
    let turn = command.connection + command.number;
    let (added, removed, text) = (turn % 8, (turn + 3) % 8, "x".repeat(turn as usize % 5 * 300));
    format!("$ {{\"value\":\"{value}\",\"f{added}\":[{turn},\"{text}\"],\"f{removed}\":null}}")
}

/// The memcached flags that are stored with a value.
fn flags_of(value: &[u8]) -> u32 {
    value.iter().fold(1, |flags: u32, byte| flags.wrapping_mul(31).wrapping_add((*byte).into()))
}

/// The outcome that a reply stands for.
///
/// # Panics
/// If no client should get this reply.
pub fn outcome(command: &Command, reply: &Value) -> Outcome<StringOutput> {
    use StringInput::{Get, Increment, Set, SetIfAbsent};
    let unexpected = || -> ! { panic!("{command} is answered {reply:?}") };
    Outcome::Ok(match (KeyKind::of(&command.key), &command.input, reply) {
        (_, _, Value::Error(error)) => {
            let is = |prefixes: &[&str]| prefixes.iter().any(|prefix| error.starts_with(prefix));
            match command.input {
                Increment(_) if is(&["ERR value is not an integer", "ERR increment or decrement"]) => {
                    StringOutput::NotInteger
                }
                // JSON.STRAPPEND creates no document.
                StringInput::Append(_) if is(&["ERR could not perform this operation on a key that doesn't"]) => {
                    return Outcome::Failed;
                }
                _ if is(&["ERR internal error in"]) && is_poisoned(command) => return Outcome::Failed,
                _ if is(&["UNCERTAIN"]) => return Outcome::Unknown,
                _ if is(&["CLUSTERDOWN", "MOVED", "OOM", "TRYAGAIN", "LOADING", "MISCONF"]) => return Outcome::Failed,
                _ => unexpected(),
            }
        }
        (_, Get, Value::Bulk(None)) => StringOutput::Value(None),
        (KeyKind::Json, Get, Value::Bulk(Some(quoted))) => StringOutput::Value(Some(quoted.slice(1..quoted.len() - 1))),
        (KeyKind::Json, SetIfAbsent(_), Value::Simple(_)) => StringOutput::Done,
        (KeyKind::Json, SetIfAbsent(_), Value::Bulk(None)) => StringOutput::Refused,
        (KeyKind::Bloom, Get, Value::Integer(found)) => StringOutput::Value((*found == 1).then_some(PRESENT)),
        (KeyKind::Bloom, _, _) => match reply.elements() {
            [Value::Integer(1)] => StringOutput::Done,
            [Value::Integer(0)] => StringOutput::Refused,
            _ => unexpected(),
        },
        (KeyKind::Memcached, Get, _) => match reply.elements() {
            [Value::Integer(flags), _, Value::Bulk(Some(value))] if *flags == i64::from(flags_of(value)) => {
                StringOutput::Value(Some(value.clone()))
            }
            _ => unexpected(),
        },
        (KeyKind::Memcached, Set(_) | SetIfAbsent(_), Value::Integer(0)) => StringOutput::Done,
        (KeyKind::Memcached, SetIfAbsent(_), Value::Simple(_)) if reply.text() == "NOT_STORED" => StringOutput::Refused,
        (KeyKind::Memcached, Set(_), _) => unexpected(),
        (_, Get, Value::Bulk(value)) => StringOutput::Value(value.clone()),
        (_, Set(_), Value::Simple(_)) | (_, SetIfAbsent(_), Value::Integer(1)) => StringOutput::Done,
        (_, SetIfAbsent(_), Value::Integer(_)) => StringOutput::Refused,
        (_, _, Value::Integer(number)) => StringOutput::Integer(*number),
        _ => unexpected(),
    })
}
