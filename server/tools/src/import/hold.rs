//! An import's hold on a cluster: no client writes, and no TTL removes a key (`expiry`).
//!
//! The nodes keep it as a lease (`larder_engine::client::following`), so it also ends if the process dies.

use super::handoff::other_nodes;
use super::target::is_transient;
use crate::endpoint::server::Server;
use crate::{ExitError, Outcome, failed, unreachable};
use larder_base::clock;
use larder_client::{Connection, Error};
use larder_engine::client::following::{LEASE, Report};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

/// The hint for operators about TTLs that nothing releases.
pub const ADVICE: &str = "`larder import --finish` restores them";

pub(super) const LAPSED: &str = "the import was interrupted for so long that the cluster has let keys expire";

const RENEWAL_PERIOD: Duration = Duration::from_millis(200);
const RELEASE_PERIOD: Duration = Duration::from_millis(20);
/// How long a node may take to answer before the next one is asked.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a release may make no progress.
const STALL_MAX: Duration = Duration::from_secs(60);

/// A hold on a cluster.
pub struct Hold {
    /// The node that was given. Its connections may write under the hold.
    pub target: Server,
    caller: Caller,
    renewal: Mutex<Option<AbortHandle>>,
    is_lost: AtomicBool,
}

impl Hold {
    /// A hold with this id, which has not begun.
    pub fn new(target: Server, id: String) -> Self {
        let nodes = Arc::new(Mutex::new(vec![target.clone()]));
        let (target, caller) = (Server { is_follower: true, ..target }, Caller::new(nodes, id));
        Self { target, caller, renewal: Mutex::default(), is_lost: AtomicBool::new(false) }
    }

    /// [`Hold::new`] for this process.
    pub fn of_import(target: Server) -> Self {
        Self::new(target, format!("import-{}-{:x}", std::process::id(), clock::boot_ns()))
    }

    /// Makes all nodes refuse the writes of clients, unless that was done before.
    ///
    /// # Errors
    /// If no node can be reached, or the user lacks the permission.
    pub async fn begin(&self) -> Outcome {
        if self.renewal.lock().is_some() {
            return Ok(());
        }
        self.caller.take("BEGIN").await.map_err(explain)?;
        self.prepare_full_sync().await?;
        // The import's own thread may read a file for longer than a lease lasts.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let renewing = runtime.spawn(Caller::new(Arc::clone(&self.caller.nodes), self.caller.id.clone()).renew());
        *self.renewal.lock() = Some(renewing.abort_handle());
        let thread = std::thread::Builder::new().name("lease".into());
        thread.spawn(move || drop(runtime.block_on(renewing))).map(drop).map_err(failed)
    }

    /// Whether going on would erase what others have written.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Marks the hold as [lost](Hold::is_lost), and returns the error for it.
    pub(super) fn lose(&self, reason: &str) -> ExitError {
        self.is_lost.store(true, Ordering::Relaxed);
        failed(reason)
    }

    /// Confirms that the hold was never interrupted in a way that changed the data.
    ///
    /// # Errors
    /// If it was, or no node answers.
    pub async fn check(&self) -> Outcome {
        if self.has_lapsed().await? { Err(failed(format!("{LAPSED}. Begin again"))) } else { Ok(()) }
    }

    /// Returns whether the cluster has released TTLs since the last full sync, because the lease had run out. Fails if
    /// the hold is lost, or no node answers.
    pub(super) async fn has_lapsed(&self) -> Result<bool, ExitError> {
        Ok(self.confirm("RENEW").await?.has_released)
    }

    /// Fails unless the cluster may be emptied for a full sync.
    pub(super) async fn prepare_full_sync(&self) -> Outcome {
        self.confirm("RESYNC").await.map(drop)
    }

    /// Removes the keys that are overdue, which SCAN hides, before a full sync. Other keys get their true TTLs.
    pub(super) async fn remove_overdue(&self) -> Outcome {
        self.until_released(|_| {}).await?;
        self.prepare_full_sync().await
    }

    async fn confirm(&self, step: &str) -> Result<Report, ExitError> {
        match self.caller.take(step).await.map_err(explain)? {
            Report { other: Some(_), .. } => Err(self.lose("another import, or REPLICAOF, has taken the cluster over")),
            Report { has_writes: true, .. } => Err(self.lose(
                "clients have written to the cluster while following was interrupted, so it has stopped. Their writes \
                 stay. To erase them, begin again with --replace, or repeat REPLICAOF",
            )),
            report => Ok(report),
        }
    }

