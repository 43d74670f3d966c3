//! The heavy work that happens beside the busy connections.

use super::Size;
use crate::target::Target;
use cluster_harness::process::{Client, Node, NodeOptions, Value, wait_until};
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Commands that are sent before their replies are read.
const PIPELINE: u64 = 200;
/// Members of one SADD.
const MEMBERS_PER_COMMAND: u64 = 500;
/// The longest wait for a reply, or for the end of the work.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How long the measurement goes on after a deletion, because memory is freed only after the reply.
const AFTER: Duration = Duration::from_secs(2);
/// Size of the values that are written to a full node.
const EVICTING_BYTES: usize = 1_000;
/// Lower bound of the keys that can be written in a second. The deadline of the expiring keys is fixed before they are
/// written, and must be after that.
const WRITTEN_PER_SECOND: u64 = 20_000;

/// A kind of heavy work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeavyWork {
    /// Keys are written to a full node.
    Eviction,
    /// Many keys expire in the same second.
    Expiry,
    /// A large value is deleted.
    LargeValue,
    /// A large set is deleted.
    LargeSet,
    /// A node joins and receives replicas of all partitions.
    Join,
}

impl HeavyWork {
    /// The order matters: after the last one, the node is no longer alone.
    pub const ALL: [Self; 5] = [Self::Eviction, Self::Expiry, Self::LargeValue, Self::LargeSet, Self::Join];

    /// The name in the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Eviction => "eviction",
            Self::Expiry => "keys due in the same second",
            Self::LargeValue => "deletion of a large value",
            Self::LargeSet => "deletion of a large set",
            Self::Join => "a node that joins: snapshots",
        }
    }

    /// Prepares the work, for example writes the keys that will expire, while no load is running.
    ///
    /// # Errors
    /// If a reply is an error.
    pub fn prepare(self, target: &Target, size: Size) -> io::Result<PreparedWork> {
        let mut client = Client::connect(target.address, TIMEOUT)?;
        let mut prepared = PreparedWork { trouble: self, size, due_ms: 0, peer: target.peer(), client: None };
        match self {
            Self::Eviction => {
                // The limit is the memory that is used now, plus a tenth of what will be written.
                let limit = info(&mut client, "used_memory")? + size.evicting * EVICTING_BYTES as u64 / 10;
                expect_ok(&client.words(&format!("CONFIG SET maxmemory {limit}"))?)?;
            }
            Self::Expiry => {
                prepared.due_ms = unix_ms() + 1000 * (5 + size.expiring / WRITTEN_PER_SECOND);
                let due = prepared.due_ms.to_string();
                pipelined(&mut client, size.expiring, |client, number| {
                    client.queue(&[b"SET", format!("due:{number}").as_bytes(), b"here", b"PXAT", due.as_bytes()]);
                })?;
            }
            Self::LargeValue => {
                expect_ok(&client.command(&[b"SET", b"large", &vec![b'x'; size.value_mib.min(512) << 20]])?)?;
            }
            Self::LargeSet => {
                pipelined(&mut client, size.members.div_ceil(MEMBERS_PER_COMMAND), |client, number| {
                    let members: Vec<String> = (0..MEMBERS_PER_COMMAND)
                        .map(|member| format!("member:{}", number * MEMBERS_PER_COMMAND + member))
                        .collect();
                    let mut words: Vec<&[u8]> = vec![b"SADD", b"members"];
                    words.extend(members.iter().map(String::as_bytes));
                    client.queue(&words);
                })?;
            }
            Self::Join => {}
        }
        prepared.client = Some(client);
        Ok(prepared)
    }
}

/// Work that is ready to start.
pub struct PreparedWork {
    trouble: HeavyWork,
    size: Size,
    due_ms: u64,
    peer: Option<std::net::SocketAddr>,
    client: Option<Client>,
}

/// A node that has joined. It is stopped when this value is dropped, which must not happen during the measurement.
pub struct JoinedNode {
    _node: Node,
    _directory: tempfile::TempDir,
}

impl PreparedWork {
    /// Does the work and waits until it is over.
    ///
    /// # Errors
    /// If a reply is an error.
    ///
    /// # Panics
    /// If it does not end.
    pub fn happen(self) -> io::Result<Option<JoinedNode>> {
        let mut client = self.client.ok_or_else(|| io::Error::other("not prepared"))?;
        match self.trouble {
            HeavyWork::Eviction => {
                let value = vec![b'x'; EVICTING_BYTES];
                pipelined(&mut client, self.size.evicting, |client, number| {
                    client.queue(&[b"SET", format!("evicting:{number}").as_bytes(), &value]);
                })?;
                expect_ok(&client.words("CONFIG SET maxmemory 0")?)?;
            }
            HeavyWork::Expiry => {
                // Measured from half a second before the deadline until all keys are removed.
                let until = (self.due_ms - 500).saturating_sub(unix_ms());
                std::thread::sleep(Duration::from_millis(until));
                let goal = info(&mut client, "expired_keys")? + self.size.expiring;
                wait_until("all that is due is reaped", TIMEOUT, || match info(&mut client, "expired_keys") {
                    Ok(count) if count >= goal => Ok(()),
                    other => Err(format!("{other:?} of {goal}")),
                });
            }
            HeavyWork::LargeValue => delete(&mut client, "large")?,
            HeavyWork::LargeSet => delete(&mut client, "members")?,
            HeavyWork::Join => {
                let peer = self.peer.ok_or_else(|| io::Error::other("no peer port is known"))?;
                let directory = tempfile::tempdir()?;
                let flags = ["--loglevel", "warning"].map(String::from).to_vec();
                let options = NodeOptions { join: vec![peer], flags, ..NodeOptions::default() };
                let mut node = Node::start("joining", directory.path(), options);
                node.wait_ready(TIMEOUT);
                std::thread::sleep(AFTER);
                return Ok(Some(JoinedNode { _node: node, _directory: directory }));
            }
        }
        Ok(None)
    }
}

fn delete(client: &mut Client, key: &str) -> io::Result<()> {
    match client.words(&format!("DEL {key}"))? {
        Value::Integer(1) => std::thread::sleep(AFTER),
        other => return Err(io::Error::other(format!("DEL {key}: {other:?}"))),
    }
    Ok(())
}

/// Sends `count` commands in pipelines.
pub(crate) fn pipelined(client: &mut Client, count: u64, mut queue: impl FnMut(&mut Client, u64)) -> io::Result<()> {
    let mut number = 0;
    while number < count {
        let batch = PIPELINE.min(count - number);
        (number..number + batch).for_each(|number| queue(client, number));
        client.flush()?;
        for _ in 0..batch {
            if let Value::Error(error) = client.read()? {
                return Err(io::Error::other(error));
            }
        }
        number += batch;
    }
    Ok(())
}

fn expect_ok(reply: &Value) -> io::Result<()> {
    match reply {
        Value::Simple(_) => Ok(()),
        other => Err(io::Error::other(format!("{other:?}"))),
    }
}

fn info(client: &mut Client, field: &str) -> io::Result<u64> {
    let info = client.words("INFO")?.text();
    let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.and_then(|value| value.trim().parse().ok()).ok_or_else(|| io::Error::other(format!("INFO has no {field}")))
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_millis() as u64)
}
