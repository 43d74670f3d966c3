//! The loop of a feed: it reads transactions, invalidates their tags, and tells both servers how far it has got.

use crate::Error;
use crate::cache::Cache;
use crate::catalog::Catalog;
use crate::pgoutput::{self, Lsn, Message};
use crate::postgres::lost;
use crate::progress;
use crate::slot::{Session, Slot};
use crate::tags::{BATCH_SIZE, Collector, Tags};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const HEARTBEATS_PER_LAG: u32 = 5;
const HEARTBEAT_PERIOD_MAX: Duration = Duration::from_secs(1);
/// The most heartbeats that wait for the stream. Older ones are too old to be of use.
const HEARTBEATS_MAX: usize = 4096;
/// How long a batch waits for further transactions.
const LINGER: Duration = Duration::from_millis(2);
/// The first and the longest pause while a commit is not visible.
const VISIBILITY_PAUSE_MIN: Duration = Duration::from_millis(1);
const VISIBILITY_PAUSE_MAX: Duration = Duration::from_millis(20);
/// The silence after which the stream counts as lost. Each heartbeat asks for a keepalive.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the feed goes on without recording its position: longer than a stopped node is waited for.
const UNRECORDED_MAX: Duration = Duration::from_secs(75);

/// The end of the log. It is the insert position, because an asynchronous commit is visible before it is flushed.
/// Postgres streams only what is flushed, and may leave the rest for many seconds, so an empty message flushes it.
const LOG_END: &str = "SELECT lsn - '0/0', \
    CASE WHEN lsn > pg_current_wal_flush_lsn() THEN pg_logical_emit_message(true, 'larder', '') END \
    FROM pg_current_wal_insert_lsn() lsn";

/// All that was committed before `time_ms`, by Larder's clock, is before `position`.
struct Heartbeat {
    time_ms: u64,
    position: Lsn,
}

pub(crate) struct Feed<'a, 'b> {
    slot: &'a mut Slot<'b>,
    cache: &'a mut Cache,
    /// The position of its `progress` is the one up to which all invalidations are acknowledged.
    session: Session,
    collector: Collector,
    heartbeats: VecDeque<Heartbeat>,
    heard: Instant,
    /// The last position that Larder has recorded, and when.
    recorded: (Lsn, Instant),
}

impl<'a, 'b> Feed<'a, 'b> {
    pub fn new(slot: &'a mut Slot<'b>, cache: &'a mut Cache, mut session: Session) -> Self {
        let collector = Collector::new(std::mem::take(&mut session.rules));
        let recorded = (session.progress.position, Instant::now());
        Self { slot, cache, session, collector, heartbeats: VecDeque::new(), heard: Instant::now(), recorded }
    }

    pub async fn run(mut self) -> Error {
        let Err(error) = self.repeat().await;
        error
    }

    async fn repeat(&mut self) -> Result<std::convert::Infallible, Error> {
        let period = HEARTBEAT_PERIOD_MAX.min(self.slot.settings.lag_max / HEARTBEATS_PER_LAG);
        let (mut next_heartbeat, mut pause) = (Instant::now(), VISIBILITY_PAUSE_MIN);
        loop {
            if Instant::now() >= next_heartbeat {
                self.begin_heartbeat().await?;
                self.confirm().await?;
                next_heartbeat = Instant::now() + period;
            }
            self.report().await?;
            // A batch that waits takes no more transactions, or its newest one might never be visible.
            if self.collector.batch.transactions.is_empty() {
                self.read(next_heartbeat).await?;
            }
            if self.is_visible().await? {
                self.invalidate().await?;
                pause = VISIBILITY_PAUSE_MIN;
            } else {
                sleep(pause).await;
                pause = VISIBILITY_PAUSE_MAX.min(pause * 2);
            }
        }
    }

    /// Reads until `deadline`, or until shortly after there is something to invalidate or to report.
    async fn read(&mut self, mut deadline: Instant) -> Result<(), Error> {
        while let Ok(bytes) = timeout_at(deadline, self.session.stream.receive_copy()).await {
            Message::read(&bytes?).and_then(|message| self.collector.add(message)).ok_or_else(Error::malformed)?;
            self.heard = Instant::now();
            let batch = &self.collector.batch;
            let is_due = self.heartbeats.front().is_some_and(|heartbeat| heartbeat.position <= batch.position);
            if is_due || !batch.transactions.is_empty() {
                deadline = deadline.min(self.heard + LINGER);
            }
            if batch.is_full() || self.heard >= deadline {
                break;
            }
        }
        if self.heard.elapsed() > SILENCE_MAX { Err(lost("the stream is silent")) } else { Ok(()) }
    }

