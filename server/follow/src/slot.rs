//! Checks the server, and creates, acquires and drops the replication slot.

use crate::cache::Cache;
use crate::catalog::{Catalog, Rules};
use crate::error::UNDEFINED_OBJECT;
use crate::pgoutput::{self, Lsn};
use crate::postgres::{APPLICATION, Connection, lost};
use crate::progress::{self, Progress};
use crate::{Error, REMINDER_PERIOD, Settings};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often a standby looks at the slot, and a new feed at the transactions that it waits for.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// Creating a slot waits for all transactions that have written.
const CREATE_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the error of a failed stream may take to arrive.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
/// The retained WAL from which it is logged.
const RETAINED_BYTES_WARNING: u64 = 1 << 30;

/// A heartbeat's commit must reach the disk, but need not wait for replicas.
const QUERY_SETTINGS: [(&str, &str); 3] =
    [("synchronous_commit", "local"), ("statement_timeout", "30s"), ("jit", "off")];
/// With the timeout, Postgres frees the slot of a feed whose machine is lost.
const STREAM_SETTINGS: [(&str, &str); 3] =
    [("replication", "database"), ("wal_sender_timeout", "15s"), ("statement_timeout", "0")];

/// An acquired slot, whose stream continues what Larder has seen.
pub(crate) struct Session {
    pub queries: Connection,
    pub stream: Connection,
    pub catalog: Catalog,
    pub rules: Rules,
    pub progress: Progress,
}

/// A row of `pg_replication_slots`.
pub(crate) struct State {
    /// The process that reads the slot, or 0.
    reader: u32,
    is_lost: bool,
    confirmed: Lsn,
}

pub(crate) struct Slot<'a> {
    pub settings: &'a Settings,
    /// Whether this process has ever followed or stood by.
    has_started: bool,
    /// Whether the slot is older than the publication, so that Postgres cannot decode it.
    is_undecodable: bool,
    warned: Option<Instant>,
}

impl<'a> Slot<'a> {
    pub fn new(settings: &'a Settings) -> Self {
        Self { settings, has_started: false, is_undecodable: false, warned: None }
    }

    /// Takes note of the error that has ended a session, and returns whether to start again.
    pub fn survives(&mut self, error: &Error) -> bool {
        // A missing slot of the same name looks alike. Then a good slot may be replaced, which loses nothing.
        let is_undecodable = error.has_code(UNDEFINED_OBJECT)
            && error.to_string().contains(&format!("\"{}\"", self.settings.publication));
        self.is_undecodable |= is_undecodable;
        self.has_started || is_undecodable || error.is_race()
    }

