//! Replicates a running server, or all primaries of a Redis Cluster: a full sync, then the stream of writes.

use super::feed::WriteStream;
use super::hold::LAPSED;
use super::link::Link;
use super::status::{Phase, Status, Stream};
use super::writes::{deletes_documents, search_write};
use super::{Hold, ImportStats, LoadProgress, Target, survey};
use crate::endpoint::markers::LEASE_KEY;
use crate::endpoint::origin::{Origin, Primaries, Primary, RESHARDED};
use crate::endpoint::server::{LinkError, Server};
use crate::endpoint::{Endpoint, info};
use crate::indexes::{self, Indexes};
use crate::replies::is_transient;
use crate::{ExitError, Outcome, failed, unreachable};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use larder_rdb::file::{FileError, FileItem, FileReader, Record};
use std::cell::Cell;
use std::convert::Infallible;
use std::fs::File;
use std::io::Seek;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Pause before a server that is not ready is asked again.
const PAUSE: Duration = Duration::from_secs(1);
/// How often a Redis Cluster is asked whether slots have moved.
const SLOTS_PERIOD: Duration = Duration::from_secs(2);

/// Replicates a source server into a cluster. The owner must release `hold` afterwards, however replication has ended.
pub struct SourceFollower {
    pub origin: Origin,
    /// The hold on the cluster that receives the data.
    pub hold: Hold,
    /// Directory for received data that is not stored yet.
    pub directory: PathBuf,
    /// Whether the cluster may be flushed for another full sync if the server cannot resume its stream.
    pub may_begin_again: bool,
    /// Callback for warnings.
    pub report_warning: fn(String),
    pub status: Arc<Status>,
}

/// Why replication stopped.
pub(super) enum StopReason {
    /// Writes are missing, so a full sync is needed.
    Gap(String),
    Failed(ExitError),
}

impl From<ExitError> for StopReason {
    fn from(failure: ExitError) -> Self {
        Self::Failed(failure)
    }
}

/// A primary's RDB snapshot, and the stream of writes that follows it.
struct Snapshot {
    file: File,
    feed: WriteStream,
    stream: Arc<Stream>,
}

impl SourceFollower {
    /// Empties the cluster, fills it, and applies writes for ever.
    ///
    /// # Errors
    /// If the server sends nothing, or the cluster takes nothing.
    pub async fn run(&self) -> Result<Infallible, ExitError> {
        loop {
            let stopped = tokio::select! {
                stopped = self.sync_and_replicate() => stopped,
                stopped = self.until_hold_breaks() => Err(stopped),
            };
            match stopped {
                Ok(never) => match never {},
                Err(StopReason::Failed(failure)) => return Err(failure),
                Err(StopReason::Gap(reason)) if self.may_begin_again => {
                    (self.report_warning)(format!("{reason}. Starting a new full sync"));
                    self.status.begin_again(reason);
                    tokio::time::sleep(PAUSE).await;
                }
                Err(StopReason::Gap(reason)) => {
                    // A hold that is lost explains the gap, and has other ways on.
                    if let Some(lost) = self.hold.has_lapsed().await.err().filter(|_| self.hold.is_lost()) {
                        return Err(lost);
                    }
                    return Err(failed(format!("{reason}. Begin again with --replace: it deletes what was copied")));
                }
            }
        }
    }

    async fn until_hold_breaks(&self) -> StopReason {
        loop {
            tokio::time::sleep(PAUSE).await;
            let has_keys = matches!(self.status.phase(), Phase::Storing(_) | Phase::Following);
            match self.hold.has_lapsed().await {
                Err(lost) if self.hold.is_lost() => return lost.into(),
                Ok(true) if has_keys => return StopReason::Gap(LAPSED.to_owned()),
                _ => {}
            }
        }
    }

    async fn sync_and_replicate(&self) -> Result<Infallible, StopReason> {
        self.hold.begin().await?;
        self.hold.has_lapsed().await?;
        if has_lease(&self.hold.target).await == Some(true) {
            return Err(self.hold.lose("a mirror writes to this cluster. Stop that mirror first").into());
        }
        let primaries = self.find_primaries().await?;
        self.refuse_echo(&primaries, &[]).await?;
        let snapshots = self.receive_all(&primaries).await?;
        self.refuse_echo(&primaries, &snapshots).await?;
        // A source that restarted empty must not wipe the data here.
        if self.status.has_items() && !has_item(&snapshots, |_| true).await.map_err(failed)? {
            let name = &self.origin.server.address;
            return Err(failed(format!("{name} has no keys any more: what was copied before stays")).into());
        }
        self.status.begin_full_sync(primaries.clone(), snapshots.iter().map(|one| Arc::clone(&one.stream)).collect());
        let shards = self.store_all(snapshots).await?;
        let is_sharded = shards.len() > 1;
        let repeating = shards.into_iter().map(|(target, feed, stream)| self.repeat(target, feed, stream, is_sharded));
        let watching = async {
            if let Some(source) = primaries.servers().first() {
                survey::warn_of_users(source, &self.hold.target, self.report_warning).await;
            }
            until_resharded(&primaries).await
        };
        tokio::select! {
            Err(stopped) = try_join_all(repeating) => Err(stopped),
            stopped = watching => Err(stopped),
        }
    }

