//! Verifies an import against its source: key counts, and a sample of values.
//!
//! Unlike `data`, it reads a running source by the commands of each type. An import by PSYNC thus needs no permission
//! for DUMP, and a large collection does not prolong the pause of a switch-over.

use crate::endpoint::Endpoint;
use crate::endpoint::info::Database;
use crate::endpoint::model::{Item, Key, Result, Store};
use crate::endpoint::server::Server;
use crate::import::{Sample, SampledKey};
use crate::mirror::equality::{flatten, is_same, is_similar_document, same_number};
use crate::replies::{Command, command, text_of};
use larder_base::clock;
use larder_client::Value;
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

/// A database's key count at the target (`here`) and at the sources (`there`).
pub(in crate::operator) struct Count {
    number: u16,
    pub here: u64,
    there: u64,
    /// Keys with a TTL, here and there. A node that lacks some partitions only estimates the number.
    expiring: (u64, u64),
}

/// The result of a comparison.
#[derive(Default)]
pub(in crate::operator) struct Comparison {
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
    fn of<'a>(number: u16, here: &[Database], there: impl IntoIterator<Item = &'a Database>) -> Self {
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
    fn note(&mut self, key: &Key, is_same: bool) {
        self.values += 1;
        if !is_same {
            self.different.push(key.to_string());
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

/// Compares a node with the servers that its items came from, or `only` one of their databases.
pub(in crate::operator) async fn with_servers(
    servers: &[Server],
    target: &Server,
    only: Option<u16>,
) -> Result<Comparison> {
    let (here, mut compared) = (&mut Endpoint::direct(target.clone()).await?, Comparison::default());
    let (mut sources, mut their_libraries) = (Vec::new(), BTreeSet::new());
    for server in servers {
        let mut source = Endpoint::direct(server.clone()).await?;
        // A user who may not list functions can still have keys compared.
        their_libraries.extend(source.libraries().await.unwrap_or_default());
        sources.push(source);
    }
    if let Ok(ours) = here.libraries().await {
        compared.libraries_missing = their_libraries.iter().filter(|code| !ours.contains(code)).count();
    }
    let (ours, theirs) = (here.databases_without_markers().await?, databases(&mut sources).await?);
    let numbers: BTreeSet<u16> = theirs.iter().chain(&ours).map(|database| database.number).collect();
    for number in numbers.into_iter().filter(|number| only.is_none_or(|only| only == *number)) {
        for database in theirs.iter().filter(|database| database.number == number) {
            let there = &mut sources[database.shard];
            for key in sample(there, number, SAMPLE.div_ceil(servers.len())).await? {
                let mut is_same = false;
                // The key, or some of its fields, may expire between the two reads.
                for _ in 0..ATTEMPTS {
                    is_same = is_same || value(there, &key).await? == value(here, &key).await?;
                }
                compared.note(&key, is_same);
            }
        }
        let mut count = Count::of(number, &ours, &theirs);
        // A node does not count keys and TTLs at the same instant, so its numbers may disagree while keys expire.
        for _ in 1..ATTEMPTS {
            if !count.is_wrong() {
                break;
            }
            tokio::time::sleep(RECOUNT_PAUSE).await;
            count = Count::of(number, &here.databases_without_markers().await?, &databases(&mut sources).await?);
        }
        compared.counts.push(count);
    }
    Ok(compared)
}

/// The databases of all sources, each of which is a shard.
async fn databases(sources: &mut [Endpoint]) -> Result<Vec<Database>> {
    let mut all = Vec::new();
    for (shard, source) in sources.iter_mut().enumerate() {
        all.extend(source.databases_without_markers().await?.into_iter().map(|it| Database { shard, ..it }));
    }
    Ok(all)
}

/// Compares a node with a sample of the imported file.
pub(in crate::operator) async fn with_file(sample: Sample, target: &Server) -> Result<Comparison> {
    let (here, mut compared) = (&mut Endpoint::direct(target.clone()).await?, Comparison::default());
    for (number, items) in sample.into_databases() {
        for SampledKey { key, deadline_ms, payload } in items {
            let key = Key::new(number as u16, &key);
            let [found, expiry] =
                ask(here, &key, [command!["DUMP", key.name], command!["PEXPIRETIME", key.name]]).await?;
            // The clocks may differ.
            let soon_ms = clock::unix_ms() + DEADLINE_MS as u64;
            let item = |payload| Item { payload, ..Item::default() };
            let is_same = is_same(Some(&item(payload.into())), found.as_bytes().cloned().map(item).as_ref(), soon_ms);
            let has_deadline = expiry.as_i64() == Some(deadline_ms.map_or(-1, |ms| ms as i64)) || found.is_null();
            if deadline_ms.is_none_or(|deadline_ms| deadline_ms > soon_ms) {
                compared.note(&key, is_same && has_deadline);
            }
        }
    }
    Ok(compared)
}

/// Sends commands to the database of a key. An error reply is a failure.
async fn ask<const N: usize>(server: &mut Endpoint, key: &Key, commands: [Command; N]) -> Result<[Value; N]> {
    let mut values = [const { Value::Null }; N];
    for (value, reply) in values.iter_mut().zip(server.send_to(key.database, commands.into()).await?) {
        *value = server.require(reply)?;
    }
    Ok(values)
}

async fn sample(server: &mut Endpoint, database: u16, count: usize) -> Result<BTreeSet<Key>> {
    let replies = server.send_to(database, vec![command!["RANDOMKEY"]; count]).await?;
    let keys = replies.iter().flatten().filter_map(Value::as_bytes).map(|name| Key::new(database, name));
    Ok(keys.filter(|key| !key.is_reserved()).collect())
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

async fn value(server: &mut Endpoint, key: &Key) -> Result<Option<KeyContent>> {
    let name = &key.name;
    let kind = text_of(&ask(server, key, [command!["TYPE", name]]).await?[0]);
    let (length, content) = match kind.as_str() {
        "string" => ("STRLEN", command!["GETRANGE", name, "0", "99999"]),
        "list" => ("LLEN", command!["LRANGE", name, "0", "999"]),
        "hash" => ("HLEN", command!["HGETALL", name]),
        "set" => ("SCARD", command!["SMEMBERS", name]),
        "zset" => ("ZCARD", command!["ZRANGE", name, "0", "999", "WITHSCORES"]),
        "stream" => ("XLEN", command!["XRANGE", name, "-", "+", "COUNT", "1000"]),
        "ReJSON-RL" => ("EXISTS", command!["JSON.GET", name]),
        "MBbloom--" => ("BF.CARD", command!["BF.INFO", name, "CAPACITY"]),
        // The key is gone, or has the type of another module.
        _ => return Ok(None),
    };
    let numbers = ask(server, key, [command![length, name], command!["PTTL", name]]).await?;
    let [mut length, left_ms] = numbers.map(|number| number.as_i64().unwrap_or_default());
    let is_unordered = matches!(kind.as_str(), "hash" | "set");
    let mut elements = Vec::new();
    if !is_unordered || length <= ELEMENTS_MAX {
        flatten(&ask(server, key, [content]).await?[0], &mut elements);
    }
    if kind == "hash" && !elements.is_empty() {
        // Some servers count fields that have expired until they remove them.
        length = elements.len() as i64 / 2;
        // Join each field with its value, so that sorting keeps them together.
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
        let groups = server.send_to(key.database, vec![command!["XINFO", "GROUPS", name]]).await?.remove(0).ok();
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
        // Returns the numbers of failures (at most 1) and of benign differences.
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