    /// Waits until all keys have their true TTLs, and lets clients write. Returns how many TTLs were held.
    /// `on_progress` is called with the number that remains.
    ///
    /// # Errors
    /// If another import has the cluster, or the release stalls for a minute.
    pub async fn release(&self, on_progress: impl Fn(u64)) -> Result<u64, ExitError> {
        let released = self.until_released(on_progress).await;
        // Without this step, the lease runs out.
        let _ = self.caller.take("END").await;
        self.stop_renewing();
        released
    }

    async fn until_released(&self, on_progress: impl Fn(u64)) -> Result<u64, ExitError> {
        let (mut total, mut fewest, mut moved) = (None, u64::MAX, Instant::now());
        // The lease of an import that was killed may not have run out yet.
        let patience = if self.renewal.lock().is_some() { Duration::ZERO } else { LEASE + NODE_TIMEOUT };
        loop {
            let trouble = match self.caller.take("RELEASE").await {
                Ok(Report { other: Some(_), .. }) if moved.elapsed() >= patience => {
                    return Err(failed("TTLs stay on hold until another import, or REPLICAOF, has ended"));
                }
                Ok(Report { other: Some(_), .. }) => String::new(),
                Ok(Report { held, held_at_leaders, .. }) => {
                    let total = *total.get_or_insert(held_at_leaders);
                    if held == 0 {
                        return Ok(total);
                    } else if held < fewest {
                        (fewest, moved) = (held, Instant::now());
                    }
                    on_progress(held_at_leaders);
                    "some partitions are unavailable or paused".to_owned()
                }
                Err(Error::Reply(reason)) if !is_transient(&reason) => return Err(explain(Error::Reply(reason))),
                Err(error) => error.to_string(),
            };
            if moved.elapsed() > STALL_MAX {
                return Err(failed(format!(
                    "TTLs are still on hold: {trouble}. The cluster restores them when it can"
                )));
            }
            sleep(RELEASE_PERIOD).await;
        }
    }

    fn stop_renewing(&self) {
        self.renewal.lock().take().inspect(AbortHandle::abort);
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.stop_renewing();
    }
}

fn explain(error: Error) -> ExitError {
    match error {
        Error::Reply(reason) if reason.starts_with("NOPERM") => {
            failed("the user needs +larder|follower, by which the import keeps clients from writing")
        }
        Error::Reply(reason) if reason.starts_with("ERR unknown") => {
            failed("the cluster needs feature level 6: upgrade all nodes, and run `larder upgrade --finish`")
        }
        Error::Reply(reason) => failed(reason),
        error => unreachable(error),
    }
}

/// Sends the steps of a lease to any node that answers.
struct Caller {
    /// The node that was given, and then the others.
    nodes: Arc<Mutex<Vec<Server>>>,
    id: String,
    connection: Mutex<Option<Connection>>,
}

impl Caller {
    fn new(nodes: Arc<Mutex<Vec<Server>>>, id: String) -> Self {
        Self { nodes, id, connection: Mutex::default() }
    }

    async fn renew(self) {
        loop {
            let _ = self.take("RENEW").await;
            sleep(RENEWAL_PERIOD).await;
        }
    }

    /// Tries the connection in use, and then each node. The error is that of the node that was given.
    async fn take(&self, step: &str) -> Result<Report, Error> {
        let open = self.connection.lock().take();
        if let Some(connection) = open
            && let Ok(Ok(report)) = timeout(NODE_TIMEOUT, self.send(connection, step)).await
        {
            return Ok(report);
        }
        let (nodes, mut first) = (self.nodes.lock().clone(), None);
        for node in &nodes {
            let attempt = async { self.send(node.connect().await?, step).await };
            let late = |_| Err(Error::Invalid(format!("{} does not answer", node.address)));
            match timeout(NODE_TIMEOUT, attempt).await.unwrap_or_else(late) {
                Ok(report) => {
                    let _ = timeout(NODE_TIMEOUT, self.learn_nodes(node, &nodes[0])).await;
                    return Ok(report);
                }
                Err(error) => drop(first.get_or_insert(error)),
            }
        }
        Err(first.expect("the node that was given is always tried"))
    }

    async fn send(&self, mut connection: Connection, step: &str) -> Result<Report, Error> {
        let reply = connection.call(&[b"LARDER", b"FOLLOWER", step.as_bytes(), self.id.as_bytes()]).await?;
        let report = serde_json::from_slice(reply.as_bytes().map_or(&[][..], |json| json));
        *self.connection.lock() = Some(connection);
        report.map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Asks `node` for the others, if the user may know them.
    async fn learn_nodes(&self, node: &Server, given: &Server) -> Option<()> {
        let others = other_nodes(&mut node.connect().await.ok()?).await?;
        let others = others.into_iter().chain([node.address.clone()]).filter(|address| *address != given.address);
        *self.nodes.lock() = std::iter::once(given.clone()).chain(others.map(|address| given.at(address))).collect();
        Some(())
    }
}