    /// Fails if a mirror writes to the source. If EXISTS is denied, the `snapshots` are searched for the mirror lease.
    async fn refuse_echo(&self, primaries: &Primaries, snapshots: &[Snapshot]) -> Outcome {
        let is_target = match join_all(primaries.servers().iter().map(has_lease)).await.into_iter().flatten().max() {
            Some(answer) => answer,
            None => has_item(snapshots, |item| item.key == LEASE_KEY.as_bytes()).await.map_err(failed)?,
        };
        if is_target {
            let name = &self.origin.server.address;
            return Err(failed(format!(
                "a mirror writes to {name}, so following it could echo. Stop that mirror first"
            )));
        }
        Ok(())
    }

    /// Replaces the cluster's data with the snapshots. Each primary gets a connection of its own, since its stream
    /// selects databases and opens transactions.
    async fn store_all(&self, snapshots: Vec<Snapshot>) -> Result<Vec<(Target, WriteStream, Arc<Stream>)>, ExitError> {
        let length = |snapshot: &Snapshot| snapshot.file.metadata().map_or(0, |metadata| metadata.len());
        let mut done = LoadProgress { bytes: 0, total_bytes: snapshots.iter().map(length).sum(), keys: 0 };
        let (mut shards, mut uncopied) = (Vec::new(), ImportStats::default());
        for snapshot in snapshots {
            let mut target =
                Target::connect(self.hold.target.clone(), true, self.report_warning).await.map_err(unreachable)?;
            if shards.is_empty() {
                self.hold.prepare_full_sync().await?;
                // Keys that the source does not have must not stay.
                target.empty(&self.hold).await?;
            }
            let (bytes, name) = (length(&snapshot), snapshot.stream.primary.server().address.to_string());
            let on_progress = |loaded| self.status.set_phase(Phase::Storing(done.and(loaded)));
            target.load(&name, snapshot.file, on_progress).await?;
            copy_indexes(snapshot.stream.primary.server(), &mut target).await?;
            target.select(target.stream_database).await?;
            target.register_for_handoff().await;
            target.stats.notes().for_each(self.report_warning);
            done = done.and(LoadProgress { bytes, total_bytes: bytes, keys: target.stats.stored });
            uncopied.failed += target.stats.failed;
            uncopied.libraries_failed += target.stats.libraries_failed;
            uncopied.left_out.append(&mut target.stats.left_out);
            uncopied.refused_indexes.append(&mut target.stats.refused_indexes);
            shards.push((target, snapshot.feed, snapshot.stream));
        }
        uncopied.left_out_reason().into_iter().for_each(self.report_warning);
        self.status.end_full_sync(&uncopied);
        Ok(shards)
    }

    async fn repeat(
        &self,
        mut target: Target,
        mut feed: WriteStream,
        stream: Arc<Stream>,
        is_sharded: bool,
    ) -> Result<Infallible, StopReason> {
        target.is_one_of_many_shards = is_sharded;
        loop {
            let writes = feed.next().await.map_err(StopReason::Gap)?;
            if is_sharded && let Some(reason) = writes.commands.iter().find_map(|write| beyond_shard(write)) {
                return Err(StopReason::Gap(reason.to_owned()));
            }
            // Replaying FT.DROPINDEX DD might delete the documents of a later definition, or those that another shard
            // has written since.
            if (is_sharded || Some(stream.repeated.load(Ordering::Relaxed)) < target.indexes_offset)
                && writes.commands.iter().filter_map(|write| search_write(write)).any(|write| deletes_documents(&write))
            {
                return Err(StopReason::Gap("an index was dropped with its documents".to_owned()));
            }
            let had_metadata = target.stats.with_metadata > 0;
            self.status.note_refused(target.repeat(&writes.commands).await?);
            if !had_metadata {
                target.stats.notes().for_each(self.report_warning);
            }
            stream.repeated.fetch_add(writes.bytes, Ordering::Relaxed);
        }
    }

