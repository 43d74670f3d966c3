//! The target of an import: the node that receives the items and writes.

use super::evictions::ExpiryTimes;
use super::expiry::{held, hold_write};
use super::follower::StopReason;
use super::handoff::Handoff;
use super::sample::Sample;
use super::writes::{divided, has_metadata, is_about_producers, is_duplicate, is_settled, translated};
use crate::endpoint::Endpoint;
use crate::endpoint::markers::is_mirror_key;
use crate::endpoint::server::Server;
use crate::indexes::{self, Channel, Indexes};
use crate::parts::{LargeValue, WHOLE_BYTES_MAX};
use crate::replies::{Command, Reply};
use crate::{Outcome, failed, unreachable};
use bytes::Bytes;
use larder_base::clock;
use larder_base::logging::user_data;
use larder_client::{Connection, Error, Value};
use larder_rdb::file::{FileItem, FileValue};
use larder_rdb::module_aux::ModuleData;
use larder_rdb::rewrite;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

/// Maximum items and bytes per batch. Other clients wait while a batch is stored, so small batches protect their
/// latency and large ones speed up the import.
const BATCH_ITEMS: usize = 64;
const FAST_BATCH_ITEMS: usize = 512;
const BATCH_BYTES: usize = 4 << 20;
/// How long the cluster may take to answer again after it has lost a node, and the pause before it is asked again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum warnings per kind of refusal (a key's error, or a write's command), and maximum kinds.
const NAMED_MAX: u64 = 10;
const KINDS_MAX: usize = 1000;

/// Import stats.
#[derive(Default)]
pub struct ImportStats {
    pub stored: u64,
    /// The expiry times of the stored items that have a TTL.
    pub expiry_times: ExpiryTimes,
    /// Number of keys that had key metadata at the source.
    pub with_metadata: u64,
    pub expired: u64,
    /// Keys skipped because they already existed.
    pub existed: u64,
    /// Function libraries skipped because they already existed.
    pub libraries_existed: u64,
    pub libraries_failed: u64,
    pub failed: u64,
    /// Commands of an AOF that the cluster has refused.
    pub refused: u64,
    /// What modules of the source keep outside keys.
    pub left_out: BTreeSet<ModuleData>,
    /// The search indexes that were not recreated, each with its reason.
    pub refused_indexes: BTreeSet<String>,
}

impl ImportStats {
    /// The data outside keys that was left out.
    pub fn all_left_out(&self) -> Vec<String> {
        self.left_out.iter().map(ToString::to_string).chain(self.refused_indexes.clone()).collect()
    }

    /// Describes the data outside keys that was left out, if any.
    pub fn left_out_reason(&self) -> Option<String> {
        let advice = match self.left_out.iter().any(ModuleData::is_search_indexes) {
            true => ". Indexes need FT._LIST and FT.INFO at a running server: otherwise repeat their FT.CREATE",
            false => "",
        };
        let all = self.all_left_out();
        (!all.is_empty()).then(|| format!("left out: {}{advice}", all.join(", ")))
    }

    /// Warnings for the operator that do not involve missing keys.
    pub fn notes(&self) -> impl Iterator<Item = String> + use<> {
        let count = self.with_metadata;
        (count > 0)
            .then(|| format!("keys that come without their metadata, which only Redis uses: {count}"))
            .into_iter()
    }
}

/// Progress of loading a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadProgress {
    pub bytes: u64,
    pub total_bytes: u64,
    pub keys: u64,
}

impl LoadProgress {
    /// Adds the progress within the next file to this running total.
    pub(super) fn and(self, next: Self) -> Self {
        Self { bytes: self.bytes + next.bytes, keys: self.keys + next.keys, ..self }
    }

    pub fn percent(&self) -> u64 {
        self.bytes * 100 / self.total_bytes.max(1)
    }
}

