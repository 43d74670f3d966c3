//! The script cache of a node.

pub mod functions;
pub mod limits;
pub mod repeats;
pub mod vm;

use crate::bus::request::Outbox;
use functions::Functions;
use larder_base::env::Env;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_lua::shebang::{self, ScriptFlags};
use larder_telemetry::{CommandCounters, Stats};
use limits::RunningScripts;
use parking_lot::RwLock;
use std::any::Any;
use std::cell::Cell;
use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Memory limit of an interpreter without `maxmemory`. With it, the limit is a quarter of `maxmemory`, within these
/// bounds.
const HEAP_BYTES_MAX: usize = 1024 * 1024 * 1024;
const HEAP_BYTES_LEAST: usize = 16 * 1024 * 1024;
/// Maximum number of cached EVAL scripts. Scripts from SCRIPT LOAD stay until SCRIPT FLUSH.
const EVAL_SCRIPTS_MAX: usize = 500;
/// Consecutive fast runs after which a slow script is no longer offloaded.
const QUICK_RUNS: u32 = 100;

/// The SHA-1 digest of a text, in lower-case hexadecimal digits.
pub type Digest = [u8; 40];

/// A cached script.
pub struct Script {
    /// Different for every script of this process.
    pub number: u64,
    pub digest: Digest,
    pub flags: ScriptFlags,
    text: Arc<[u8]>,
    /// Where its code begins in the text.
    code: usize,
    /// Whether it was loaded by SCRIPT LOAD, which exempts it from eviction.
    loaded: AtomicBool,
    /// When it was last used, by [`Scripts::uses`].
    used: AtomicU64,
    /// Fast runs still needed before it may run on a core; initially one.
    quick_runs_missing: AtomicU32,
}

impl Script {
    /// The code without its shebang line.
    pub fn code(&self) -> &[u8] {
        &self.text[self.code..]
    }

    pub fn text(&self) -> &Arc<[u8]> {
        &self.text
    }

    /// Whether it was loaded by SCRIPT LOAD.
    pub fn is_loaded(&self) -> bool {
        self.loaded.load(Ordering::Relaxed)
    }

    /// Whether it may take long, as far as is known.
    pub fn is_slow(&self) -> bool {
        self.quick_runs_missing.load(Ordering::Relaxed) > 0
    }

    /// Records a run. After a slow one, the script is offloaded.
    pub fn note_run(&self, was_slow: bool) {
        let missing = self.quick_runs_missing.load(Ordering::Relaxed);
        if was_slow {
            self.quick_runs_missing.store(QUICK_RUNS, Ordering::Relaxed);
        } else if missing > 0 {
            self.quick_runs_missing.store(missing - 1, Ordering::Relaxed);
        }
    }
}

/// Takes eight of a digest's digits for its hash.
#[derive(Default)]
struct DigestHasher(u64);

impl Hasher for DigestHasher {
    fn write(&mut self, bytes: &[u8]) {
        if let Some(digits) = bytes.last_chunk() {
            let spread = u64::from_le_bytes(*digits).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.0 = spread ^ spread >> 32;
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Default)]
struct ScriptCache {
    by_digest: HashMap<Digest, Arc<Script>, BuildHasherDefault<DigestHasher>>,
    by_text: HashMap<Arc<[u8]>, Arc<Script>>,
    /// Number of evictable scripts: those that came with EVAL only.
    evictable: usize,
}

impl ScriptCache {
    fn find(&self, digest: &[u8]) -> Option<&Arc<Script>> {
        let digest: &Digest = digest.try_into().ok()?;
        self.by_digest.get(digest).or_else(|| self.by_digest.get(&digest.to_ascii_lowercase()[..]))
    }

    fn remove(&mut self, script: &Script) {
        self.by_digest.remove(&script.digest);
        self.by_text.remove(&script.text);
    }

    /// Evicts the least recently used of the scripts that came with EVAL.
    fn evict(&mut self) {
        let evictable = self.by_digest.values().filter(|script| !script.is_loaded());
        if let Some(oldest) = evictable.min_by_key(|script| script.used.load(Ordering::Relaxed)).cloned() {
            self.remove(&oldest);
            self.evictable -= 1;
        }
    }
}

/// Number of initial calls of a command that are all timed.
const CALLS_MEASURED: u64 = 64;
/// After those, one in this many calls is timed.
const CALLS_PER_MEASUREMENT: u64 = 16;

thread_local! {
    /// Nanoseconds of calls that were not reported yet, since they are less than a microsecond.
    static REST_NS: Cell<u64> = const { Cell::new(0) };
}

/// The stats measurement of one command that a script calls.
pub(super) struct CallTimer<'a> {
    counters: Option<&'a CommandCounters>,
    /// The number of calls that this sample represents.
    stands_for: u64,
    /// When it began, if it is measured.
    begun: Option<Instant>,
}

