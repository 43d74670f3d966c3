//! Look-aside caching under leases: [`Larder::get_or_compute`].

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::RwLock;
use tokio::time::{Instant, timeout_at};

use super::Larder;
use super::inputs::Inputs;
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

/// What the calls of one client share.
#[derive(Default)]
pub(super) struct Waits {
    /// By key and ticket. The task that waits at the server holds the write lock, and the others wait for that.
    gates: Mutex<HashMap<Vec<u8>, Weak<RwLock<()>>>>,
}

impl Waits {
    fn of(&self, key: &[u8]) -> Arc<RwLock<()>> {
        let mut all = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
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

/// The reply to CACHE.GET.
struct Found {
    is_fresh: bool,
    value: Option<Bytes>,
    token: Option<Bytes>,
    lineage: Option<Bytes>,
    ticket: Option<Bytes>,
}

impl Found {
    fn of(elements: Vec<Option<Bytes>>) -> Self {
        let mut elements = elements.into_iter();
        let [state, value, token, lineage, ticket] = std::array::from_fn(|_| elements.next().flatten());
        Self { is_fresh: state.is_some_and(|state| state == "hit"), value, token, lineage, ticket }
    }
}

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
    /// Calls within `compute`, in the same task, are its inputs. The value is not stored if one of them was stale, and
    /// it inherits their tags.
    ///
    /// If `compute` fails or the call is dropped, the next caller gets the lease.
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
        let Found { is_fresh, value: old, token, lineage, .. } = self.find(key, caching).await?;
        let decode = |bytes| {
            Inputs::of_cached(is_fresh, lineage).pass_on(&caching.tags);
            Ok(T::from_value(Value::Bulk(bytes))?)
        };
        let mut lease = Lease { larder: self, key, token };
        let old = match old {
            Some(old) if lease.token.is_none() => return decode(old),
            old => old,
        };
        let (value, inputs) = {
            let (computed, inputs) = Inputs::record(compute()).await;
            inputs.pass_on(&caching.tags);
            match (computed, old) {
                (Err(_), Some(old)) if is_fresh => return decode(old),
                (computed, _) => (computed?, inputs),
            }
        };
        let Some(token) = &lease.token else { return Ok(value) };
        let stored = Command::new(&value);
        if stored.len() != 1 {
            return Err(Error::Invalid("a cached value must be a single argument, such as a string".into()).into());
        }
        let expiry = (caching.ttl.map(|ttl| ("PX", ms(ttl))), "STALE", ms(caching.stale));
        let tags = ("TAGS", caching.tags.len(), &caching.tags, inputs.options());
        match self.run(("CACHE.SET", key, stored, ("TOKEN", token), expiry, tags)).await {
            Ok(()) => lease.token = None,
            Err(error) if matches!(error.prefix(), Some("ERR" | "NOPERM")) => return Err(error.into()),
            Err(_) => {}
        }
        Ok(value)
    }

    /// Gets the value or the lease, unless the wait ends before. Tasks with one ticket wait on one connection.
    async fn find(&self, key: &[u8], caching: &Caching) -> Result<Found, Error> {
        let (deadline, mut ticket) = (Instant::now() + caching.wait.min(Duration::from_secs(3600)), None);
        let get = Command::new(("CACHE.GET", key, "LEASE", ms(caching.lease)));
        loop {
            let found = self.look_up(&get, ticket.as_ref()).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            if found.value.is_some() || found.token.is_some() || left.is_zero() {
                return Ok(found);
            }
            ticket = found.ticket;
            let gate = self.inner.waits.of(&[ticket.as_deref().unwrap_or_default(), key].join(&b' '));
            if let Ok(_waiting) = gate.try_write() {
                return self.look_up(&Command::new((get, "WAIT", ms(left))), ticket.as_ref()).await;
            }
            drop(timeout_at(deadline, gate.read()).await);
        }
    }

    /// Sends CACHE.GET with DETAILS.
    async fn look_up(&self, get: &Command, ticket: Option<&Bytes>) -> Result<Found, Error> {
        let command = Command::new((get, "DETAILS", ticket.map(|it| ("SINCE", it))));
        match self.call(&command).await {
            // A lease that was granted in vain just runs out.
            Err(Error::Uncertain(_)) => self.call(&command).await.map(Found::of),
            result => result.map(Found::of),
        }
    }
}
