//! Verifies an import against its source: key counts, and a sample of values.
//!
//! Unlike `comparison`, it reads a running source by the commands of each type. An import by PSYNC thus needs no
//! permission for DUMP, and a large collection does not prolong the pause of a switch-over.

use super::remote_keys::libraries;
use crate::import::info::{self, Database};
use crate::import::{Sample, SampledKey, Server};
use crate::mirror::equality::{flatten, is_same, is_similar_document, same_number};
use crate::mirror::model::Item;
use crate::{ExitError, failed, unreachable};
use larder_base::clock;
use larder_client::{Connection, Value};
use larder_commands::generic::hyperloglog_registers;
use std::collections::BTreeSet;
use std::time::Duration;

/// Keys of each database whose values are compared.
const SAMPLE: usize = 500;
/// Collections with more elements are compared by their length, and ordered ones by this many leading elements.
const ELEMENTS_MAX: i64 = 1000;
/// Tolerance for TTL comparisons, since time passes between the two queries.
const DEADLINE_MS: i64 = 5000;
/// Consecutive mismatches before a value or a key count counts as different.
const ATTEMPTS: usize = 4;
/// Redis removes expired keys ten times a second.
const RECOUNT_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of differing keys that are named.
const NAMED_MAX: usize = 10;

type Result<T> = std::result::Result<T, ExitError>;

/// How many keys a database has on both servers.
pub(super) struct Count {
    number: u64,
    pub here: u64,
    there: u64,
    /// How many of them have a deadline, here and there. A node that lacks some partitions only estimates that.
    expiring: (u64, u64),
}

/// The result of a comparison.
#[derive(Default)]
pub(super) struct Comparison {
    pub counts: Vec<Count>,
    /// How many values were compared.
    pub values: usize,
    /// The keys whose values differ.
    pub different: Vec<String>,
    /// How many function libraries are missing here, or have other code.
    libraries_missing: usize,
}

impl Count {
    /// Sums database `number` over the databases of the node and of all sources.
    fn of<'a>(number: u64, here: &[Database], there: impl IntoIterator<Item = &'a Database>) -> Self {
        let our = here.iter().find(|one| one.number == number).copied().unwrap_or_default();
        let theirs = there.into_iter().filter(|one| one.number == number);
        let (keys, expiring) = theirs.fold((0, 0), |(keys, expiring), one| (keys + one.keys, expiring + one.expiring));
        Self { number, here: our.keys, there: keys, expiring: (our.expiring, expiring) }
    }

    /// Whether the numbers differ in a way that keys which have just expired do not explain.
    fn is_wrong(&self) -> bool {
        let (difference, (here, there)) = (self.here.abs_diff(self.there), self.expiring);
        difference > if here == there { 0 } else { here.max(there) }
    }

    fn words(&self) -> String {
        format!("database {} has {} keys there and {} here", self.number, self.there, self.here)
    }
}

impl Comparison {
    fn note(&mut self, database: u64, key: &[u8], is_same: bool) {
        self.values += 1;
        if !is_same {
            let place = if database == 0 { String::new() } else { format!(" in database {database}") };
            self.different.push(format!("{}{place}", key.escape_ascii()));
        }
    }

    /// Count differences that recently expired keys can explain.
    pub fn benign_differences(&self) -> impl Iterator<Item = String> {
        let counts = self.counts.iter().filter(|one| one.here != one.there && !one.is_wrong());
        counts.map(|one| format!("{}. Servers count keys that have expired until they remove them", one.words()))
    }

    /// The values that differ, in words.
    pub fn differences(&self) -> Option<String> {
        let named = self.different.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
        (!self.different.is_empty()).then(|| format!("values that differ: {} ({named})", self.different.len()))
    }

    /// Descriptions of all mismatches.
    pub fn reasons(&self) -> Vec<String> {
        let counts = self.counts.iter().filter(|one| one.is_wrong());
        let mut reasons: Vec<String> = counts.map(Count::words).collect();
        reasons.extend(self.differences());
        if self.libraries_missing > 0 {
            reasons.push(format!("function libraries that are missing here or differ: {}", self.libraries_missing));
        }
        if !reasons.is_empty() {
            reasons.push("was anything written meanwhile, on either side, or evicted here?".into());
        }
        reasons
    }
}

/// The databases of a server that have keys.
pub(super) async fn databases(connection: &mut Connection) -> Result<Vec<Database>> {
    info::databases_without_markers(connection).await.map_err(failed)
}