impl CallTimer<'_> {
    pub fn end(self, failed: bool) {
        let Some(counters) = self.counters else { return };
        if failed {
            counters.failed_calls.add(1);
        }
        if let Some(begun) = self.begun {
            let took_ns = begun.elapsed().as_nanos() as u64;
            counters.times.add(took_ns, self.stands_for);
            let sum_ns = REST_NS.get() + took_ns * self.stands_for;
            REST_NS.set(sum_ns % 1000);
            counters.microseconds.add(sum_ns / 1000);
        }
    }
}

/// A node's scripting state: script cache, functions and long-running scripts.
pub struct Scripts {
    known: RwLock<ScriptCache>,
    pub(super) functions: RwLock<Arc<Functions>>,
    /// Serializes the library changes that start on this node.
    pub changes: tokio::sync::Mutex<()>,
    /// Number of flushes of the cache.
    pub(super) flushes: AtomicU64,
    uses: AtomicU64,
    /// Number of evicted scripts.
    pub evicted: AtomicU64,
    /// Memory of the interpreters.
    pub heap_bytes: Arc<AtomicUsize>,
    /// Beyond this total, idle interpreters keep no garbage, and spare ones are dropped.
    pub idle_bytes_max: AtomicUsize,
    /// Memory limit of one interpreter.
    pub heap_bytes_max: AtomicUsize,
    request_bytes_max: AtomicUsize,
    pub running: RunningScripts,
    pub outbox: Outbox,
    host: OnceLock<ScriptHost>,
}

/// What scripts have of their node.
pub(crate) struct ScriptHost {
    /// For [`node_of`](crate::node::node_of). Its type cannot be named here, since the node holds the scripts.
    pub(crate) node: Box<dyn Any + Send + Sync>,
    pub(crate) env: Env,
    pub(crate) stats: Arc<Stats>,
    /// Whether any client is in MONITOR.
    pub(crate) monitored: Arc<AtomicBool>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            changes: tokio::sync::Mutex::default(),
            flushes: AtomicU64::default(),
            known: RwLock::default(),
            functions: RwLock::default(),
            uses: AtomicU64::default(),
            evicted: AtomicU64::default(),
            heap_bytes: Arc::default(),
            idle_bytes_max: AtomicUsize::new(usize::MAX),
            heap_bytes_max: AtomicUsize::new(HEAP_BYTES_MAX),
            request_bytes_max: AtomicUsize::new(REPLY_BYTES_MAX),
            running: RunningScripts::default(),
            outbox: Outbox::default(),
            host: OnceLock::default(),
        }
    }
}

impl fmt::Debug for Scripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} scripts", self.count())
    }
}

impl Scripts {
    pub(crate) fn connect(&self, host: ScriptHost) {
        let _ = self.host.set(host);
    }

    /// `None` until the node serves.
    #[inline]
    pub(crate) fn host(&self) -> Option<&ScriptHost> {
        self.host.get()
    }

    /// Whether the calls of scripts must be reported to MONITOR.
    pub(super) fn is_monitored(&self) -> bool {
        self.host().is_some_and(|host| host.monitored.load(Ordering::Relaxed))
    }

