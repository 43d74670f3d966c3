//! A bounded set of channels: those on which subscribers may have missed a message.

use super::message::{Topic, put_name, take_name};
use crate::glob;
use bytes::{Buf, BufMut, BytesMut};
use std::collections::BTreeSet;

/// A set whose names take more memory stands for all channels.
const BYTES_MAX: usize = 1024 * 1024;
/// Memory overhead per name.
const NAME_BYTES: usize = 48;

/// A set of channels. It is encoded as `all: u8, key_events: u8`, and `is_shard_channel: u8, name` for each name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Channels {
    /// Channels, and shard channels.
    names: [BTreeSet<Box<[u8]>>; 2],
    bytes: usize,
    has_all: bool,
    /// Whether it has the channels of keyspace notifications.
    pub has_key_events: bool,
}

impl Channels {
    pub fn all() -> Self {
        Self { has_all: true, ..Self::default() }
    }

    pub fn key_events() -> Self {
        Self { has_key_events: true, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0 && !self.has_all && !self.has_key_events
    }

    /// Adds the channel of a message.
    pub fn add(&mut self, topic: Topic, channel: &[u8]) {
        let names = &mut self.names[usize::from(topic == Topic::ShardChannel)];
        if self.has_all || names.contains(channel) {
            return;
        }
        self.bytes += channel.len() + NAME_BYTES;
        if self.bytes > BYTES_MAX {
            *self = Self::all();
        } else {
            names.insert(channel.into());
        }
    }

    /// Adds all channels of another set.
    pub fn merge(&mut self, other: &Self) {
        self.has_all |= other.has_all;
        self.has_key_events |= other.has_key_events;
        for (topic, names) in [Topic::Channel, Topic::ShardChannel].into_iter().zip(&other.names) {
            names.iter().for_each(|name| self.add(topic, name));
        }
    }

    /// Whether a subscription gets the messages of any of these channels.
    pub fn concern(&self, topic: Topic, name: &[u8]) -> bool {
        let [channels, shard_channels] = &self.names;
        self.has_all
            || self.has_key_events && topic.may_get_key_events(name)
            || match topic {
                Topic::Channel => channels.contains(name),
                Topic::Pattern => channels.iter().any(|channel| glob::matches(name, channel)),
                Topic::ShardChannel => shard_channels.contains(name),
            }
    }

    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::from(&[u8::from(self.has_all), u8::from(self.has_key_events)][..]);
        for (kind, names) in self.names.iter().enumerate() {
            for name in names {
                out.put_u8(kind as u8);
                put_name(&mut out, name);
            }
        }
        out
    }

    /// Malformed bytes stand for all channels.
    pub fn decode(mut from: &[u8]) -> Self {
        let mut read = || {
            let (has_all, has_key_events) = (from.try_get_u8().ok()? != 0, from.try_get_u8().ok()? != 0);
            let mut channels = Self { has_all, has_key_events, ..Self::default() };
            while let Ok(kind) = from.try_get_u8() {
                channels.add(if kind == 0 { Topic::Channel } else { Topic::ShardChannel }, take_name(&mut from)?);
            }
            Some(channels)
        };
        read().unwrap_or_else(Self::all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Topic::{Channel, Pattern, ShardChannel};

    #[test]
    fn only_subscriptions_that_match_are_concerned() {
        let mut channels = Channels::key_events();
        channels.add(Channel, b"news");
        channels.add(ShardChannel, b"orders");
        assert_eq!(Channels::decode(&channels.encode()), channels);
        for (topic, name, is_concerned) in [
            (Channel, "news", true),
            (Pattern, "n?ws", true),
            (ShardChannel, "orders", true),
            (Channel, "__keyevent@0__:del", true),
            (Channel, "orders", false),
            (Pattern, "ord*", false),
            (ShardChannel, "news", false),
        ] {
            assert_eq!(channels.concern(topic, name.as_bytes()), is_concerned, "{topic:?} {name}");
        }
    }

    #[test]
    fn too_many_names_and_malformed_bytes_stand_for_all_channels() {
        let mut channels = Channels::default();
        (0..=BYTES_MAX / NAME_BYTES).for_each(|number| channels.add(Channel, &number.to_le_bytes()));
        assert_eq!(channels, Channels::all());
        assert_eq!(Channels::decode(&[0, 0, 0, 9]), Channels::all());
    }
}
