//! What this node's checkpoint has, as other nodes may ask for it.
//!
//! A node retains saved keys that have moved away, with their replica or to another partition, until the
//! [handover](crate::member::handover) releases them. After a loss, [`moved_keys`](crate::disks::moved_keys) reads them
//! from here.

pub mod moved_keys;
pub mod redis_files;
pub mod unloaded;

use crate::rpc::addresses::PeerLinks;
use crate::rpc::service;
use bytes::Bytes;
use futures::future::join_all;
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::varint::put_bytes;
use larder_metadata::Cluster;
use larder_persist::checkpoint::{Adoption, CheckpointError, CheckpointFile, FILE_NAME, Holding, Section};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

const TIMEOUT: Duration = Duration::from_secs(2);
/// The answer to [`Request::Read`] ends with the frame that passes this size.
const READ_BYTES: usize = 512 * 1024;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Answered with a [`CheckpointReport`].
    Report,
    /// These sections of the checkpoint with this checksum need not be retained.
    Release { checksum: u64, sections: Vec<Section> },
    /// Asks for a new checkpoint.
    Save { is_urgent: bool },
    /// Answered with the first frames of the section, each behind its length. Empty if they cannot be read.
    Read { checksum: u64, section: Section },
}

/// A node's checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CheckpointReport {
    pub checksum: u64,
    pub holdings: Vec<Holding>,
    pub released: Vec<Section>,
    /// Whether the node has save points or a WAL.
    pub saves: bool,
    /// Whether it writes a checkpoint, or was asked to.
    pub is_saving: bool,
}

#[derive(Default)]
pub struct Retention {
    place: OnceLock<(PathBuf, Cluster)>,
    state: Mutex<State>,
    /// Held while the checkpoint is opened, so that an older one does not replace a newer one.
    opening: Mutex<()>,
    requested: Notify,
}

#[derive(Default)]
struct State {
    report: CheckpointReport,
    request: Option<CheckpointUrgency>,
    failure: Option<String>,
    /// Whether the last checkpoint was cancelled in favour of more urgent work.
    was_superseded: bool,
    /// The file that another node reads, which may have been replaced since, and for how many reports it was unused.
    read: Option<(Arc<CheckpointFile>, u32)>,
}

/// The checkpoint in `data_dir`, if it is intact and has the history of this cluster. Fails if a retry may tell.
pub(crate) fn own_checkpoint(data_dir: &Path, cluster: [u8; 20]) -> Result<Option<CheckpointFile>, CheckpointError> {
    let is_own = |file: &CheckpointFile| file.cluster() == cluster && !Adoption::of(data_dir).is_of(file, cluster);
    match CheckpointFile::open(&data_dir.join(FILE_NAME)) {
        Err(error) if error.is_transient() => Err(error),
        opened => Ok(opened.ok().flatten().filter(is_own)),
    }
}

impl Retention {
    pub(crate) fn open(&self, data_dir: &Path, cluster: &Cluster) {
        let _ = self.place.set((data_dir.to_owned(), cluster.clone()));
        self.refresh();
    }

    fn file(&self) -> Result<Option<CheckpointFile>, CheckpointError> {
        self.place.get().map_or(Ok(None), |(data_dir, cluster)| own_checkpoint(data_dir, cluster.id))
    }

    /// Reads the index of the checkpoint, if that was replaced.
    fn refresh(&self) {
        let _opening = self.opening.lock();
        let Ok(file) = self.file() else { return };
        let checksum = file.as_ref().map_or(0, CheckpointFile::checksum);
        if self.state.lock().report.checksum != checksum {
            let initial = self.place.get().map(|(_, cluster)| cluster.settings.partitions);
            let holdings = file.map(|file| file.holdings(initial)).unwrap_or_default();
            let report = &mut self.state.lock().report;
            (report.checksum, report.holdings, report.released) = (checksum, holdings, Vec::new());
        }
    }

    pub(crate) fn saves(&self) -> bool {
        self.state.lock().report.saves
    }

    pub(crate) fn set_saves(&self, saves: bool) {
        let mut state = self.state.lock();
        state.report.saves = saves;
        state.request.take_if(|_| !saves);
    }

    pub(crate) fn is_released(&self, file: &CheckpointFile, section: &Section) -> bool {
        let report = &self.state.lock().report;
        report.checksum == file.checksum() && report.released.contains(section)
    }

    /// Writes a checkpoint, which fulfils the requests so far unless it is cancelled.
    pub(crate) fn while_saving<T>(
        &self,
        save: impl FnOnce() -> Result<T, CheckpointError>,
    ) -> Result<T, CheckpointError> {
        let mut state = self.state.lock();
        let request = state.request.take();
        state.report.is_saving = true;
        drop(state);
        let result = save();
        self.refresh();
        let mut state = self.state.lock();
        state.report.is_saving = false;
        state.was_superseded = matches!(result, Err(CheckpointError::Superseded));
        if state.was_superseded {
            state.request = state.request.or(request);
        } else {
            state.failure = result.as_ref().err().map(ToString::to_string);
        }
        result
    }

