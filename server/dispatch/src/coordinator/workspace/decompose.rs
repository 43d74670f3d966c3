//! Decomposes commands on several keys into commands on one key each, so that no collection has to be copied.

use super::calls::only_key;
use super::{Call, Command, Run, Stop, is_error};
use crate::arguments::Commands;
use crate::fragment_replies::{PartitionReply, merge};
use crate::fragments::after_keys;
use crate::key_positions;
use bytes::Bytes;
use larder_commands::cache::get::Lookup;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::table;
use larder_engine::{CommandSpec, Fanout, Handler};
use larder_protocol::{Args, KeySpec, ProtocolVersion, ReplyBuffer, scan};
use std::collections::BTreeSet;
use std::ops::Range;

/// How a command on several keys relates to commands on one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// The command pops from the first key that is not empty.
    FirstOf,
    /// The command moves an element from its first key to its second.
    ListMove,
    SetMove,
    /// The command reads each of its streams.
    Streams,
    Other,
}

impl Shape {
    pub fn of(spec: &CommandSpec) -> Self {
        match spec.name {
            "blpop" | "brpop" | "lmpop" | "blmpop" | "bzpopmin" | "bzpopmax" | "zmpop" | "bzmpop" => Self::FirstOf,
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => Self::ListMove,
            "smove" => Self::SetMove,
            _ if spec.keys == KeySpec::Streams => Self::Streams,
            _ => Self::Other,
        }
    }
}

/// A command whose keys are consecutive arguments.
pub(crate) struct KeyList<'a> {
    spec: &'static CommandSpec,
    args: Args<'a>,
    keys: Range<usize>,
}

