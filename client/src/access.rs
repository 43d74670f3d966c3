//! Connects to any of several servers that serve the same keys, and checks their liveness.

use std::collections::hash_map::RandomState;
use std::future::{pending, poll_fn};
use std::hash::BuildHasher;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::url::Seeds;
use crate::{Address, Connection, Error, Options, Tls};

/// Delay after which the next address is tried in parallel with one that has not answered.
const STAGGER: Duration = Duration::from_millis(200);
/// Interval between liveness checks of a server while a caller waits for it.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// Minimum timeout of a liveness check. The timeout is longer if the last connect took more than a quarter of this.
const ALIVE_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Server addresses, with the credentials and settings for connecting to them.
#[derive(Debug)]
pub(crate) struct Access {
    pub addresses: Vec<Address>,
    pub options: Options,
    pub tls: Option<Tls>,
    /// Selected on each new connection.
    pub database: u64,
    /// The connection name shown by CLIENT LIST.
    pub name: Option<String>,
    /// The address that is tried first.
    preferred: AtomicUsize,
    /// Duration of the last connect.
    connect_ms: AtomicU64,
    /// For each address: the time and result of its last liveness check.
    checks: Vec<Mutex<Option<(Instant, bool)>>>,
}

/// A connection attempt, with the index of its address.
type Attempt<'a> = Pin<Box<dyn Future<Output = (usize, Result<Connection, Error>)> + Send + 'a>>;

impl Access {
    pub fn new(seeds: Seeds, tls: Option<Tls>) -> Result<Self, Error> {
        let Seeds { addresses, options, is_secure, database } = seeds;
        if addresses.is_empty() {
            return Err(Error::Invalid("no address".into()));
        }
        let tls = if is_secure && tls.is_none() { Some(Tls::new(None, None)?) } else { tls };
        // Many clients with the same list spread over the servers.
        let preferred = RandomState::new().hash_one(0) as usize % addresses.len();
        Ok(Self { database, preferred: preferred.into(), ..Self::of(addresses, options, tls) })
    }

    /// Creates an `Access` for a single server.
    pub fn single(address: Address, options: Options, tls: Option<Tls>) -> Self {
        Self::of(vec![address], options, tls)
    }

    fn of(addresses: Vec<Address>, options: Options, tls: Option<Tls>) -> Self {
        let checks = addresses.iter().map(|_| Mutex::default()).collect();
        let (preferred, connect_ms) = (AtomicUsize::new(0), AtomicU64::new(0));
        Self { addresses, options, tls, database: 0, name: None, preferred, connect_ms, checks }
    }

    /// Connects to the first address that answers. Returns its index and the connection.
    pub async fn connect(&self) -> Result<(usize, Connection), Error> {
        let first = self.preferred.load(Ordering::Relaxed);
        let connected = self.connect_in_order((0..self.addresses.len()).map(|turn| self.after(first, turn))).await;
        if let Ok((index, _)) = &connected {
            self.preferred.store(*index, Ordering::Relaxed);
        }
        connected
    }

    /// Makes the next connection prefer an address other than `index`, if there is one.
    pub fn avoid(&self, index: usize) {
        let next = self.after(index, 1);
        let _ = self.preferred.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Connects to another server if the one at `index` fails its liveness check and another one answers.
    pub async fn replace_if_dead(&self, index: usize) -> Option<(usize, Connection)> {
        if self.addresses.len() == 1 || self.is_alive(index, Duration::ZERO).await {
            return None;
        }
        tracing::debug!(address = %self.addresses[index], "liveness check failed");
        let others = (1..self.addresses.len()).map(|turn| self.after(index, turn));
        let replacement = self.connect_in_order(others).await.ok()?;
        self.preferred.store(replacement.0, Ordering::Relaxed);
        Some(replacement)
    }

    /// Completes when the server at `index` is dead, and another one is not.
    pub async fn dead(&self, index: usize) {
        if self.addresses.len() == 1 {
            return pending().await;
        }
        loop {
            sleep(CHECK_PERIOD).await;
            if self.is_alive(index, CHECK_PERIOD).await {
                continue;
            }
            for turn in 1..self.addresses.len() {
                if self.is_alive(self.after(index, turn), CHECK_PERIOD).await {
                    return;
                }
            }
        }
    }

    /// Whether a server answers on a new connection. A result no older than `age` is reused, so that many callers cause
    /// few checks.
    async fn is_alive(&self, index: usize, age: Duration) -> bool {
        let mut check = self.checks[index].lock().await;
        if let Some((at, is_alive)) = *check
            && at.elapsed() < age
        {
            return is_alive;
        }
        let answer_max = ALIVE_TIMEOUT_MIN.max(Duration::from_millis(4 * self.connect_ms.load(Ordering::Relaxed)));
        let answer = Connection::open(&self.addresses[index], &self.options, self.tls.as_ref());
        // A refusal (too many clients, for example) also proves that the server is alive.
        let is_alive = matches!(timeout(answer_max, answer).await, Ok(Ok(_) | Err(Error::Reply(_))));
        *check = Some((Instant::now(), is_alive));
        is_alive
    }

    fn after(&self, index: usize, turns: usize) -> usize {
        (index + turns) % self.addresses.len()
    }

    async fn connect_in_order(&self, order: impl Iterator<Item = usize>) -> Result<(usize, Connection), Error> {
        let mut order = order.peekable();
        let mut attempts: Vec<Attempt<'_>> = Vec::new();
        let mut reason: Option<Error> = None;
        loop {
            match order.next() {
                Some(index) => attempts.push(Box::pin(async move { (index, self.open(index).await) })),
                None if attempts.is_empty() => return Err(reason.unwrap_or_else(|| Error::Unsent("no address".into()))),
                None => {}
            }
            tokio::select! {
                (index, connected) = first_of(&mut attempts) => match connected {
                    Ok(connection) => return Ok((index, connection)),
                    // Prefer transient errors, so that the caller retries.
                    Err(error) if error.is_refusal() || reason.is_none() => reason = Some(error),
                    Err(_) => {}
                },
                () = sleep(STAGGER), if order.peek().is_some() => {}
            }
        }
    }

    /// Opens a connection and prepares it for commands.
    async fn open(&self, index: usize) -> Result<Connection, Error> {
        let start = Instant::now();
        let mut connection = Connection::open(&self.addresses[index], &self.options, self.tls.as_ref()).await?;
        self.connect_ms.store(start.elapsed().as_millis() as u64, Ordering::Relaxed);
        let database = self.database.to_string();
        let mut commands = vec![vec!["CLIENT", "SETINFO", "LIB-NAME", env!("CARGO_PKG_NAME")]];
        commands.extend(self.name.as_deref().map(|name| vec!["CLIENT", "SETNAME", name]));
        commands.extend((self.database != 0).then(|| vec!["SELECT", &database]));
        // Before Redis 7.2 there is no SETINFO.
        for result in connection.pipeline(&commands).await.into_iter().skip(1) {
            // None of the caller's commands was sent.
            result.map_err(|error| if let Error::Uncertain(reason) = error { Error::Unsent(reason) } else { error })?;
        }
        Ok(connection)
    }
}

/// Waits for the first attempt to finish, and removes it.
async fn first_of(attempts: &mut Vec<Attempt<'_>>) -> (usize, Result<Connection, Error>) {
    poll_fn(|context| {
        for index in 0..attempts.len() {
            if let Poll::Ready(ended) = attempts[index].as_mut().poll(context) {
                drop(attempts.swap_remove(index));
                return Poll::Ready(ended);
            }
        }
        Poll::Pending
    })
    .await
}
