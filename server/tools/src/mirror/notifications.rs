//! A feed from the keyspace notifications of Redis or Valkey, for a source that refuses PSYNC.
//!
//! Notifications have no cursor. So whenever one may have been missed, all subscriptions begin again, with a scan.

use crate::endpoint::info;
use crate::endpoint::model::{Changes, Error, Feed, Key, Result, Scope};
use crate::endpoint::origin::{Origin, Primaries};
use crate::endpoint::server::Server;
use futures::FutureExt;
use futures::future::try_join_all;
use larder_client::{Connection, Value};
use std::collections::{BTreeSet, HashSet};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// What the operator must configure.
pub const REQUIREMENT: &str = "every node of the source needs the setting notify-keyspace-events EA";

/// The channels of both flags, `K` and `E`.
const PATTERN: &[u8] = b"__key*@*__:*";
/// Interval of the checks for changes that cause no notification, such as a flush or a failover.
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// How many checks a server that hides its setting must pass before its notifications are relied on.
const TRIAL_CHECKS: u8 = 2;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);
/// Memory for one server's notifications in one poll, and what each takes beside its key's name.
const BYTES_MAX: usize = 32 << 20;
const KEY_BYTES: usize = 64;
/// Commands that always cause an event, each with the event's name. A missing event reveals that
/// `notify-keyspace-events` omits its class.
const WITNESSES: [(&str, &str); 6] =
    [("setex", "set"), ("incr", "incrby"), ("hset", "hset"), ("lpush", "lpush"), ("rpush", "rpush"), ("xadd", "xadd")];
/// Commands that count as writes, but cause no notification under any setting.
const FLUSHES: [&str; 3] = ["flushall", "flushdb", "swapdb"];
const UNANNOUNCED: [&str; 7] =
    ["xack", "xreadgroup", "xclaim", "xautoclaim", "pfcount", "function|load", "function|delete"];

/// The notifications of all primaries of a source.
pub struct NotificationFeed {
    origin: Origin,
    primaries: Primaries,
    located: Instant,
    /// One subscription per primary. Empty after a failed or cancelled poll.
    subscriptions: Vec<Subscription>,
    /// Whether notifications may have been missed, so that the next complete poll requests a scan.
    needs_scan: bool,
    /// Why the last subscriptions ended.
    trouble: String,
}

impl NotificationFeed {
    /// Subscribes.
    ///
    /// # Errors
    /// If a primary cannot be reached, or is found not to send the notifications.
    pub async fn open(origin: Origin) -> Result<Self> {
        let primaries = origin.primaries().await.map_err(|error| Error::Transient(error.reason))?;
        let (located, trouble) = (Instant::now(), "subscribing to notifications".to_owned());
        let mut feed = Self { origin, primaries, located, subscriptions: Vec::new(), needs_scan: false, trouble };
        while feed.receive().await.map_err(Error::Fatal)?.is_none() {
            sleep(PAUSE).await;
        }
        Ok(feed)
    }

    /// Whether all primaries have reported their `notify-keyspace-events`.
    pub fn is_setting_known(&self) -> bool {
        self.subscriptions.iter().all(|one| one.state.flags.is_some())
    }

    /// Finds the primaries through the given address, or else through another node of its Redis Cluster.
    async fn find_primaries(&self) -> std::result::Result<Primaries, String> {
        let reason = match self.origin.primaries().await {
            Ok(found) => return Ok(found),
            Err(error) => error.reason,
        };
        for server in self.primaries.servers() {
            let origin = Origin { server, master_name: None };
            if let Some(found) = origin.primaries().await.ok().filter(|found| found.all.len() > 1) {
                return Ok(found);
            }
        }
        Err(reason)
    }