    /// Waits for a server that is not ready.
    async fn find_primaries(&self) -> Result<Primaries, ExitError> {
        loop {
            self.status.set_phase(Phase::Waiting);
            match self.origin.find().await {
                Err(LinkError::NotNow(reason)) => self.status.set_trouble(Some(reason)),
                found => return found.map_err(|error| error.explain(&self.origin.server)),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn receive_all(&self, primaries: &Primaries) -> Result<Vec<Snapshot>, ExitError> {
        let sizes = vec![Cell::new((0u64, None::<u64>)); primaries.all.len()];
        let sizes = sizes.as_slice();
        try_join_all(primaries.all.iter().zip(sizes).map(|(primary, size)| {
            self.receive(primary, move |read, total| {
                size.set((read, total));
                let read = sizes.iter().map(|size| size.get().0).sum();
                self.status.set_phase(Phase::Receiving(read, sizes.iter().map(|size| size.get().1).sum()));
            })
        }))
        .await
    }

    /// Receives the items of a primary. Waits for one that is not ready.
    async fn receive(
        &self,
        primary: &Arc<Primary>,
        on_progress: impl Fn(u64, Option<u64>),
    ) -> Result<Snapshot, ExitError> {
        let source = primary.server();
        loop {
            let mut file = tempfile::tempfile_in(&self.directory)
                .map_err(|error| failed(format!("{}: {error}", self.directory.display())))?;
            let received = async {
                let mut link = Link::open(&source, None).await?;
                self.status.set_trouble(None);
                link.items(&file, &on_progress).await?;
                file.rewind()?;
                Ok::<_, LinkError>(link)
            };
            match received.await {
                Ok(link) => {
                    let stream = Arc::new(Stream::new(Arc::clone(primary), link.place.clone()));
                    return Ok(Snapshot {
                        file,
                        feed: WriteStream::begin(source, link, &self.directory, Arc::clone(&stream)),
                        stream,
                    });
                }
                Err(LinkError::NotNow(reason)) => self.status.set_trouble(Some(reason)),
                Err(LinkError::Refused(reason)) if !reason.starts_with("NOAUTH") && !is_transient(&reason) => {
                    self.status.note_psync_refusal(&reason);
                    return Err(LinkError::Refused(reason).explain(&source));
                }
                Err(error) => return Err(error.explain(&source)),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Copies the search indexes that a snapshot only names. If the source does not list them, they are left out.
async fn copy_indexes(source: Server, target: &mut Target) -> Outcome {
    if target.stats.left_out.iter().any(|data| data.is_search_indexes())
        && let Ok(indexes) = Endpoint::indexes_of_all(std::slice::from_ref(&source)).await
        && !indexes.all.is_empty()
    {
        target.stats.left_out.retain(|data| !data.is_search_indexes());
        let replication = async { info::section(&mut source.connect_plainly().await?, "replication").await };
        let offset = replication.await.ok().and_then(|text| info::field(&text, "master_repl_offset"));
        target.indexes_offset = offset.or(Some(u64::MAX));
        target.add_indexes(&indexes).await?;
    }
    Ok(())
}

/// Why a write of one primary of a Redis Cluster cannot be applied: its effect depends on the streams of the others.
fn beyond_shard(write: &[Bytes]) -> Option<&'static str> {
    match write.first()?.to_ascii_uppercase().as_slice() {
        b"FLUSHALL" | b"FLUSHDB" => Some("a primary of the Redis Cluster was flushed"),
        b"RESTORE-ASKING" => Some(RESHARDED),
        _ => None,
    }
}

async fn until_resharded(primaries: &Primaries) -> StopReason {
    loop {
        tokio::time::sleep(SLOTS_PERIOD).await;
        if primaries.have_resharded().await == Some(true) {
            return StopReason::Gap(RESHARDED.to_owned());
        }
    }
}

/// Whether any of the snapshots has an item that matches `is_wanted`.
async fn has_item(snapshots: &[Snapshot], is_wanted: fn(&FileItem) -> bool) -> Result<bool, FileError> {
    for snapshot in snapshots {
        let mut file = snapshot.file.try_clone()?;
        file.rewind()?;
        let is_found = move |record: Result<Record, _>| matches!(record, Ok(Record::Item(item)) if is_wanted(&item));
        let search = move || FileReader::new(file).map(|mut records| records.any(is_found));
        if tokio::task::spawn_blocking(search).await.map_err(std::io::Error::other)?? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a server has the mirror lease key, and so is a running mirror's target; `None` if it cannot be asked.
async fn has_lease(server: &Server) -> Option<bool> {
    Some(server.connect_plainly().await.ok()?.call(&[b"EXISTS", LEASE_KEY.as_bytes()]).await.ok()?.as_i64()? > 0)
}

impl Target {
    /// Deletes all that the cluster has.
    async fn empty(&mut self, hold: &Hold) -> Outcome {
        let emptied = match self.connection.call(&[b"FLUSHALL"]).await {
            Err(larder_client::Error::Reply(reason)) if reason.starts_with("ERR unknown command") => {
                let (mut server, none) = (Endpoint::direct(self.server.clone()).await?, Indexes::default());
                let present = indexes::list(&mut server).await?;
                let drops = indexes::plan(&none, &present, true, &|_| true);
                none.describe(&indexes::execute(&mut server, drops).await?).into_iter().for_each(self.report_warning);
                let deleted = super::deletion::delete_all(&mut self.connection, self.database).await;
                hold.remove_overdue().await?;
                deleted
            }
            reply => reply.map(drop),
        };
        emptied.map_err(|error| failed(format!("the cluster cannot be emptied: {error}")))
    }
}
