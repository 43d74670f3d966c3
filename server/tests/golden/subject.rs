//! The side of a comparison that is Larder.

use crate::connection::Connection;
use crate::local::Local;
use crate::{nodes, reply};
use larder_protocol::ProtocolVersion;
use std::collections::BTreeSet;

pub enum Subject {
    /// The command handlers in this process.
    Handlers(Box<Local>),
    /// A connection to a running node.
    Node(Connection),
}

impl Subject {
    /// One without keys: the node at this client port, or else the handlers.
    pub fn new(port: Option<u16>, version: ProtocolVersion) -> Self {
        let Some(port) = port else { return Self::Handlers(Box::new(Local::new(version))) };
        let mut node = nodes::connect(port);
        node.ask(if version == ProtocolVersion::Resp3 { "HELLO 3" } else { "HELLO 2" });
        assert_eq!(node.ask("FLUSHALL"), "+OK\r\n");
        Self::Node(node)
    }

    pub fn call(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        match self {
            Self::Handlers(local) => local.call(command),
            Self::Node(node) if command[0].eq_ignore_ascii_case(b"SCAN") => scan_to_end(node, command),
            Self::Node(node) => node.call(command),
        }
    }

    /// Runs a command so that it cannot block.
    pub fn call_at_once(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        match self {
            Self::Handlers(local) => local.call(command),
            Self::Node(node) => node.call_at_once(command),
        }
    }

    /// Puts all keys into one partition. A node does that by itself.
    pub fn join_keys(&mut self) {
        if let Self::Handlers(local) = self {
            local.join_keys();
        }
    }

    /// Sets the sizes up to which collections have the small encoding.
    pub fn set_thresholds(&mut self, pairs: &[(&str, &str)]) {
        match self {
            Self::Handlers(local) => local.set_thresholds(pairs),
            Self::Node(node) => {
                let line: Vec<String> = pairs.iter().map(|(name, value)| format!("{name} {value}")).collect();
                assert_eq!(node.ask(&format!("CONFIG SET {}", line.join(" "))), "+OK\r\n");
            }
        }
    }
}

/// Follows a SCAN's cursor, and returns all its keys as one last step. A scan starts over while keys migrate.
fn scan_to_end(node: &mut Connection, command: &[Vec<u8>]) -> Vec<u8> {
    let (mut command, mut found) = (command.to_vec(), BTreeSet::new());
    for step in 0.. {
        let answer = node.call(&command);
        let [cursor, keys] = reply::elements(&answer)[..] else { return answer };
        command[1] = cursor.split(|byte| *byte == b'\n').nth(1).expect("a cursor").trim_ascii_end().to_vec();
        found.extend(reply::elements(keys).into_iter().map(<[u8]>::to_vec));
        match (&command[1][..], step) {
            (b"0", 0) => return answer,
            (b"0", _) => break,
            _ => {}
        }
    }
    let head = format!("*2\r\n$1\r\n0\r\n*{}\r\n", found.len()).into_bytes();
    std::iter::once(head).chain(found).flatten().collect()
}
