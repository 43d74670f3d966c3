//! `larder unlock`: creates an administrator when none can log in.
//!
//! ```text
//! larder unlock --> DATA-DIR/unlock.request --> the node polls for it --> the users of the cluster
//!               <-- DATA-DIR/unlock.answer  <--
//! ```
//! Write access to the data directory already gives full control, so the node needs no other proof. Neither file is
//! secret: the request holds only the password's digest, and only the terminal shows the password.

use super::node::Node;
use clap::ArgMatches;
use larder_base::clock;
use larder_base::disk::{directory_of, rename_durably};
use larder_commands::server::acl::administrators;
use larder_commands::server::acl::genpass::random;
use larder_config::setting;
use larder_engine::acl::user::digest;
use larder_engine::node::NodePort;
use larder_tools::{Outcome, failed, say, unreachable};
use rustix::fs::{FlockOperation, OFlags, flock};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const REQUEST: &str = "unlock.request";
const ANSWER: &str = "unlock.answer";
const REQUEST_BYTES_MAX: u64 = 4096;
/// How often a node looks for a request.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How long the command waits for the answer. The node refuses older requests, since the command has given up.
const LIMIT: Duration = Duration::from_secs(30);
/// Delay before the command checks whether the node is running.
const LIVENESS_CHECK_DELAY: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Hexadecimal digits of a password: 256 bits.
const PASSWORD_DIGITS: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    user: String,
    /// SHA-256 of the password, in hexadecimal digits.
    digest: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct UnlockResponse {
    /// The digest from the request.
    digest: String,
    /// Why it was refused.
    error: Option<String>,
}

/// Executes the requests in the node's data directory.
pub(super) async fn watch(node: Arc<Node>) {
    let Some(directory) = node.settings.text(setting!("data-dir")).map(PathBuf::from) else { return };
    loop {
        clock::next_timer_tick(CHECK_PERIOD).await;
        let request = match take(&directory.join(REQUEST)) {
            Ok(Some(request)) => request,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(error, file = %directory.join(REQUEST).display(), "a request of larder unlock was refused");
                continue;
            }
        };
        let Request { user, digest } = request;
        let made = administrators::make(Arc::clone(&node) as Arc<dyn NodePort>, user.clone(), digest.clone()).await;
        match &made {
            Ok(()) => tracing::warn!(
                user,
                "larder unlock: this user was reset with all permissions, on a request in this node's data directory"
            ),
            Err(error) => tracing::warn!(user, error, "larder unlock has failed"),
        }
        let answer = serde_json::to_vec(&UnlockResponse { digest, error: made.err() }).unwrap_or_default();
        if let Err(error) = std::fs::write(directory.join(ANSWER), answer) {
            tracing::warn!(%error, "cannot write the answer to larder unlock");
        }
    }
}

/// The request in a file, which is removed first, so that nothing is done twice.
fn take(path: &Path) -> Result<Option<Request>, String> {
    // Accept regular files only: a pipe would block the node.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| error.to_string()),
    };
    std::fs::remove_file(path).map_err(|error| format!("it cannot be removed: {error}"))?;
    let file = file?;
    let about = file.metadata().map_err(|error| error.to_string())?;
    let node = rustix::process::geteuid().as_raw();
    if !about.is_file() || ![0, node].contains(&about.uid()) {
        return Err(format!("it belongs to user {}, neither to root nor to that of the node", about.uid()));
    }
    if about.modified().ok().and_then(|time| time.elapsed().ok()).is_some_and(|age| age > LIMIT) {
        return Err("it is too old: run the command again".to_owned());
    }
    // The waiting command holds a lock. If it has exited, the password would never be shown.
    if flock(&file, FlockOperation::NonBlockingLockShared).is_ok() {
        return Err("the command that wrote it has exited".to_owned());
    }
    let mut text = String::new();
    file.take(REQUEST_BYTES_MAX).read_to_string(&mut text).map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map(Some).map_err(|error| error.to_string())
}

