//! Follows a running server: all of its items, and then each of its writes.

use super::super::{Failure, Outcome, failed};
use super::feed::Feed;
use super::link::{Link, LinkError};
use super::{Loaded, Server, Target};
use crate::rdb::file::{FileError, FileReader, Record};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::fs::File;
use std::io::Seek;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Pause before a server that is not ready is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// Lets a cluster follow a server.
pub struct Follower {
    pub source: Server,
    /// A node of the cluster.
    pub target: Server,
    /// For what has arrived and is not stored yet.
    pub directory: PathBuf,
    /// Whether the cluster may be emptied once more if the server does not remember all of its writes after a pause.
    pub may_begin_again: bool,
    /// Is told what goes wrong on the way.
    pub complain: fn(String),
    pub status: Arc<Status>,
}

/// How far it is, for whoever wants to know.
#[derive(Default)]
pub struct Status {
    phase: Mutex<Phase>,
    /// Why nothing arrives at present.
    trouble: Mutex<Option<String>>,
    /// Offsets in the history of the server: what has arrived, and what was repeated.
    pub received: AtomicU64,
    pub repeated: AtomicU64,
    /// Writes that cannot be repeated.
    pub refused: AtomicU64,
    /// The last one of them, and why.
    last_refused: Mutex<String>,
    /// Keys and libraries of functions that could not be copied.
    uncopied: AtomicU64,
    /// Whether the cluster was filled before.
    has_items: AtomicBool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Phase {
    /// Waits for the server's answer, or until it has written its items.
    #[default]
    Waiting,
    /// So many bytes have come, of so many if that is known.
    Receiving(u64, Option<u64>),
    Storing(Loaded),
    Following,
}

impl Status {
    pub fn phase(&self) -> Phase {
        self.phase.lock().clone()
    }

    fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
    }

    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    /// What the server has and the cluster lacks.
    pub fn missing(&self) -> Option<String> {
        let (refused, uncopied) = (self.refused.load(Ordering::Relaxed), self.uncopied.load(Ordering::Relaxed));
        let last = self.last_refused.lock();
        let refused =
            (refused > 0).then(|| format!("writes that could not be repeated: {refused}, the last one {last}"));
        let uncopied =
            (uncopied > 0).then(|| format!("keys and functions that could not be copied: {uncopied}; see the log"));
        let all: Vec<String> = refused.into_iter().chain(uncopied).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    pub fn set_trouble(&self, trouble: Option<String>) {
        *self.trouble.lock() = trouble;
    }

    /// Takes note that everything begins anew, because of this trouble.
    pub fn begin_again(&self, trouble: String) {
        self.set_phase(Phase::Waiting);
        self.set_trouble(Some(trouble));
    }

    /// How many bytes have arrived that are not repeated yet.
    pub fn behind(&self) -> u64 {
        let repeated = self.repeated.load(Ordering::Relaxed);
        self.received.load(Ordering::Relaxed).saturating_sub(repeated)
    }
}

/// Why writes cannot go on.
pub(super) enum Stopped {
    /// Some are missing: all has to be copied anew.
    Gap(String),
    Failed((Failure, String)),
}

impl From<(Failure, String)> for Stopped {
    fn from(failure: (Failure, String)) -> Self {
        Self::Failed(failure)
    }
}

impl Follower {
    /// Empties the cluster, fills it, and repeats writes for ever.
    ///
    /// # Errors
    /// If the server sends nothing, or the cluster takes nothing.
    pub async fn run(&self) -> Result<Infallible, (Failure, String)> {
        loop {
            match self.copy_and_repeat().await {
                Ok(never) => match never {},
                Err(Stopped::Failed(failure)) => return Err(failure),
                Err(Stopped::Gap(reason)) if self.may_begin_again => {
                    (self.complain)(format!("{reason}. All is copied anew"));
                    tokio::time::sleep(PAUSE).await;
                }
                Err(Stopped::Gap(reason)) => {
                    return Err(failed(format!("{reason}. Begin again with --replace: it deletes what was copied")));
                }
            }
        }
    }