    /// The keys that have changed; `None` until every server has passed its `TRIAL_CHECKS`.
    async fn receive(&mut self) -> std::result::Result<Option<Vec<Key>>, String> {
        let mut all = std::mem::take(&mut self.subscriptions);
        if all.is_empty() {
            if std::mem::replace(&mut self.needs_scan, true) {
                sleep(CHECK_PERIOD).await;
            }
            self.primaries = self.find_primaries().await?;
            let open = async |server: Server| {
                let named = |error| format!("{} does not deliver keyspace notifications: {error}", server.address);
                Subscription::open(server.clone()).await.map_err(named)
            };
            all = try_join_all(self.primaries.servers().into_iter().map(open)).await?;
        }
        // Unlike a node of a Redis Cluster, a primary does not know that Sentinel has replaced it.
        if let ([primary], [one]) = (&self.primaries.all[..], &all[..])
            && self.located.elapsed() >= CHECK_PERIOD
        {
            if timeout(CHECK_PERIOD, primary.locate()).await.is_ok_and(|found| found.address != one.server.address) {
                return Err(format!("{} is no longer the primary", one.server.address));
            }
            self.located = Instant::now();
        }
        let poll =
            async |one: &mut Subscription| one.poll().await.map_err(|error| format!("{}: {error}", one.server.address));
        let keys = try_join_all(all.iter_mut().map(poll)).await?;
        all.iter_mut().for_each(|one| self.needs_scan |= std::mem::take(&mut one.was_flushed));
        self.subscriptions = all;
        Ok(self.subscriptions.iter().all(|one| one.trial_checks == 0).then(|| keys.into_iter().flatten().collect()))
    }
}

impl Feed for NotificationFeed {
    async fn poll(&mut self) -> Result<Changes> {
        match self.receive().await {
            Ok(Some(keys)) => {
                let scans = Vec::from_iter(std::mem::take(&mut self.needs_scan).then(Scope::default));
                return Ok(Changes { keys, scans, is_complete: true });
            }
            Ok(None) => {}
            Err(trouble) => self.trouble = trouble,
        }
        Err(Error::Transient(self.trouble.clone()))
    }
}

/// The error says why notifications may have been missed.
type Received<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The notifications of one server.
struct Subscription {
    server: Server,
    connection: Connection,
    /// The server's state at the last check.
    state: ServerState,
    checked: Instant,
    trial_checks: u8,
    was_flushed: bool,
    /// Whether a write was notified since the last check, and which events of [`WITNESSES`] have ever arrived.
    has_writes: bool,
    events: BTreeSet<&'static str>,
    keys: HashSet<Key>,
    bytes: usize,
}

impl Subscription {
    async fn open(mut server: Server) -> Received<Self> {
        server.options.reply_timeout = Some(REPLY_TIMEOUT);
        let mut connection = server.connect().await?;
        connection.call(&[b"PSUBSCRIBE", PATTERN]).await?;
        let state = ServerState::read(&mut connection).await?;
        let trial_checks = if state.flags.is_some() { 0 } else { TRIAL_CHECKS };
        let (checked, events, keys) = (Instant::now(), BTreeSet::new(), HashSet::new());
        Ok(Self {
            server,
            connection,
            state,
            checked,
            trial_checks,
            was_flushed: false,
            has_writes: false,
            events,
            keys,
            bytes: 0,
        })
    }

    async fn poll(&mut self) -> Received<HashSet<Key>> {
        // The reply to PING arrives after the notifications of all earlier writes.
        self.connection.send(&[b"PING"])?;
        let (sent, mut reply) = (Instant::now(), None);
        while reply.is_none() {
            if sent.elapsed() > REPLY_TIMEOUT {
                return Err("it does not answer".into());
            }
            self.drain()?;
            reply = timeout(PAUSE, self.connection.receive()).await.ok().transpose()?;
        }
        if self.checked.elapsed() >= CHECK_PERIOD {
            self.check().await?;
        }
        self.drain()?;
        self.bytes = 0;
        Ok(std::mem::take(&mut self.keys))
    }

    /// Takes the messages that have arrived.
    fn drain(&mut self) -> Received<()> {
        while let Some(message) = self.connection.receive_push().now_or_never().transpose()? {
            // Ignore `keymiss` events, which the import's own reads of deleted keys cause.
            let Some((key, event)) = parse(&message).filter(|(_, event)| *event != b"keymiss") else { continue };
            self.has_writes |= !matches!(event, b"expired" | b"hexpired" | b"evicted" | b"new");
            self.events.extend(WITNESSES.iter().map(|(_, name)| *name).find(|name| name.as_bytes() == event));
            self.bytes += key.name.len() + KEY_BYTES;
            if self.bytes > BYTES_MAX {
                return Err("its notifications come faster than they are read".into());
            }
            self.keys.insert(key);
        }
        Ok(())
    }

