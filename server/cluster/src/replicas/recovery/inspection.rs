//! Startup inspection of the data directory: decides whether the replicas can resume, and where their items come from.

use super::stored::Recovery;
use larder_base::env::Env;
use larder_base::ids::{Incarnation, PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_keyspace::HashSeed;
use larder_keyspace::compression::Compressor;
use larder_metadata::{ClusterId, MetadataState};
use larder_persist::checkpoint::{
    Adoption, CheckpointError, CheckpointFile, CheckpointLoadProgress, FILE_NAME, Loader, Section, StartupCheckpoint,
    put_aside,
};
use larder_persist::restart_marker::Marker;
use larder_persist::wal::{Segment, SyncMode, Wal, WalSurvey, remove_bounds, segments};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What is known about the files of earlier starts without loading their items.
pub struct Inspection {
    data_dir: PathBuf,
    is_member: bool,
    token: u64,
    /// The checksum of the checkpoint.
    checkpoint: Option<u64>,
    /// Whether the sections written by a clean shutdown are still the latest state of their replicas.
    is_clean_shutdown: bool,
    /// Whether that holds for all sections.
    is_covered: bool,
    log: WalSurvey,
    resumes: Vec<u64>,
}

/// The parameters with which a registered node opens its data directory.
pub struct OpenParams<'a> {
    pub state: &'a MetadataState,
    pub me: ReplicaId,
    /// Whether no other node has the same items.
    pub is_alone: bool,
    /// How the write-ahead log is synced, if there is one, and whether it has threads of its own.
    pub log: Option<(SyncMode, bool)>,
    pub env: Env,
    pub progress: Arc<CheckpointLoadProgress>,
    pub compressor: Arc<Compressor>,
    /// The memory limit; 0 if there is none.
    pub limit_bytes: u64,
}

impl Inspection {
    /// Inspects the files before the start with this `token` and `incarnation` registers. `cluster` is the node's
    /// cluster, if any.
    ///
    /// # Errors
    /// If the disk fails, or the log was written by a later version.
    pub fn take(
        data_dir: &Path,
        cluster: Option<ClusterId>,
        token: u64,
        incarnation: Incarnation,
    ) -> Result<Self, CheckpointError> {
        if cluster.is_none() {
            // The log is not from this cluster.
            segments(data_dir)?.iter().try_for_each(Segment::put_aside)?;
            remove_bounds(data_dir);
        }
        let is_latest = |marker: &Marker| marker.last_number.is_none_or(|last| last.0 + 1 == incarnation.0);
        let marker = Marker::read(data_dir)?.filter(|marker| cluster.is_some() && is_latest(marker));
        // Recovery reports what is wrong with a checkpoint that does not open.
        let file =
            CheckpointFile::open(&data_dir.join(FILE_NAME)).ok().flatten().filter(|it| Some(it.cluster()) == cluster);
        let checkpoint = file.as_ref().map(CheckpointFile::checksum);
        let covered = file.as_ref().map_or(Some(0), CheckpointFile::log_from);
        let own = marker.as_ref().filter(|marker| marker.checkpoint == checkpoint && checkpoint.is_some());
        // Version 0.2 writes no marker.
        let is_clean_shutdown = own.map_or(covered.is_none(), |marker| marker.is_clean_shutdown);
        let mut log = WalSurvey::take(data_dir, covered, marker.as_ref().map(|marker| marker.has_logged))?;
        // A checkpoint of version 0.2 may be followed by the log of a later start.
        let is_covered = is_clean_shutdown
            && own.is_some()
            && file.iter().flat_map(CheckpointFile::sections).all(|it| it.position.is_final);
        if is_covered || cluster.is_none() {
            log.cover();
        }
        log.is_complete |= planted(Bug::UnsyncedLogIsTrusted) && log.problems.is_empty();
        let is_whole = is_clean_shutdown && own.is_some() || log.is_complete;
        let mut resumes = Vec::new();
        if let Some(mut marker) = marker.filter(|_| is_whole) {
            resumes.clone_from(&marker.tokens);
            // If this start registers and ends before its replicas run, the next one may still resume them.
            marker.add_token(token);
            marker.last_number = marker.last_number.and(Some(incarnation));
            marker.write(data_dir)?;
        }
        let (data_dir, is_member) = (data_dir.to_owned(), cluster.is_some());
        Ok(Self { data_dir, is_member, token, checkpoint, is_clean_shutdown, is_covered, log, resumes })
    }

    /// For [`Registration::resumes`](larder_metadata::Registration::resumes).
    pub fn resumes(&self) -> Vec<u64> {
        self.resumes.clone()
    }

