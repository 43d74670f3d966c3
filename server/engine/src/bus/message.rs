//! Bus messages and their encoding: the one-way traffic between nodes for pub/sub, MONITOR and client-side caching.
//!
//! A *batch* is a peer request with any number of bus messages ([`BusMessage`]). A name or payload is
//! `length: u32, bytes`.
//!
//! ```text
//! message         0, topic, channel, payload
//! subscribers     1, topic, name, number: u32
//! monitors        2, number: u32
//! table begins    3
//! table ends      4
//! send table      5
//! command         6, line
//! invalidate      7, client: u64, key
//! invalidate all  8, client: u64
//! gone            9, client: u64
//! notifications  10, events as `key_events` encodes them
//! position       11, stream: u64, batch: u64
//! gap            12, age in ms: u32, channels
//! held           13, from: u32, to: u32, stream: u64, batch: u64
//! unsent commits 14
//! goodbye        15
//! ```
//! Those from 11 on are sent from [`FeatureLevel::RELIABLE_BUS`](larder_base::feature_level::FeatureLevel) on.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::ids::NodeNo;

/// A bus message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BusMessage<'a> {
    /// A published message.
    Message { topic: Topic, channel: &'a [u8], payload: &'a [u8] },
    /// The sender's current subscriber count for a name.
    Subscribers { topic: Topic, name: &'a [u8], number: u32 },
    /// The sender's current number of clients in MONITOR.
    Monitors(u32),
    /// Discards all counts received from the sender. Its full table follows.
    TableBegins,
    /// Ends the full table.
    TableEnds,
    /// Requests the receiver's full table.
    SendTable,
    /// A line for clients in MONITOR.
    Command(&'a [u8]),
    /// Invalidates a key, or all keys, for `client`, which is the target of CLIENT TRACKING REDIRECT.
    Invalidate { client: u64, key: Option<&'a [u8]> },
    /// The response to an invalidation whose client has disconnected.
    Gone { client: u64 },
    /// Encoded keyspace notifications.
    KeyEvents(&'a [u8]),
    /// Begins a batch, so that the receiver recognizes one that is sent again.
    Position(Position),
    /// Messages on the encoded [channels](super::channels) were lost, the last of them at least `age_ms` ago.
    Gap { age_ms: u32, channels: &'a [u8] },
    /// A notice for a [witness](crate::services::witnesses) to pass on.
    Held(Held),
    /// The sender may have committed a log entry without sending its messages and keyspace notifications.
    UnsentCommits,
    /// The sender stops, and has sent everything.
    Goodbye,
    /// Encodes to nothing: the batch only checks whether the peer responds.
    Probe,
}

/// A batch in the stream from one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// A random number. Each process of the sender has its own.
    pub stream: u64,
    /// Counts from 1.
    pub batch: u64,
}

/// Says that node `from` has acknowledged messages which it still holds for node `to`, up to a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    pub from: NodeNo,
    pub to: NodeNo,
    pub until: Position,
}

impl Position {
    fn write(self, out: &mut BytesMut) {
        out.put_u64_le(self.stream);
        out.put_u64_le(self.batch);
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        Some(Self { stream: from.try_get_u64_le().ok()?, batch: from.try_get_u64_le().ok()? })
    }
}

pub(super) fn put_name(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

pub(super) fn take_name<'a>(from: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = from.try_get_u32_le().ok()? as usize;
    from.split_off(..length)
}

impl<'a> BusMessage<'a> {
    /// Appends it to a batch.
    pub fn write(self, out: &mut BytesMut) {
        match self {
            Self::Message { topic, channel, payload } => {
                out.reserve(10 + channel.len() + payload.len());
                out.put_slice(&[0, topic as u8]);
                put_name(out, channel);
                put_name(out, payload);
            }
            Self::Subscribers { topic, name, number } => {
                out.put_slice(&[1, topic as u8]);
                put_name(out, name);
                out.put_u32_le(number);
            }
            Self::Monitors(number) => {
                out.put_u8(2);
                out.put_u32_le(number);
            }
            Self::TableBegins => out.put_u8(3),
            Self::TableEnds => out.put_u8(4),
            Self::SendTable => out.put_u8(5),
            Self::Command(line) => {
                out.put_u8(6);
                put_name(out, line);
            }
            Self::Invalidate { client, key } => {
                out.put_u8(if key.is_some() { 7 } else { 8 });
                out.put_u64_le(client);
                key.into_iter().for_each(|key| put_name(out, key));
            }
            Self::Gone { client } => {
                out.put_u8(9);
                out.put_u64_le(client);
            }
            Self::KeyEvents(events) => {
                out.put_u8(10);
                put_name(out, events);
            }
            Self::Position(position) => {
                out.put_u8(11);
                position.write(out);
            }
            Self::Gap { age_ms, channels } => {
                out.put_u8(12);
                out.put_u32_le(age_ms);
                put_name(out, channels);
            }
            Self::Held(Held { from, to, until }) => {
                out.put_u8(13);
                out.put_u32_le(from.0);
                out.put_u32_le(to.0);
                until.write(out);
            }
            Self::UnsentCommits => out.put_u8(14),
            Self::Goodbye => out.put_u8(15),
            Self::Probe => {}
        }
    }

    /// Decodes the next message of `from`; `None` at the end, or if the bytes are malformed.
    pub fn read(from: &mut &'a [u8]) -> Option<Self> {
        let (take, node) = (take_name, |from: &mut &[u8]| from.try_get_u32_le().ok().map(NodeNo));
        let topic = |from: &mut &[u8]| Topic::ALL.get(usize::from(from.try_get_u8().ok()?)).copied();
        Some(match from.try_get_u8().ok()? {
            0 => Self::Message { topic: topic(from)?, channel: take(from)?, payload: take(from)? },
            1 => Self::Subscribers { topic: topic(from)?, name: take(from)?, number: from.try_get_u32_le().ok()? },
            2 => Self::Monitors(from.try_get_u32_le().ok()?),
            3 => Self::TableBegins,
            4 => Self::TableEnds,
            5 => Self::SendTable,
            6 => Self::Command(take(from)?),
            7 => Self::Invalidate { client: from.try_get_u64_le().ok()?, key: Some(take(from)?) },
            8 => Self::Invalidate { client: from.try_get_u64_le().ok()?, key: None },
            9 => Self::Gone { client: from.try_get_u64_le().ok()? },
            10 => Self::KeyEvents(take(from)?),
            11 => Self::Position(Position::read(from)?),
            12 => Self::Gap { age_ms: from.try_get_u32_le().ok()?, channels: take(from)? },
            13 => Self::Held(Held { from: node(from)?, to: node(from)?, until: Position::read(from)? }),
            14 => Self::UnsentCommits,
            15 => Self::Goodbye,
            _ => return None,
        })
    }
}

/// The kind of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// SUBSCRIBE.
    Channel,
    /// PSUBSCRIBE.
    Pattern,
    /// SSUBSCRIBE, whose namespace is separate from that of SUBSCRIBE.
    ShardChannel,
}

impl Topic {
    /// In the order of their numbers.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];

    /// Whether a name can match the channels of keyspace notifications.
    pub fn may_get_key_events(self, name: &[u8]) -> bool {
        const BEGINNINGS: [&[u8]; 2] = [b"__key", b"__subkey"];
        match self {
            Self::Channel => BEGINNINGS.iter().any(|beginning| name.starts_with(beginning)),
            Self::Pattern => {
                let literal = name.iter().take_while(|byte| !b"*?[\\".contains(byte));
                BEGINNINGS.iter().any(|beginning| literal.clone().zip(*beginning).all(|(one, other)| one == other))
            }
            Self::ShardChannel => false,
        }
    }
}

/// A published message.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// Channel or ShardChannel.
    pub topic: Topic,
    pub channel: &'a [u8],
    pub payload: &'a [u8],
    /// Set if it is a keyspace notification.
    pub key_slot: Option<KeySlot>,
    /// The buffer that contains channel and payload, if a long message may reference it instead of copying.
    pub buffer: Option<&'a Bytes>,
}

