//! Reserved connections beyond `maxclients`: a few local clients are admitted, for operator commands only.
//!
//! Operators' tools such as `larder status` use the client port, so an ordinary client from this machine may get such a
//! connection, too. It is refused at its first command, or after a second in which it has sent nothing. Connections
//! that fall idle later are closed, to free the reserve.

use super::accept::{TOO_MANY, prepare};
use super::server::ServerState;
use super::socket::Socket;
use super::tls_detection::TlsDetector;
use larder_base::clock;
use larder_engine::client::address::Address;
use larder_engine::client::{Activity, PortKind};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of reserved connections. File descriptors are set aside for them.
pub(super) const PERMITS: usize = 16;
/// Timeout for the first byte of a new connection.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);
/// Idle timeout after that. `larder drain` polls several times a second.
const IDLE_MS_MAX: u64 = 5000;

pub(super) struct OperatorSlots(Arc<Semaphore>);

impl Default for OperatorSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PERMITS)))
    }
}

impl OperatorSlots {
    /// Takes a permit for a connection from `peer`, if that is on this machine and a permit is free.
    pub fn take(&self, peer: &Address) -> Option<OwnedSemaphorePermit> {
        if !peer.is_local() {
            return None;
        }
        Arc::clone(&self.0).try_acquire_owned().ok()
    }
}

/// Serves such a connection, and closes it when it has been idle for too long.
pub(super) async fn serve(
    shared: Arc<ServerState>,
    mut stream: Socket,
    peer: Address,
    kind: PortKind,
    tls_detection: Option<TlsDetector>,
    place: OwnedSemaphorePermit,
) -> io::Result<()> {
    if tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.first_byte()).await.is_err() {
        shared.dispatcher.node.stats().connections_rejected.add(1);
        let _ = stream.try_write(TOO_MANY);
        return Ok(());
    }
    let local = prepare(&shared, stream.tcp(), &peer)?;
    let client = shared.open(stream, peer, local, kind.into(), true, tls_detection)?;
    while shared.dispatcher.node.clients().find(client.id).is_some() {
        if client.idle_ms(clock::boot_ms()) > IDLE_MS_MAX && client.activity() != Activity::Working {
            client.kill();
        }
        tokio::time::sleep(FIRST_BYTE_TIMEOUT / 10).await;
    }
    drop(place);
    Ok(())
}