    /// Returns the stored items and the new write-ahead log. The node's replicas may run from here on.
    ///
    /// # Errors
    /// If a single node cannot recover its items, or if the disk fails.
    pub fn open(self, opening: OpenParams<'_>) -> Result<(StartupCheckpoint, Option<Arc<Wal>>), CheckpointError> {
        let OpenParams { state, me, is_alone, log, env, progress, compressor, limit_bytes } = opening;
        let compresses = compressor.is_needed_for(self.stored_bytes(), limit_bytes);
        let cluster = state.cluster.as_ref().expect("a registered node has a cluster");
        let (partitions, seed) = (cluster.settings.partitions, HashSeed(cluster.settings.hash_seed));
        let loader = Loader { partitions, seed, compressor: compresses.then_some(compressor), progress };
        let (data_dir, path) = (&self.data_dir, self.data_dir.join(FILE_NAME));
        for problem in &self.log.problems {
            tracing::warn!(problem, "the write-ahead log is incomplete: this disk may lack acknowledged writes");
        }
        let wal = log.map(|(mode, has_threads)| Wal::open_after(&self.log, mode, has_threads)).transpose()?;
        match CheckpointFile::open(&path) {
            _ if is_alone => {}
            Ok(Some(file)) if file.cluster() != cluster.id || !self.is_member => {
                let file = put_aside(&path);
                tracing::warn!(file, "a checkpoint of another node is not loaded: `larder restore FILE` loads it");
            }
            Ok(Some(file)) if is_newer(&file, state) => return Err(CheckpointError::Newer { path }),
            _ => {}
        }
        let recovery = Recovery {
            data_dir: data_dir.clone(),
            cluster: cluster.id,
            loader: loader.clone(),
            log: if self.is_covered { Vec::new() } else { self.log.segments.clone() },
            is_log_complete: self.log.is_complete,
            is_log_missing: !self.log.problems.is_empty(),
            needs_checkpoint: self.log.problems.is_empty() || self.log.has_checkpoint != Some(false),
            is_clean_shutdown: self.is_clean_shutdown,
            resumes: state.partitions.iter().any(|record| state.replica_on(record, me.node) < Some(me)),
            is_alone,
            may_stay_in_memory: is_alone,
            wal: wal.clone(),
            env,
        };
        let stored = match is_alone {
            true => self.load_alone(recovery, state)?,
            false => {
                let stored =
                    StartupCheckpoint::find(data_dir, cluster.id, Box::new(move || recovery.run_or_put_aside()));
                if CheckpointFile::open(&path).is_err() {
                    // Sets the unreadable file aside before a new checkpoint replaces it.
                    let _ = stored.section(PartitionId(0));
                }
                stored
            }
        };
        let is_clean_shutdown = self.is_clean_shutdown && planted(Bug::ShutdownMarkerStays);
        let (tokens, has_logged, checkpoint) = (vec![self.token], wal.is_some(), self.checkpoint);
        Marker { tokens, has_logged, checkpoint, is_clean_shutdown, last_number: None }.write(data_dir)?;
        // Reserves space for the WAL. On a full disk, doing so earlier would take the space that the marker needs.
        wal.iter().for_each(|log| _ = log.write());
        match &wal {
            None => remove_bounds(data_dir),
            // Only a checkpoint makes the disk complete again.
            Some(log) if !self.log.is_complete => {
                (0..state.partitions.len() as u16).map(PartitionId).for_each(|id| log.note_gap(id))
            }
            Some(_) => {}
        }
        Ok((stored.with_loader(loader), wal))
    }

    /// The size of the files that are to be loaded.
    fn stored_bytes(&self) -> u64 {
        let log = self.log.segments.iter().filter(|_| !self.is_covered).map(|segment| segment.path.clone());
        log.chain([self.data_dir.join(FILE_NAME)]).filter_map(|path| Some(path.metadata().ok()?.len())).sum()
    }

    fn load_alone(&self, recovery: Recovery, state: &MetadataState) -> Result<StartupCheckpoint, CheckpointError> {
        let (mut file, cluster) = (recovery.run()?, recovery.cluster);
        let on_disk = Recovery { may_stay_in_memory: false, ..recovery };
        let is_newer = file.as_ref().is_some_and(|file| file.cluster() == cluster && is_newer(file, state));
        if is_newer {
            tracing::warn!("the checkpoint is newer than the rest of the data directory: it is loaded as a backup");
            if file.take_if(|file| file.is_in_memory()).is_some() {
                file = on_disk.run()?;
            }
            on_disk.remove_log();
        }
        if let Some(backup) = file.as_ref().filter(|file| is_newer || !self.is_member && file.cluster() != cluster) {
            let noted = Adoption::of(&self.data_dir).note(backup, cluster);
            noted.map_err(|source| CheckpointError::Io { path: self.data_dir.clone(), source })?;
        }
        match file {
            Some(replicas) if replicas.is_in_memory() => {
                let again = Recovery { is_alone: false, ..on_disk };
                Ok(StartupCheckpoint::of_replayed(replicas, &self.data_dir, Box::new(move || again.run_or_put_aside())))
            }
            file => StartupCheckpoint::of_single_node(file, cluster, is_newer || !self.is_member),
        }
    }
}

/// Whether a checkpoint has partitions or generations that the metadata does not know: that is from an older backup.
fn is_newer(file: &CheckpointFile, state: &MetadataState) -> bool {
    let is_unknown =
        |it: &Section| state.partition(it.partition).is_none_or(|own| it.position.generation > own.generation);
    !file.is_adopted() && file.sections().iter().any(is_unknown)
}
