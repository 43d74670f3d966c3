//! Compares the latency of a cached query with that of an uncached one, in situations where few values can be stored.

use super::{NODES, Result, milliseconds};
use cluster_harness::process::{Cluster, Follow, Postgres};
use futures::future::{try_join, try_join_all};
use larder_client::{Caching, Larder};
use larder_follow::postgres::{Connection, Source};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};
use tokio::time::sleep;

pub(super) const COMPUTE: Duration = Duration::from_millis(300);
pub(super) const LAG_MAX: Duration = Duration::from_secs(2);
const READERS: usize = 16;
/// A reader pauses up to this long between its requests.
const PAUSE_MS_MAX: u64 = 300;

const SCHEMA: &str = "CREATE TABLE orders (id int PRIMARY KEY, version bigint); INSERT INTO orders VALUES (1, 0); \
    CREATE PUBLICATION larder FOR TABLE orders";
/// The steps of a migration, each after a quarter of the run. In the third quarter the table is not published.
const MIGRATION: [&str; 3] = [
    "ALTER TABLE public.orders ADD COLUMN note text",
    "CREATE TABLE public.new (LIKE public.orders INCLUDING ALL); INSERT INTO public.new SELECT * FROM public.orders; \
     ALTER TABLE public.orders RENAME TO old; ALTER TABLE public.new RENAME TO orders",
    "ALTER PUBLICATION larder SET TABLE public.orders",
];

#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(super) enum Situation {
    NoCache,
    BusyTable,
    LaggingFeed,
    Migration,
}

impl Situation {
    pub const ALL: [Self; 4] = [Self::NoCache, Self::BusyTable, Self::LaggingFeed, Self::Migration];

    pub fn name(self) -> &'static str {
        match self {
            Self::NoCache => "no cache",
            Self::BusyTable => "ten writes a second",
            Self::LaggingFeed => "lagging feed",
            Self::Migration => "migration",
        }
    }

    fn write_period(self) -> Duration {
        Duration::from_millis(if self == Self::Migration { 1000 } else { 100 })
    }
}

#[derive(serde::Serialize)]
pub(super) struct Row {
    pub situation: Situation,
    pub requests: usize,
    pub queries: u64,
    pub median_ms: f64,
    pub p99_ms: f64,
    /// The longest time from a commit to the start of a request that returned an older row.
    pub stalest_ms: f64,
}

struct Run {
    situation: Situation,
    start: Instant,
    length: Duration,
    /// When each version of the row was replaced.
    replaced: RefCell<Vec<Instant>>,
    queries: Cell<u64>,
    stalest: Cell<Duration>,
}

impl Run {
    async fn write(&self, mut database: Connection) -> Result<()> {
        let mut steps = MIGRATION.into_iter().zip(1..).filter(|_| self.situation == Situation::Migration).peekable();
        while self.start.elapsed() < self.length {
            if let Some((sql, _)) = steps.next_if(|(_, quarters)| self.start.elapsed() >= self.length / 4 * *quarters) {
                database.query(sql).await?;
            }
            database.query("UPDATE public.orders SET version = version + 1").await?;
            self.replaced.borrow_mut().push(Instant::now());
            sleep(self.situation.write_period()).await;
        }
        Ok(())
    }

    async fn compute(&self, database: &mut Connection) -> Result<u64> {
        self.queries.set(self.queries.get() + 1);
        let version = database.row("SELECT version FROM public.orders").await?.get(0)?;
        sleep(COMPUTE).await;
        Ok(version)
    }

    /// Returns the latencies of one reader.
    async fn read(&self, cache: Larder, mut database: Connection, seed: u64) -> Result<Vec<Duration>> {
        let (mut rng, caching, mut latencies) =
            (StdRng::seed_from_u64(seed), Caching::default().tags("orders"), Vec::new());
        while self.start.elapsed() < self.length {
            sleep(Duration::from_millis(rng.random_range(0..=PAUSE_MS_MAX))).await;
            let start = Instant::now();
            let version = match self.situation {
                Situation::NoCache => self.compute(&mut database).await?,
                _ => cache.get_or_compute("latest", &caching, || self.compute(&mut database)).await?,
            };
            latencies.push(start.elapsed());
            let age = self.replaced.borrow().get(version as usize).map(|at| start.saturating_duration_since(*at));
            self.stalest.set(self.stalest.get().max(age.unwrap_or_default()));
        }
        Ok(latencies)
    }
}

pub(super) fn measure(situation: Situation, length: Duration) -> Result<Row> {
    let (postgres, cluster) = (Postgres::start()?, Cluster::start(NODES, &[]));
    postgres.sql(SCHEMA);
    let (url, lag) = (postgres.url("postgres"), format!("{}s", LAG_MAX.as_secs()));
    let addresses: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let follow = Follow::start(&[&url, "--node", &addresses[0], "--max-lag", &lag]);
    follow.wait_log("following the publication");
    postgres.wait_confirmed();
    // The lag of a stopped feed grows for the whole run.
    let _running = (situation != Situation::LaggingFeed).then_some(follow);
    let source = Source::parse(&url, |name| (name == "PGPASSWORD").then(|| Postgres::PASSWORD.into()))?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (writer, mut clients) = (Connection::open(&source, &[]).await?, Vec::new());
        for _ in 0..READERS {
            clients.push((Larder::connect(&addresses).await?, Connection::open(&source, &[]).await?));
        }
        let (replaced, queries, stalest) = Default::default();
        let run = Run { situation, start: Instant::now(), length, replaced, queries, stalest };
        let readers = clients.into_iter().zip(0..).map(|((cache, database), seed)| run.read(cache, database, seed));
        let mut latencies = try_join(try_join_all(readers), run.write(writer)).await?.0.concat();
        latencies.sort_unstable();
        let percentile = |rank: usize| latencies.get(latencies.len() * rank / 100).copied().map_or(0.0, milliseconds);
        Ok(Row {
            situation,
            requests: latencies.len(),
            queries: run.queries.get(),
            median_ms: percentile(50),
            p99_ms: percentile(99),
            stalest_ms: milliseconds(run.stalest.get()),
        })
    })
}
