//! `larder compare --reads`: samples a server's reads by MONITOR, and then sends them to both sides.

use super::data::Pair;
use super::features::{command_entries, error_at};
use super::recheck::{Kind, Mismatch, recheck};
use super::report::Replies;
use crate::endpoint::model::{Error, Key, Read, Result};
use crate::endpoint::server::Server;
use crate::mirror::equality::{digest, flatten, is_similar_document, same_number};
use crate::replies::retry;
use bytes::Bytes;
use larder_client::{CommandTable, Value};
use larder_commands::generic::hyperloglog_registers;
use larder_protocol::{CommandBatch, Limits, RequestDecoder};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Distinct calls that are kept of each command, and the longest line of MONITOR that is considered.
const CALLS_MAX: usize = 200;
const LINE_BYTES_MAX: usize = 16 << 10;
/// Redis buffers without limit for a monitor that falls behind. Reconnecting discards that backlog.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(2);
/// Calls in one pipeline. Their replies may be large.
const PIPELINE: usize = 16;
/// Read-only commands that are not repeated, besides those that COMMAND marks as nondeterministic: they have side
/// effects (PFCOUNT stores its result on Redis), run scripts, or show internals or expiry times, which may be on hold.
const SKIPPED: &str = "touch pfcount eval_ro evalsha_ro fcall_ro bf.debug bf.info bf.scandump json.resp \
    expiretime pexpiretime hexpiretime hpexpiretime cache.get_ro cache.mget_ro mc.get mc.lookup_ro";
const UNORDERED: [&str; 7] = ["HKEYS", "HVALS", "SMEMBERS", "SDIFF", "SINTER", "SUNION", "JSON.OBJKEYS"];

/// A command with its first key. Its name is in upper case.
type Call = (Key, Vec<Bytes>);
type Reply = std::result::Result<Value, String>;

/// Watches all primaries of the source. `commands` is Larder's reply to COMMAND.
pub(super) async fn compare(
    pair: &mut Pair<'_>,
    commands: &Value,
    period: Duration,
) -> Result<BTreeMap<String, Replies>> {
    let calls = sample(pair, commands, period).await?;
    let verdicts = recheck(calls.clone(), pair.max_lag, async |calls: Vec<Call>| look(pair, &calls).await).await?;
    let mut found = BTreeMap::<String, Replies>::new();
    for call in &calls {
        let kind = verdicts.kinds.get(call);
        if kind.is_none() || !has_excluded_key(pair, call).await? {
            let replies = found.entry(call.1[0].escape_ascii().to_string()).or_default();
            replies.compared += 1;
            kind.into_iter().for_each(|kind| replies.differences.add(*kind, &call.0));
        }
    }
    Ok(found)
}

async fn sample(pair: &Pair<'_>, commands: &Value, period: Duration) -> Result<BTreeSet<Call>> {
    let table = CommandTable::parse(commands).map_err(|error| Error::Fatal(error.to_string()))?;
    let mut sample = BTreeMap::<Bytes, BTreeMap<u64, Call>>::new();
    for (name, fields) in command_entries(commands) {
        let tips = fields.get(7).and_then(Value::as_slice).unwrap_or_default();
        let is_random = tips.iter().any(|tip| tip.as_str() == Some("nondeterministic_output"));
        if table.is_readonly(&[name]) && !is_random && !SKIPPED.split(' ').any(|skipped| skipped == name) {
            sample.insert(name.to_ascii_uppercase().into(), BTreeMap::new());
        }
    }
    let sample = RefCell::new(sample);
    let offer = |line: &str| {
        let (database, words) = parse(line)?;
        let key = Key::new(database, table.first_key(&words)?);
        let mut sample = sample.borrow_mut();
        let calls = sample.get_mut(&words[0])?;
        let is_unrepeatable = match &words[0][..] {
            b"XREAD" => has_word(&words, "BLOCK"),
            b"SORT_RO" => has_word(&words, "BY") && has_word(&words, "LIMIT"),
            name => name.starts_with(b"GEO") && has_word(&words, "ANY"),
        };
        if pair.scope.contains(&key) && !is_unrepeatable {
            // The lowest digests are a uniform sample of the distinct calls.
            calls.insert(digest((database, &words)), (key, words));
        }
        (calls.len() > CALLS_MAX).then(|| drop(calls.pop_last()))
    };
    let servers = pair.source.servers();
    let watching = futures::future::try_join_all(servers.iter().map(|server| monitor(server, &offer)));
    tokio::time::timeout(period, watching).await.ok().transpose()?;
    Ok(sample.take().into_values().flat_map(BTreeMap::into_values).collect())
}

/// Passes each line of MONITOR to `offer`, until the future is dropped or connecting fails.
async fn monitor(server: &Server, offer: &dyn Fn(&str) -> Option<()>) -> Result<()> {
    let connect = async || {
        let mut connection = server.connect_plainly().await?;
        connection.call(&[b"MONITOR"]).await.map(|_| connection)
    };
    loop {
        let mut connection = retry(async || connect().await.map_err(|error| error_at(server, &error))).await?;
        let renewal = Instant::now() + CONNECTION_LIFETIME;
        while let Ok(line) = connection.receive_push().await {
            line.as_str().filter(|line| line.len() <= LINE_BYTES_MAX).and_then(offer);
            if Instant::now() > renewal {
                break;
            }
        }
    }
}

