//! Look-aside caching under leases: [`Larder::get_or_compute`].

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::RwLock;
use tokio::time::{Instant, timeout_at};

use super::Larder;
use crate::{Command, Error, FromValue, ToArgs, Value};

/// How [`Larder::get_or_compute`] caches a value.
#[derive(Debug, Clone)]
#[must_use]
pub struct Caching {
    ttl: Option<Duration>,
    stale: Duration,
    tags: Command,
    lease: Duration,
    wait: Duration,
}

impl Default for Caching {
    /// No TTL, stale period or tags. The lease and the wait last ten seconds.
    fn default() -> Self {
        let (lease, wait) = (Duration::from_secs(10), Duration::from_secs(10));
        Self { ttl: None, stale: Duration::ZERO, tags: Command::new(()), lease, wait }
    }
}

impl Caching {
    /// The defaults, with a TTL.
    pub fn ttl(ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..Self::default() }
    }

    /// For this long after its TTL, other callers get the old value while one computes the new one.
    pub fn stale(self, stale: Duration) -> Self {
        Self { stale, ..self }
    }

    /// Adds one tag or several, for `CACHE.INVALIDATE TAGS`.
    pub fn tags(self, tags: impl ToArgs) -> Self {
        Self { tags: Command::new((self.tags, tags)), ..self }
    }

    /// After this long, another caller may compute the value, too.
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease, ..self }
    }

    /// How long to wait for another caller's value. After that, the value is computed but not stored.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }
}

/// Rounded up, so that no duration becomes zero.
fn ms(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
}

/// The keys for which a task waits at the server. It holds the write lock, and the other tasks wait for that.
#[derive(Default)]
pub(super) struct Waits(Mutex<HashMap<Vec<u8>, Weak<RwLock<()>>>>);

impl Waits {
    fn of(&self, key: &[u8]) -> Arc<RwLock<()>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            if all.len() == all.capacity() {
                all.retain(|_, gate| gate.strong_count() > 0);
            }
            let gate = Arc::default();
            all.insert(key.to_vec(), Arc::downgrade(&gate));
            gate
        })
    }
}

/// A lease that is released when it is dropped, unless its token was used.
struct Lease<'a> {
    larder: &'a Larder,
    key: &'a [u8],
    token: Option<Bytes>,
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if let Some(token) = self.token.take() {
            let (larder, command) = (self.larder.clone(), Command::new(("CACHE.RELEASE", self.key, token)));
            self.larder.inner.runtime.spawn(async move { larder.run(command).await });
        }
    }
}

/// The reply to CACHE.GET: the state, the value and the token.
type Found = (String, Option<Bytes>, Option<Bytes>);

impl Larder {
    /// Returns the value at `key`, or computes and stores it. Of all callers, in any process, only one computes it at a
    /// time. A value is not stored if its key or one of its tags was invalidated while it was being computed.
    ///
    /// ```no_run
    /// # async fn load_name(id: u64) -> Result<String, larder_client::Error> { Ok(id.to_string()) }
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// use larder_client::Caching;
    /// use std::time::Duration;
    ///
    /// let caching = Caching::ttl(Duration::from_secs(3600)).tags("users:7");
    /// let name: String = cache.get_or_compute("name:7", &caching, || load_name(7)).await?;
    /// // After the row has changed:
    /// cache.run(("CACHE.INVALIDATE", "TAGS", 1, "users:7")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If `compute` fails or the call is dropped, the next caller gets the lease. This needs Larder 0.3 or later.
    ///
    /// # Errors
    /// Those of `compute`, unless it was refreshing a value that is still fresh. Those of [`Larder::call`], unless they
    /// only keep the computed value from being stored, as a full memory does.
    pub async fn get_or_compute<T, E, F>(
        &self,
        key: impl AsRef<[u8]>,
        caching: &Caching,
        compute: impl FnOnce() -> F,
    ) -> Result<T, E>
    where
        T: FromValue + ToArgs,
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let key = key.as_ref();
        let (state, old, token) = self.find(key, caching).await?;
        let decode = |bytes| Ok(T::from_value(Value::Bulk(bytes))?);
        let mut lease = Lease { larder: self, key, token };
        let value = match old {
            Some(old) if lease.token.is_none() => return decode(old),
            old => match (compute().await, old) {
                (Err(_), Some(old)) if state == "hit" => return decode(old),
                (computed, _) => computed?,
            },
        };
        let Some(token) = &lease.token else { return Ok(value) };
        let stored = Command::new(&value);
        if stored.len() != 1 {
            return Err(Error::Invalid("a cached value must be a single argument, such as a string".into()).into());
        }
        let expiry = (caching.ttl.map(|ttl| ("PX", ms(ttl))), "STALE", ms(caching.stale));
        let tags = ("TAGS", caching.tags.len(), &caching.tags);
        match self.run(("CACHE.SET", key, stored, ("TOKEN", token), expiry, tags)).await {
            Ok(()) => lease.token = None,
            Err(error) if matches!(error.prefix(), Some("ERR" | "NOPERM")) => return Err(error.into()),
            Err(_) => {}
        }
        Ok(value)
    }

    /// Gets the value or the lease, unless the wait ends before. Only one task for each key takes a connection to wait.
    async fn find(&self, key: &[u8], caching: &Caching) -> Result<Found, Error> {
        let deadline = Instant::now() + caching.wait.min(Duration::from_secs(3600));
        let get = |wait_ms: Option<u64>| async move {
            let command = Command::new(("CACHE.GET", key, "LEASE", ms(caching.lease), wait_ms.map(|ms| ("WAIT", ms))));
            match self.call::<Found>(&command).await {
                // A lease that was granted in vain just runs out.
                Err(Error::Uncertain(_)) => self.call(command).await,
                result => result,
            }
        };
        loop {
            let found = get(None).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            if !matches!(found, (_, None, None)) || left.is_zero() {
                return Ok(found);
            }
            let gate = self.inner.waits.of(key);
            if let Ok(_waiting) = gate.try_write() {
                return get(Some(ms(left))).await;
            }
            drop(timeout_at(deadline, gate.read()).await);
        }
    }
}
