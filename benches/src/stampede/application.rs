//! A look-aside application: writers raise the versions of rows, and slow readers cache them.

use super::{Result, milliseconds};
use cluster_harness::process::Postgres;
use larder_client::Larder;
use larder_follow::postgres::{Connection, Source};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

pub(super) const ROUND: Duration = Duration::from_secs(1);
const ROWS: usize = 100;
/// The number of readers and of writers, each with the period of its requests.
const READERS: (usize, Duration) = (32, Duration::from_millis(10));
const WRITERS: (usize, Duration) = (2, Duration::from_millis(20));
/// A reader takes up to this long between its query and its SET.
const COMPUTE_MS_MAX: u64 = 40;
/// The same for each client of a crowd.
const CROWD_COMPUTE: Duration = Duration::from_millis(200);
/// How long a request is retried.
const RETRY_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) fn schema() -> String {
    format!(
        "CREATE TABLE items (id int PRIMARY KEY, version bigint DEFAULT 0); \
         INSERT INTO items SELECT generate_series(0, {ROWS}); CREATE PUBLICATION larder FOR TABLE items"
    )
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// GET and SET; writers send DEL.
    Plain,
    /// CACHE.GET and CACHE.SET; writers send CACHE.INVALIDATE.
    Leases,
    /// The same, but `larder follow` invalidates.
    Feed,
}

#[derive(Clone, Default, serde::Serialize)]
pub(super) struct Outcome {
    pub reads: u64,
    pub writes: u64,
    /// The readers' queries to the database.
    pub queries: u64,
    /// Reads that returned an older version than a write that had ended before they began, and the longest such time.
    pub stale_reads: u64,
    pub stalest_ms: f64,
    /// Cached values that differed from the database after a round, and all that were cached then.
    pub stayed_stale: u64,
    pub compared: u64,
}

struct Record {
    outcome: Outcome,
    /// For each row, the versions that writes have stored, with the times at which the writes ended.
    writes: Vec<Vec<(u64, Instant)>>,
}

#[derive(Clone)]
pub(super) struct Application {
    way: Way,
    addresses: Vec<String>,
    source: Source,
    record: Arc<Mutex<Record>>,
}

/// A connection to Postgres that is opened on demand, and again after an error.
type Database = tokio::sync::Mutex<Option<Connection>>;