/// A connection to the target node.
pub struct Target {
    pub(super) server: Server,
    pub connection: Connection,
    pub(crate) database: u64,
    pub(super) handoff: Handoff,
    pub replace: bool,
    /// Whether the source has other shards, whose connections replay the same changes of functions and indexes.
    pub(super) is_one_of_many_shards: bool,
    /// The source's replication offset after its search indexes were listed. Writes before it are replayed against
    /// index definitions that are newer than they are.
    pub(super) indexes_offset: Option<u64>,
    /// The database selected at the start of the replication stream that follows the last RDB file.
    pub(super) stream_database: u64,
    /// How many keys and writes were refused, by reason or command.
    named: HashMap<String, u64>,
    batch_items: usize,
    batch: Vec<Vec<Vec<u8>>>,
    bytes: usize,
    /// Keys that SCAN has returned twice, so that they are counted only once.
    pub again: HashSet<Vec<u8>>,
    /// Keys whose RESTORE had an unknown outcome.
    unsure: HashSet<Vec<u8>>,
    pub stats: ImportStats,
    /// A sample of the stored items, if the caller wants to verify them.
    pub sample: Option<Sample>,
    /// The target's command names in upper case, fetched on first use. Empty if it does not list them.
    commands: Option<HashSet<Vec<u8>>>,
    /// Callback for items that cannot be stored.
    pub(super) report_warning: fn(String),
}

/// Whether a retry may succeed. Unlike a backup, an import also waits for a full disk to get space (MISCONF).
pub(super) fn is_transient(reason: &str) -> bool {
    crate::replies::is_transient(reason) || reason.starts_with("MISCONF")
}

/// Connects for a bulk load. With the default `pipeline-order`, a busy source would outrun it.
pub(super) async fn connect(server: &Server) -> Result<Connection, Error> {
    let mut connection = server.connect().await?;
    match connection.call(&[&b"CLIENT"[..], b"PIPELINE-ORDER", b"PER-KEY"]).await {
        // A user who may not send the command gets a slower load.
        Ok(_) | Err(Error::Reply(_)) => Ok(connection),
        Err(error) => Err(error),
    }
}

impl Target {
    /// Connects. With `replace`, imported keys overwrite existing ones.
    ///
    /// # Errors
    /// If the node cannot be reached, or refuses the password.
    pub async fn connect(server: Server, replace: bool, report_warning: fn(String)) -> Result<Self, Error> {
        let connection = connect(&server).await?;
        Ok(Self {
            server,
            connection,
            database: 0,
            handoff: Handoff::default(),
            replace,
            is_one_of_many_shards: false,
            indexes_offset: None,
            stream_database: 0,
            named: HashMap::new(),
            batch_items: BATCH_ITEMS,
            batch: Vec::new(),
            bytes: 0,
            again: HashSet::new(),
            unsure: HashSet::new(),
            stats: ImportStats::default(),
            sample: None,
            commands: None,
            report_warning,
        })
    }

    /// Begins a hold, and writes under it: expiry times are then stored as held times (see `expiry`).
    pub async fn begin_hold(&mut self, hold: &super::Hold) -> Outcome {
        hold.begin().await?;
        self.server = hold.target.clone();
        self.connection = connect(&self.server).await.map_err(unreachable)?;
        Ok(())
    }

    /// Switches to large batches, at the cost of other clients' latency.
    pub fn use_large_batches(&mut self) {
        self.batch_items = FAST_BATCH_ITEMS;
    }

    /// Selects the database for the next items.
    pub async fn select(&mut self, database: u64) -> Outcome {
        self.send().await?;
        self.database = database;
        let selected = self.connection.call(&[b"SELECT", database.to_string().as_bytes()]).await;
        selected.map(drop).map_err(|error| match &error {
            Error::Reply(reason) if reason.contains("out of range") => failed(format!(
                "database {database} does not exist here: start the nodes with --databases {}",
                database + 1
            )),
            error => failed(format!("database {database}: {error}")),
        })
    }

    /// Reconnects if the connection is lost.
    async fn reconnect(&mut self) -> Result<(), Error> {
        if self.connection.has_failed() {
            self.connection = connect(&self.server).await?;
            self.connection.call(&[b"SELECT", self.database.to_string().as_bytes()]).await?;
        }
        Ok(())
    }