    async fn check(&mut self) -> Received<()> {
        let state = ServerState::read(&mut self.connection).await?;
        self.drain()?;
        if state.history != self.state.history {
            return Err("a failover or resharding requires a scan".into());
        }
        self.was_flushed = FLUSHES.iter().any(|command| state.calls(command) != self.state.calls(command));
        if state.flags.is_none() && self.has_missed_writes(&state) {
            return Err(format!("writes cause no notification: {REQUIREMENT}").into());
        }
        (self.state, self.checked, self.has_writes) = (state, Instant::now(), false);
        self.trial_checks = self.trial_checks.saturating_sub(1);
        Ok(())
    }

    /// Whether the server has counted writes since the last check that it did not announce.
    fn has_missed_writes(&self, now: &ServerState) -> bool {
        let has_run = |command: &str| now.calls(command) > self.state.calls(command);
        let lacks_type = WITNESSES.iter().any(|(command, event)| has_run(command) && !self.events.contains(event));
        let is_explained =
            self.has_writes || self.was_flushed || (UNANNOUNCED.into_iter().any(has_run) && !has_run("set"));
        let has_changed = match [&self.state, now].map(|it| info::field::<u64>(&it.info, "rdb_changes_since_last_save"))
        {
            [Some(before), Some(after)] => after > before,
            // Without any counter, only a notification ends the trial.
            _ => has_run("set") || (self.trial_checks == TRIAL_CHECKS && !now.info.contains("cmdstat_")),
        };
        lacks_type || (has_changed && !is_explained)
    }
}

/// What a server says about itself, as far as its user may ask.
struct ServerState {
    /// The value of `notify-keyspace-events`.
    flags: Option<String>,
    info: String,
    /// The server's role, replication id and slot map. If these change, keys may have changed without a notification.
    history: BTreeSet<String>,
}

impl ServerState {
    /// How often a command has succeeded.
    fn calls(&self, command: &str) -> u64 {
        let stats: String = info::field(&self.info, &format!("cmdstat_{command}")).unwrap_or_default();
        let count = |name: &str| stats.split(',').find_map(|it| it.strip_prefix(name)?.parse().ok()).unwrap_or(0u64);
        count("calls=").saturating_sub(count("failed_calls="))
    }

    async fn read(connection: &mut Connection) -> Received<Self> {
        const FACTS: [&str; 2] = ["role:", "master_replid:"];
        let commands: [&[&str]; 3] =
            [&["CONFIG", "GET", "notify-keyspace-events"], &["INFO", "all"], &["CLUSTER", "NODES"]];
        let mut texts = [None, None, None];
        for (text, reply) in texts.iter_mut().zip(connection.pipeline(&commands).await) {
            let reply = match reply {
                Err(larder_client::Error::Reply(reason)) if !crate::replies::is_transient(&reason) => continue,
                reply => reply?,
            };
            *text = reply.get("notify-keyspace-events").unwrap_or(&reply).as_str().map(str::to_owned);
        }
        let [flags, info, nodes] = texts;
        if let Some(flags) = flags.as_ref().filter(|flags| !announces_all(flags)) {
            return Err(format!("{REQUIREMENT}, beside its present flags \"{flags}\"").into());
        }
        let (info, nodes) = (info.unwrap_or_default(), nodes.unwrap_or_default());
        let facts = info.lines().filter(|line| FACTS.iter().any(|name| line.starts_with(name))).map(str::to_owned);
        // Each primary's id and slots, including those that migrate.
        let slots =
            nodes.lines().filter_map(|line| Some([line.split(' ').next()?, line.splitn(9, ' ').nth(8)?].join(" ")));
        Ok(Self { flags, history: facts.chain(slots).collect(), info })
    }
}

fn announces_all(flags: &str) -> bool {
    flags.contains(['K', 'E']) && flags.contains('A')
}

/// The key and the event of a notification.
fn parse(message: &Value) -> Option<(Key, &[u8])> {
    let [_, _, channel, payload] = message.as_slice()? else { return None };
    let (channel, payload) = (&channel.as_bytes()?[..], &payload.as_bytes()?[..]);
    let (head, tail) = channel.split_at(memchr::memchr(b':', channel)? + 1);
    let (kind, database) = std::str::from_utf8(head).ok()?.strip_suffix("__:")?.split_once('@')?;
    let (name, event) = if kind == "__keyspace" { (tail, payload) } else { (payload, tail) };
    Some((Key::new(database.parse().ok()?, name), event))
}
