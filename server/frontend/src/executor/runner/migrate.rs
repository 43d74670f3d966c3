//! MIGRATE: copies keys to another server, and removes them from this cluster once that server has them.
//!
//! ```text
//! per group of keys:   leaders: DUMP and deadline    target: RESTORE ...        leaders: MIGRATED
//!                      (read atomically per key)     (all sent, then answers)   (removes a key if it is unchanged)
//! ```
//!
//! Redis blocks its whole server meanwhile; Larder goes on serving the keys. So a key that changes after it was read
//! stays here, and the reply says so. See `docs/internals/decisions/0013-migrate.md`.

use super::Runner;
use super::migrate_target::{MigrateTarget, TargetError};
use crate::executor::gates::Candidate;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use larder_base::clock::UnixMs;
use larder_commands::generic::dump::{self, DUMP};
use larder_commands::generic::migrate::Order;
use larder_commands::generic::migrated::MIGRATED;
use larder_commands::generic::ttl::PEXPIRETIME;
use larder_dispatch::batch::{Delivery, EncodedBatch, RoutedBatch};
use larder_dispatch::rejection::Rejection;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::number::parse_i64;
use larder_engine::spec::CommandSpec;
use larder_keyspace::key_map::Place;
use larder_protocol::scan::{self, Body, Header};
use larder_protocol::{Args, ProtocolVersion, ReplyBuffer};
use larder_replication::partition::Replies;
use std::sync::Arc;

/// Keys that are sent before the answers are read.
const KEYS_AT_ONCE: usize = 16;

/// A key with its serialized value and deadline.
struct SerializedKey<'a> {
    key: &'a [u8],
    place: Place,
    payload: Bytes,
    deadline: Option<UnixMs>,
}

/// The result for the keys so far.
#[derive(Default)]
struct MigrateReport {
    found: bool,
    /// The first error reply of the target.
    refused: Option<Vec<u8>>,
    /// Number of keys that changed after they were read.
    changed: usize,
}

/// Why MIGRATE ended early.
enum MigrateError {
    MigrateTarget(TargetError),
    Here(Rejection),
    /// A leader's error reply to DUMP, without the `-`.
    Unread(Vec<u8>),
}

impl From<TargetError> for MigrateError {
    fn from(fault: TargetError) -> Self {
        Self::MigrateTarget(fault)
    }
}

impl From<Rejection> for MigrateError {
    fn from(rejection: Rejection) -> Self {
        Self::Here(rejection)
    }
}

impl Runner {
    /// Runs MIGRATE. Everything before it in the batch is answered.
    pub async fn migrate(&mut self, candidate: &Candidate<'_>, out: &mut ReplyBuffer) -> Result<(), Rejection> {
        let order = match Order::parse(candidate.args) {
            Ok(order) => order,
            Err(error) => {
                error.write(out);
                return Ok(());
            }
        };
        self.recorder.stop();
        let mut report = MigrateReport::default();
        let stopped = self.move_keys(&order, candidate.args, &mut report).await;
        let text = match (report.refused, stopped) {
            (Some(refused), _) => [b"ERR Target instance replied with error: ", &refused[..]].concat(),
            (None, Err(MigrateError::MigrateTarget(fault))) => fault.to_string().into_bytes(),
            (None, Err(MigrateError::Here(rejection))) => return Err(rejection),
            (None, Err(MigrateError::Unread(error))) => error,
            (None, Ok(())) if report.changed > 0 => {
                let count = report.changed;
                format!(
                    "ERR {count} keys were changed while they were sent, and stay: the target has them as they were"
                )
                .into_bytes()
            }
            (None, Ok(())) => {
                if report.found {
                    out.ok();
                } else {
                    out.simple("NOKEY");
                }
                return Ok(());
            }
        };
        out.error_bytes(&text);
        Ok(())
    }

    async fn move_keys(
        &mut self,
        order: &Order<'_>,
        args: Args<'_>,
        report: &mut MigrateReport,
    ) -> Result<(), MigrateError> {
        let mut target = None;
        let keys: Vec<&[u8]> = order.keys.clone().map(|at| &args[at]).collect();
        for keys in keys.chunks(KEYS_AT_ONCE) {
            let parcels = self.pack(keys).await?;
            if parcels.is_empty() {
                continue;
            }
            report.found = true;
            let target = match &mut target {
                Some(target) => target,
                none => {
                    let mut reached = MigrateTarget::connect(order.host, order.port, order.timeout).await?;
                    if let Some(refused) = greet(&mut reached, order).await? {
                        report.refused = Some(refused);
                        return Ok(());
                    }
                    none.insert(reached)
                }
            };
            let (arrived, sent) = self.send(order, target, &parcels, report).await;
            if !order.copy {
                report.changed += self.remove_sent_keys(&arrived).await?;
            }
            sent?;
        }
        Ok(())
    }