    /// Whether queries see the batch's transactions. Postgres streams a commit earlier, above all while that waits for
    /// a synchronous replica. A client could then store the old row after its invalidation.
    async fn is_visible(&mut self) -> Result<bool, Error> {
        let transactions = &self.collector.batch.transactions;
        if transactions.is_empty() {
            return Ok(true);
        }
        let snapshot: String = self.session.queries.row("SELECT pg_current_snapshot()").await?.get(0)?;
        sees_all(&snapshot, transactions).ok_or_else(Error::malformed)
    }

    async fn invalidate(&mut self) -> Result<(), Error> {
        let batch = std::mem::take(&mut self.collector.batch);
        match batch.tags {
            Tags::These(tags) => {
                for tags in Vec::from_iter(tags).chunks(BATCH_SIZE) {
                    self.cache.invalidate(tags).await?;
                }
            }
            Tags::All(reason) => {
                tracing::info!("invalidating all tagged keys: {reason}");
                self.cache.invalidate_tagged().await?;
            }
        }
        self.session.progress.position = self.session.progress.position.max(batch.position);
        Ok(())
    }

    /// The time is read first, so that the position and the catalog include all that was committed before it.
    async fn begin_heartbeat(&mut self) -> Result<(), Error> {
        let time_ms = self.cache.time_ms().await?;
        let queries = &mut self.session.queries;
        let position = queries.row(LOG_END).await?.get(0)?;
        // The stream has no DDL. The next session finds that the fingerprint differs, and invalidates everything.
        if Catalog::read(queries, self.slot.settings).await? != self.session.catalog {
            return Err(Error::Refused("the publication or its tables have changed".into()));
        }
        self.slot.state(queries).await?;
        if self.heartbeats.len() == HEARTBEATS_MAX {
            self.heartbeats.pop_front();
        }
        self.heartbeats.push_back(Heartbeat { time_ms, position });
        Ok(())
    }

    /// Records the position in Larder, and then lets Postgres discard the log before it.
    async fn confirm(&mut self) -> Result<(), Error> {
        let Session { stream, progress, .. } = &mut self.session;
        let (key, record) = (progress::key(&self.slot.settings.slot), progress.encode());
        // The key's partition may be restarting, while the others need their invalidations.
        let limit = self.slot.settings.lag_max / HEARTBEATS_PER_LAG;
        if self.recorded.1.elapsed() > UNRECORDED_MAX {
            self.cache.call(("SET", key, record)).await?;
            self.recorded = (progress.position, Instant::now());
        } else if self.cache.try_call(("SET", key, record), limit).await {
            self.recorded = (progress.position, Instant::now());
        }
        stream.send_copy(&pgoutput::status(self.recorded.0, true)).await
    }

    /// Sends Larder the newest heartbeat that the invalidations have passed.
    async fn report(&mut self) -> Result<(), Error> {
        let passed = self.heartbeats.partition_point(|heartbeat| heartbeat.position <= self.session.progress.position);
        let Some(Heartbeat { time_ms, .. }) = self.heartbeats.drain(..passed).next_back() else { return Ok(()) };
        self.cache.report(&self.slot.settings.slot, time_ms, self.slot.settings.lag_max).await
    }
}

/// Whether a snapshot, `xmin:xmax:running,...`, sees all these committed transactions. Its ids have 64 bits, of which
/// the stream has the lower 32.
fn sees_all(snapshot: &str, transactions: &[u32]) -> Option<bool> {
    let mut ids = snapshot.split([':', ',']).filter(|id| !id.is_empty()).map(|id| Some(id.parse::<u64>().ok()? as u32));
    let end = ids.nth(1)??;
    let running = ids.collect::<Option<Vec<_>>>()?;
    Some(transactions.iter().all(|id| (id.wrapping_sub(end) as i32) < 0 && !running.contains(id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_sees_what_has_ended() {
        let seen = |snapshot, ids: [u32; 4]| ids.map(|id| sees_all(snapshot, &[5, id]).unwrap());
        assert_eq!(seen("10:20:10,14", [10, 13, 14, 20]), [false, true, false, false]);
        assert_eq!(seen("10:10:", [9, 10, 11, 3]), [true, false, false, true]);
        // The lower 32 bits have wrapped around.
        assert_eq!(
            seen("4294967295:4294967306:4294967295", [u32::MAX - 1, u32::MAX, 9, 10]),
            [true, false, true, false]
        );
        assert_eq!(sees_all("10", &[]), None);
    }
}
