//! The slot map of CLUSTER SLOTS.

use super::resp::{Client, Value};
use std::io;

/// One row of CLUSTER SLOTS: a range of slots and the nodes that have replicas of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// First slot.
    pub start: u16,
    /// Last slot.
    pub end: u16,
    /// The ports of these nodes for cluster clients, the master's first.
    pub ports: Vec<u16>,
}

/// Asks a node for its slot map.
pub fn slot_ranges(client: &mut Client) -> io::Result<Vec<SlotRange>> {
    let reply = client.words("CLUSTER SLOTS")?;
    if let Value::Error(error) = &reply {
        return Err(io::Error::other(error.clone()));
    }
    let range = |row: &Value| {
        let row = row.elements();
        let slot = |index: usize| row.get(index).map_or(0, Value::integer) as u16;
        let port = |node: &Value| node.elements().get(1).map_or(0, Value::integer) as u16;
        SlotRange { start: slot(0), end: slot(1), ports: row.iter().skip(2).map(port).collect() }
    };
    Ok(reply.elements().iter().map(range).collect())
}

/// Like [`slot_ranges`], but with the leaders instead of the masters, which may forward to them.
pub fn leader_ranges(client: &mut Client) -> io::Result<Vec<SlotRange>> {
    let status: serde_json::Value =
        serde_json::from_str(&client.words("LARDER STATUS JSON")?.text()).unwrap_or_default();
    let all = |field: &str| status[field].as_array().into_iter().flatten();
    let range = |partition: &serde_json::Value| {
        let slot = |field: &str| u16::try_from(partition[field].as_u64()?).ok();
        let leader = all("nodes").find(|node| node["no"] == partition["leader"])?;
        let ports = vec![leader["cluster"].as_str()?.rsplit(':').next()?.parse().ok()?];
        Some(SlotRange { start: slot("first_slot")?, end: slot("last_slot")?, ports })
    };
    let Some(mut ranges) = all("partitions").map(range).collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())
    else {
        // It is a Redis, or a leader is not known.
        return slot_ranges(client);
    };
    if status["together"] == true {
        return Ok(vec![SlotRange { start: 0, end: larder_protocol::SLOTS - 1, ports: ranges.remove(0).ports }]);
    }
    ranges.retain(|range| range.start <= range.end);
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, range| {
        let is_same = next.ports == range.ports;
        range.end = if is_same { next.end } else { range.end };
        is_same
    });
    Ok(ranges)
}