    /// Waits until the slot is free, and starts its stream.
    pub async fn acquire(&mut self, cache: &mut Cache) -> Result<Session, Error> {
        let Settings { source, publication, slot, lag_max, mappings } = self.settings;
        let mut queries = Connection::open(source, &QUERY_SETTINGS).await?;
        check_server(&mut queries).await?;
        let mut stream = self.open_stream().await?;
        Catalog::read(&mut queries, self.settings).await?.rules(publication, mappings)?;
        // This logs the retained WAL, also while Larder is unreachable.
        self.state(&mut queries).await?;
        cache.call(("GET", progress::key(slot))).await?;

        let state = self.wait_until_free(&mut queries).await?;
        if state.as_ref().is_none_or(|state| state.is_lost || self.is_undecodable) {
            cache.report(slot, 0, *lag_max).await?;
            self.create(&mut stream, state.is_some()).await?;
        }
        let system = stream.row("IDENTIFY_SYSTEM").await?;
        let reader: u32 = stream.row("SELECT pg_backend_pid()").await?.get(0)?;
        let names = escape_identifier(publication).replace('\'', "''");
        let start = format!("SLOT \"{slot}\" LOGICAL 0/0 (proto_version '1', publication_names '{names}')");
        stream.query(&format!("START_REPLICATION {start}")).await?;

        // Only now can no other process move the slot.
        let Some(state) = self.state(&mut queries).await?.filter(|state| state.reader == reader) else {
            return Err(why_not_streaming(&mut stream).await);
        };
        let catalog = Catalog::read(&mut queries, self.settings).await?;
        let rules = catalog.rules(publication, mappings)?;
        // Crash recovery resets the statistics. It loses the last commits that had synchronous_commit = off.
        let sql = "SELECT extract(epoch FROM stats_reset), pg_current_wal_insert_lsn() - '0/0' FROM pg_stat_archiver";
        let row = queries.row(sql).await?;
        let history = [system.get::<String>(0)?, system.get(1)?, row.get(0)?].join("-");
        let progress = Progress { history, fingerprint: catalog.fingerprint(mappings), position: state.confirmed };
        let recorded = cache.call(("GET", progress::key(slot))).await?;
        let gap = progress.gap(recorded.as_str().unwrap_or_default(), row.get(1)?);
        let mut session = Session { queries, stream, catalog, rules, progress };
        if let Some(reason) = gap {
            tracing::info!("invalidating all tagged keys, once the open transactions have ended: {reason}");
            cache.report(slot, 0, *lag_max).await?;
            session.wait_for_open_transactions().await?;
            cache.invalidate_tagged().await?;
        }
        cache.call(("SET", progress::key(slot), session.progress.encode())).await?;
        self.announce(&mut session).await?;
        Ok(session)
    }

    async fn open_stream(&self) -> Result<Connection, Error> {
        let source = &self.settings.source;
        Connection::open(source, &STREAM_SETTINGS).await.map_err(|error| match error.has_code("42501") {
            true => Error::Refused(format!("{error}. Run: ALTER ROLE {} REPLICATION", escape_identifier(&source.user))),
            false => error,
        })
    }

    async fn wait_until_free(&mut self, queries: &mut Connection) -> Result<Option<State>, Error> {
        let mut is_standby = false;
        loop {
            let state = self.state(queries).await?;
            let Some(State { reader: reader @ 1.., .. }) = state else { return Ok(state) };
            if !is_standby {
                tracing::info!("standing by: process {reader} of Postgres streams the slot {}", self.settings.slot);
            }
            (is_standby, self.has_started) = (true, true);
            sleep(POLL_PERIOD).await;
        }
    }

    async fn create(&mut self, stream: &mut Connection, exists: bool) -> Result<(), Error> {
        let slot = &self.settings.slot;
        if exists {
            tracing::warn!("dropping the slot {slot}, which Postgres can no longer decode");
            stream.query(&format!("DROP_REPLICATION_SLOT \"{slot}\"")).await?;
        }
        self.is_undecodable = false;
        tracing::info!("creating the slot {slot}, once the open transactions have ended");
        let command = format!("CREATE_REPLICATION_SLOT \"{slot}\" LOGICAL pgoutput NOEXPORT_SNAPSHOT");
        stream.query_within(&command, CREATE_TIMEOUT).await.map(drop)
    }

    async fn announce(&mut self, session: &mut Session) -> Result<(), Error> {
        let Settings { source, publication, slot, .. } = self.settings;
        let limit: String = session.queries.row("SHOW max_slot_wal_keep_size").await?.get(0)?;
        let limit = if limit == "-1" { "not set" } else { &limit };
        tracing::info!(tables = session.rules.len(), "following the publication {publication} of {source}");
        tracing::info!(
            "while the slot {slot} is not read, Postgres keeps its WAL, which can fill the disk \
             (max_slot_wal_keep_size is {limit}). To stop for good, run larder follow --drop"
        );
        self.has_started = true;
        Ok(())
    }

