//! Decomposes commands on several keys into commands on one key each, so that no collection has to be copied.

use super::workspace::{Call, Workspace};
use crate::arguments::Commands;
use crate::fragment_replies::{PartitionReply, merge};
use crate::fragments::after_keys;
use crate::key_positions;
use bytes::Bytes;
use larder_commands::cache::get::answer_other_type;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::table;
use larder_engine::{CommandSpec, Context, Fanout, Handler};
use larder_protocol::{Args, KeySpec, ProtocolVersion, ReplyBuffer, scan};
use std::ops::Range;

/// How a command on several keys relates to commands on one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// It pops from the first key that is not empty.
    FirstOf,
    /// It moves an element from its first key to its second.
    ListMove,
    SetMove,
    /// It reads each stream.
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

fn is_error(reply: &[u8]) -> bool {
    reply.starts_with(b"-")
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

impl Workspace {
    /// Executes a call key by key. `None`, with nothing done, if it needs whole values.
    pub(crate) fn decompose(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Option<Bytes> {
        if let Handler::ReadFanout(_, fanout) | Handler::WriteFanout(_, fanout) = call.spec.handler {
            return Some(self.call_each(context, call, fanout));
        }
        let shape = Shape::of(call.spec);
        if matches!(shape, Shape::Other | Shape::Streams) {
            return (shape == Shape::Streams).then(|| self.read_streams(context, call));
        }
        // Errors in the arguments come before those of the keys.
        let if_empty = self.reply_if_absent(context, call);
        let result = match shape {
            _ if is_error(&if_empty) => Ok(None),
            Shape::ListMove => self.move_element(context, call),
            Shape::SetMove => self.move_member(context, call),
            _ => {
                let keys = KeyList::of(call.spec, call.args);
                let pop = |number| self.call(context, Call { args: keys.only([number]).get(0), ..call });
                Ok((0..keys.len()).map(pop).find(|reply| !is_null(reply)))
            }
        };
        Some(result.map_or_else(|error| error, |reply| reply.unwrap_or(if_empty)))
    }

    fn call_each(&mut self, context: &mut Context<'_>, call: Call<'_>, fanout: Fanout) -> Bytes {
        let step = if let KeySpec::Range { step, .. } = call.spec.keys { usize::from(step) } else { 1 };
        if !(call.args.len() - 1).is_multiple_of(step) {
            return self.reply_if_absent(context, call);
        }
        let shared = after_keys(call.spec, call.args);
        let fragments = (1..call.args.len() - shared.len()).step_by(step).enumerate().map(|(number, at)| {
            let own = call.args.between(at, at + step);
            let fragment = Commands::one([&[][..]].into_iter().chain(own.iter()).chain(shared.iter()));
            PartitionReply { keys: vec![number], reply: self.call(context, Call { args: fragment.get(0), ..call }) }
        });
        merged(fanout, &fragments.collect::<Vec<_>>(), call)
    }

    /// CACHE.MGET.
    pub(crate) fn look_up_each(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Bytes {
        let (if_empty, keys) = (self.reply_if_absent(context, call), KeyList::of(call.spec, call.args));
        if is_error(&if_empty) {
            return if_empty;
        }
        let mut out = ReplyBuffer::new(call.options.version);
        out.array_header(keys.len());
        for number in 0..keys.len() {
            match self.call_named(context, call, "cache.get_ro", &[keys.key(number)]) {
                Ok(reply) => out.raw(&reply),
                Err(error) if error.starts_with(b"-WRONGTYPE") => answer_other_type(&mut out),
                Err(error) => return error,
            }
        }
        out.take()
    }

    /// Calls another command, with the options of `call`. An error reply is `Err`.
    fn call_named(
        &mut self,
        context: &mut Context<'_>,
        call: Call<'_>,
        name: &'static str,
        words: &[&[u8]],
    ) -> Result<Bytes, Bytes> {
        let command = Commands::one([name.as_bytes()].into_iter().chain(words.iter().copied()));
        let reply = self.call(context, Call { spec: table::by_name(name), args: command.get(0), ..call });
        if is_error(&reply) { Err(reply) } else { Ok(reply) }
    }

    fn move_element(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Result<Option<Bytes>, Bytes> {
        let (source, destination) = (&call.args[1], &call.args[2]);
        let is_left = |at: usize| call.args[at].eq_ignore_ascii_case(b"left");
        let (from_left, to_left) =
            if call.spec.name.ends_with("lmove") { (is_left(3), is_left(4)) } else { (false, true) };
        let reply = self.call_named(context, call, "lindex", &[source, if from_left { b"0" } else { b"-1" }])?;
        let Some(element) = string_of(&reply) else { return Ok(None) };
        self.call_named(context, call, if to_left { "lpush" } else { "rpush" }, &[destination, element])?;
        self.call_named(context, call, if from_left { "lpop" } else { "rpop" }, &[source])?;
        Ok(Some(reply))
    }

    fn move_member(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Result<Option<Bytes>, Bytes> {
        const NONE: &[u8] = b":0\r\n";
        let (source, destination, member) = (&call.args[1], &call.args[2], &call.args[3]);
        if self.call_named(context, call, "scard", &[source])? == NONE {
            return Ok(None);
        }
        self.call_named(context, call, "scard", &[destination])?;
        let removed = self.call_named(context, call, "srem", &[source, member])?;
        if removed != NONE {
            self.call_named(context, call, "sadd", &[destination, member])?;
        }
        Ok(Some(removed))
    }

    /// An error for one stream must leave the others unread, so it takes another run.
    fn read_streams(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Bytes {
        let number = self.run.calls;
        if let Some(error) = self.failures.get(&number) {
            return error.clone();
        }
        let keys = KeyList::of(call.spec, call.args);
        let read = |number| self.call(context, Call { args: keys.only([number]).get(0), ..call });
        let (replies, mut out): (Vec<Bytes>, _) =
            ((0..keys.len()).map(read).collect(), ReplyBuffer::new(call.options.version));
        join_streams(&replies, &mut out);
        let reply = out.take();
        if is_error(&reply) && self.run.needs.is_empty() && !self.run.needs_thread {
            self.failures.insert(number, reply.clone());
            self.run.needs.rerun = true;
        }
        reply
    }
}

/// Merges the replies to the fragments of a call.
pub fn merged(fanout: Fanout, fragments: &[PartitionReply], call: Call<'_>) -> Bytes {
    let mut out = ReplyBuffer::new(call.options.version);
    if let Err(rejection) = merge(fanout, fragments, &mut out) {
        out.truncate(0);
        rejection.write(call.args, &mut out);
    }
    out.take()
}
