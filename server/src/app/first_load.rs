//! Loads Redis's files before a node founds a cluster (decision 0067).
//!
//! ```text
//! dump.rdb or AOF --the code of larder import--> a temporary node --SAVE--> items.saved --> the new cluster
//! ```
//! The temporary node is a child process that only this one can log in to. It has none of this node's users, renamed
//! commands or peers, so none of them can hinder the load or see a part of it.

use super::serve::STOP_WITH_PARENT;
use futures::FutureExt;
use larder_base::random::secure_hex;
use larder_base::text::shown;
use larder_client::{Address, Options};
use larder_cluster::Waiting;
use larder_cluster::disks::redis_files::RedisFiles;
use larder_cluster::node::BeforeFounding;
use larder_config::{INPUT, SETTINGS, Settings, setting};
use larder_persist::checkpoint::FILE_NAME;
use larder_tools::endpoint::server::Server;
use larder_tools::import::LoadProgress;
use larder_tools::operator::load_files;
use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How the names of the temporary node's directories begin. They are in the data directory.
const DIRECTORY_PREFIX: &str = ".first-load-";
/// How the names of the settings begin that decide which data fits, and how it is stored.
const INHERITED: [&str; 11] = [
    "databases",
    "partitions",
    "maxmemory",
    "compression",
    "lfu-",
    "hash-max-",
    "list-max-",
    "set-max-",
    "zset-max-",
    "stream-node-",
    "hll-",
];
/// Time between two progress lines.
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);
/// How long the temporary node may take to start, and the pause between two attempts to reach it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(20);

/// Finds Redis's files. The flag `--dir` is Redis's own, so with it Redis would have looked nowhere else.
pub(super) fn find(settings: &Settings) -> RedisFiles {
    let is_dir = |word: std::ffi::OsString| word == "--dir" || word.as_encoded_bytes().starts_with(b"--dir=");
    RedisFiles::of(settings, settings.redis_directory().filter(|_| !std::env::args_os().any(is_dir)))
}

/// The step that loads the files, on a thread of its own.
pub(super) fn step(files: RedisFiles, settings: Arc<Settings>, waiting: Arc<Waiting>) -> BeforeFounding {
    Box::new(move || {
        let (done, result) = tokio::sync::oneshot::channel();
        let work = move || drop(done.send(load(&files, &settings, &waiting)));
        let spawned = std::thread::Builder::new().name("first-load".into()).spawn(work);
        async move {
            spawned.map_err(|error| error.to_string())?;
            result.await.map_err(|error| error.to_string())?
        }
        .boxed()
    })
}

fn load(files: &RedisFiles, settings: &Settings, waiting: &Waiting) -> Result<(), String> {
    let data_dir = PathBuf::from(settings.get(setting!("data-dir")));
    remove_leftovers(&data_dir);
    let Some(planned) = files.plan()? else { return Ok(()) };
    let (file, begun) = (shown(&planned.path), Instant::now());
    tracing::info!(file, "loading the data of Redis");
    waiting.set_first_load(format!("it is loading {file}"));
    let reported = Cell::new(begun);
    let on_progress = |loaded: LoadProgress| {
        if reported.get().elapsed() >= PROGRESS_PERIOD {
            reported.set(Instant::now());
            tracing::info!(file, percent = loaded.percent(), keys = loaded.keys, "loading the data of Redis");
            waiting.set_first_load(format!("it is loading {file}: {} %", loaded.percent()));
        }
    };
    let failed = |reason: String| {
        let reason = reason.trim_end_matches('.');
        format!(
            "{file} cannot be loaded, so the node does not start: {reason}. The file is unchanged. To start without \
             it, move it away; `larder import` then loads what it can"
        )
    };
    let mut node = TemporaryNode::start(&data_dir, settings).map_err(|error| failed(error.to_string()))?;
    let keys = node.convert(&planned.path, on_progress).map_err(|reason| failed(node.explain(reason)))?;
    files.install(planned, &node.directory.path().join(FILE_NAME))?;
    let seconds = format!("{:.1}", begun.elapsed().as_secs_f64());
    tracing::info!(file, keys, seconds, "the data of Redis is loaded and saved; its files are not used any more");
    Ok(())
}