    /// Reads the slot's state, and logs its retained WAL if that is large.
    pub async fn state(&mut self, queries: &mut Connection) -> Result<Option<State>, Error> {
        let slot = &self.settings.slot;
        let sql = format!(
            "SELECT plugin = 'pgoutput' AND database = current_database(), coalesce(active_pid, 0), wal_status, \
             coalesce(confirmed_flush_lsn - '0/0', 0), greatest(pg_current_wal_lsn() - restart_lsn, 0) \
             FROM pg_replication_slots WHERE slot_name = {}",
            escape_literal(slot)
        );
        let Some(row) = queries.query(&sql).await?.pop() else { return Ok(None) };
        if row.get::<String>(0)? != "t" {
            let text = format!("the slot {slot} belongs to another database or program. Choose another --slot");
            return Err(Error::Refused(text));
        }
        let retained: u64 = row.get(4)?;
        if retained >= RETAINED_BYTES_WARNING && self.warned.is_none_or(|at| at.elapsed() > REMINDER_PERIOD) {
            tracing::warn!("the slot {slot} retains {} MiB of WAL on the disk of Postgres", retained >> 20);
            self.warned = Some(Instant::now());
        }
        Ok(Some(State { reader: row.get(1)?, is_lost: row.get::<String>(2)? == "lost", confirmed: row.get(3)? }))
    }

    /// Drops the slot. Returns whether there was one.
    pub async fn remove(&mut self) -> Result<bool, Error> {
        let Settings { source, slot, .. } = self.settings;
        let mut queries = Connection::open(source, &QUERY_SETTINGS).await?;
        let Some(state) = self.state(&mut queries).await? else { return Ok(false) };
        if state.reader != 0 {
            return Err(Error::Refused(format!("the slot {slot} is in use. Stop every larder follow on it first")));
        }
        queries.query(&format!("SELECT pg_drop_replication_slot({})", escape_literal(slot))).await.map(|_| true)
    }
}

impl Session {
    /// Waits for the transactions that have written so far. The stream may lack their changes, and clients may still
    /// read the rows as they were before.
    async fn wait_for_open_transactions(&mut self) -> Result<(), Error> {
        let newest: u64 = self.queries.row("SELECT pg_current_xact_id()").await?.get(0)?;
        while self.queries.row("SELECT pg_snapshot_xmin(pg_current_snapshot())").await?.get::<u64>(0)? <= newest {
            self.stream.send_copy(&pgoutput::status(self.progress.position, false)).await?;
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }
}

/// The error of a stream that was started, but does not hold the slot.
async fn why_not_streaming(stream: &mut Connection) -> Error {
    let failure = async {
        loop {
            if let Err(error) = stream.receive_copy().await {
                return error;
            }
        }
    };
    timeout(ERROR_TIMEOUT, failure).await.unwrap_or_else(|_| lost("the two connections lead to different servers"))
}

async fn check_server(queries: &mut Connection) -> Result<(), Error> {
    let sql = "SELECT current_setting('server_version_num'), pg_is_in_recovery(), current_setting('wal_level'), \
               current_setting('synchronous_standby_names')";
    let row = queries.row(sql).await?;
    let level: String = row.get(2)?;
    let problem = if row.get::<u32>(0)? < 130_000 {
        "Postgres 13 or later is needed".to_owned()
    } else if row.get::<String>(1)? == "t" {
        "this Postgres is a replica. Give the URL of the primary".to_owned()
    } else if level != "logical" {
        format!("wal_level is {level}. Run ALTER SYSTEM SET wal_level = logical, and restart Postgres")
    } else if counts_as_standby(&row.get::<String>(3)?) {
        // A commit would wait for the feed, which waits until the commit is visible.
        "synchronous_standby_names would make commits wait for larder follow. List the replicas there by name".into()
    } else {
        return Ok(());
    };
    Err(Error::Refused(problem))
}

fn counts_as_standby(names: &str) -> bool {
    names.split([' ', ',', '(', ')', '"']).any(|name| name == "*" || name.eq_ignore_ascii_case(APPLICATION))
}
