//! Decides whether a replication stream has caught up. Offsets are comparable only within one replication id, and a
//! replica's offset is current only while it hears from its primary.

use super::link::ReplicationOffset;
use super::status::{Phase, Status, Stream};
use crate::endpoint::server::Server;
use crate::endpoint::{evidence, info};
use crate::{ExitError, Outcome, failed, unreachable};
use larder_client::{Address, Connection};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const WATCH_PERIOD: Duration = Duration::from_secs(1);
const POLL_PERIOD: Duration = Duration::from_millis(20);
/// How long the last writes may stall. A primary pings its replicas every ten seconds.
const STALL_MAX: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest chain of replicas that is followed to its primary.
const HOPS_MAX: usize = 8;

/// What a server says about its replication.
struct Replication {
    place: ReplicationOffset,
    is_primary: bool,
    /// The server's primary, if it names one.
    upstream: Option<Address>,
}

impl Replication {
    async fn of(server: &Server) -> Result<Self, ExitError> {
        let mut connection = server.connect_plainly().await.map_err(unreachable)?;
        let text = info::section(&mut connection, "default").await.map_err(failed)?;
        evidence::staleness(&text).map_or(Ok(()), |reason| Err(failed(reason)))?;
        // Before Redis 4, the run id serves as the replication id.
        let history = info::field(&text, "master_replid").or_else(|| info::field(&text, "run_id"));
        let place = history.zip(info::field(&text, "master_repl_offset"));
        let (history, offset) = place.ok_or_else(|| failed("it does not report its replication offset"))?;
        let upstream = info::field::<String>(&text, "master_host").zip(info::field(&text, "master_port"));
        let is_primary = info::field::<String>(&text, "role").is_some_and(|role| role == "master");
        Ok(Self {
            place: ReplicationOffset { history, offset },
            is_primary,
            upstream: upstream.map(|it| Address::new(it.0, it.1)),
        })
    }
}

/// Returns the reason once `source` is no longer the stream's primary. Meanwhile records in `stream` whether `source`
/// may lack writes of its own primary.
pub(super) async fn until_replaced(stream: &Stream, source: &Server) -> String {
    let mut connection = None::<Connection>;
    while stream.primary.locate().await.address == source.address {
        let asked = async {
            let open = match connection.take() {
                Some(open) => open,
                None => source.connect_plainly().await?,
            };
            evidence::ask_staleness(connection.insert(open)).await
        };
        match asked.await {
            Ok(staleness) => *stream.trouble.lock() = staleness.map(str::to_owned),
            Err(_) => connection = None,
        }
        sleep(WATCH_PERIOD).await;
    }
    format!("{} is no longer the primary", source.address)
}

/// A replication offset of `source` that covers all writes acknowledged so far.
async fn goal(mut source: Server) -> Result<ReplicationOffset, ExitError> {
    let mut state = Replication::of(&source).await?;
    for _ in 0..HOPS_MAX {
        if state.is_primary {
            return Ok(state.place);
        }
        let Some(upstream) = state.upstream.clone().map(|address| source.at(address)) else { break };
        match timeout(CONNECT_TIMEOUT, Replication::of(&upstream)).await {
            Ok(Ok(next)) if next.place.history == state.place.history => (source, state) = (upstream, next),
            _ => break,
        }
    }
    // The primary is unreachable from here. If the replica's offset advances, its link is alive.
    let begun = Instant::now();
    while begun.elapsed() < STALL_MAX {
        sleep(WATCH_PERIOD / 4).await;
        let now = Replication::of(&source).await?.place;
        if now != state.place {
            return Ok(now);
        }
    }
    Err(failed("it is a replica that hears nothing from its primary"))
}

impl Status {
    /// Waits until all writes that the primaries have acknowledged so far are applied. If a primary does not report its
    /// offset, this waits for the writes already received, and then fails.
    pub async fn catch_up(&self) -> Outcome {
        let mut outcome = Ok(());
        for stream in self.streams() {
            let found = match stream.primary.confirm().await {
                Some(source) => goal(source).await,
                None => Err(unreachable("its Sentinel or cluster does not say whether it is still the primary")),
            };
            let address = stream.primary.server().address;
            let missing = |error: ExitError| {
                error.failure.because(format!("{address}: {error}. Its last writes may be missing here"))
            };
            let goal = found.unwrap_or_else(|error| {
                outcome = Err(missing(error));
                ReplicationOffset {
                    history: stream.history.lock().clone(),
                    offset: stream.received.load(Ordering::Relaxed),
                }
            });
            self.until_applied(&stream, &goal).await.map_err(|reason| missing(failed(reason)))?;
        }
        outcome
    }

    async fn until_applied(&self, stream: &Arc<Stream>, goal: &ReplicationOffset) -> Result<(), String> {
        let (mut last, mut moved) = (None, Instant::now());
        while moved.elapsed() < STALL_MAX {
            if self.phase() != Phase::Following || !self.streams().iter().any(|one| Arc::ptr_eq(one, stream)) {
                return Err("a new full sync has started".into());
            }
            let applied = (*stream.history.lock() == goal.history).then(|| stream.repeated.load(Ordering::Relaxed));
            if applied >= Some(goal.offset) {
                return Ok(());
            }
            if std::mem::replace(&mut last, applied) != applied {
                moved = Instant::now();
            }
            sleep(POLL_PERIOD).await;
        }
        let silence = if last.is_some() { "it sends nothing" } else { "it has another replication history" };
        Err(self.trouble().unwrap_or_else(|| silence.into()))
    }
}
