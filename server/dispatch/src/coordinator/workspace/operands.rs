//! Stand-ins for large operands of commands on several keys.
//!
//! An intersection needs only those members of a large set that its smallest operand has, and a destination only has to
//! exist. So the command's own handler runs on small values that are equal to the large ones in all that it looks at.

use super::keys::Key;
use super::remote::ROUND_BYTES;
use super::{Call, Command, Run, Stop, error, is_error};
use crate::fragment_replies::integer;
use crate::key_positions;
use bytes::Bytes;
use larder_base::clock;
use larder_commands::generic::{bless, sort};
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::claims;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::scripting::runner::NON_LOCAL;
use larder_engine::spec::table;
use larder_engine::{CommandSpec, Context};
use larder_protocol::{ProtocolVersion, scan};
use std::collections::{BTreeMap, BTreeSet};

/// A large key, and the command that creates its stand-in. Without a command, the key appears absent.
type StandIn<'a> = (Key<'a>, Option<Command>);

/// Which members of its sources a command looks at.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Members {
    All,
    OfSmallest,
    OfFirst,
    /// The members that the command stores, which its read-only variant returns.
    Selected,
}

/// The members that a command looks at, and the positions of the keys whose values it reads.
fn reads_of(Call { spec, args, .. }: Call<'_>) -> (Members, Vec<usize>) {
    let members = match spec.name {
        "sinter" | "sintercard" | "sinterstore" | "zinter" | "zintercard" | "zinterstore" => Members::OfSmallest,
        "sdiff" | "sdiffstore" | "zdiff" | "zdiffstore" => Members::OfFirst,
        "zrangestore" | "geosearchstore" | "georadius" | "georadiusbymember" => Members::Selected,
        _ => Members::All,
    };
    let keeps_ttl = args.iter().any(|word| word.eq_ignore_ascii_case(b"keepttl"));
    let is_read = |at: &usize| match spec.name {
        "msetnx" => false,
        "msetex" => keeps_ttl,
        "bitop" => *at != 2,
        "rename" | "renamenx" | "copy" | "move" | "sort" | "georadius" | "georadiusbymember" => *at == 1,
        name => *at != 1 || !name.ends_with("store"),
    };
    (members, key_positions(spec.keys, args).filter(|at| *at < args.len()).filter(is_read).collect())
}

/// An internal command of the workspace, whose reply is in RESP2.
fn own<'a>(name: &'static str, key: Key<'a>, rest: impl IntoIterator<Item = &'a [u8]>) -> Command {
    let options = CommandOptions { version: ProtocolVersion::Resp2, database: key.0, ..CommandOptions::default() };
    Command::new(table::by_name(name), options, [name.as_bytes(), key.1].into_iter().chain(rest))
}

fn blessing(spec: &'static CommandSpec, key: Key<'_>, flag: Option<&[u8]>) -> Command {
    let options = CommandOptions { database: key.0, ..CommandOptions::default() };
    Command::new(spec, options, [b"bless", spec.name.as_bytes(), key.1].into_iter().chain(flag))
}

fn strings_of(reply: &Bytes) -> Vec<Bytes> {
    scan::elements(reply).into_iter().flatten().flatten().filter_map(string_of).map(|it| reply.slice_ref(it)).collect()
}

/// The read-only command that returns the members which `call` stores, and the center member of a GEO search, if any.
fn selection<'a>(Call { spec, args, .. }: Call<'a>, source: Key<'a>) -> (Command, Option<&'a [u8]>) {
    let (name, options_at, mut center) = match spec.name {
        "zrangestore" => return (own("zrange", source, args.from(3).iter()), None),
        "geosearchstore" => ("geosearch", 3, None),
        "georadius" => ("georadius_ro", 6, None),
        _ => ("georadiusbymember_ro", 5, args.get(2)),
    };
    let mut kept: Vec<&[u8]> = args.between(2, options_at).iter().filter(|_| name != "geosearch").collect();
    let mut words = args.from(options_at).iter();
    while let Some(word) = words.next() {
        match &word.to_ascii_lowercase()[..] {
            b"storedist" if name == "geosearch" => {}
            b"store" | b"storedist" => _ = words.next(),
            b"frommember" => {
                center = words.next();
                kept.extend([word].into_iter().chain(center));
            }
            _ => kept.push(word),
        }
    }
    (own(name, source, kept), center)
}