impl<'a> KeyList<'a> {
    pub fn of(spec: &'static CommandSpec, args: Args<'a>) -> Self {
        let first = key_positions(spec.keys, args).next().unwrap_or(0);
        Self { spec, args, keys: first..first + key_positions(spec.keys, args).count() }
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    pub fn key(&self, number: usize) -> &[u8] {
        &self.args[self.keys.start + number]
    }

    /// The same command for only some of its keys.
    pub fn only(&self, numbers: impl IntoIterator<Item = usize>) -> Commands {
        let (args, numbers) = (self.args, Vec::from_iter(numbers));
        let (count, counted) = (numbers.len().to_string(), self.spec.keys.counted().map(|(at, _)| at));
        let head = (0..self.keys.start).map(|at| if Some(at) == counted { count.as_bytes() } else { &args[at] });
        let tail: Vec<&[u8]> = match self.spec.keys {
            KeySpec::Streams => numbers.iter().map(|number| &args[self.keys.end + number]).collect(),
            _ => args.from(self.keys.end).iter().collect(),
        };
        Commands::one(head.chain(numbers.iter().map(|number| self.key(*number))).chain(tail))
    }
}

/// Joins the replies of XREAD or XREADGROUP for one stream each.
pub(crate) fn join_streams(replies: &[Bytes], out: &mut ReplyBuffer) {
    let found: Vec<&Bytes> = replies.iter().filter(|reply| !is_null(reply)).collect();
    match (found.iter().find(|reply| is_error(reply)), out.version()) {
        (Some(error), _) => return out.raw(error),
        _ if found.is_empty() => return out.null_array(),
        (None, ProtocolVersion::Resp2) => out.array_header(found.len()),
        (None, ProtocolVersion::Resp3) => out.map_header(found.len()),
    }
    for reply in found {
        out.raw(&reply[scan::header(reply).ok().flatten().map_or(0, |header| header.length)..]);
    }
}

/// Why a sequence of calls has ended early.
enum Break {
    /// With this error reply.
    Error(Bytes),
    Stop(Stop),
}

/// Another command, with the options of `call`.
fn named(call: Call<'_>, name: &'static str, words: &[&[u8]]) -> Command {
    Command::new(table::by_name(name), call.options, [name.as_bytes()].into_iter().chain(words.iter().copied()))
}

/// The same command for each of its keys.
fn for_each_key(call: Call<'_>) -> Vec<Command> {
    let keys = KeyList::of(call.spec, call.args);
    (0..keys.len())
        .map(|number| Command { spec: call.spec, options: call.options, words: keys.only([number]) })
        .collect()
}

impl Run<'_> {
    /// Executes a call key by key. `None`, with nothing done, if it needs the values together.
    pub(super) async fn decompose(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Stop> {
        let looks_up = call.spec.runs_in_steps && call.spec.keys.counted().is_some();
        let shape = match (&call.spec.handler, Shape::of(call.spec)) {
            _ if looks_up => Shape::Other,
            (Handler::ReadFanout(_, fanout) | Handler::WriteFanout(_, fanout), _) => {
                return self.call_each(call, *fanout).await.map(Some);
            }
            _ if call.spec.name == "json.mset" => return self.set_documents(call).await,
            (_, Shape::Other) => return Ok(None),
            (_, Shape::Streams) => return self.read_streams(call).await.map(Some),
            (_, shape) => shape,
        };
        // Errors in the arguments come before those of the keys.
        let if_empty = self.reply_if_absent(call);
        let result = match shape {
            _ if is_error(&if_empty) => Ok(None),
            Shape::ListMove => self.move_element(call).await,
            Shape::SetMove => self.move_member(call).await,
            Shape::FirstOf => self.pop_first(call).await,
            Shape::Streams | Shape::Other => self.look_up_each(call).await,
        };
        match result {
            Ok(reply) => Ok(Some(reply.unwrap_or(if_empty))),
            Err(Break::Error(reply)) => Ok(Some(reply)),
            Err(Break::Stop(stop)) => Err(stop),
        }
    }

    /// Fetches, in one round, the replies to the commands that are on large keys.
    async fn expect(&mut self, commands: &[Command]) -> Result<(), Stop> {
        self.run_ahead(&Vec::from_iter(commands.iter().map(Command::call)), false).await
    }

    async fn call_all(&mut self, commands: &[Command]) -> Result<Vec<Bytes>, Stop> {
        const TOGETHER_MAX: usize = 4096;
        let mut replies = Vec::with_capacity(commands.len());
        for together in commands.chunks(TOGETHER_MAX) {
            self.expect(together).await?;
            for command in together {
                replies.push(Box::pin(self.call_on_key(command.call())).await?);
            }
        }
        Ok(replies)
    }

    async fn call_checked(&mut self, command: &Command) -> Result<Bytes, Break> {
        let reply = Box::pin(self.call_on_key(command.call())).await.map_err(Break::Stop)?;
        if is_error(&reply) { Err(Break::Error(reply)) } else { Ok(reply) }
    }

    async fn call_each(&mut self, call: Call<'_>, fanout: Fanout) -> Result<Bytes, Stop> {
        let step = if let KeySpec::Range { step, .. } = call.spec.keys { usize::from(step) } else { 1 };
        if !(call.args.len() - 1).is_multiple_of(step) {
            return Ok(self.reply_if_absent(call));
        }
        let shared = after_keys(call.spec, call.args);
        let fragments = (1..call.args.len() - shared.len()).step_by(step).map(|at| {
            let words = [&[][..]].into_iter().chain(call.args.between(at, at + step).iter()).chain(shared.iter());
            Command::new(call.spec, call.options, words)
        });
        let replies = self.call_all(&Vec::from_iter(fragments)).await?.into_iter().enumerate();
        let fragments: Vec<_> = replies.map(|(number, reply)| PartitionReply { keys: vec![number], reply }).collect();
        Ok(merged(fanout, &fragments, call))
    }

    /// CACHE.MGET.
    async fn look_up_each(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Break> {
        let (keys, mut out) = (KeyList::of(call.spec, call.args), ReplyBuffer::new(call.options.version));
        let reader = Lookup::parse(call.spec, call.args, self.setup.level).map(|it| it.reader).unwrap_or_default();
        let read = |key| named(call, "cache.get_ro", &[key, &b"DETAILS"[..]][..1 + usize::from(reader.wants_details)]);
        let reads: Vec<_> = (0..keys.len()).map(|number| read(keys.key(number))).collect();
        for number in 0..keys.len() {
            self.pin((call.options.database, keys.key(number))).map_err(Break::Stop)?;
        }
        out.array_header(keys.len());
        for reply in self.call_all(&reads).await.map_err(Break::Stop)? {
            match reply {
                error if error.starts_with(b"-WRONGTYPE") => reader.answer_other_type(&mut out),
                error if is_error(&error) => return Err(Break::Error(error)),
                reply => out.raw(&reply),
            }
        }
        Ok(Some(out.take()))
    }

    async fn pop_first(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Break> {
        for pop in for_each_key(call) {
            let reply = self.call_checked(&pop).await?;
            if !is_null(&reply) {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    async fn move_element(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Break> {
        let (source, destination) = (&call.args[1], &call.args[2]);
        let is_left = |at: usize| call.args[at].eq_ignore_ascii_case(b"left");
        let (from_left, to_left) =
            if call.spec.name.ends_with("lmove") { (is_left(3), is_left(4)) } else { (false, true) };
        let on_source = [
            named(call, "lindex", &[source, if from_left { b"0" } else { b"-1" }]),
            named(call, if from_left { "lpop" } else { "rpop" }, &[source]),
        ];
        self.expect(&on_source).await.map_err(Break::Stop)?;
        let reply = self.call_checked(&on_source[0]).await?;
        let Some(element) = string_of(&reply) else { return Ok(None) };
        self.call_checked(&named(call, if to_left { "lpush" } else { "rpush" }, &[destination, element])).await?;
        self.call_checked(&on_source[1]).await?;
        Ok(Some(reply))
    }

    async fn move_member(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Break> {
        const NONE: &[u8] = b":0\r\n";
        let (source, destination, member) = (&call.args[1], &call.args[2], &call.args[3]);
        let steps = [
            named(call, "scard", &[source]),
            named(call, "scard", &[destination]),
            named(call, "srem", &[source, member]),
            named(call, "sadd", &[destination, member]),
        ];
        self.expect(&steps).await.map_err(Break::Stop)?;
        if self.call_checked(&steps[0]).await? == NONE {
            return Ok(None);
        }
        self.call_checked(&steps[1]).await?;
        let removed = self.call_checked(&steps[2]).await?;
        if removed != NONE {
            self.call_checked(&steps[3]).await?;
        }
        Ok(Some(removed))
    }

    /// The reply that a call on one key would have. Nothing is changed.
    async fn try_call(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let Some(key) = only_key(call) else { return Ok(self.reply_if_absent(call)) };
        self.load(&[(call.options.database, key)]).await?;
        let name = self.name_of((call.options.database, key)).filter(|name| self.remote_bytes(name).is_some());
        if let Some(name) = name
            && let Some(reply) = self.try_remotely(call, &name).await?
        {
            return Ok(reply);
        }
        self.scratch.begin_dry_run();
        let result = self.execute(call, &[self.partition_of(key)], 0, None);
        self.scratch.end_dry_run();
        Ok(result?.0)
    }

    /// The error of the first of these commands, each on another loaded key, that would fail.
    async fn first_error(&mut self, commands: &[Command]) -> Result<Option<Bytes>, Stop> {
        self.expect(commands).await?;
        for command in commands {
            let reply = self.try_call(command.call()).await?;
            if is_error(&reply) {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }

    async fn read_streams(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let (reads, mut out) = (for_each_key(call), ReplyBuffer::new(call.options.version));
        // An error for one stream must leave the others unread.
        if call.writes()
            && let Some(error) = self.first_error(&reads).await?
        {
            return Ok(error);
        }
        join_streams(&self.call_all(&reads).await?, &mut out);
        Ok(out.take())
    }

    /// JSON.MSET, unless it names a key twice. An error for one document must leave the others unchanged.
    async fn set_documents(&mut self, call: Call<'_>) -> Result<Option<Bytes>, Stop> {
        let (starts, mut keys) = ((1..call.args.len()).step_by(3), BTreeSet::new());
        if call.args.len() % 3 != 1 || !starts.clone().all(|at| keys.insert(&call.args[at])) {
            return Ok(None);
        }
        let words = |at| [&[][..]].into_iter().chain(call.args.between(at, at + 3).iter());
        let sets: Vec<Command> = starts.map(|at| Command::new(call.spec, call.options, words(at))).collect();
        if let Some(error) = self.first_error(&sets).await? {
            return Ok(Some(error));
        }
        Ok(self.call_all(&sets).await?.into_iter().max_by_key(|reply| is_null(reply)))
    }
}

/// Combines the replies to the fragments of a call.
pub(super) fn merged(fanout: Fanout, fragments: &[PartitionReply], call: Call<'_>) -> Bytes {
    let mut out = ReplyBuffer::new(call.options.version);
    if let Err(rejection) = merge(fanout, fragments, &mut out) {
        out.truncate(0);
        rejection.write(call.args, &mut out);
    }
    out.take()
}