/// The database and the words in a line such as `1700000000.1 [0 10.0.0.1:5000] "get" "key"`.
fn parse(line: &str) -> Option<(u16, Vec<Bytes>)> {
    let database = line.split_once('[')?.1.split(' ').next()?.parse().ok()?;
    // The words are quoted like those of an inline command.
    let (inline, mut batch) = (format!("\"{}\r\n", line.split_once("] \"")?.1), CommandBatch::default());
    RequestDecoder::new(Limits::default()).decode(inline.as_bytes(), &mut batch, 1).ok()?;
    let mut words: Vec<Bytes> = batch.iter(inline.as_bytes()).next()?.iter().map(Bytes::copy_from_slice).collect();
    words[0] = words.first()?.to_ascii_uppercase().into();
    Some((database, words))
}

fn has_word(words: &[Bytes], word: &str) -> bool {
    words.iter().any(|one| one.eq_ignore_ascii_case(word.as_bytes()))
}

async fn look(pair: &mut Pair<'_>, calls: &[Call]) -> Result<Vec<Mismatch<Call>>> {
    let mut found = Vec::new();
    for calls in calls.chunks(PIPELINE) {
        let originals = retry(async || pair.source.pipeline(calls).await).await?;
        let copies = retry(async || pair.target.pipeline(calls).await).await?;
        for (call, replies) in calls.iter().zip(originals.iter().zip(&copies).map(<[_; 2]>::from)) {
            let is_denied = replies.iter().any(|reply| matches!(reply, Err(text) if text.starts_with("NOPERM")));
            let [one, other] = replies.map(|reply| normalize(&call.1, reply));
            let is_json = call.1[0].starts_with(b"JSON.");
            let is_same = one.len() == other.len()
                && one
                    .iter()
                    .zip(&other)
                    .all(|(one, other)| one == other || is_json && is_similar_document(one, other));
            if is_denied || !is_same {
                let kind = if is_denied { Kind::Unreadable } else { Kind::Value };
                found.push(Mismatch { subject: call.clone(), kind, digests: [one, other].map(digest) });
            }
        }
    }
    Ok(found)
}

/// The shape and the texts of a reply, without what differs between servers that have the same data.
fn normalize(words: &[Bytes], reply: &Reply) -> Vec<Vec<u8>> {
    let value = match reply {
        Ok(value) => value,
        Err(text) => return vec![text.split(' ').next().unwrap_or_default().into()],
    };
    let (name, mut texts) = (&words[0], Vec::new());
    flatten(value, &mut texts);
    if name == "HGETALL" {
        texts.as_chunks_mut::<2>().0.sort_unstable();
    } else if UNORDERED.iter().any(|unordered| name == unordered) || name == "SORT_RO" && has_word(words, "BY") {
        texts.sort_unstable();
    }
    let texts = texts.into_iter().map(|text| match &name[..] {
        // Integers may be members, and too long for a float.
        _ if text.iter().all(u8::is_ascii_digit) => text,
        [b'Z', ..] => same_number(text),
        // Versions print coordinates with different numbers of digits.
        [b'G', b'E', b'O', ..] => {
            let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok());
            number.map_or(text, |number| format!("{number:.9}").into_bytes())
        }
        _ => hyperloglog_registers(&text).unwrap_or(text),
    });
    texts.chain([shape(value).into_bytes()]).collect()
}

fn shape(value: &Value) -> String {
    match value.as_slice() {
        Some(values) => format!("[{}]", values.iter().map(shape).collect::<String>()),
        None => if value.as_bytes().is_some() { "$" } else { ":" }.into(),
    }
}

/// Whether the replies may differ because a key is outside the scope, or has tags.
async fn has_excluded_key(pair: &mut Pair<'_>, call: &Call) -> Result<bool> {
    let request = [&["COMMAND".into(), "GETKEYS".into()], &call.1[..]].concat();
    let names = match retry(async || pair.target.call(&request).await).await {
        // Larder does not accept the arguments.
        Err(Error::Fatal(_)) => return Ok(false),
        names => names?,
    };
    let names = names.as_slice().unwrap_or_default().iter().filter_map(Value::as_bytes);
    let keys: Vec<Key> = names.map(|name| Key::new(call.0.database, name)).collect();
    let mut is_excluded = !keys.iter().all(|key| pair.scope.contains(key));
    for side in [&mut *pair.source, &mut *pair.target] {
        let mut rest = keys.clone();
        while side.is_larder() && !is_excluded && !rest.is_empty() {
            is_excluded = side.read_some(&mut rest).await?.values().any(|read| *read == Read::Omitted);
        }
    }
    Ok(is_excluded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_monitor_are_binary_safe() {
        let (database, words) = parse(r#"1.5 [3 [::1]:5000] "hget" "a \"b\" \\\xff\n" """#).unwrap();
        assert_eq!(database, 3);
        assert_eq!(words, [&b"HGET"[..], b"a \"b\" \\\xff\n", b""]);
        assert_eq!([parse("OK"), parse(r#"1.5 [0 lua] "get" "cut"#)], [None, None]);
    }

    #[test]
    fn only_unspecified_order_and_notation_are_ignored() {
        for (name, one, other, is_same) in [
            ("SMEMBERS", "a b", "b a", true),
            ("LRANGE", "a b", "b a", false),
            ("HGETALL", "a 1 b 2", "b 2 a 1", true),
            ("HGETALL", "a 1 b 2", "a 2 b 1", false),
            ("ZMSCORE", "0.1", "0.10000000000000001", true),
            ("ZRANGE", "9007199254740992", "9007199254740993", false),
            ("MGET", "0.1", "0.10", false),
        ] {
            let [one, other] = [one, other].map(|text| {
                normalize(
                    &[name.into()],
                    &Ok(Value::Array(text.split(' ').map(|word| Value::Bulk(word.into())).collect())),
                )
            });
            assert_eq!(one == other, is_same, "{name}");
        }
    }
}
