//! Commands that fan out to all nodes.

use std::collections::{HashMap, HashSet};

use super::ClusterClient;
use crate::backoff::Backoff;
use crate::kind::only_reads;
use crate::{Address, Error, Value};

/// How the replies of all nodes are merged into one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// The sum of all numbers.
    Sum,
    /// All keys, each once.
    Keys,
    /// Any key.
    Key,
    /// Success once all nodes have succeeded.
    Done,
    /// One call cannot reach all keys.
    Scan,
}

impl Merge {
    /// `None`: the command is for one node.
    pub fn of<A: AsRef<[u8]>>(command: &[A]) -> Option<Self> {
        let name = command.first()?.as_ref();
        let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
        match name.len() {
            4 if is("SCAN") => Some(Self::Scan),
            4 if is("KEYS") => Some(Self::Keys),
            6 if is("DBSIZE") => Some(Self::Sum),
            7 if is("FLUSHDB") => Some(Self::Done),
            8 if is("FLUSHALL") => Some(Self::Done),
            9 if is("RANDOMKEY") => Some(Self::Key),
            _ => None,
        }
    }

    fn apply(self, parts: impl Iterator<Item = Value>) -> Value {
        match self {
            Self::Sum => Value::Integer(parts.filter_map(|count| count.as_i64()).sum()),
            Self::Keys => {
                let mut seen = HashSet::new();
                let mut keys = Vec::new();
                for part in parts {
                    let Value::Array(part) = part else { continue };
                    // While slots move, two nodes may have a key.
                    keys.extend(
                        part.into_iter().filter(|key| key.as_bytes().is_some_and(|key| seen.insert(key.clone()))),
                    );
                }
                Value::Array(keys)
            }
            Self::Key => parts.into_iter().find(|key| !key.is_null()).unwrap_or(Value::Null),
            Self::Done | Self::Scan => parts.last().unwrap_or(Value::Null),
        }
    }
}

impl ClusterClient {
    /// Sends a command to all nodes that serve slots, and merges the replies.
    pub(super) async fn call_everywhere<A: AsRef<[u8]>>(
        &mut self,
        command: &[A],
        merge: Merge,
    ) -> Result<Value, Error> {
        if merge == Merge::Scan {
            let reason = "SCAN walks through the keys of one node: use ClusterClient::scan, or call_on for one node";
            return Err(Error::Invalid(reason.into()));
        }
        let words: Vec<&[u8]> = command.iter().map(AsRef::as_ref).collect();
        let mut backoff = Backoff::new(&self.options);
        let mut parts: HashMap<Address, Value> = HashMap::new();
        loop {
            let next = self.topology.nodes().iter().find(|node| !parts.contains_key(node)).cloned();
            let Some(node) = next else { return Ok(merge.apply(parts.into_values())) };
            let error = match self.call_on(&node, &words).await {
                Ok(part) => {
                    parts.insert(node, part);
                    continue;
                }
                Err(Error::Uncertain(reason)) if only_reads(command) => Error::Unsent(reason),
                Err(error) => error,
            };
            if !error.is_refusal() {
                return Err(error);
            }
            if only_reads(command) {
                // The keys of the lost node may have moved to a node that was already asked.
                parts.clear();
            }
            self.refresh_wanted = true;
            if !backoff.wait().await {
                return Err(Error::Deadline(Box::new(error)));
            }
            self.refresh_if_wanted().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn parts_make_a_whole() {
        let key = |name: &'static str| Value::Bulk(Bytes::from_static(name.as_bytes()));
        let merge = |command: &str, parts: Vec<Value>| Merge::of(&[command]).unwrap().apply(parts.into_iter());
        assert_eq!(merge("dbsize", vec![Value::Integer(2), Value::Integer(3)]), Value::Integer(5));
        let parts = vec![Value::Array(vec![key("a"), key("b")]), Value::Array(vec![key("b"), key("c")])];
        assert_eq!(merge("KEYS", parts), Value::Array(vec![key("a"), key("b"), key("c")]));
        assert_eq!(merge("RandomKey", vec![Value::Null, key("a")]), key("a"));
        assert_eq!(Merge::of(&["GET", "k"]), None);
    }
}
