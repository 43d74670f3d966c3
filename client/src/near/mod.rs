//! Client-side caching: an in-process cache in front of a server.

mod serve;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use self::serve::{Requests, serve};
use crate::access::Access;
use crate::url::Seeds;
use crate::{Address, Error, FromValue, Options, Tls, Value};

/// Memory overhead of an entry, in addition to its key and value.
const ENTRY_BYTES: usize = 160;

/// A string, or `None` if the key does not exist.
type Answer = Result<Option<Bytes>, Error>;

/// A client-side cache of recently read strings. The server invalidates them when they change (CLIENT TRACKING), so a
/// value that many tasks read often costs one GET per change.
///
/// Its clones share one cache. When many tasks miss a key at once, one GET is sent for all of them. After another
/// client's write was acknowledged, the old value stays visible until the invalidation arrives. The program's own
/// writes are no exception: call [`NearCache::forget`] after them.
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{NearCache, Options};
///
/// let (cache, connection) = NearCache::new("127.0.0.1:6379".parse()?, Options::default(), 64 << 20);
/// tokio::spawn(connection);
/// let value = cache.get(b"settings").await?;
/// let visits_max: Option<u64> = cache.get_as("visits_max").await?;
/// # Ok(())
/// # }
/// ```
///
/// [`NearCache::open`] takes several addresses, and fails over to another one if a server fails. A program that has a
/// [`Larder`](crate::Larder) gets a cache from [`Larder::near_cache`](crate::Larder::near_cache).
#[derive(Clone)]
pub struct NearCache {
    kept: Arc<Mutex<CacheState>>,
    wanted: mpsc::UnboundedSender<Bytes>,
}

impl fmt::Debug for NearCache {
    /// Omits the values, which may be secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("NearCache").field(&self.figures()).finish()
    }
}

/// Stats of a [`NearCache`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NearFigures {
    /// Reads served from the cache.
    pub hits: u64,
    /// Reads that needed a GET, sent by this call or by a concurrent one.
    pub misses: u64,
    /// Number of cached keys.
    pub keys: usize,
    /// Approximate memory of the cached entries.
    pub bytes: usize,
}

struct CacheState {
    values: HashMap<Bytes, (Option<Bytes>, u64)>,
    /// The keys by their last use.
    uses: BTreeMap<u64, Bytes>,
    clock: u64,
    bytes_max: usize,
    /// The callers that wait for each key being fetched.
    waiting: HashMap<Bytes, Waiting>,
    figures: NearFigures,
}

/// The callers that wait for one key.
#[derive(Default)]
struct Waiting {
    readers: Vec<oneshot::Sender<Answer>>,
    /// Whether [`NearCache::forget`] was called during the fetch. The reply may then be stale, and is not cached.
    is_forgotten: bool,
    /// Callers that arrived after that. The key is fetched again for them.
    later: Vec<oneshot::Sender<Answer>>,
}

fn lock(kept: &Mutex<CacheState>) -> MutexGuard<'_, CacheState> {
    kept.lock().unwrap_or_else(PoisonError::into_inner)
}

impl NearCache {
    /// A cache of up to `bytes_max` bytes in front of the server at `address`. The future is its connection: spawn it.
    /// It ends when all clones of the cache are dropped.
    pub fn new(
        address: Address,
        options: Options,
        bytes_max: usize,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        Self::begin(Access::single(address, options, None), bytes_max)
    }

    /// [`NearCache::new`], over TLS.
    pub fn new_tls(
        address: Address,
        options: Options,
        tls: Tls,
        bytes_max: usize,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        Self::begin(Access::single(address, options, Some(tls)), bytes_max)
    }

    /// [`NearCache::new`] for several servers of the same keys: `HOST:PORT`, or a [`Url`](crate::Url) each.
    ///
    /// # Errors
    /// If an address is invalid.
    pub fn open<S: AsRef<str>>(
        addresses: &[S],
        options: Options,
        bytes_max: usize,
    ) -> Result<(Self, impl Future<Output = ()> + Send + use<S> + 'static), Error> {
        Ok(Self::begin(Access::new(Seeds::read(addresses, options)?, None)?, bytes_max))
    }

    pub(crate) fn begin(
        access: impl Into<Arc<Access>>,
        bytes_max: usize,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let kept = Arc::new(Mutex::new(CacheState {
            values: HashMap::new(),
            uses: BTreeMap::new(),
            clock: 0,
            bytes_max,
            waiting: HashMap::new(),
            figures: NearFigures::default(),
        }));
        let (wanted, keys) = mpsc::unbounded_channel();
        // Created outside the future, so that no caller waits forever if the future is dropped before its first poll.
        let requests = Requests { keys, kept: Arc::clone(&kept) };
        let connection = serve(access.into(), requests);
        (Self { kept, wanted }, connection)
    }

