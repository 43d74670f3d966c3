//! Saturated partitions that no split will help, and what to do about them.

use super::top::shown;
use larder_engine::acl::User;
use larder_engine::node::load::{Cause, HotSpot, Obstacle};
use larder_telemetry::KeyName;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A shorter saturation is a burst.
const SECONDS_MIN: u64 = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotSpotStatus {
    pub partition: u16,
    pub leader: u32,
    pub cause: String,
    pub advice: String,
}

/// Whose keys may be named.
#[derive(Clone, Copy)]
pub(super) enum Reader<'a> {
    Anonymous,
    Limited(&'a User),
    Unlimited,
}

impl Reader<'_> {
    fn key(self, name: &KeyName) -> Option<String> {
        let may_see = match self {
            Self::Limited(user) => name.is_whole() && user.reads_key(name.database, &name.key),
            other => matches!(other, Self::Unlimited),
        };
        let database = if name.database == 0 { String::new() } else { format!(" in database {}", name.database) };
        may_see.then(|| format!("\"{}\"{database}", shown(name)))
    }

    /// Groups are named after their keys.
    pub(super) fn sees_groups(self) -> bool {
        match self {
            Self::Limited(user) => user.reads_prefix(b"") && !user.is_bound_to_databases(),
            other => matches!(other, Self::Unlimited),
        }
    }
}

pub(super) fn describe(spots: &[HotSpot], reader: Reader<'_>) -> Vec<HotSpotStatus> {
    let describe = |spot: &HotSpot| {
        let cause = match &spot.cause {
            Cause::Key(name) => reader.key(name).map_or("one key".to_owned(), |key| format!("the key {key}")),
            Cause::Slot(name) => reader.key(name).map_or("one slot".to_owned(), |key| format!("the slot of {key}")),
            Cause::Group(group) if reader.sees_groups() => format!("the affinity group {group}"),
            Cause::Group(_) => "one affinity group".to_owned(),
            Cause::Command(name) => format!("{name} commands"),
            Cause::Internal => "distributed transactions, expiry or eviction".to_owned(),
            Cause::Slots(_) | Cause::Groups(_) => "many keys".to_owned(),
        };
        Some(HotSpotStatus {
            partition: spot.partition.0,
            leader: spot.leader.0,
            cause,
            advice: advice(spot)?.to_owned(),
        })
    };
    spots.iter().filter(|spot| spot.seconds >= SECONDS_MIN).filter_map(describe).collect()
}

fn advice(spot: &HotSpot) -> Option<&'static str> {
    Some(match spot.cause {
        Cause::Key(_) => "No split can help: shard the key, use cheaper commands on it, or cache it in the clients",
        Cause::Slot(_) => "No split can help: give its keys different hash tags",
        Cause::Group(_) => {
            "No split can help: divide the work among several queues, or narrow the rules (larder affinity list)"
        }
        Cause::Command(_) => "No split can help, since they declare no key: see SLOWLOG GET",
        Cause::Internal => "Give keys that are used together an affinity rule, or raise maxmemory if many are evicted",
        Cause::Slots(_) | Cause::Groups(_) => match spot.obstacle? {
            Obstacle::Disabled => "A split needs split-after above 0",
            Obstacle::KeysStayMerged => "A split needs larder keys auto, and no notify-keyspace-stream",
            Obstacle::CrossSlotCommands => {
                "A split would make many commands distributed transactions: use hash tags or affinity rules"
            }
            Obstacle::Connections => "Most clients are connected to that node: distribute them over all nodes",
            Obstacle::Postponed => {
                "A split waits for other splits, rebalancing and unreachable nodes, or the last one was undone"
            }
            Obstacle::NoSpareCpu => "No node has CPU to spare: add nodes or cores",
            Obstacle::TooManySplits => "The limit of splits by load is reached: add nodes",
        },
    })
}

impl fmt::Display for HotSpotStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, leader, cause, advice } = self;
        write!(f, "partition {partition} on node {leader} is saturated by {cause}. {advice}")
    }
}
