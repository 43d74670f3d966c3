//! REPLICAOF: the cluster replicates an external server through this node.
//!
//! TTLs are on hold meanwhile (`takeover::Hold`), and are released when replication ends. A shutdown also ends it, but
//! leaves no time for the release. So a marker file in the data directory records the pending release, and the next
//! start performs it.

use super::node::Node;
use larder_base::random::secure_hex;
use larder_client::{Address, Options, Tls};
use larder_config::{Settings, setting};
use larder_engine::bus::message::Topic;
use larder_engine::node::{FollowState, NodePort, ReplicationSource};
use larder_telemetry::Stats;
use larder_tools::endpoint::origin::Origin;
use larder_tools::endpoint::server::Server;
use larder_tools::import::{ADVICE, Evictions, HOLDING, Hold, Phase, RELEASING, SourceFollower, Status};
use parking_lot::Mutex;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause before a new full sync. Also the time that a restarted node needs to learn of other imports.
const PAUSE: Duration = Duration::from_secs(2);
/// The marker file of a pending release. It contains the name of the user who sent REPLICAOF.
const MARKER: &str = "ttls-held";

/// The REPLICAOF state of this node.
#[derive(Default)]
pub(super) struct ReplicaOf {
    running: Mutex<Option<Running>>,
    /// Counts the followers of this process. Only the latest one removes the marker.
    generation: Mutex<u64>,
    /// Whether the marker of an earlier process was looked for.
    has_resumed: AtomicBool,
}

struct Running {
    host: String,
    port: u16,
    status: Arc<Status>,
    /// The node's counters, and how many keys it had evicted before.
    stats: Arc<Stats>,
    evicted_before: u64,
    /// Dropped to end it.
    _stop: oneshot::Sender<()>,
}

impl ReplicaOf {
    /// Starts replicating `source` with the local permissions of `user`, or stops if it is `None`.
    pub fn follow(&self, node: &Node, source: Option<(String, u16)>, user: &[u8]) -> Result<(), String> {
        let mut running = self.running.lock();
        if let Some(before) = running.take() {
            tracing::info!(source = %Address::new(&before.host, before.port), "not following any more");
        }
        let Some((host, port)) = source else { return Ok(()) };
        let text = |name| node.settings.find(name).filter(|text| !text.is_empty());
        let (status, address) = (Arc::<Status>::default(), Address::new(&host, port));
        let options = Options { user: text("masteruser"), password: text("masterauth"), ..Options::default() };
        let server = Server { address: address.clone(), options, tls: tls(&node.settings)? };
        let directory = node.settings.text(setting!("data-dir")).map_or_else(std::env::temp_dir, PathBuf::from);
        let (stop, stopped) = oneshot::channel::<()>();
        let (shared, is_owed) = (Arc::clone(&status), marker(node).is_some_and(|path| path.exists()));
        let work = async move |target: Server| {
            let hold = Arc::new(if is_owed { Hold::abandoned(target.clone()) } else { Hold::new(target.clone()) });
            let follower = SourceFollower {
                origin: Origin { server, master_name: None },
                target,
                hold: Arc::clone(&hold),
                directory,
                may_begin_again: true,
                report_warning: |text| tracing::warn!("following: {text}"),
                status: shared,
            };
            tokio::select! {
                () = follow_forever(&follower) => {}
                _ = stopped => {}
            }
            hold
        };
        self.spawn(node, user, work).map_err(|error| format!("ERR {error}"))?;
        tracing::info!(source = %address, "following another server: the cluster gets its items and writes");
        let (stats, evicted_before) = (Arc::clone(&node.stats), node.stats.evicted_keys.get());
        *running = Some(Running { host, port, status, stats, evicted_before, _stop: stop });
        Ok(())
    }

    /// Releases the TTLs that an earlier process of this node left on hold, once the node serves.
    pub fn resume_release(&self, node: &Node) {
        if self.has_resumed.load(Ordering::Relaxed)
            || node.cluster.serves().is_err()
            || self.has_resumed.swap(true, Ordering::Relaxed)
            || *self.generation.lock() > 0
        {
            return;
        }
        let Some(user) = marker(node).and_then(|path| fs::read(path).ok()) else { return };
        let work = async |target: Server| {
            tokio::time::sleep(PAUSE).await;
            Arc::new(Hold::abandoned(target))
        };
        if let Err(error) = self.spawn(node, &user, work) {
            tracing::error!(%error, "TTLs that REPLICAOF has put on hold stay so. {ADVICE}");
        }
    }

    /// Runs `work` as a client of this node, and then releases the hold that it returns. Reading items occupies a
    /// thread, so it gets one.
    fn spawn(
        &self,
        node: &Node,
        user: &[u8],
        work: impl AsyncFnOnce(Server) -> Arc<Hold> + Send + 'static,
    ) -> Result<(), String> {
        let password = secure_hex(64).map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let (target, weak, marker) = (own_server(node, user, &password), node.me.clone(), marker(node));
        let mut latest = self.generation.lock();
        *latest += 1;
        let generation = *latest;
        if let Some(path) = &marker
            && let Err(error) = fs::write(path, user)
        {
            tracing::warn!(%error, path = %path.display(), "if this node stops, TTLs stay on hold. {ADVICE}");
        }
        let run = move || {
            weak.upgrade().inspect(|node| node.clients.access.add_own_password(&password));
            let released = runtime.block_on(async { work(target).await.release(|_| {}).await });
            let Some(node) = weak.upgrade() else { return };
            node.clients.access.remove_own_password(&password);
            match released {
                Ok(released) if released.is_deferred => tracing::info!("TTLs stay on hold for another import"),
                Ok(released) => tracing::info!(count = released.keys, "TTLs are restored: keys expire again"),
                Err(reason) => return tracing::error!("{reason}"),
            }
            let latest = node.replica.generation.lock();
            if let Some(path) = marker.filter(|_| *latest == generation) {
                let _ = fs::remove_file(path);
            }
        };
        std::thread::Builder::new().name("replica".into()).spawn(run).map(drop).map_err(|error| error.to_string())
    }