    /// The string at a key; `None` if there is none.
    ///
    /// # Errors
    /// The errors of GET, or a connection error if no server is reachable.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let answer = {
            let mut kept = lock(&self.kept);
            if let Some(value) = kept.find(key) {
                kept.figures.hits += 1;
                return Ok(value);
            }
            kept.figures.misses += 1;
            let (done, answer) = oneshot::channel();
            if let Some(waiting) = kept.waiting.get_mut(key) {
                let readers = if waiting.is_forgotten { &mut waiting.later } else { &mut waiting.readers };
                readers.push(done);
            } else {
                let key = Bytes::copy_from_slice(key);
                if self.wanted.send(key.clone()).is_ok() {
                    kept.waiting.insert(key, Waiting { readers: vec![done], ..Waiting::default() });
                }
            }
            answer
        };
        answer.await.unwrap_or_else(|_| Err(Error::Unsent("the cache's connection is not running".into())))
    }

    /// [`NearCache::get`], with the string as any type that is [`FromValue`]. Use an `Option` for a key that may not
    /// exist.
    ///
    /// # Errors
    /// As for [`NearCache::get`], and [`Error::Invalid`] for a string that does not convert to `T`.
    pub async fn get_as<T: FromValue>(&self, key: impl AsRef<[u8]>) -> Result<T, Error> {
        let value = self.get(key.as_ref()).await?;
        value.map_or(Value::Null, Value::Bulk).to()
    }

    /// Invalidates a key. Call this after your own write was acknowledged: later reads of the key then see that write
    /// or a newer one.
    ///
    /// ```no_run
    /// # async fn example(larder: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// let cache = larder.near_cache(64 << 20);
    /// larder.run(("SET", "settings", "new")).await?;
    /// cache.forget("settings");
    /// # Ok(())
    /// # }
    /// ```
    pub fn forget(&self, key: impl AsRef<[u8]>) {
        let key = key.as_ref();
        let mut kept = lock(&self.kept);
        kept.drop_key(key);
        if let Some(waiting) = kept.waiting.get_mut(key) {
            waiting.is_forgotten = true;
        }
    }

    /// Returns the cache's stats.
    pub fn figures(&self) -> NearFigures {
        lock(&self.kept).figures
    }
}

impl CacheState {
    fn find(&mut self, key: &[u8]) -> Option<Option<Bytes>> {
        let (value, used) = self.values.get_mut(key)?;
        self.clock += 1;
        let value = value.clone();
        if let Some(key) = self.uses.remove(&std::mem::replace(used, self.clock)) {
            self.uses.insert(self.clock, key);
        }
        Some(value)
    }

    /// Caches a value, and evicts the least recently used entries while the cache exceeds its limit.
    fn keep(&mut self, key: Bytes, value: Option<Bytes>) {
        self.drop_key(&key);
        self.clock += 1;
        self.figures.bytes += size_of_entry(&key, value.as_ref());
        self.figures.keys += 1;
        self.uses.insert(self.clock, key.clone());
        self.values.insert(key, (value, self.clock));
        while self.figures.bytes > self.bytes_max {
            let Some((_, oldest)) = self.uses.pop_first() else { break };
            self.drop_key(&oldest);
        }
    }

    fn drop_key(&mut self, key: &[u8]) {
        if let Some((key, (value, used))) = self.values.remove_entry(key) {
            self.uses.remove(&used);
            self.figures.bytes -= size_of_entry(&key, value.as_ref());
            self.figures.keys -= 1;
        }
    }

    fn drop_all(&mut self) {
        self.values.clear();
        self.uses.clear();
        (self.figures.bytes, self.figures.keys) = (0, 0);
    }

    fn is_forgotten(&self, key: &[u8]) -> bool {
        self.waiting.get(key).is_some_and(|waiting| waiting.is_forgotten)
    }

    /// Answers the callers that wait for a key. Returns whether later callers need another fetch.
    fn answer(&mut self, key: &[u8], answer: &Answer) -> bool {
        let Some((key, waiting)) = self.waiting.remove_entry(key) else { return false };
        for done in waiting.readers {
            let _ = done.send(answer.clone());
        }
        let has_later = !waiting.later.is_empty();
        if has_later {
            self.waiting.insert(key, Waiting { readers: waiting.later, ..Waiting::default() });
        }
        has_later
    }
}

fn size_of_entry(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len) + ENTRY_BYTES
}