impl Run<'_> {
    /// Executes a call whose keys are loaded, if it can do without some large values. Otherwise it brings all values to
    /// the scratch keyspace, and returns `None`.
    pub(super) async fn call_on_stand_ins(&mut self, call: Call<'_>, keys: &[Key<'_>]) -> Result<Option<Bytes>, Stop> {
        let (members, positions) = reads_of(call);
        let sources: Vec<Key<'_>> = positions.iter().map(|at| (call.options.database, &call.args[*at])).collect();
        let (is_source, mut written) = (BTreeSet::from_iter(sources.iter().copied()), BTreeSet::new());
        let others = key_positions(call.spec.keys, call.args).filter(|at| positions.binary_search(at).is_err());
        written.extend(others.filter_map(|at| call.args.get(at)));
        let driver = match members {
            Members::OfSmallest => sources.iter().copied().min_by_key(|key| self.bytes_of(*key)),
            Members::OfFirst => sources.first().copied(),
            Members::All | Members::Selected => None,
        };
        let bytes_min = driver.map_or(0, |key| self.bytes_of(key).saturating_mul(2)).max(ROUND_BYTES);
        // With wrong arguments, the derived commands might fail in another way.
        let may_project = members != Members::All && !is_error(&self.reply_if_absent(call));
        // Scores are summed in order of set size, which affects rounding with three or more sets.
        let mut sizes = BTreeMap::new();
        if may_project && matches!(call.spec.name, "zinter" | "zinterstore") && sources.len() > 2 {
            let asked = Vec::from_iter(is_source.iter().map(|key| own("zcard", *key, [])));
            self.run_ahead(&Vec::from_iter(asked.iter().map(Command::call)), false).await?;
            for key in &is_source {
                sizes.insert(*key, self.cardinality(*key).await?);
            }
        }
        let (mut projected, mut replaced, mut whole) = (Vec::new(), Vec::new(), Vec::new());
        for key in BTreeSet::from_iter(keys.iter().copied()) {
            match self.name_of(key).and_then(|name| self.remote_bytes(&name)) {
                Some(bytes) if !is_source.contains(&key) && bytes > ROUND_BYTES => replaced.push(key),
                Some(bytes) if may_project && bytes > bytes_min && !written.contains(key.1) => projected.push(key),
                Some(_) => whole.push(key),
                None => {}
            }
        }
        self.load_whole(call, &whole).await?;
        if projected.is_empty() && replaced.is_empty() {
            return Ok(None);
        }
        let wanted = match (driver, projected.first()) {
            (_, None) => Vec::new(),
            (Some(driver), _) => self.members_of(driver)?,
            (None, Some(source)) => {
                let (command, center) = selection(call, *source);
                let reply = self.call_on_key(command.call()).await?;
                if is_error(&reply) {
                    return Ok(Some(reply));
                }
                strings_of(&reply).into_iter().chain(center.map(Bytes::copy_from_slice)).collect()
            }
        };
        let of_sets = call.spec.name.starts_with('s');
        let probes = projected.iter().map(|key| probe(*key, &wanted, of_sets));
        let asked: Vec<Command> = probes.chain(replaced.iter().flat_map(|key| Self::questions(*key))).collect();
        self.run_ahead(&Vec::from_iter(asked.iter().map(Command::call)), false).await?;
        let mut stand_ins = Vec::new();
        for key in &projected {
            stand_ins.push((*key, self.projection(*key, &wanted, of_sets).await?));
        }
        for key in replaced {
            stand_ins.extend(self.destination(call, key).await?);
        }
        self.drop_fetched(&mut stand_ins, keys).await?;
        keep_order_of_sizes(&mut stand_ins, &sizes, &wanted);
        if claims_more_keys(call) {
            // A pattern may yield the destination.
            self.load_whole(call, &Vec::from_iter(stand_ins.drain(..).map(|(key, _)| key))).await?;
            return Ok(None);
        }
        self.call_with(stand_ins, call, keys).map(Some)
    }

    /// Drops the stand-ins of values that were fetched while they were probed.
    async fn drop_fetched(&mut self, stand_ins: &mut Vec<StandIn<'_>>, keys: &[Key<'_>]) -> Result<(), Stop> {
        self.load(keys).await?;
        stand_ins.retain(|(key, _)| self.name_of(*key).is_some_and(|name| self.remote_bytes(&name).is_some()));
        Ok(())
    }

    /// Executes a SORT whose declared keys are here, with those that its patterns yield. A large hash is only asked for
    /// the fields that they name.
    pub(super) async fn call_with_patterns(&mut self, call: Call<'_>, keys: Vec<Key<'_>>) -> Result<Bytes, Stop> {
        if !claims::is_open(call.spec, call.args) {
            return self.call_by_value(call, &keys);
        }
        self.scratch.select(call.options.database);
        let now = self.inputs.now.unwrap_or(clock::ms_of(self.tick));
        let by_pattern = sort::pattern_keys(&Context::new(&mut self.scratch, now), call.args);
        let more: Vec<Key<'_>> = by_pattern.iter().map(|key| (call.options.database, &key[..])).collect();
        if !more.iter().all(|(_, key)| self.is_in_scope(key)) {
            return Ok(error(NON_LOCAL));
        }
        self.load(&more).await?;
        let fields = sort::pattern_fields(call.args);
        let is_large = |key: &Key<'_>| self.name_of(*key).is_some_and(|name| self.remote_bytes(&name).is_some());
        let large = BTreeSet::from_iter(more.iter().copied().filter(is_large));
        let probes = large.iter().filter(|_| !fields.is_empty()).map(|key| own("hmget", *key, fields.iter().copied()));
        let (probes, lookups) = (Vec::from_iter(probes), self.lookups);
        self.run_ahead(&Vec::from_iter(probes.iter().map(Command::call)), false).await?;
        let (mut stand_ins, mut whole) = (Vec::new(), large.clone());
        for (key, probe) in large.into_iter().zip(probes) {
            let Some(name) = self.name_of(key).filter(|name| self.has_reply_ahead(name)) else { continue };
            let reply = self.call_remotely(probe.call(), name).await?.unwrap_or_default();
            let Ok(values) = scan::elements(&reply) else { continue };
            let found = fields.iter().zip(values.flatten()).filter_map(|(field, it)| Some([*field, string_of(it)?]));
            let words: Vec<&[u8]> = found.flatten().collect();
            stand_ins.push((key, (!words.is_empty()).then(|| own("hset", key, words))));
            whole.remove(&key);
        }
        self.lookups = lookups;
        self.load_whole(call, &Vec::from_iter(whole)).await?;
        self.drop_fetched(&mut stand_ins, &more).await?;
        self.call_with(stand_ins, call, &[keys, more].concat())
    }

    /// The size of a set or sorted set.
    async fn cardinality(&mut self, key: Key<'_>) -> Result<usize, Stop> {
        let (lookups, misses, mut size) = (self.lookups, self.accesses.misses.len(), None);
        for name in ["zcard", "scard"] {
            if size.is_none() {
                size = integer(&self.call_on_key(own(name, key, []).call()).await?);
            }
        }
        self.lookups = lookups;
        self.accesses.misses.truncate(misses);
        Ok(size.unwrap_or(0) as usize)
    }

    /// Executes a call while the values that these commands make stand in for their keys.
    fn call_with(&mut self, stand_ins: Vec<StandIn<'_>>, call: Call<'_>, keys: &[Key<'_>]) -> Result<Bytes, Stop> {
        for command in stand_ins.iter().filter_map(|(_, command)| command.as_ref()) {
            self.execute_own(command)?;
        }
        let reply = match call.spec.name {
            "zrangestore" if stand_ins.iter().any(|((_, key), _)| *key == &call.args[2]) => {
                let all = Command::new(call.spec, call.options, call.args.iter().take(3).chain([&b"0"[..], b"-1"]));
                self.call_by_value(all.call(), keys)?
            }
            _ => self.call_by_value(call, keys)?,
        };
        for (key, _) in stand_ins {
            // The key exists even if it has no stand-in, so it is not a miss.
            self.accesses.misses.retain(|miss| (miss.database, &miss.key[..]) != key);
            if self.is_changed_by_value(key) {
                self.databases.keys_outside.clear();
            } else {
                self.scratch.select(key.0);
                self.scratch.remove(key.1);
            }
        }
        Ok(reply)
    }

    /// The size of a loaded key.
    fn bytes_of(&mut self, key: Key<'_>) -> usize {
        self.scratch.select(key.0);
        self.name_of(key).and_then(|name| self.remote_bytes(&name)).or(self.scratch.item_bytes(key.1)).unwrap_or(0)
    }

    /// Runs a command of the workspace's own on the scratch keyspace. It is neither committed nor counted.
    fn execute_own(&mut self, command: &Command) -> Result<Bytes, Stop> {
        let (call, lookups, misses) = (command.call(), self.lookups, self.accesses.misses.len());
        let (reply, _) =
            self.execute(call, &[self.partition_of(super::calls::only_key(call).unwrap_or_default())], 0, None)?;
        self.lookups = lookups;
        self.accesses.misses.truncate(misses);
        Ok(reply)
    }

    /// The members of a set or sorted set in the scratch keyspace.
    fn members_of(&mut self, key: Key<'_>) -> Result<Vec<Bytes>, Stop> {
        let reply = match self.execute_own(&own("smembers", key, []))? {
            reply if is_error(&reply) => self.execute_own(&own("zrange", key, [&b"0"[..], b"-1"]))?,
            reply => reply,
        };
        Ok(strings_of(&reply))
    }

    /// The command that creates a stand-in with the `wanted` members that a large value has. `None` if it has none.
    async fn projection(&mut self, key: Key<'_>, wanted: &[Bytes], of_sets: bool) -> Result<Option<Command>, Stop> {
        // Commands on sorted sets take sets, too.
        for is_set in [false, true].into_iter().skip(of_sets.into()) {
            let reply = self.call_on_key(probe(key, wanted, is_set).call()).await?;
            let Ok(elements) = scan::elements(&reply) else { continue };
            let mut words = Vec::new();
            for (member, found) in wanted.iter().zip(elements.flatten()) {
                match string_of(found) {
                    Some(score) => words.extend([score, &member[..]]),
                    None if found == b":1\r\n" => words.push(&member[..]),
                    None => {}
                }
            }
            return Ok((!words.is_empty()).then(|| own(if is_set { "sadd" } else { "zadd" }, key, words)));
        }
        Ok(Some(own("set", key, [&b"wrong type"[..]])))
    }

    /// The commands that read the type of a large destination, and its BLESS flag, which survives the overwrite.
    fn questions(key: Key<'_>) -> Vec<Command> {
        vec![own("type", key, []), blessing(&bless::GET, key, None)]
    }

    /// The commands that make the stand-in of a large value that is overwritten.
    async fn destination<'a>(&mut self, call: Call<'_>, key: Key<'a>) -> Result<Vec<StandIn<'a>>, Stop> {
        let mut steps = vec![(key, self.placeholder(call, key).await?)];
        if let Some(question) = Self::questions(key).get(1)
            && !strings_of(&self.call_on_key(question.call()).await?).is_empty()
        {
            steps.push((key, Some(blessing(&bless::SET, key, Some(bless::NO_EVICT)))));
        }
        Ok(steps)
    }

    /// The command that creates a small value of the same type as a large one. Other types are fetched whole instead.
    async fn placeholder(&mut self, call: Call<'_>, key: Key<'_>) -> Result<Option<Command>, Stop> {
        let (name, words) = match &self.call_on_key(own("type", key, []).call()).await?[..] {
            b"+none\r\n" => return Ok(None),
            b"+string\r\n" => ("set", 1),
            b"+list\r\n" => ("rpush", 1),
            b"+set\r\n" => ("sadd", 1),
            b"+zset\r\n" => ("zadd", 2),
            b"+hash\r\n" => ("hset", 2),
            _ => return self.load_whole(call, &[key]).await.map(|()| None),
        };
        Ok(Some(own(name, key, std::iter::repeat_n(&b"0"[..], words))))
    }
}