/// Runs the command.
pub(super) fn run(matches: &ArgMatches) -> Outcome {
    let directory = matches.get_one::<PathBuf>("data-dir").cloned().unwrap_or_default();
    let user = matches.get_one::<String>("USER").cloned().unwrap_or_default();
    if !directory.join("identity").exists() {
        return Err(failed(format!(
            "{} is no data directory of a node, or is not readable: pass the node's --data-dir, and run as root or \
             the node's user",
            directory.display()
        )));
    }
    let password = random(PASSWORD_DIGITS).map_err(failed)?;
    ask(&directory, &Request { user: user.clone(), digest: digest(password.as_bytes()) })?;
    match matches.get_flag("json") {
        true => say(json!({ "user": user, "password": password })),
        false => {
            say(format_args!("user {user} now has all permissions on all nodes, with this password only:\n{password}"))
        }
    }
    Ok(())
}

/// Leaves a request for the node, and waits until it is executed.
fn ask(directory: &Path, request: &Request) -> Outcome {
    let path = directory.join(REQUEST);
    let text = serde_json::to_vec(request).map_err(failed)?;
    // The node takes the request only while this process lives.
    let _lock = put(&path, &text).map_err(|error| failed(format!("{}: {error}", path.display())))?;
    let answered = wait(directory, request);
    if answered.is_err() {
        // Withdraw the request, since its password will not be shown.
        let _ = std::fs::remove_file(&path);
    }
    answered
}

/// Writes a file that only the node's user can read, and that appears as a whole. Returns it locked.
fn put(path: &Path, text: &[u8]) -> io::Result<File> {
    let (mut file, beside) = tempfile::Builder::new().prefix(REQUEST).tempfile_in(directory_of(path))?.into_parts();
    // The node has written that file at its start.
    let node = std::fs::metadata(path.with_file_name("identity"))?.uid();
    std::os::unix::fs::fchown(&file, Some(node), None)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    file.write_all(text)?;
    rename_durably(&beside, path)?;
    Ok(file)
}

fn wait(directory: &Path, request: &Request) -> Outcome {
    let (begun, mut is_running) = (Instant::now(), false);
    let path = directory.join(ANSWER);
    while begun.elapsed() < LIMIT {
        std::thread::sleep(POLL_PERIOD);
        let answer = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice::<UnlockResponse>(&text).ok());
        if let Some(answer) = answer.filter(|answer| answer.digest == request.digest) {
            let _ = std::fs::remove_file(&path);
            return answer.error.map_or(Ok(()), |error| Err(failed(error)));
        }
        if begun.elapsed() > LIVENESS_CHECK_DELAY && !is_running {
            if !is_locked(directory).unwrap_or(true) {
                let text = format!("no node runs with {}: start it first", directory.display());
                return Err(unreachable(text));
            }
            is_running = true;
            let _ = writeln!(io::stderr(), "waiting for the node, for up to {} seconds", LIMIT.as_secs());
        }
    }
    Err(unreachable(format!(
        "the node with {} has not answered in time: its log may say why. One that waits for a cluster changes no users",
        directory.display()
    )))
}

/// Whether a node has locked the data directory.
fn is_locked(directory: &Path) -> io::Result<bool> {
    let locked = flock(File::open(directory.join("lock"))?, FlockOperation::NonBlockingLockShared);
    Ok(locked.is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fresh_requests_are_taken_and_each_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(REQUEST);
        File::create(directory.path().join("identity")).unwrap();
        assert!(take(&path).unwrap().is_none());
        let request = br#"{"user": "admin", "digest": "d"}"#;
        let waiting = put(&path, request).unwrap();
        assert_eq!(take(&path).unwrap().unwrap().user, "admin");
        assert!(take(&path).unwrap().is_none());
        drop(waiting);
        drop(put(&path, request).unwrap());
        assert!(take(&path).unwrap_err().contains("has exited") && !path.exists());
        std::fs::write(&path, "{").unwrap();
        assert!(take(&path).is_err() && !path.exists());
        std::fs::write(&path, r#"{"user": "admin", "digest": "d"}"#).unwrap();
        let old = std::time::SystemTime::now() - 2 * LIMIT;
        File::open(&path).unwrap().set_modified(old).unwrap();
        assert!(take(&path).unwrap_err().contains("too old"));
        let other = directory.path().join("other");
        std::fs::write(&other, r#"{"user": "admin", "digest": "d"}"#).unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        assert!(take(&path).is_err() && other.exists() && !path.exists());
    }
}
