//! SYNC: writes an RDB file of the whole cluster, or of some slots, and sends it to a client.

use super::node::Node;
use super::replicaof::own_server;
use bytes::Bytes;
use larder_base::random::secure_hex;
use larder_config::setting;
use larder_engine::client::Client;
use larder_engine::node::SentKeys;
use larder_protocol::slot_of;
use larder_rdb::file_writer::{FileWriter, TargetServer};
use larder_tools::backup::{ClusterClient, check_databases, dump_keys, dump_libraries};
use larder_tools::endpoint::server::Server;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Mutex;

/// The name of the file in the data directory.
const NAME: &str = "sync.rdb";
/// Maximum bytes queued for the client.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
const PIECE_BYTES: usize = 64 << 10;
/// Interval of keepalive newlines while the file is written, and poll interval while the client does not read.
const LINE_PERIOD: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(2);

/// Serves SYNC, for one client at a time.
#[derive(Default)]
pub(super) struct SyncSender(Arc<Mutex<()>>);

impl SyncSender {
    /// Starts to write the file with the permissions of `user`, and to send it.
    pub fn begin(&self, node: Arc<Node>, client: &Arc<Client>, user: &[u8], keys: SentKeys) -> Result<(), String> {
        let databases = u64::from(node.settings.live().databases());
        let reported = node.cluster.all_stats();
        let hidden = reported.values().filter_map(|stats| stats.report.hidden_database);
        check_databases(hidden.filter(|_| keys != SentKeys::None), databases)
            .map_err(|reason| format!("ERR {reason}"))?;
        let busy = Arc::clone(&self.0)
            .try_lock_owned()
            .map_err(|_| "ERR another client is being sent all items: try again later")?;
        let password = secure_hex(64).map_err(|error| format!("ERR {error}"))?;
        let server = own_server(&node, user, &password);
        let path = node.settings.text(setting!("data-dir")).map_or_else(std::env::temp_dir, PathBuf::from).join(NAME);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("ERR {error}"))?;
        client.open_inbox();
        let client = Arc::downgrade(client);
        let work = move || {
            let _busy = busy;
            node.clients.access.add_own_password(&password);
            let sent = runtime.block_on(async {
                tokio::select! {
                    made = make(server, &path, &keys) => made?,
                    () = send_keepalives(&client) => return Err("the client has gone".to_owned()),
                }
                send(&client, &path).await.map_err(|error| error.to_string())
            });
            node.clients.access.remove_own_password(&password);
            let _ = fs::remove_file(&path);
            if let Err(error) = sent {
                tracing::warn!(%error, "SYNC failed");
                push(&client, format!("-ERR {}\r\n", error.replace(['\r', '\n'], " ")).into());
            }
        };
        std::thread::Builder::new().name("sending".into()).spawn(work).map_err(|error| format!("ERR {error}"))?;
        Ok(())
    }
}

/// Removes the files of a SYNC that a crash has interrupted.
pub(super) fn remove_leftovers(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(NAME) && name.ends_with(".part")) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

async fn make(server: Server, path: &Path, keys: &SentKeys) -> Result<(), String> {
    let mut client = ClusterClient::connect(&server).await.map_err(|error| error.to_string())?;
    let mut file = FileWriter::create(path, TargetServer::Redis).map_err(|error| error.to_string())?;
    dump_libraries(&mut client, &mut file).await.map_err(|error| error.reason)?;
    if *keys != SentKeys::None {
        let wanted = |key: &[u8]| match keys {
            SentKeys::OfSlots(ranges) => {
                let slot = slot_of(key);
                ranges.iter().any(|(first, last)| (*first..=*last).contains(&slot))
            }
            SentKeys::All | SentKeys::None => true,
        };
        let warn = |warning| tracing::warn!("SYNC: {warning}");
        let sizes = client.sizes().await.map_err(|error| error.reason)?;
        dump_keys(&mut client, &mut file, sizes, wanted, |_, _| {}, warn).await.map_err(|error| error.reason)?;
    }
    file.finish().map_err(|error| error.to_string())
}

/// Queues bytes for a client. Returns the total queued, or `None` if the client is gone.
fn push(client: &Weak<Client>, line: Bytes) -> Option<u64> {
    client.upgrade().filter(|client| !client.is_closing()).map(|client| client.open_inbox().push_line(&line))
}

/// Sends line ends, which clients skip. Returns when the client is gone.
async fn send_keepalives(client: &Weak<Client>) {
    while push(client, Bytes::from_static(b"\n")).is_some() {
        tokio::time::sleep(LINE_PERIOD).await;
    }
}

async fn send(client: &Weak<Client>, path: &Path) -> std::io::Result<()> {
    let mut file = File::open(path)?;
    push(client, Bytes::from(format!("${}\r\n", file.metadata()?.len())));
    loop {
        let mut piece = vec![0; PIECE_BYTES];
        let length = file.read(&mut piece)?;
        piece.truncate(length);
        let Some(mut waiting) = push(client, Bytes::from(piece)).filter(|_| length > 0) else { return Ok(()) };
        while waiting > AHEAD_BYTES_MAX {
            tokio::time::sleep(PAUSE).await;
            let Some(client) = client.upgrade() else { return Ok(()) };
            waiting = client.open_inbox().bytes();
        }
    }
}
