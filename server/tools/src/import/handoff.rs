//! Chooses the node that receives the replicated writes. Writes in flight on a closing connection would have an unknown
//! outcome, so the importer switches nodes before its node shuts down.

use super::Target;
use super::follower::StopReason;
use bytes::Bytes;
use larder_client::{Address, Connection, Error};
use larder_commands::cluster::larder::Status;
use std::time::{Duration, Instant};

/// Requests a notification before shutdown.
const HANDOFF_OPT_IN: [&[u8]; 5] = [b"CLIENT", b"MAINT_NOTIFICATIONS", b"ON", b"moving-endpoint-type", b"none"];
/// Maximum wait for some node of the cluster to accept a connection.
const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);

/// State needed to continue at another node.
#[derive(Default)]
pub(super) struct Handoff {
    /// The nodes of the cluster, if the user may know them.
    nodes: Vec<Address>,
    /// Whether MULTI was sent without its EXEC or DISCARD so far.
    pub is_in_transaction: bool,
    /// Whether the node is about to stop.
    is_stopping: bool,
}

impl Handoff {
    /// Tracks the transaction state and the selected database for a write that was sent.
    pub fn note(&mut self, write: &[Bytes], database: &mut u64) {
        let name = write[0].to_ascii_uppercase();
        match name.as_slice() {
            b"MULTI" => self.is_in_transaction = true,
            b"EXEC" | b"DISCARD" => self.is_in_transaction = false,
            b"SELECT" => {
                let number = write.get(1).and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
                *database = number.unwrap_or(*database);
            }
            _ => {}
        }
    }
}

/// The client addresses of the other nodes, if the user may know them.
pub(super) async fn other_nodes(connection: &mut Connection) -> Option<Vec<Address>> {
    let status = connection.call(&[b"LARDER", b"STATUS", b"JSON"]).await.ok()?;
    let status: Status = serde_json::from_str(status.as_str()?).ok()?;
    let others = status.nodes.iter().filter(|node| node.id != status.me && node.state == "up");
    Some(others.filter_map(|node| node.client.parse().ok()).collect())
}

impl Target {
    /// Requests shutdown notifications and learns the addresses of the other nodes.
    pub(super) async fn register_for_handoff(&mut self) {
        // A missing permission is not an error here.
        let _ = self.connection.call(&HANDOFF_OPT_IN).await;
        if let Some(nodes) = other_nodes(&mut self.connection).await {
            self.handoff.nodes = nodes;
        }
    }

    /// Switches to another node if this one is about to stop, or has stopped while no write was in flight.
    pub(super) async fn switch_node_if_needed(&mut self) -> Result<(), StopReason> {
        let has_failed = self.connection.has_failed();
        while let Some(push) = self.connection.take_push() {
            let name = push.as_slice().and_then(|words| words.first()?.as_str());
            self.handoff.is_stopping |= name == Some("MOVING");
        }
        match (has_failed, self.handoff.is_in_transaction) {
            (true, true) => {
                return Err(StopReason::Gap("the node was lost in the middle of a transaction".to_owned()));
            }
            (true, false) => {}
            (false, is_in_transaction) if is_in_transaction || !self.handoff.is_stopping => return Ok(()),
            (false, _) => {}
        }
        let own = self.server.address.clone();
        let begun = Instant::now();
        loop {
            let mut last = None;
            for address in self.handoff.nodes.clone().into_iter().chain([own.clone()]) {
                self.server.address = address;
                match self.connect_to_current().await {
                    Ok(()) => {
                        self.handoff.is_stopping = false;
                        self.register_for_handoff().await;
                        return Ok(());
                    }
                    Err(error) => last = Some(error),
                }
            }
            if let Some(error) = last.filter(|_| begun.elapsed() > TIMEOUT) {
                return Err(StopReason::Gap(format!("no node of the cluster serves: {error}")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn connect_to_current(&mut self) -> Result<(), Error> {
        let mut connection = super::target::connect(&self.server).await?;
        connection.call(&[b"SELECT", self.database.to_string().as_bytes()]).await?;
        self.connection = connection;
        Ok(())
    }
}