    /// Starts measuring a call of the command with this index in the table.
    pub(super) fn count_call(&self, index: usize) -> CallTimer<'_> {
        let counters = self.host().map(|host| host.stats.command(index));
        let calls = counters.map_or(0, |counters| counters.calls.add(1));
        // Reading the clock costs as much as a fast command, so frequent calls are sampled.
        let stands_for = if calls < CALLS_MEASURED { 1 } else { CALLS_PER_MEASUREMENT };
        CallTimer { counters, stands_for, begun: calls.is_multiple_of(stands_for).then(Instant::now) }
    }

    /// Derives the heap limit from the node's memory limit (0: none).
    pub fn limit_memory(&self, bytes_max: usize) {
        let heap =
            if bytes_max == 0 { HEAP_BYTES_MAX } else { (bytes_max / 4).clamp(HEAP_BYTES_LEAST, HEAP_BYTES_MAX) };
        self.heap_bytes_max.store(heap, Ordering::Relaxed);
    }

    /// Sets [`Scripts::request_bytes_max`].
    pub fn limit_requests(&self, bytes_max: usize) {
        self.request_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// See [`request_bytes_max`](crate::exec::budget::request_bytes_max).
    pub fn request_bytes_max(&self) -> usize {
        self.request_bytes_max.load(Ordering::Relaxed)
    }

    /// The script with this digest, in digits of either case.
    pub fn by_digest(&self, digest: &[u8]) -> Option<Arc<Script>> {
        self.known.read().find(digest).map(|script| self.used(script))
    }

    /// Whether there is a script with this digest.
    pub fn knows(&self, digest: &[u8]) -> bool {
        self.known.read().find(digest).is_some()
    }

    /// Whether the script of a command may take long, as far as is known. The command names it by its digest or by its
    /// text.
    pub fn is_slow(&self, name: &[u8]) -> bool {
        let known = self.known.read();
        known.find(name).or_else(|| known.by_text.get(name)).is_none_or(|script| script.is_slow())
    }

    /// The script with this text, if it is known.
    pub fn by_text(&self, text: &[u8]) -> Option<Arc<Script>> {
        self.known.read().by_text.get(text).map(|script| self.used(script))
    }

    fn used(&self, script: &Arc<Script>) -> Arc<Script> {
        // Skips the contended write if the script is already the most recently used.
        if script.used.load(Ordering::Relaxed) + 1 != self.uses.load(Ordering::Relaxed) {
            script.used.store(self.uses.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
        }
        Arc::clone(script)
    }

    /// Parses a script, which [`Scripts::keep`] can then cache.
    ///
    /// # Errors
    /// The error line, if its first line is wrong.
    pub fn read(&self, text: &[u8]) -> Result<Script, Vec<u8>> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let (flags, code) = shebang::split(text)?;
        let mut digest = [0; 40];
        digest.copy_from_slice(larder_lua::hex(text).as_bytes());
        Ok(Script {
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            digest,
            flags,
            code: text.len() - code.len(),
            text: text.into(),
            loaded: AtomicBool::new(false),
            used: AtomicU64::new(self.uses.fetch_add(1, Ordering::Relaxed)),
            quick_runs_missing: AtomicU32::new(1),
        })
    }

    /// Caches a script, permanently if `loaded`. Returns the cached script, and whether it is new.
    pub fn keep(&self, script: Script, loaded: bool) -> (Arc<Script>, bool) {
        let mut known = self.known.write();
        if let Some(before) = known.by_digest.get(&script.digest).cloned() {
            if loaded && !before.loaded.swap(true, Ordering::Relaxed) {
                known.evictable -= 1;
            }
            return (before, false);
        }
        script.loaded.store(loaded, Ordering::Relaxed);
        let script = Arc::new(script);
        if !loaded {
            if known.evictable >= EVAL_SCRIPTS_MAX {
                known.evict();
                self.evicted.fetch_add(1, Ordering::Relaxed);
            }
            known.evictable += 1;
        }
        known.by_digest.insert(script.digest, Arc::clone(&script));
        known.by_text.insert(Arc::clone(&script.text), Arc::clone(&script));
        (script, true)
    }

    /// Empties the script cache.
    pub fn flush(&self) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        *self.known.write() = ScriptCache::default();
    }

    pub fn count(&self) -> usize {
        self.known.read().by_digest.len()
    }

    /// Memory of the cached scripts, including the index.
    pub fn text_bytes(&self) -> usize {
        const FLAT: usize = size_of::<Script>() + 2 * (size_of::<Digest>() + 32);
        self.known.read().by_digest.values().map(|script| script.text.len() + FLAT).sum()
    }

    /// Every text, and whether it was loaded.
    pub fn all(&self) -> Vec<(Arc<[u8]>, bool)> {
        self.known.read().by_digest.values().map(|script| (Arc::clone(&script.text), script.is_loaded())).collect()
    }

    /// The memory of scripts and functions, without their interpreters.
    pub fn bytes(&self) -> usize {
        self.text_bytes() + self.functions().bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eval(scripts: &Scripts, text: &str) -> Arc<Script> {
        scripts.keep(scripts.read(text.as_bytes()).unwrap(), false).0
    }

    #[test]
    fn eval_scripts_are_evicted_in_lru_order() {
        let scripts = Scripts::default();
        let loaded = scripts.keep(scripts.read(b"return 'loaded'").unwrap(), true).0;
        let first = eval(&scripts, "return 0");
        assert_eq!(&first.digest[..], b"06d3d9b2060dd51343d5f19f0e531f15c507e3d1");
        for number in 1..EVAL_SCRIPTS_MAX {
            eval(&scripts, &format!("return {number}"));
        }
        assert!(scripts.by_digest(&first.digest.to_ascii_uppercase()).is_some());
        eval(&scripts, "return 'one more'");
        assert!(scripts.by_text(b"return 1").is_none() && scripts.by_text(b"return 0").is_some());
        assert!(scripts.by_digest(&loaded.digest).is_some());
        assert_eq!((scripts.count(), scripts.evicted.load(Ordering::Relaxed)), (EVAL_SCRIPTS_MAX + 1, 1));
        scripts.flush();
        assert!(scripts.by_digest(&loaded.digest).is_none() && scripts.count() == 0);
    }

    #[test]
    fn a_script_shows_whether_it_is_slow() {
        let scripts = Scripts::default();
        let script = eval(&scripts, "return 0");
        assert!(script.is_slow(), "nobody knows yet");
        script.note_run(false);
        assert!(!script.is_slow());
        script.note_run(true);
        (1..QUICK_RUNS).for_each(|_| script.note_run(false));
        assert!(script.is_slow());
        script.note_run(false);
        assert!(!script.is_slow());
    }
}
