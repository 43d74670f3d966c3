//! A process's hold on the expiry times of a cluster (`expiry`), from its start to the release.
//!
//! The process subscribes to a channel meanwhile. Every node knows the subscribers of all others, and a subscription
//! ends with its process. So a node that has held keys and sees no subscriber knows that they were abandoned, and
//! warns.

use super::handoff::other_nodes;
use super::release::{self, ReleaseSummary};
use super::target::is_transient;
use crate::endpoint::server::Server;
use crate::{ExitError, failed};
use larder_client::{Connection, Error};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The channels of processes that hold expiry times, and of those that release them. Nothing is published there.
pub const HOLDING: &str = "__larder__:ttls-held";
pub const RELEASING: &str = "__larder__:ttls-releasing";

/// How long the cluster may be unavailable during a release, and the pause before the next attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);

/// A hold on the expiry times of a cluster.
pub struct Hold {
    target: Server,
    /// The other nodes, as fallbacks if `target` is gone.
    others: Mutex<Vec<Server>>,
    subscription: Mutex<Option<Subscription>>,
    /// Whether keys, and whether hash fields, may have held times. Releasing those of fields reads every hash.
    has_keys: AtomicBool,
    has_fields: AtomicBool,
}

impl Hold {
    pub fn new(target: Server) -> Self {
        let (has_keys, has_fields) = (AtomicBool::new(false), AtomicBool::new(false));
        Self { target, others: Mutex::default(), subscription: Mutex::default(), has_keys, has_fields }
    }

    /// The hold that another process has left behind.
    pub fn abandoned(target: Server) -> Self {
        Self { has_keys: AtomicBool::new(true), has_fields: AtomicBool::new(true), ..Self::new(target) }
    }

    /// Announces the hold to the cluster. Must be called before the first held time is stored.
    pub async fn begin(&self, connection: &mut Connection) {
        let others = other_nodes(connection).await.unwrap_or_default();
        *self.others.lock() = others.into_iter().map(|address| self.target.at(address)).collect();
        let subscription = Subscription::begin(self.nodes(), HOLDING).await;
        *self.subscription.lock() = Some(subscription);
        self.has_keys.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_fields(&self) {
        self.has_fields.store(true, Ordering::Relaxed);
    }

    fn nodes(&self) -> Vec<Server> {
        std::iter::once(self.target.clone()).chain(self.others.lock().iter().cloned()).collect()
    }

    /// Gives all keys their true expiry times. `on_progress` is called with the number of keys visited.
    ///
    /// # Errors
    /// If the cluster refuses, or is unavailable for a minute.
    pub async fn release(&self, on_progress: impl Fn(u64)) -> Result<ReleaseSummary, ExitError> {
        let mut released = ReleaseSummary::default();
        if !self.has_keys.load(Ordering::Relaxed) {
            return Ok(released);
        }
        let nodes = self.nodes();
        let _releasing = Subscription::begin(nodes.clone(), RELEASING).await;
        self.subscription.lock().take();
        let (with_fields, mut moved) = (self.has_fields.load(Ordering::Relaxed), Instant::now());
        loop {
            let before = released.keys;
            let attempt =
                async { release::run(connect(&nodes).await?, with_fields, &mut released, &on_progress).await };
            let Err(error) = attempt.await else { return Ok(released) };
            if released.keys > before {
                moved = Instant::now();
            }
            let is_refused = matches!(&error, Error::Reply(reason) if !is_transient(reason));
            if is_refused || moved.elapsed() > RETRY_TIMEOUT {
                return Err(failed(format!("TTLs are still on hold, so keys do not expire: {error}. {ADVICE}")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// The hint for operators about an abandoned hold.
pub const ADVICE: &str = "`larder import --finish` restores them";

/// A connection to the first node that answers; otherwise the error of the first one.
async fn connect(nodes: &[Server]) -> Result<Connection, Error> {
    let mut first = None;
    for node in nodes {
        match node.connect().await {
            Ok(connection) => return Ok(connection),
            Err(error) => drop(first.get_or_insert(error)),
        }
    }
    Err(first.unwrap_or_else(|| Error::Invalid("no node is known".into())))
}

/// A subscription that moves to another node when its own stops. It ends when it is dropped.
struct Subscription(JoinHandle<()>);

impl Subscription {
    async fn begin(nodes: Vec<Server>, channel: &'static str) -> Self {
        let mut subscribed = subscribe(&nodes, channel).await;
        Self(tokio::spawn(async move {
            loop {
                match &mut subscribed {
                    Ok(connection) => while connection.receive_push().await.is_ok() {},
                    // SUBSCRIBE is denied. The only effect is that the nodes warn of an abandoned hold.
                    Err(Error::Reply(reason)) if !is_transient(reason) => return,
                    Err(_) => {}
                }
                tokio::time::sleep(PAUSE).await;
                subscribed = subscribe(&nodes, channel).await;
            }
        }))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn subscribe(nodes: &[Server], channel: &str) -> Result<Connection, Error> {
    let mut connection = connect(nodes).await?;
    connection.call(&[b"SUBSCRIBE", channel.as_bytes()]).await?;
    Ok(connection)
}