    /// Loads a function library.
    pub async fn add_library(&mut self, code: &[u8]) -> Outcome {
        let command: &[&[u8]] =
            if self.replace { &[b"FUNCTION", b"LOAD", b"REPLACE", code] } else { &[b"FUNCTION", b"LOAD", code] };
        match self.connection.call(command).await {
            Err(Error::Reply(reason)) if reason.contains("already exists") => {
                (self.report_warning)(format!("a function library stays as it is: {reason}"));
                self.stats.libraries_existed += 1;
                Ok(())
            }
            Err(Error::Reply(reason)) if !is_transient(&reason) => {
                let name = code.split(|byte| *byte == b'\n').next().unwrap_or_default().escape_ascii();
                (self.report_warning)(format!("a function library does not load here ({name}): {reason}"));
                self.stats.libraries_failed += 1;
                Ok(())
            }
            loaded => loaded.map(drop).map_err(|error| failed(format!("a function library: {error}"))),
        }
    }

    /// Recreates the search indexes of a source.
    pub async fn add_indexes(&mut self, wanted: &Indexes) -> Outcome {
        wanted.caveat().into_iter().for_each(self.report_warning);
        let (begun, server, replaces) = (Instant::now(), &self.server, self.replace);
        self.stats.refused_indexes = loop {
            let adding = async { indexes::add(&mut Endpoint::direct(server.clone()).await?, wanted, replaces).await };
            match adding.await {
                Err(crate::replies::Error::Transient(_)) if begun.elapsed() < RETRY_TIMEOUT => {}
                refused => break BTreeSet::from_iter(refused?),
            }
            tokio::time::sleep(PAUSE).await;
        };
        Ok(())
    }