/// The slot of a notification's key. Cluster clients subscribe at every master, so they receive it only where they
/// follow that slot.
#[derive(Debug, Clone, Copy)]
pub struct KeySlot {
    pub slot: larder_protocol::Slot,
    /// Whether this node's cluster port has the slot now, and whether its replica port has.
    pub is_here: [bool; 2],
}

impl<'a> Message<'a> {
    /// A message that is published on this node.
    pub fn new(topic: Topic, channel: &'a [u8], payload: &'a [u8]) -> Self {
        Self { topic, channel, payload, key_slot: None, buffer: None }
    }

    /// The bytes of its channel and payload.
    pub(crate) fn bytes(&self) -> usize {
        self.channel.len() + self.payload.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [BusMessage<'static>; 17] = [
        BusMessage::Message { topic: Topic::ShardChannel, channel: b"news", payload: b"\r\nhello" },
        BusMessage::Message { topic: Topic::Channel, channel: b"", payload: b"" },
        BusMessage::Subscribers { topic: Topic::Pattern, name: b"n*", number: 70_000 },
        BusMessage::Monitors(2),
        BusMessage::TableBegins,
        BusMessage::TableEnds,
        BusMessage::SendTable,
        BusMessage::Command(b"+1.0 [0 lua] \"GET\"\r\n"),
        BusMessage::Invalidate { client: 1 << 41, key: Some(b"") },
        BusMessage::Invalidate { client: 7, key: None },
        BusMessage::Gone { client: 7 },
        BusMessage::KeyEvents(b"events"),
        BusMessage::Position(Position { stream: 1 << 60, batch: 3 }),
        BusMessage::Gap { age_ms: 5000, channels: b"\x01\x00" },
        BusMessage::Held(Held { from: NodeNo(1), to: NodeNo(2), until: Position { stream: 9, batch: 4 } }),
        BusMessage::UnsentCommits,
        BusMessage::Goodbye,
    ];

    #[test]
    fn bus_messages_round_trip_and_truncated_ones_are_rejected() {
        let mut batch = BytesMut::new();
        let ends = ALL.map(|bus_message| {
            bus_message.write(&mut batch);
            batch.len()
        });
        for length in 0..=batch.len() {
            let mut rest = &batch[..length];
            let read: Vec<_> = std::iter::from_fn(|| BusMessage::read(&mut rest)).collect();
            assert_eq!(read, ALL[..ends.iter().filter(|end| **end <= length).count()], "{length} bytes");
        }
        for mut odd in [&[77, 1][..], &[0, 3, 0, 0, 0, 0, 0, 0, 0, 0], &[6, 255, 255, 255, 255, 1]] {
            assert_eq!(BusMessage::read(&mut odd), None);
        }
    }
}
