//! PUBLISH and SPUBLISH in transactions and scripts.
//!
//! ```text
//! PUBLISH in MULTI --> an internal command in the sub-batch --+
//! PUBLISH in a script ----------------------------------------+--> PendingMessage --commit--> send queues, inboxes
//! ```
//! Like keyspace notifications, messages are recorded only by the replica that answers the command, and are sent under
//! the partition's lock once the log entry is committed. So they leave in log order, at most once, and never for a
//! transaction that is lost. Followers remember the channels for some seconds, so that their subscribers can be closed
//! if the leader is lost ([`gaps`](super::gaps)).

use super::delivery::{self, counts_all_nodes};
use super::{key_events, witnesses};
use crate::bus::message::{Message, Topic};
use crate::bus::send_queue::Backpressure;
use crate::client::PortKind;
use crate::exec::effects::{Effects, is_message};
use crate::exec::encoded_batch::BatchReader;
use crate::exec::events::{KeyEvent, PendingMessage};
use crate::node::{NodePort, node_of};
use crate::spec::InScripts;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::collections::BTreeSet;

/// MESSAGE channel payload: PUBLISH in a sub-batch. It is a write so that it has a place in the log and is never sent
/// twice.
pub static MESSAGE: CommandSpec = CommandSpec {
    name: "message",
    id: 0xFF06,
    level: FeatureLevel::TRANSACTIONAL_MESSAGES,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::FAST),
    family: Family::PubSub,
    since: "internal",
    summary: "Publish a message when the transaction commits.",
    handler: Handler::Write(|context, args, reply| message(context, args, reply, Topic::Channel, true)),
    ..CommandSpec::BASE
};

/// The same for a client of the cluster port, whose reply counts the receivers of one node.
pub static NODE_MESSAGE: CommandSpec = CommandSpec {
    name: "nodemessage",
    id: 0xFF07,
    handler: Handler::Write(|context, args, reply| message(context, args, reply, Topic::Channel, false)),
    ..MESSAGE
};

/// The same for SPUBLISH.
pub static SHARD_MESSAGE: CommandSpec = CommandSpec {
    name: "shardmessage",
    id: 0xFF08,
    handler: Handler::Write(|context, args, reply| message(context, args, reply, Topic::ShardChannel, true)),
    ..MESSAGE
};

/// PUBLISHED topic channel: stands for a message among the effects of a script.
pub static PUBLISHED: CommandSpec = CommandSpec {
    name: "published",
    id: 0xFF35,
    level: FeatureLevel::RELIABLE_BUS,
    family: Family::Generic,
    summary: "Name the channel of a message that the leader sends.",
    handler: Handler::Write(|context, args, reply| {
        let topic = if args[1] == [Topic::ShardChannel as u8] { Topic::ShardChannel } else { Topic::Channel };
        context.scripts.and_then(node_of).inspect(|node| node.clients().gaps.note_committed(topic, &args[2]));
        reply.ok();
        Ok(())
    }),
    ..MESSAGE
};

/// Adds the channels of a command's messages to the effects that enter the log in its place.
pub fn note_published(effects: &mut Effects, messages: &[PendingMessage], level: FeatureLevel) {
    effects.note_published();
    if level >= FeatureLevel::RELIABLE_BUS {
        let channels: BTreeSet<_> = messages.iter().map(|message| (message.topic as u8, &message.channel)).collect();
        for (topic, channel) in channels {
            let (bytes, end) = ([&[topic][..], channel].concat(), 1 + channel.len() as u32);
            effects.note(&PUBLISHED, Default::default(), Args::new(&bytes, &[(0, 0), (0, 1), (1, end)]));
        }
    }
}

/// The internal command that takes the place of a command in a sub-batch, if that one publishes.
pub fn command_for(spec: &CommandSpec, port: PortKind) -> Option<&'static CommandSpec> {
    let InScripts::Publish(topic) = spec.in_scripts else { return None };
    Some(match topic {
        Topic::ShardChannel => &SHARD_MESSAGE,
        _ if counts_all_nodes(topic, port) => &MESSAGE,
        _ => &NODE_MESSAGE,
    })
}

/// Whether an encoded batch has one.
pub fn has_message(batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    std::iter::from_fn(|| Some(is_message(reader.next_command().ok()??.spec))).any(|is_message| is_message)
}

fn message(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    topic: Topic,
    counts_all: bool,
) -> Result<(), CommandError> {
    let [here, elsewhere] = record(context, Message::new(topic, &args[1], &args[2]))?.unwrap_or_default();
    reply.integer((here + if counts_all { elsewhere } else { 0 }) as i64);
    Ok(())
}

/// Records a message for the commit. Returns the numbers of its receivers at this node and at the others; `None` if
/// there can be none.
///
/// # Errors
/// If this node would have to send the message, and is cut off.
pub fn record(context: &mut Context<'_>, message: Message<'_>) -> Result<Option<[u64; 2]>, CommandError> {
    let Some(node) = context.scripts.and_then(node_of) else { return Ok(None) };
    let (Message { topic, channel, payload, .. }, clients) = (message, node.clients());
    match context.messages {
        Some(_) => witnesses::admit(&*node)?,
        None => clients.gaps.note_committed(topic, channel),
    }
    let here = clients.subscriptions.receivers(topic, channel);
    let elsewhere = clients.other_nodes.receivers(topic, channel, (node.env().boot_ns)());
    let Some(elsewhere) = elsewhere.or((here > 0).then_some(0)) else { return Ok(None) };
    let events_before = context.events.as_ref().map_or(0, |events| events.len());
    if let Some(messages) = &mut context.messages {
        messages.push(PendingMessage { topic, channel: channel.into(), payload: payload.into(), events_before });
    }
    Ok(Some([here, elsewhere]))
}

/// Sends the keyspace notifications and messages of committed commands, in the order in which they were recorded.
pub fn send(node: &dyn NodePort, events: &[KeyEvent], messages: &[PendingMessage]) {
    let mut sent = 0;
    for PendingMessage { topic, channel, payload, events_before } in messages {
        let end = (*events_before).clamp(sent, events.len());
        key_events::notify(node, &events[sent..end]);
        sent = end;
        drop(delivery::send(node, Message::new(*topic, channel, payload), Backpressure::Commit));
    }
    key_events::notify(node, &events[sent..]);
}

/// Appends the command that publishes a message to an encoded batch.
pub fn encode(message: &PendingMessage, out: &mut bytes::BytesMut) {
    let spec = if message.topic == Topic::ShardChannel { &SHARD_MESSAGE } else { &MESSAGE };
    crate::exec::encoded_batch::encode_words(out, spec, Default::default(), [&*message.channel, &*message.payload]);
}