    pub(crate) fn was_superseded(&self) -> bool {
        self.state.lock().was_superseded
    }

    /// The checkpoint that the handover or a migration has asked for, if any.
    pub fn request(&self) -> Option<CheckpointUrgency> {
        self.state.lock().request
    }

    pub(crate) async fn until_requested(&self) {
        self.requested.notified().await;
    }

    /// Why the last checkpoint has failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    /// When each partition in the checkpoint was saved.
    pub(crate) fn saved_ms(&self) -> BTreeMap<u16, UnixMs> {
        let state = self.state.lock();
        let sections = state.report.holdings.iter().filter(|it| !it.is_retained).map(|it| &it.section);
        sections.map(|section| (section.partition.0, section.position.saved_ms)).collect()
    }

    /// Blocks, so it must not run on a core.
    fn answer(&self, request: Request) -> Vec<u8> {
        match request {
            Request::Report => {
                self.refresh();
                let mut state = self.state.lock();
                state.read =
                    state.read.take().filter(|(_, unused)| *unused < 3).map(|(file, unused)| (file, unused + 1));
                let is_saving = state.report.is_saving || state.request.is_some();
                return serde_json::to_vec(&CheckpointReport { is_saving, ..state.report.clone() }).unwrap_or_default();
            }
            Request::Release { checksum, sections } => {
                let report = &mut self.state.lock().report;
                report.released.extend(sections.into_iter().filter(|_| report.checksum == checksum));
            }
            Request::Save { is_urgent } => {
                let urgency = if is_urgent { CheckpointUrgency::Fast } else { CheckpointUrgency::Gentle };
                let mut state = self.state.lock();
                state.request = state.report.saves.then_some(urgency);
                self.requested.notify_one();
            }
            Request::Read { checksum, section } => return self.read(checksum, &section).unwrap_or_default(),
        }
        Vec::new()
    }

    fn read(&self, checksum: u64, section: &Section) -> Option<Vec<u8>> {
        let open = self.state.lock().read.clone().map(|(file, _)| file).filter(|file| file.checksum() == checksum);
        let file = open.or_else(|| self.file().ok()?.filter(|file| file.checksum() == checksum).map(Arc::new))?;
        self.state.lock().read = Some((Arc::clone(&file), 0));
        let (mut frames, mut answer) = (file.frames(section).ok()?, Vec::new());
        while answer.len() < READ_BYTES
            && let Some(frame) = frames.next()
        {
            put_bytes(&mut answer, &frame.ok()?);
        }
        Some(answer)
    }
}

/// The checkpoints of all nodes.
pub struct Disks {
    pub(crate) me: NodeNo,
    pub(crate) env: Env,
    pub(crate) links: Arc<dyn PeerLinks>,
    pub(crate) local: Arc<Retention>,
}

impl Disks {
    /// Answers a request of [`service::CHECKPOINT`].
    pub(crate) async fn serve(&self, body: &[u8]) -> Bytes {
        let (Ok(request), local) = (serde_json::from_slice(body), Arc::clone(&self.local)) else { return Bytes::new() };
        self.env.off_core(move || local.answer(request)).await.unwrap_or_default().into()
    }

    pub(crate) async fn ask(&self, no: NodeNo, request: &Request) -> Option<Bytes> {
        let body = serde_json::to_vec(request).ok()?;
        match no == self.me {
            true => Some(self.serve(&body).await),
            false => self.links.call(no, service::CHECKPOINT, body.into(), TIMEOUT).await.ok(),
        }
    }

    /// Asks these nodes for a background checkpoint.
    pub(crate) async fn request_checkpoints(&self, nodes: impl Iterator<Item = NodeNo>) {
        join_all(nodes.map(|no| self.ask(no, &Request::Save { is_urgent: false }))).await;
    }

    pub(crate) fn reaches(&self, no: NodeNo) -> bool {
        no == self.me || self.links.is_connected(no)
    }

    /// The reports of those of `nodes` that answer.
    pub(crate) async fn survey(&self, nodes: impl Iterator<Item = NodeNo>) -> BTreeMap<NodeNo, CheckpointReport> {
        let ask = async |no| Some((no, serde_json::from_slice(&self.ask(no, &Request::Report).await?).ok()?));
        join_all(nodes.filter(|no| self.reaches(*no)).map(ask)).await.into_iter().flatten().collect()
    }
}

/// How urgent a checkpoint is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointUrgency {
    /// Background checkpoint: a pause follows each step, to protect client latency.
    Gentle,
    /// A caller waits for the checkpoint: no throttling.
    Fast,
    /// The final checkpoint at shutdown: clients are no longer served.
    Last,
}