    /// Sends keys and reads the answers. Returns the keys that the target has stored, even if the connection failed.
    async fn send<'p, 'a>(
        &self,
        order: &Order<'_>,
        target: &mut MigrateTarget,
        parcels: &'p [SerializedKey<'a>],
        report: &mut MigrateReport,
    ) -> (Vec<&'p SerializedKey<'a>>, Result<(), TargetError>) {
        let mut arrived = Vec::new();
        let now = self.dispatcher.now().wall();
        // Keys that have expired by now are not sent.
        let alive = parcels.iter().filter(|parcel| parcel.deadline.is_none_or(|deadline| deadline > now));
        let alive: Vec<&SerializedKey<'_>> = alive.collect();
        for parcel in &alive {
            let ttl = parcel.deadline.map_or(0, |deadline| deadline - now).to_string();
            let name: &[u8] = if self.session.port.is_cluster() { b"RESTORE-ASKING" } else { b"RESTORE" };
            let replace = order.replace.then_some(&b"REPLACE"[..]);
            let words = [name, parcel.key, ttl.as_bytes(), &parcel.payload];
            if let Err(fault) = target.send(words.into_iter().chain(replace)).await {
                return (arrived, Err(fault));
            }
        }
        for parcel in alive {
            match target.answer().await {
                Ok(Ok(())) => arrived.push(parcel),
                Ok(Err(refused)) => {
                    report.refused.get_or_insert(refused);
                }
                Err(fault) => return (arrived, Err(fault)),
            }
        }
        (arrived, Ok(()))
    }

    /// Reads the values and deadlines of some keys from their leaders. Keys that do not exist are left out.
    async fn pack<'a>(&self, keys: &[&'a [u8]]) -> Result<Vec<SerializedKey<'a>>, MigrateError> {
        let read = keys.iter().map(|key| async {
            let place = self.cached.map.place(key);
            let commands: [(&'static CommandSpec, &[&[u8]]); 2] = [(&DUMP, &[b"", key]), (&PEXPIRETIME, &[b"", key])];
            let replies = self.ask(place, &commands).await?;
            let payload = bulk(&replies, 0)?;
            let deadline = parse_i64(number(replies.get(1))).ok_or(Rejection::Malformed)?;
            let deadline = u64::try_from(deadline).ok();
            Ok(payload.map(|payload| SerializedKey { key, place, payload, deadline }))
        });
        let read: Vec<Result<_, MigrateError>> = join_all(read).await;
        read.into_iter().filter_map(Result::transpose).collect()
    }

    /// Removes the keys that arrived, unless they have changed. Returns how many had changed.
    async fn remove_sent_keys(&mut self, arrived: &[&SerializedKey<'_>]) -> Result<usize, Rejection> {
        for parcel in arrived {
            self.written.mark(parcel.place.partition);
        }
        let removed = arrived.iter().map(|parcel| async {
            let seed = self.dispatcher.partition(parcel.place.partition).seed();
            let fingerprint = dump::fingerprint(seed, &parcel.payload);
            let deadline = parcel.deadline.map_or_else(|| "-1".to_string(), |deadline| deadline.to_string());
            let words: [&[u8]; 4] = [b"", parcel.key, &fingerprint, deadline.as_bytes()];
            let replies = self.ask(parcel.place, &[(&MIGRATED, &words)]).await?;
            Ok(replies.get(0) == b":1\r\n")
        });
        let removed: Vec<Result<bool, Rejection>> = join_all(removed).await;
        let mut changed = 0;
        for removed in removed {
            changed += usize::from(!removed?);
        }
        Ok(changed)
    }

    /// Runs commands atomically at the leader of a slot, and returns the replies.
    async fn ask(&self, place: Place, commands: &[(&'static CommandSpec, &[&[u8]])]) -> Result<Replies, Rejection> {
        let options = CommandOptions { version: ProtocolVersion::Resp2, ..self.options() };
        let mut bytes = BytesMut::new();
        for (spec, words) in commands {
            let mut end = 0;
            let range = |word: &&[u8]| {
                end += word.len() as u32;
                (end - word.len() as u32, end)
            };
            let ranges: Vec<(u32, u32)> = words.iter().map(range).collect();
            encoded_batch::encode(&mut bytes, spec, options, Args::new(&words.concat(), &ranges));
        }
        let partition = Arc::clone(self.dispatcher.partition(place.partition));
        let batch = EncodedBatch::inspect(bytes.freeze(), partition.seed()).map_err(|_| Rejection::Malformed)?;
        let routed = RoutedBatch { port: self.port_for(partition.id(), true), partition, batch, whole: true };
        match self.dispatcher.coordinator.deliver(&routed, self.dispatcher.now()).await {
            Delivery::Applied(replies) => Ok(replies),
            Delivery::Dirty => Err(Rejection::Uncertain),
            Delivery::Failed(failure) => Err(self.dispatcher.router.rejection(failure, place.slot)),
        }
    }
}

/// Authenticates and selects the database. Returns the first error reply of the target, if there is one.
async fn greet(target: &mut MigrateTarget, order: &Order<'_>) -> Result<Option<Vec<u8>>, TargetError> {
    let database = order.database.to_string();
    if let Some((user, password)) = order.credentials {
        target.send([&b"AUTH"[..]].into_iter().chain(user).chain([password])).await?;
    }
    target.send([&b"SELECT"[..], database.as_bytes()]).await?;
    let mut refused = None;
    for _ in 0..1 + usize::from(order.credentials.is_some()) {
        if let Err(error) = target.answer().await? {
            refused.get_or_insert(error);
        }
    }
    Ok(refused)
}

/// The contents of a bulk string reply, or `None` if it is null. An error reply is passed on.
fn bulk(replies: &Replies, index: usize) -> Result<Option<Bytes>, MigrateError> {
    let reply = replies.get(index);
    match scan::header(reply) {
        Ok(Some(Header { length, body: Body::Bytes(bytes) })) => {
            let body = reply.get(length..length + bytes).ok_or(Rejection::Malformed)?;
            Ok(Some(replies.bytes.slice_ref(body)))
        }
        Ok(Some(Header { body: Body::None, .. })) if reply.starts_with(b"$-1") => Ok(None),
        _ => {
            let error = reply.strip_prefix(b"-").and_then(|rest| rest.strip_suffix(b"\r\n"));
            Err(error.map_or(MigrateError::Here(Rejection::Malformed), |error| MigrateError::Unread(error.to_vec())))
        }
    }
}

/// The digits of an integer reply.
fn number(reply: &[u8]) -> &[u8] {
    reply.strip_prefix(b":").and_then(|rest| rest.strip_suffix(b"\r\n")).unwrap_or_default()
}
