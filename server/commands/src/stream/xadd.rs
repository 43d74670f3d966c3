//! XADD: <https://redis.io/docs/latest/commands/xadd/>

use super::ids::{NewId, reply_id};
use super::trim_options::{Of, Options};
use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::collections::stream::{ENTRY_BYTES_MAX, StreamId};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use smallvec::SmallVec;
use std::borrow::Cow;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

pub static XADD: CommandSpec = CommandSpec {
    name: "xadd",
    id: 384,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Stream,
    since: "5.0.0",
    usage: "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO producer-id | IDMP producer-id idempotent-id] [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> <field value> ...",
    summary: "Append an entry to a stream, and optionally remove old ones.",
    differs: "KEEPREF, DELREF and ACKED as in Redis 8.2, IDMP as in Redis 8.6. DUMP and exports leave out the state of idempotent producers, and IDMPAUTO does not recognize entries that were sent to another server.",
    complexity: "O(1), plus O(N) for N entries removed",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

const ZERO: CommandError = CommandError::text("ERR The ID specified in XADD must be greater than 0-0");
const EXHAUSTED: CommandError =
    CommandError::text("ERR The stream has exhausted the last possible ID, unable to add more items");
const NOT_ABOVE: CommandError =
    CommandError::text("ERR The ID specified in XADD is equal or smaller than the target stream top item");
const TOO_LARGE: CommandError = CommandError::text("ERR Elements are too large to be stored");

/// Chooses the id of an entry that is added after `last`. Ids ascend even if the command's clock, `now_ms`, has
/// stepped back.
fn id_after(last: StreamId, wanted: NewId, now_ms: u64) -> Result<StreamId, CommandError> {
    let id = match wanted {
        NewId::Given(id) => id,
        NewId::Next if now_ms > last.ms => StreamId::new(now_ms, 0),
        NewId::Next => last.next().ok_or(EXHAUSTED)?,
        NewId::NextOf(ms) if ms == last.ms => StreamId::new(ms, last.sequence.checked_add(1).ok_or(NOT_ABOVE)?),
        NewId::NextOf(ms) => StreamId::new(ms, 0),
    };
    if id > last { Ok(id) } else { Err(NOT_ABOVE) }
}

/// The names that an idempotent producer has given to itself and to an entry. With IDMPAUTO, the entry's follows from
/// its fields and values, in any order.
fn names<'a>(
    args: Args<'a>,
    (at, is_auto): (usize, bool),
    pairs: &[(&[u8], &[u8])],
) -> Result<(&'a [u8], Cow<'a, [u8]>), CommandError> {
    const EMPTY: [CommandError; 3] = [
        CommandError::text("ERR syntax error, IDMP requires a non-empty producer ID"),
        CommandError::text("ERR syntax error, IDMPAUTO requires a non-empty producer ID"),
        CommandError::text("ERR syntax error, IDMP requires a non-empty idempotent ID"),
    ];
    let [no_producer, no_auto_producer, no_name] = EMPTY;
    let (producer, name) = (args.get(at).unwrap_or_default(), args.get(at + 1).unwrap_or_default());
    if producer.is_empty() {
        return Err(if is_auto { no_auto_producer } else { no_producer });
    }
    if !is_auto {
        return if name.is_empty() { Err(no_name) } else { Ok((producer, Cow::Borrowed(name))) };
    }
    let hashes = pairs.iter().map(|(field, value)| xxh3_128_with_seed(value, xxh3_64(field)));
    let sum = hashes.fold(0u128, u128::wrapping_add);
    Ok((producer, Cow::Owned(sum.to_le_bytes().to_vec())))
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let options = Options::parse(args, Of::Add, context)?;
    let words = args.from((options.id_at + 1).min(args.len()));
    if words.is_empty() || !words.len().is_multiple_of(2) {
        return Err(CommandError::Arity("xadd".into()));
    }
    if options.id == NewId::Given(StreamId::MIN) {
        return Err(ZERO);
    }
    let mut pairs = SmallVec::<(&[u8], &[u8]), 8>::new();
    let mut words = words.iter();
    while let (Some(field), Some(value)) = (words.next(), words.next()) {
        pairs.push((field, value));
    }
    let sent = options.producer.map(|producer| names(args, producer, &pairs)).transpose()?;
    let sent = sent.as_ref().map(|(producer, name)| (*producer, &**name));
    let now = context.now;
    let create = if options.only_if_exists { OrCreate::No } else { OrCreate::Yes };
    let mut trimmed = 0;
    let added = context.edit_stream(&args[1], create, |stream| {
        if let Some((producer, name)) = sent
            && let Some(id) = stream.read().producers().and_then(|producers| producers.find(producer, name, now))
        {
            stream.producers().duplicates += 1;
            return Ok(id);
        }
        let last = stream.read().last_id();
        if last == StreamId::MAX {
            return Err(EXHAUSTED);
        }
        let id = id_after(last, options.id, now)?;
        if pairs.iter().map(|(field, value)| field.len() + value.len()).sum::<usize>() > ENTRY_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        stream.push(id, &pairs);
        if let Some((producer, name)) = sent {
            stream.producers().note(producer, name, id, now);
        }
        if let Some(trim) = &options.trim {
            trimmed = stream.trim_with(trim, options.references);
        }
        Ok(id)
    })?;
    if trimmed > 0 {
        context.also(&args[1], "xtrim");
    }
    match added {
        Some(id) => reply_id(reply, id),
        None => reply.null(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn what_is_sent_again_is_not_added_again() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("XADD s NOMKSTREAM IDMP p one * a 1", "$-1|"),
            ("XADD s IDMP p one * a 1", "$15|1700000000000-0|"),
            ("XADD s IDMP q one * a 1", "$15|1700000000000-1|"),
            ("XADD s IDMP p one MAXLEN 1 * a 2", "$15|1700000000000-0|"),
            ("XADD s IDMPAUTO p * a 1 b 2", "$15|1700000000000-2|"),
            ("XADD s IDMPAUTO p * b 2 a 1", "$15|1700000000000-2|"),
            ("XADD s IDMPAUTO p * b 1 a 2", "$15|1700000000000-3|"),
            ("XLEN s", ":4|"),
            ("COPY s t", ":1|"),
            ("XADD t IDMP p one * a 1", "$15|1700000000000-0|"),
            ("XCFGSET s IDMP-DURATION 5", "+OK|"),
            ("XADD s IDMP p one * a 1", "$15|1700000000000-4|"),
        ]);
        bench.now += 4999;
        bench.expect(&[("XADD s IDMP p one * a 1", "$15|1700000000000-4|")]);
        bench.now += 1;
        bench.expect(&[("XADD s IDMP p one * a 1", "$15|1700000005000-0|")]);
        assert_eq!(bench.events("XADD s IDMP p one * a 1"), "");
    }

    #[test]
    fn producers_need_names() {
        let own_id = "-ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs|";
        let arity = "-ERR wrong number of arguments for 'xadd' command|";
        Bench::new().expect(&[
            ("XADD s IDMP p i 1-1 a 1", own_id),
            ("XADD s IDMP p i 5-* a 1", own_id),
            ("XADD s IDMPAUTO p 5", own_id),
            ("XADD s IDMP p i IDMPAUTO p * a 1", "-ERR syntax error, IDMP/IDMPAUTO specified multiple times|"),
            ("XADD s IDMP p i4", arity),
            ("XADD s IDMP p i4 * a", arity),
            ("EXISTS s", ":0|"),
        ]);
    }

    #[test]
    fn ids_ascend() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("XADD s NOMKSTREAM * a 1", "$-1|"),
            ("XADD s 0-0 a 1", "-ERR The ID specified in XADD must be greater than 0-0|"),
            ("EXISTS s", ":0|"),
            ("XADD s 0-* a 1", "$3|0-1|"),
            ("XADD s 0-1 a 1", "-ERR The ID specified in XADD is equal or smaller than the target stream top item|"),
            ("XADD s * a 1", "$15|1700000000000-0|"),
            ("XADD s * a 1", "$15|1700000000000-1|"),
            ("XADD s 1700000000000-* a 1", "$15|1700000000000-2|"),
        ]);
        // Ids ascend although the clock went back.
        bench.now -= 5;
        bench.expect(&[
            ("XADD s * a 1", "$15|1700000000000-3|"),
            ("XADD s 1700000000000-18446744073709551615 a 1", "$34|1700000000000-18446744073709551615|"),
            (
                "XADD s 1700000000000-* a 1",
                "-ERR The ID specified in XADD is equal or smaller than the target stream top item|",
            ),
            ("XADD s * a 1", "$15|1700000000001-0|"),
            ("XADD s 18446744073709551615-18446744073709551615 a 1", "$41|18446744073709551615-18446744073709551615|"),
            ("XADD s * a 1", "-ERR The stream has exhausted the last possible ID, unable to add more items|"),
            ("XLEN s", ":8|"),
            ("SET t v", "+OK|"),
            ("XADD t * a 1", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("XADD s * a 1 b", "-ERR wrong number of arguments for 'xadd' command|"),
            ("XADD s MAXLEN 5 *", "-ERR wrong number of arguments for 'xadd' command|"),
        ]);
    }
}
