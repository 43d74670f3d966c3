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
    /// Cluster ports of these nodes, the leader's first.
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

/// [`slot_ranges`], but in single-partition mode with the one leader, instead of the masters that forward to it.
pub fn leader_ranges(client: &mut Client) -> io::Result<Vec<SlotRange>> {
    let status: serde_json::Value =
        serde_json::from_str(&client.words("LARDER STATUS JSON")?.text()).unwrap_or_default();
    if status["together"] != true {
        return slot_ranges(client);
    }
    let leader =
        status["nodes"].as_array().into_iter().flatten().filter(|node| node["no"] == status["partitions"][0]["leader"]);
    let ports = leader.filter_map(|node| node["cluster"].as_str()?.rsplit(':').next()?.parse().ok()).collect();
    Ok(vec![SlotRange { start: 0, end: larder_protocol::SLOTS - 1, ports }])
}