    /// Adds an item to the batch, and sends the batch when it is full.
    pub async fn store(&mut self, item: FileItem) -> Outcome {
        if is_mirror_key(&item.key) {
            return Ok(());
        }
        let mut payload = match item.value {
            FileValue::Payload(payload) => payload,
            FileValue::Foreign(reason) => {
                self.refuse(&item.key, &reason);
                return Ok(());
            }
        };
        let mut deadline_ms = item.deadline_ms;
        if self.server.is_follower {
            deadline_ms = deadline_ms.map(held);
            payload = rewrite::with_field_expiry(&payload, held).unwrap_or(payload);
        }
        if deadline_ms.is_some_and(|deadline_ms| deadline_ms <= clock::unix_ms()) {
            self.stats.expired += 1;
            return Ok(());
        }
        self.bytes += item.key.len() + payload.len();
        let deadline = deadline_ms.unwrap_or(0).to_string().into_bytes();
        let mut command = vec![b"RESTORE".to_vec(), item.key, deadline, payload, b"ABSTTL".to_vec()];
        if self.replace {
            command.push(b"REPLACE".to_vec());
        }
        if let Some(seconds) = item.idle_seconds {
            command.extend([b"IDLETIME".to_vec(), seconds.to_string().into_bytes()]);
        } else if let Some(frequency) = item.frequency {
            command.extend([b"FREQ".to_vec(), frequency.to_string().into_bytes()]);
        }
        command.extend(item.is_blessed.then(|| b"NO-EVICT".to_vec()));
        if item.flags != 0 {
            command.extend([b"FLAGS".to_vec(), item.flags.to_string().into_bytes()]);
        }
        if command[3].len() > WHOLE_BYTES_MAX && self.store_in_parts(&mut command, deadline_ms, item.is_blessed).await?
        {
            return Ok(());
        }
        self.batch.push(command);
        if self.batch.len() >= self.batch_items || self.bytes >= BATCH_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    /// Stores the large value of a RESTORE in parts, and retries during a failover. Returns false if the command must
    /// be sent after all.
    async fn store_in_parts(
        &mut self,
        command: &mut [Vec<u8>],
        expiry_ms: Option<u64>,
        is_blessed: bool,
    ) -> Result<bool, crate::ExitError> {
        self.send().await?;
        let payload = Bytes::from(std::mem::take(&mut command[3]));
        let (key, replaces, mut failed_at) = (&command[1], self.replace, None);
        let value = LargeValue { database: 0, key, payload: &payload, expiry_ms, is_blessed, replaces };
        let stored = loop {
            let reason = match self.reconnect().await {
                Ok(()) => match Box::pin(value.store(&mut Selected(&mut self.connection))).await {
                    Err(crate::replies::Error::Transient(reason)) => reason,
                    stored => break stored?,
                },
                Err(error) => error.to_string(),
            };
            self.unsure.insert(key.clone());
            if failed_at.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT {
                return Err(unreachable(reason));
            }
            tokio::time::sleep(PAUSE).await;
        };
        command[3] = payload.into();
        stored.map_or(Ok(false), |stored| self.note(command, stored).map(|()| true))
    }

    pub(super) fn is_all_sent(&self) -> bool {
        self.batch.is_empty()
    }

    /// Stores the items of the batch, and retries during a failover.
    pub async fn send(&mut self) -> Outcome {
        let mut batch = std::mem::take(&mut self.batch);
        self.bytes = 0;
        let begun = Instant::now();
        while !batch.is_empty() {
            let replies = self.connection.pipeline(&batch).await;
            let mut last = None;
            let mut left = Vec::new();
            for (command, reply) in batch.into_iter().zip(replies) {
                match reply {
                    Err(Error::Reply(reason)) if !is_transient(&reason) => self.note(&command, Err(reason))?,
                    Err(error) => {
                        self.unsure.insert(command[1].clone());
                        left.push(command);
                        last = Some(error);
                    }
                    Ok(_) => self.note(&command, Ok(()))?,
                }
            }
            batch = left;
            while let Some(error) = last.take() {
                if begun.elapsed() > RETRY_TIMEOUT {
                    return Err(unreachable(error));
                }
                tokio::time::sleep(PAUSE).await;
                last = self.reconnect().await.err();
            }
        }
        Ok(())
    }

    /// Records the outcome of one RESTORE.
    fn note(&mut self, command: &[Vec<u8>], stored: Result<(), String>) -> Outcome {
        let key = &command[1];
        let was_unsure = self.unsure.remove(key);
        match stored {
            Ok(()) if self.again.remove(key) => {}
            Ok(()) => self.count(command),
            Err(reason) if reason.starts_with("BUSYKEY") && was_unsure => self.count(command),
            Err(reason) if reason.starts_with("BUSYKEY") => {
                self.stats.existed += u64::from(!self.again.remove(key));
            }
            Err(reason) if reason.starts_with("OOM") => {
                let stored = self.stats.stored;
                return Err(failed(format!("the memory is full. Keys imported before: {stored}. {reason}")));
            }
            Err(reason) if self.is_fenced(&reason) => return Err(failed(format!("{FENCED}. Begin again"))),
            Err(reason) => self.refuse(key, &reason),
        }
        Ok(())
    }

    /// Counts an item that this RESTORE has stored.
    fn count(&mut self, command: &[Vec<u8>]) {
        let deadline_ms = std::str::from_utf8(&command[2]).ok().and_then(|text| text.parse().ok()).filter(|ms| *ms > 0);
        self.stats.stored += 1;
        if let Some(deadline_ms) = deadline_ms {
            self.stats.expiry_times.add(deadline_ms, clock::unix_ms());
        }
        if let Some(sample) = &mut self.sample {
            sample.offer(self.database, &command[1], deadline_ms, &command[3]);
        }
    }

    fn refuse(&mut self, key: &[u8], reason: &str) {
        self.stats.failed += 1;
        self.name(reason.to_owned(), format!("{}: {reason}", user_data(key.escape_ascii())));
    }

    /// Reports the first refusals of each kind, so that a frequent kind does not hide another.
    fn name(&mut self, kind: String, refused: String) {
        if self.named.len() < KINDS_MAX
            && *self.named.entry(kind).and_modify(|count| *count += 1).or_insert(1) <= NAMED_MAX
        {
            (self.report_warning)(refused);
        }
    }

    /// Fetches the cluster's command names, if the user has the permission.
    async fn fetch_command_names(&mut self) -> Result<(), StopReason> {
        if self.commands.is_none() {
            let list = match self.connection.call(&[b"COMMAND", b"LIST"]).await {
                Err(Error::Reply(_)) => Value::Null,
                list => list.map_err(|error| StopReason::Gap(format!("writes may be missing here: {error}")))?,
            };
            let names = list.as_slice().unwrap_or_default().iter().filter_map(Value::as_bytes);
            self.commands = Some(names.map(|name| name.to_ascii_uppercase()).collect());
        }
        Ok(())
    }

    /// Applies a source's writes in order. Returns descriptions of those that were refused permanently.
    pub(super) async fn repeat(&mut self, writes: &[Vec<Bytes>]) -> Result<Vec<String>, StopReason> {
        self.switch_node_if_needed().await?;
        self.fetch_command_names().await?;
        self.stats.with_metadata += writes.iter().filter(|write| has_metadata(write)).count() as u64;
        let commands = self.commands.as_ref().filter(|commands| !commands.is_empty());
        // One unknown command would void a whole transaction.
        let writes = writes.iter().flat_map(|write| translated(write));
        let writes = divided(writes, self.handoff.is_in_transaction).into_iter();
        let (mut writes, unknown): (Vec<_>, Vec<_>) =
            writes.partition(|write| commands.is_none_or(|known| known.contains(&write[0].to_ascii_uppercase())));
        let mut refused = Vec::new();
        for write in unknown.into_iter().filter(|write| !is_about_producers(write)) {
            refused.push(self.refuse_write(&write, "the cluster has no such command"));
        }
        let now_ms = clock::unix_ms();
        writes.iter_mut().for_each(|write| hold_write(write, now_ms));
        let replies = self.connection.pipeline(&writes).await;
        writes.iter().for_each(|write| self.handoff.note(write, &mut self.database));
        for (write, reply) in writes.iter().zip(replies) {
            let errors = match reply {
                // The replies inside EXEC.
                Ok(Value::Array(replies)) => replies.into_iter().filter_map(error_of).collect(),
                Ok(_) => continue,
                Err(error) => vec![error],
            };
            for error in errors {
                match error {
                    Error::Reply(reason) if reason.starts_with("OOM") => {
                        return Err(failed(format!("the memory is full: {reason}")).into());
                    }
                    Error::Reply(reason) if self.is_fenced(&reason) => return Err(StopReason::Gap(FENCED.to_owned())),
                    Error::Reply(reason) if self.is_one_of_many_shards && is_duplicate(write, &reason) => {}
                    Error::Reply(reason) if self.indexes_offset.is_some() && is_settled(write, &reason) => {}
                    Error::Reply(reason) if !is_transient(&reason) => {
                        refused.push(self.refuse_write(write, &reason));
                    }
                    error => return Err(StopReason::Gap(format!("writes may be missing here: {error}"))),
                }
            }
        }
        Ok(refused)
    }
}

const FENCED: &str = "the import was interrupted for so long that clients may have written to the cluster";

impl Target {
    /// Whether an error says that the hold was interrupted since this connection was opened.
    fn is_fenced(&self, reason: &str) -> bool {
        self.server.is_follower && reason.contains("READONLY")
    }

    fn refuse_write(&mut self, write: &[Bytes], reason: &str) -> String {
        let command = write[0].escape_ascii().to_string();
        let key = write.get(1).map(|key| format!(" {}", user_data(key.escape_ascii()))).unwrap_or_default();
        let refused = format!("{command}{key}: {reason}");
        self.name(command.to_ascii_uppercase(), refused.clone());
        refused
    }
}

/// A connection that has its database selected already.
struct Selected<'a>(&'a mut Connection);

impl Channel for Selected<'_> {
    fn is_larder(&self) -> bool {
        true
    }

    async fn send(&mut self, _: u16, commands: Vec<Command>) -> crate::replies::Result<Vec<Reply>> {
        let replies = self.0.pipeline(&commands).await.into_iter().map(|reply| match reply {
            Ok(value) => Ok(Ok(value)),
            Err(Error::Reply(reason)) => Ok(Err(reason)),
            Err(error) => Err(crate::replies::Error::Transient(error.to_string())),
        });
        replies.collect()
    }
}

fn error_of(reply: Value) -> Option<Error> {
    match reply {
        Value::Error(text) => Some(Error::Reply(String::from_utf8_lossy(&text).into_owned())),
        _ => None,
    }
}