    async fn copy_and_repeat(&self) -> Result<Infallible, Stopped> {
        let (file, link) = self.receive_items().await?;
        let name = self.source.address.to_string();
        // A server that was restarted without its data must not take it away here.
        if self.status.has_items.load(Ordering::Relaxed) && is_empty(&file).map_err(failed)? {
            return Err(failed(format!("{name} has no keys any more: what was copied before stays")).into());
        }
        let offset = link.place.offset;
        self.status.received.store(offset, Ordering::Relaxed);
        self.status.repeated.store(offset, Ordering::Relaxed);
        self.status.set_trouble(None);
        self.status.refused.store(0, Ordering::Relaxed);
        let mut feed = Feed::begin(self.source.clone(), link, &self.directory, Arc::clone(&self.status));
        let target = Target::connect(self.target.clone(), true, self.complain).await;
        let mut target = target.map_err(|error| (Failure::Unreachable, error.to_string()))?;
        // Keys that the server does not have must not stay.
        target.empty().await?;
        let told = |loaded| self.status.set_phase(Phase::Storing(loaded));
        target.load(&name, file, told).await?;
        let uncopied = target.figures.failed + target.figures.libraries_failed;
        self.status.uncopied.store(uncopied, Ordering::Relaxed);
        self.status.has_items.store(true, Ordering::Relaxed);
        self.status.set_phase(Phase::Following);
        target.settle_in().await;
        loop {
            let writes = feed.next().await.map_err(Stopped::Gap)?;
            let refused = target.repeat(&writes.commands).await?;
            self.status.refused.fetch_add(refused.len() as u64, Ordering::Relaxed);
            if let Some(last) = refused.into_iter().last() {
                *self.status.last_refused.lock() = last;
            }
            self.status.repeated.fetch_add(writes.bytes, Ordering::Relaxed);
        }
    }

    /// Receives the items. Waits for a server that is not ready.
    async fn receive_items(&self) -> Result<(File, Link), (Failure, String)> {
        let name = &self.source.address;
        let told = |read, total| self.status.set_phase(Phase::Receiving(read, total));
        loop {
            self.status.set_phase(Phase::Waiting);
            let mut file = tempfile::tempfile_in(&self.directory)
                .map_err(|error| failed(format!("{}: {error}", self.directory.display())))?;
            let received = async {
                let mut link = self.source.link(None).await?;
                self.status.set_trouble(None);
                link.items(&file, told).await?;
                file.rewind()?;
                Ok(link)
            };
            match received.await {
                Ok(link) => return Ok((file, link)),
                Err(LinkError::NotNow(reason)) => self.status.set_trouble(Some(reason)),
                Err(LinkError::Refused(reason)) if reason.starts_with("NOAUTH") => {
                    return Err(failed(format!("{name} wants a password")));
                }
                Err(error @ LinkError::Unkept(_)) => return Err(failed(error)),
                Err(LinkError::Refused(reason)) => {
                    let reason = reason.trim_end_matches('.');
                    let advice = "`larder import` needs none without --follow";
                    return Err(failed(format!("{name} refuses PSYNC: {reason}. {advice}")));
                }
                Err(LinkError::Denied(reason)) => return Err(failed(format!("{name}: {reason}"))),
                Err(LinkError::Lost(error)) => {
                    let error = error.to_string();
                    let may_want_tls = self.source.tls.is_none() && !error.contains("Connection refused");
                    let advice = if may_want_tls { ". Perhaps it wants TLS" } else { "" };
                    let whose = if error.contains(&name.to_string()) { String::new() } else { format!("{name}: ") };
                    return Err((Failure::Unreachable, format!("{whose}{error}{advice}")));
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Whether an RDB file has no items.
fn is_empty(mut file: &File) -> Result<bool, FileError> {
    let has_items = FileReader::new(file)?.any(|record| matches!(record, Ok(Record::Item(_))));
    file.rewind()?;
    Ok(!has_items)
}

impl Target {
    /// Deletes all that the cluster has.
    async fn empty(&mut self) -> Outcome {
        let emptied = self.connection.call(&[b"FLUSHALL"]).await;
        emptied.map(drop).map_err(|error| failed(format!("the cluster cannot be emptied: {error}")))
    }
}