/// The replication offset of a server.
pub(super) async fn offset(source: &Server) -> Result<u64> {
    let mut connection = source.connect().await.map_err(unreachable)?;
    let text = info::section(&mut connection, "replication").await.map_err(failed)?;
    let offset = info::field(&text, "master_repl_offset");
    offset.ok_or_else(|| failed(format!("{} does not report its replication offset", source.address)))
}

/// Compares a node with the servers that its items came from, or `only` one of their databases.
pub(super) async fn run(sources: &[Server], target: &Server, only: Option<u64>) -> Result<Comparison> {
    let mut here = target.connect_plainly().await.map_err(unreachable)?;
    let mut compared = Comparison::default();
    let (mut theirs, mut their_libraries) = (Vec::new(), BTreeSet::new());
    for source in sources {
        let mut there = source.connect_plainly().await.map_err(unreachable)?;
        // A user who may not list functions can still have keys compared.
        their_libraries.extend(libraries(&mut there).await.unwrap_or_default());
        theirs.push((databases(&mut there).await?, there));
    }
    if let Ok(ours) = libraries(&mut here).await {
        compared.libraries_missing = their_libraries.iter().filter(|code| !ours.contains(code)).count();
    }
    let ours = databases(&mut here).await?;
    let all = theirs.iter().flat_map(|(databases, _)| databases).chain(&ours);
    let numbers: BTreeSet<u64> = all.map(|database| database.number).collect();
    for number in numbers.into_iter().filter(|number| only.is_none_or(|only| only == *number)) {
        let select: [&[u8]; 2] = [b"SELECT", &number.to_string().into_bytes()];
        here.call(&select).await.map_err(failed)?;
        for (databases, there) in &mut theirs {
            if !databases.iter().any(|one| one.number == number) {
                continue;
            }
            there.call(&select).await.map_err(failed)?;
            for key in sample(there, SAMPLE.div_ceil(sources.len())).await? {
                let mut is_same = false;
                // The key, or some of its fields, may expire between the two reads.
                for _ in 0..ATTEMPTS {
                    is_same = is_same || value(there, &key).await? == value(&mut here, &key).await?;
                }
                compared.note(number, &key, is_same);
            }
        }
        let mut count = Count::of(number, &ours, theirs.iter().flat_map(|(databases, _)| databases));
        // A node does not count keys and TTLs at the same instant, so its numbers may disagree while keys expire.
        for _ in 1..ATTEMPTS {
            if !count.is_wrong() {
                break;
            }
            tokio::time::sleep(RECOUNT_PAUSE).await;
            let mut there = Vec::new();
            for (_, connection) in &mut theirs {
                there.extend(databases(connection).await?);
            }
            count = Count::of(number, &databases(&mut here).await?, &there);
        }
        compared.counts.push(count);
    }
    Ok(compared)
}

/// Compares a node with a sample of the imported file.
pub(super) async fn with_sample(sample: Sample, target: &Server) -> Result<Comparison> {
    let mut here = target.connect_plainly().await.map_err(unreachable)?;
    let mut compared = Comparison::default();
    for (number, items) in sample.into_databases() {
        here.call(&[b"SELECT", number.to_string().as_bytes()]).await.map_err(failed)?;
        for SampledKey { key, deadline_ms, payload } in items {
            let found = here.call(&[b"DUMP", &key]).await.map_err(failed)?;
            let its_deadline_ms = here.call(&[b"PEXPIRETIME", &key]).await.map_err(failed)?.as_i64();
            // The clocks may differ.
            let soon_ms = clock::unix_ms() + DEADLINE_MS as u64;
            let item = |payload| Item { payload, ..Item::default() };
            let is_same = is_same(Some(&item(payload.into())), found.as_bytes().cloned().map(item).as_ref(), soon_ms);
            let has_deadline =
                its_deadline_ms == Some(deadline_ms.map_or(-1, |ms| ms as i64)) || found.as_bytes().is_none();
            if deadline_ms.is_none_or(|deadline_ms| deadline_ms > soon_ms) {
                compared.note(number, &key, is_same && has_deadline);
            }
        }
    }
    Ok(compared)
}

async fn sample(connection: &mut Connection, count: usize) -> Result<BTreeSet<Vec<u8>>> {
    let replies = connection.pipeline(&vec![["RANDOMKEY"]; count]).await;
    let key = |reply: std::result::Result<Value, _>| Some(reply.ok()?.as_bytes()?.to_vec());
    Ok(replies.into_iter().filter_map(key).filter(|key| !crate::import::markers::is_mirror_key(key)).collect())
}

/// A key's value and TTL in comparable form.
#[derive(Debug)]
struct KeyContent {
    kind: String,
    length: i64,
    elements: Vec<Vec<u8>>,
    left_ms: i64,
}