/// Fills stand-ins with members that the intersection cannot have, until their sizes compare as the true `sizes` do.
fn keep_order_of_sizes(stand_ins: &mut [StandIn<'_>], sizes: &BTreeMap<Key<'_>, usize>, wanted: &[Bytes]) {
    let others = sizes.iter().filter(|(key, _)| stand_ins.iter().all(|(large, _)| large != *key));
    let Some(largest_other) = others.map(|(_, size)| *size).max() else { return };
    let (wanted, ranks) = (BTreeSet::from_iter(wanted), BTreeSet::from_iter(sizes.values().copied()));
    for (key, command) in stand_ins {
        let Some((size, Call { spec, args, .. })) = sizes.get(key).zip(command.as_ref().map(Command::call)) else {
            continue;
        };
        let words_each = if spec.name == "zadd" { 2 } else { 1 };
        let padded = (*size).min(largest_other + ranks.range(..=size).filter(|it| **it > largest_other).count());
        let fillers = (0u64..).map(|number| Bytes::from(number.to_string())).filter(|it| !wanted.contains(it));
        let count = if spec.name == "set" { 0 } else { padded.saturating_sub((args.len() - 2) / words_each) };
        let fillers: Vec<Bytes> = fillers.take(count).collect();
        let words = fillers.iter().flat_map(|member| std::iter::repeat_n(&member[..], words_each));
        *command = Some(own(spec.name, *key, args.from(2).iter().chain(words)));
    }
}

fn claims_more_keys(call: Call<'_>) -> bool {
    call.spec.reads_by_pattern.is_some_and(|reads| reads(call.args))
}

/// The command that looks up `members` in a set or sorted set. An extra empty member keeps it valid for an empty list,
/// so that it still detects a wrong type.
fn probe(key: Key<'_>, members: &[Bytes], is_set: bool) -> Command {
    own(if is_set { "smismember" } else { "zmscore" }, key, members.iter().map(|it| &it[..]).chain([&[][..]]))
}
