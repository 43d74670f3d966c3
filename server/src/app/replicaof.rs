//! REPLICAOF: the cluster replicates an external server through this node.

use super::node::Node;
use larder_base::random::secure_hex;
use larder_client::{Address, Options, Tls};
use larder_config::{Settings, setting};
use larder_engine::node::{FollowState, NodePort, ReplicationSource};
use larder_frontend::net::allowed_cryptography;
use larder_telemetry::Stats;
use larder_tools::endpoint::origin::Origin;
use larder_tools::endpoint::server::Server;
use larder_tools::endpoint::tls::{HostCheck, verified};
use larder_tools::import::{Evictions, Hold, Phase, SourceFollower, Status};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause before a new full sync.
const PAUSE: Duration = Duration::from_secs(2);

/// The REPLICAOF state of this node.
#[derive(Default)]
pub(super) struct ReplicaOf {
    running: Mutex<Option<Running>>,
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
    pub fn follow(&self, node: &Node, source: Option<(String, u16)>, user: &[u8], id: &str) -> Result<(), String> {
        let mut running = self.running.lock();
        if let Some(before) = running.take() {
            tracing::info!(source = %Address::new(&before.host, before.port), "not following any more");
        }
        let Some((host, port)) = source else { return Ok(()) };
        let text = |name| node.settings.find(name).filter(|text| !text.is_empty());
        let (status, address) = (Arc::<Status>::default(), Address::new(&host, port));
        let options = Options { user: text("masteruser"), password: text("masterauth"), ..Options::default() };
        let server = Server::new(address.clone(), options, tls(&node.settings, &host)?);
        let directory = node.settings.text(setting!("data-dir")).map_or_else(std::env::temp_dir, PathBuf::from);
        let (stop, stopped) = oneshot::channel::<()>();
        let (shared, id) = (Arc::clone(&status), id.to_owned());
        let work = async move |target: Server| {
            let follower = SourceFollower {
                origin: Origin { server, master_name: None },
                hold: Hold::new(target, id),
                directory,
                may_begin_again: true,
                report_warning: |text| tracing::warn!("following: {text}"),
                status: shared,
            };
            tokio::select! {
                () = follow_forever(&follower) => {}
                _ = stopped => {}
            }
            match follower.hold.release(|_| {}).await {
                Ok(count) => tracing::info!(count, "TTLs are restored, and writes are accepted again"),
                Err(reason) => tracing::info!("following has ended: {reason}"),
            }
        };
        spawn(node, user, work).map_err(|error| format!("ERR {error}"))?;
        tracing::info!(source = %address, "following another server: the cluster gets its items and writes");
        let (stats, evicted_before) = (Arc::clone(&node.stats), node.stats.evicted_keys.get());
        *running = Some(Running { host, port, status, stats, evicted_before, _stop: stop });
        Ok(())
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

/// Runs `work` as a client of this node. Reading items occupies a thread, so it gets one.
fn spawn(node: &Node, user: &[u8], work: impl AsyncFnOnce(Server) + Send + 'static) -> Result<(), String> {
    let password = secure_hex(64).map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let (target, weak) = (own_server(node, user, &password), node.me.clone());
    let run = move || {
        weak.upgrade().inspect(|node| node.clients.access.add_own_password(&password));
        runtime.block_on(work(target));
        weak.upgrade().inspect(|node| node.clients.access.remove_own_password(&password));
    };
    std::thread::Builder::new().name("replica".into()).spawn(run).map(drop).map_err(|error| error.to_string())
}

/// Replicates, and retries after every error as a Redis replica does, unless that would erase the writes of others.
async fn follow_forever(follower: &SourceFollower) {
    let mut last = String::new();
    loop {
        let Err(larder_tools::ExitError { reason, .. }) = follower.run().await;
        follower.status.begin_again(reason.clone());
        if follower.hold.is_lost() {
            return tracing::error!(source = %follower.origin.server.address, %reason, "not following any more");
        }
        if reason != last {
            tracing::warn!(source = %follower.origin.server.address, %reason, "cannot follow; trying again");
        }
        last = reason;
        tokio::time::sleep(PAUSE).await;
    }
}

/// TLS with this node's certificate towards the followed server at `host`, if `tls-replication` wants it.
fn tls(settings: &Settings, host: &str) -> Result<Option<Tls>, String> {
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
    let verifies_host = settings.get(setting!("tls-verify-host")) == "yes";
    let check = if verifies_host { HostCheck::OwnOr(host.to_owned()) } else { HostCheck::Off };
    let authorities = path(setting!("tls-ca-cert-file"));
    let tls =
        allowed_cryptography(settings).and_then(|provider| verified(provider, authorities.as_deref(), own, check));
    tls.map(Some).map_err(|error| format!("ERR {error}"))
}

/// Connection parameters for the node's own client port, with the permissions of `user`.
pub(super) fn own_server(node: &Node, user: &[u8], password: &str) -> Server {
    let (user, password) = (String::from_utf8_lossy(user).into_owned(), password.to_owned());
    let options = Options { user: Some(user), password: Some(password), ..Options::default() };
    Server::new(own_address(&node.facts().bind, node.facts().client_port), options, None)
}

/// Where the node reaches its own client port.
fn own_address(bind: &[String], port: u16) -> Address {
    let is_any = |host: &&String| matches!(host.as_str(), "0.0.0.0" | "*" | "::" | "127.0.0.1" | "localhost");
    let host = bind.iter().find(is_any).map(|_| "127.0.0.1").or(bind.first().map(String::as_str));
    Address::new(host.unwrap_or("127.0.0.1"), port)
}