impl PartialEq for KeyContent {
    fn eq(&self, other: &Self) -> bool {
        let is_forever = |one: &Self| one.left_ms < 0;
        let is_same_document = || match (&self.elements[..], &other.elements[..]) {
            ([one], [other]) => self.kind == "ReJSON-RL" && is_similar_document(one, other),
            _ => false,
        };
        (&self.kind, self.length) == (&other.kind, other.length)
            && (self.elements == other.elements || is_same_document())
            && is_forever(self) == is_forever(other)
            && (self.left_ms - other.left_ms).abs() <= DEADLINE_MS
    }
}

async fn value(connection: &mut Connection, key: &[u8]) -> Result<Option<KeyContent>> {
    let kind = connection.call(&[b"TYPE", key]).await.map_err(failed)?.as_str().unwrap_or_default().to_string();
    let (length, content): (&[u8], &[&[u8]]) = match kind.as_str() {
        "string" => (b"STRLEN", &[b"GETRANGE", key, b"0", b"99999"]),
        "list" => (b"LLEN", &[b"LRANGE", key, b"0", b"999"]),
        "hash" => (b"HLEN", &[b"HGETALL", key]),
        "set" => (b"SCARD", &[b"SMEMBERS", key]),
        "zset" => (b"ZCARD", &[b"ZRANGE", key, b"0", b"999", b"WITHSCORES"]),
        "stream" => (b"XLEN", &[b"XRANGE", key, b"-", b"+", b"COUNT", b"1000"]),
        "ReJSON-RL" => (b"EXISTS", &[b"JSON.GET", key]),
        "MBbloom--" => (b"BF.CARD", &[b"BF.INFO", key, b"CAPACITY"]),
        // The key is gone, or has the type of another module.
        _ => return Ok(None),
    };
    let mut length = connection.call(&[length, key]).await.map_err(failed)?.as_i64().unwrap_or_default();
    let left_ms = connection.call(&[b"PTTL", key]).await.map_err(failed)?.as_i64().unwrap_or_default();
    let is_unordered = matches!(kind.as_str(), "hash" | "set");
    let mut elements = Vec::new();
    if !is_unordered || length <= ELEMENTS_MAX {
        flatten(&connection.call(content).await.map_err(failed)?, &mut elements);
    }
    if kind == "hash" && !elements.is_empty() {
        // Some servers count fields that have expired until they remove them.
        length = elements.len() as i64 / 2;
        // A field stays with its value.
        elements = elements
            .chunks(2)
            .map(|pair| [format!("{} ", pair[0].len()).as_bytes(), &pair.concat()].concat())
            .collect();
    }
    if let ("string", [string]) = (kind.as_str(), &mut elements[..])
        && let Some(registers) = hyperloglog_registers(string)
    {
        *string = registers;
    }
    // Servers spell numbers and escapes differently.
    if let ("ReJSON-RL", [text]) = (kind.as_str(), &mut elements[..])
        && let Ok(parsed) = larder_json::Parsed::new(text)
    {
        *text = parsed.text;
    }
    if kind == "zset" {
        // Redis 7.0 writes 0.1 with 17 digits, later versions and Larder do not.
        for score in elements.iter_mut().skip(1).step_by(2) {
            *score = same_number(std::mem::take(score));
        }
    }
    if kind == "stream" {
        let groups = connection.call(&[b"XINFO", b"GROUPS", key]).await.ok();
        for group in groups.as_ref().and_then(Value::as_slice).unwrap_or_default() {
            // The first four fields are the same in all versions: name, consumers, pending entries and last id. The
            // number of consumers is left out, since entries that XNACK has released may have one of their own.
            let parts = group.as_slice().unwrap_or_default().iter().take(8).enumerate();
            parts.filter(|(at, _)| *at != 3).for_each(|(_, part)| flatten(part, &mut elements));
        }
    }
    if is_unordered {
        elements.sort_unstable();
    }
    Ok(Some(KeyContent { kind, length, elements, left_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_may_have_expired_excuse_a_difference() {
        // Failures, and remarks.
        let said = |here, there, expiring| {
            let compared =
                Comparison { counts: vec![Count { number: 2, here, there, expiring }], ..Comparison::default() };
            (compared.reasons().len().min(1), compared.benign_differences().count())
        };
        assert_eq!(said(10, 10, (6, 6)), (0, 0));
        assert_eq!(said(10, 10, (7, 6)), (0, 0), "an estimate");
        assert_eq!(said(9, 10, (5, 6)), (0, 1));
        assert_eq!(said(9, 10, (6, 6)), (1, 0));
        assert_eq!(said(5, 10, (1, 2)), (1, 0));
    }
}