impl Application {
    pub fn new(way: Way, addresses: Vec<String>, url: &str) -> Result<Self> {
        let source = Source::parse(url, |name| (name == "PGPASSWORD").then(|| Postgres::PASSWORD.into()))?;
        let record = Record { outcome: Outcome::default(), writes: vec![Vec::new(); ROWS] };
        Ok(Self { way, addresses, source, record: Arc::new(Mutex::new(record)) })
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn outcome(&self) -> Outcome {
        self.record().outcome.clone()
    }

    /// Lets `clients` miss the last row at once, which no round uses. Returns their queries.
    pub async fn crowd(&self, clients: usize) -> Result<u64> {
        let (database, mut caches, mut tasks) = (Arc::new(Database::default()), Vec::new(), JoinSet::new());
        self.sql(&database, "SELECT 1").await?;
        for _ in 0..clients {
            caches.push(Larder::connect(&self.addresses).await?);
        }
        for cache in caches {
            let (this, database) = (self.clone(), Arc::clone(&database));
            tasks.spawn(async move { this.read(&cache, &database, ROWS, CROWD_COMPUTE).await.map(drop) });
        }
        tasks.join_all().await.into_iter().collect::<Result<()>>()?;
        Ok(std::mem::take(&mut self.record().outcome.queries))
    }

    /// Runs readers and writers for a [`ROUND`], and waits for their last requests.
    pub async fn round(&self, round: usize) -> Result<()> {
        let (mut clients, mut tasks) = (Vec::new(), JoinSet::new());
        for _ in 0..READERS.0 + WRITERS.0 {
            let database = Database::default();
            self.sql(&database, "SELECT 1").await?;
            clients.push((Larder::connect(&self.addresses).await?, database));
        }
        let end = Instant::now() + ROUND;
        for (number, (cache, database)) in clients.into_iter().enumerate() {
            let (this, is_reader) = (self.clone(), number < READERS.0);
            tasks.spawn(async move {
                let mut ticks = interval(if is_reader { READERS.1 } else { WRITERS.1 });
                ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
                let mut rng = StdRng::seed_from_u64(((round << 16) | number) as u64);
                while Instant::now() < end {
                    ticks.tick().await;
                    // The square favours the first rows.
                    let row = (rng.random::<f64>().powi(2) * ROWS as f64) as usize;
                    let compute = Duration::from_millis(rng.random_range(0..=COMPUTE_MS_MAX));
                    match is_reader {
                        true => this.checked_read(&cache, &database, row, compute).await?,
                        false => this.write(&cache, &database, row).await?,
                    }
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    /// Compares the cache with the database, while no request runs.
    pub async fn count_stale(&self) -> Result<()> {
        let (cache, database) = (Larder::connect(&self.addresses).await?, Database::default());
        if self.way == Way::Feed {
            // While the feed lags, stale values would be hidden.
            let probe = || async {
                cache.run(("CACHE.SET", "probe", 1, "TAGS", 1, "probe")).await?;
                Ok(cache.call::<Option<u64>>(("GET", "probe")).await?.ok_or("the feed lags")?)
            };
            retry(probe).await?;
        }
        for row in 0..ROWS {
            let Some(cached) = cache.call::<Option<u64>>(("GET", key(row))).await? else { continue };
            let is_stale = cached != self.sql(&database, &select(row)).await?;
            let outcome = &mut self.record().outcome;
            outcome.compared += 1;
            outcome.stayed_stale += u64::from(is_stale);
        }
        Ok(())
    }

    async fn checked_read(&self, cache: &Larder, database: &Database, row: usize, compute: Duration) -> Result<()> {
        let start = Instant::now();
        let version = retry(|| self.read(cache, database, row, compute)).await?;
        let Record { outcome, writes } = &mut *self.record();
        outcome.reads += 1;
        if let Some((_, ended)) = writes[row].iter().find(|(newer, ended)| *newer > version && *ended < start) {
            outcome.stale_reads += 1;
            outcome.stalest_ms = outcome.stalest_ms.max(milliseconds(start - *ended));
        }
        Ok(())
    }

    async fn read(&self, cache: &Larder, database: &Database, row: usize, compute: Duration) -> Result<u64> {
        let key = key(row);
        let (_, cached, token): (String, Option<u64>, Option<String>) = match self.way {
            Way::Plain => (String::new(), cache.call(("GET", &key)).await?, None),
            _ => cache.call(("CACHE.GET", &key, "LEASE", 2000, "WAIT", 5000)).await?,
        };
        if let Some(version) = cached {
            return Ok(version);
        }
        self.record().outcome.queries += 1;
        let version = self.sql(database, &select(row)).await?;
        sleep(compute).await;
        match token {
            Some(token) => cache.run(("CACHE.SET", &key, version, "TOKEN", token, "TAGS", 1, &key)).await?,
            None if self.way == Way::Plain => cache.run(("SET", &key, version)).await?,
            None => {}
        }
        Ok(version)
    }

    async fn write(&self, cache: &Larder, database: &Database, row: usize) -> Result<()> {
        let update = format!("UPDATE public.items SET version = version + 1 WHERE id = {row} RETURNING version");
        let (version, key) = (self.sql(database, &update).await?, key(row));
        match self.way {
            Way::Plain => cache.run(("DEL", &key)).await?,
            Way::Leases => retry(|| async { Ok(cache.run(("CACHE.INVALIDATE", "TAGS", 1, &key)).await?) }).await?,
            Way::Feed => {}
        }
        let mut record = self.record();
        record.outcome.writes += 1;
        record.writes[row].push((version, Instant::now()));
        Ok(())
    }

    /// Runs a statement that returns a number, until it succeeds.
    async fn sql(&self, database: &Database, sql: &str) -> Result<u64> {
        let attempt = || async {
            let mut idle = database.lock().await;
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => Connection::open(&self.source, &[]).await?,
            };
            let number = connection.row(sql).await?.get(0)?;
            *idle = Some(connection);
            Ok(number)
        };
        retry(attempt).await
    }
}

/// A row's key, which is also its tag.
fn key(row: usize) -> String {
    format!("items:{row}")
}

fn select(row: usize) -> String {
    format!("SELECT version FROM public.items WHERE id = {row}")
}

async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(_) if start.elapsed() < RETRY_MAX => sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}