/// Removes what an interrupted load has left.
fn remove_leftovers(data_dir: &Path) {
    for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(DIRECTORY_PREFIX.as_bytes()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// The child process. It ends, and its directory is removed, when this is dropped.
struct TemporaryNode {
    process: Child,
    directory: TempDir,
    password: String,
}

impl TemporaryNode {
    fn start(data_dir: &Path, settings: &Settings) -> io::Result<Self> {
        let directory = tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(data_dir)?;
        let password = secure_hex(64)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", &format!("--{INPUT}"), "--data-dir", ".", "--save", "", "--loglevel", "warning"]);
        command.args(["--bind", "127.0.0.1", "--port", "0", "--replica-port", "0"]);
        let inherited = SETTINGS.iter().enumerate().filter(|(_, row)| {
            !row.has_no_effect()
                && row.name != "maxmemory-clients"
                && INHERITED.iter().any(|it| row.name.starts_with(it))
        });
        for (index, row) in inherited.filter(|(index, _)| settings.is_given_at(*index)) {
            command.arg(format!("--{}={}", row.name, settings.at(index)));
        }
        let is_foreign = |name: &std::ffi::OsString| !name.as_encoded_bytes().starts_with(b"LARDER_");
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| is_foreign(name))).env_remove("NOTIFY_SOCKET");
        command.env(STOP_WITH_PARENT, "1").env("LARDER_CLUSTER_SECRET", secure_hex(64)?).current_dir(&directory);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(directory.path().join("log"))?);
        let mut node = Self { process: command.spawn()?, directory, password };
        // Other users can read a command line.
        let secrets = format!("requirepass {0}\nhttp-token {0}\n", node.password);
        node.process.stdin.take().map_or(Ok(()), |mut input| input.write_all(secrets.as_bytes()))?;
        Ok(node)
    }

    /// Imports a file and has the node save it. Returns the number of keys.
    fn convert(&mut self, path: &Path, on_progress: impl Fn(LoadProgress)) -> Result<u64, String> {
        let address = Address::new("127.0.0.1", self.port().ok_or("the process that loads it has not started")?);
        // SAVE takes as long as the disk needs.
        let options = Options { password: Some(self.password.clone()), reply_timeout: None, ..Options::default() };
        let server = Server::new(address, options, None);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let work = async {
            until_serving(&server).await.map_err(|error| error.to_string())?;
            let keys = load_files(&server, path, |text| tracing::warn!("{text}"), on_progress).await;
            let keys = keys.map_err(|error| error.reason)?;
            let saved = async { server.connect().await?.call(&[b"SAVE"]).await };
            saved.await.map(|_| keys).map_err(|error| error.to_string())
        };
        // The import would wait for a node that has died to come back.
        let ended = async {
            while matches!(self.process.try_wait(), Ok(None)) {
                tokio::time::sleep(PAUSE).await;
            }
        };
        runtime.map_err(|error| error.to_string())?.block_on(async {
            tokio::select! {
                converted = work => converted,
                () = ended => Err("the process that loads it has ended".to_owned()),
            }
        })
    }

    /// The client port that the node has announced.
    fn port(&mut self) -> Option<u16> {
        let line = BufReader::new(self.process.stdout.as_mut()?).lines().next()?.ok()?;
        line.strip_prefix("client port ")?.split(',').next()?.parse().ok()
    }

    /// Adds how the process has ended, if it has.
    fn explain(&mut self, reason: String) -> String {
        let Ok(Some(status)) = self.process.try_wait() else { return reason };
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        format!("{reason} ({status}) {}", log.lines().last().unwrap_or_default())
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

async fn until_serving(server: &Server) -> Result<(), larder_client::Error> {
    let begun = Instant::now();
    loop {
        match async { server.connect().await?.call(&[b"DBSIZE"]).await }.await {
            Err(_) if begun.elapsed() < START_TIMEOUT => tokio::time::sleep(PAUSE).await,
            answer => return answer.map(drop),
        }
    }
}