    pub fn followed(&self) -> Option<ReplicationSource> {
        let running = self.running.lock();
        let Running { host, port, status, stats, evicted_before, .. } = running.as_ref()?;
        let trouble = status.trouble();
        let state = match (status.phase(), &trouble) {
            (Phase::Waiting, _) | (_, Some(_)) => FollowState::Connecting,
            (Phase::Following, None) => FollowState::Connected,
            (Phase::Receiving(..) | Phase::Storing(..), None) => FollowState::Copying,
        };
        let (repeated, received) = (status.repeated(), status.received());
        let evicted = stats.evicted_keys.get().saturating_sub(*evicted_before);
        let trouble = trouble.or_else(|| status.missing()).or_else(|| Evictions::reason(evicted));
        let copied_percent = match status.phase() {
            Phase::Waiting | Phase::Receiving(..) => 0,
            Phase::Storing(loaded) => loaded.percent(),
            Phase::Following => 100,
        };
        Some(ReplicationSource { host: host.clone(), port: *port, state, copied_percent, trouble, received, repeated })
    }
}

fn marker(node: &Node) -> Option<PathBuf> {
    node.settings.text(setting!("data-dir")).map(|directory| PathBuf::from(directory).join(MARKER))
}

/// A warning if this node has keys whose expiry times are held, and no process in the cluster holds or releases them.
pub(super) fn abandoned_ttls(node: &Node) -> Option<String> {
    let subscribers = |name: &str| {
        node.clients.subscriptions.subscribers(Topic::Channel, name.as_bytes())
            + node.clients.other_nodes.subscribers(Topic::Channel, name.as_bytes())
    };
    let is_attended = || subscribers(HOLDING) + subscribers(RELEASING) > 0 || node.replica.running.lock().is_some();
    if is_attended() {
        return None;
    }
    let held = node
        .partitions()
        .iter()
        .map(|partition| partition.read_or_summary(|state| state.keyspace.held_expiries(), |_| 0));
    let held: usize = held.sum();
    (held > 0 && !is_attended()).then(|| {
        format!("an interrupted import has left the TTLs of {held} keys on hold, so they do not expire. {ADVICE}")
    })
}

/// Replicates for ever and retries after every error, as a Redis replica does.
async fn follow_forever(follower: &SourceFollower) {
    let mut last = String::new();
    loop {
        let Err(larder_tools::ExitError { reason, .. }) = follower.run().await;
        if reason != last {
            tracing::warn!(source = %follower.origin.server.address, %reason, "cannot follow; trying again");
        }
        follower.status.begin_again(reason.clone());
        last = reason;
        tokio::time::sleep(PAUSE).await;
    }
}

/// TLS for the connection to the followed server, if `tls-replication` wants it: with this node's certificate, and
/// without checking the host name, as in Redis.
fn tls(settings: &Settings) -> Result<Option<Tls>, String> {
    if settings.get(setting!("tls-replication")) != "yes" {
        return Ok(None);
    }
    let path = |name| settings.text(name).map(PathBuf::from);
    let (certificate, key) = match (path(setting!("tls-client-cert-file")), path(setting!("tls-client-key-file"))) {
        (None, None) => (path(setting!("tls-cert-file")), path(setting!("tls-key-file"))),
        (Some(certificate), Some(key)) => (Some(certificate), Some(key)),
        _ => return Err("ERR tls-client-cert-file and tls-client-key-file need each other".to_owned()),
    };
    let own = certificate.as_deref().zip(key.as_deref());
    let tls = match path(setting!("tls-ca-cert-file")) {
        Some(authorities) => Tls::with_any_name(&authorities, own),
        None => Tls::new(None, own),
    };
    tls.map(Some).map_err(|error| format!("ERR {error}"))
}

/// Connection parameters for the node's own client port, with the permissions of `user`.
pub(super) fn own_server(node: &Node, user: &[u8], password: &str) -> Server {
    let (user, password) = (String::from_utf8_lossy(user).into_owned(), password.to_owned());
    let options = Options { user: Some(user), password: Some(password), ..Options::default() };
    Server { address: own_address(&node.facts().bind, node.facts().client_port), options, tls: None }
}

/// Where the node reaches its own client port.
fn own_address(bind: &[String], port: u16) -> Address {
    let is_any = |host: &&String| matches!(host.as_str(), "0.0.0.0" | "*" | "::" | "127.0.0.1" | "localhost");
    let host = bind.iter().find(is_any).map(|_| "127.0.0.1").or(bind.first().map(String::as_str));
    Address::new(host.unwrap_or("127.0.0.1"), port)
}
