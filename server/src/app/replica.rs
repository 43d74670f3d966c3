//! REPLICAOF: the cluster follows another server, by way of this node.

use super::node::Node;
use super::system::random_hex;
use super::takeover::{Follower, Phase, Server, Status};
use crate::commands::port::{FollowState, Followed, NodePort};
use crate::config::Settings;
use crate::setting;
use larder_client::{Address, Options, Tls};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// Pause before everything begins anew.
const PAUSE: Duration = Duration::from_secs(2);

/// What this node follows, if anything.
#[derive(Default)]
pub(super) struct Replica(Mutex<Option<Running>>);

struct Running {
    /// With which the node logs in to itself.
    password: String,
    host: String,
    port: u16,
    status: Arc<Status>,
    /// Dropped to end it.
    _stop: oneshot::Sender<()>,
}

impl Replica {
    /// Begins to follow a server, with the rights of `user` here, or ends that.
    pub fn follow(&self, node: &Node, source: Option<(String, u16)>, user: &[u8]) -> Result<(), String> {
        let mut running = self.0.lock();
        if let Some(before) = running.take() {
            tracing::info!(source = %Address::new(&before.host, before.port), "not following any more");
            node.clients.access.remove_own_password(&before.password);
        }
        let Some((host, port)) = source else { return Ok(()) };
        let password = random_hex(32).map_err(|error| format!("ERR {error}"))?;
        let text = |name| node.settings.find(name).filter(|text| !text.is_empty());
        let (status, address) = (Arc::<Status>::default(), Address::new(&host, port));
        let options = Options { user: text("masteruser"), password: text("masterauth"), ..Options::default() };
        let follower = Follower {
            source: Server { address: address.clone(), options, tls: tls(&node.settings)? },
            target: own_server(node, user, &password),
            directory: node.settings.text(setting!("data-dir")).map_or_else(std::env::temp_dir, PathBuf::from),
            may_begin_again: true,
            complain: |text| tracing::warn!("following: {text}"),
            status: Arc::clone(&status),
        };
        let (stop, stopped) = oneshot::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("ERR {error}"))?;
        // Reading the items occupies a thread.
        let work = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = keep_on(&follower) => {}
                    _ = stopped => {}
                }
            });
        };
        std::thread::Builder::new().name("replica".into()).spawn(work).map_err(|error| format!("ERR {error}"))?;
        node.clients.access.add_own_password(&password);
        tracing::info!(source = %address, "following another server: the cluster gets its items and writes");
        *running = Some(Running { password, host, port, status, _stop: stop });
        Ok(())
    }

    pub fn followed(&self) -> Option<Followed> {
        let running = self.0.lock();
        let Running { host, port, status, .. } = running.as_ref()?;
        let trouble = status.trouble();
        let state = match (status.phase(), &trouble) {
            (Phase::Waiting, _) | (_, Some(_)) => FollowState::Connecting,
            (Phase::Following, None) => FollowState::Connected,
            (Phase::Receiving(..) | Phase::Storing(..), None) => FollowState::Copying,
        };
        let offset = |offset: &std::sync::atomic::AtomicU64| offset.load(Ordering::Relaxed);
        let (received, repeated) = (offset(&status.received), offset(&status.repeated));
        let trouble = trouble.or_else(|| status.missing());
        let copied_percent = match status.phase() {
            Phase::Waiting | Phase::Receiving(..) => 0,
            Phase::Storing(loaded) => loaded.percent(),
            Phase::Following => 100,
        };
        Some(Followed { host: host.clone(), port: *port, state, copied_percent, trouble, received, repeated })
    }
}

/// Follows whatever happens, as a replica does.
async fn keep_on(follower: &Follower) {
    let mut last = String::new();
    loop {
        let Err((_, reason)) = follower.run().await;
        if reason != last {
            tracing::warn!(source = %follower.source.address, %reason, "cannot follow; trying again");
        }
        follower.status.begin_again(reason.clone());
        last = reason;
        tokio::time::sleep(PAUSE).await;
    }
}

/// TLS for the connection to the followed server, if `tls-replication` wants it: with this node's certificate, and without a look at
/// the server's name, as in Redis.
fn tls(settings: &Settings) -> Result<Option<Tls>, String> {
    if settings.get(setting!("tls-replication")) != "yes" {
        return Ok(None);
    }
    let path = |name| settings.text(name).map(PathBuf::from);
    let (certificate, key) = (path(setting!("tls-cert-file")), path(setting!("tls-key-file")));
    let own = certificate.as_deref().zip(key.as_deref());
    let tls = match path(setting!("tls-ca-cert-file")) {
        Some(authorities) => Tls::with_any_name(&authorities, own),
        None => Tls::new(None, own),
    };
    tls.map(Some).map_err(|error| format!("ERR {error}"))
}

/// The node itself, for what it does by its own client port with the rights of `user`.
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
