//! Per-key accounting of CPU time and network traffic, while HOTKEYS is active.
//!
//! The node that executes a command counts it, so the stats of all nodes add up to those of the cluster.

use crate::CommandSpec;
use crate::bus::request::HotKeysOptions;
use crate::cpu_time::cpu_ms;
use crate::spec::key_positions::key_positions;
use larder_protocol::{Args, slot_of};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::HashMap;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Above this number of keys, the colder half is dropped.
pub const KEYS_MAX: usize = 16_384;
/// How many keys a node reports.
pub const KEYS_REPORTED: usize = 1024;

/// Nanoseconds of CPU time, and bytes of commands and replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct KeyCost {
    pub ns: u64,
    pub bytes: u64,
}

impl AddAssign for KeyCost {
    fn add_assign(&mut self, other: Self) {
        self.ns += other.ns;
        self.bytes += other.bytes;
    }
}

/// The results of a collection.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct HotKeysReport {
    pub plan: HotKeysOptions,
    pub active: bool,
    pub began_unix_ms: u64,
    pub lasted_ms: u64,
    /// User and system CPU time of the node since the start.
    #[serde(rename = "processor_ms")]
    pub cpu_ms: [u64; 2],
    /// Total costs of all commands, of those with keys in the selected slots, and of the sampled ones among these.
    pub costs: [KeyCost; 3],
    /// The keys that cost most, in any order.
    pub keys: Vec<(Vec<u8>, KeyCost)>,
}

impl HotKeysReport {
    /// Merges the report of another node.
    pub fn add(&mut self, other: Self) {
        self.active |= other.active;
        self.lasted_ms = self.lasted_ms.max(other.lasted_ms);
        self.cpu_ms.iter_mut().zip(other.cpu_ms).for_each(|(sum, more)| *sum += more);
        self.costs.iter_mut().zip(other.costs).for_each(|(sum, more)| *sum += more);
        let mut keys: HashMap<Vec<u8>, KeyCost> = std::mem::take(&mut self.keys).into_iter().collect();
        other.keys.into_iter().for_each(|(key, cost)| *keys.entry(key).or_default() += cost);
        self.keys = keys.into_iter().collect();
    }

    /// The keys with the highest values of a metric, in descending order.
    pub fn top(&self, stat: fn(&KeyCost) -> u64) -> Vec<(&[u8], u64)> {
        let mut keys: Vec<(&[u8], u64)> = self.keys.iter().map(|(key, cost)| (&key[..], stat(cost))).collect();
        keys.sort_by(|one, other| other.1.cmp(&one.1).then(one.0.cmp(other.0)));
        keys.retain(|(_, stat)| *stat > 0);
        keys.truncate(self.plan.count);
        keys
    }
}

struct Collection {
    plan: HotKeysOptions,
    began: Instant,
    began_unix_ms: u64,
    lasted: Option<Duration>,
    /// CPU time of the node at the start and at the end.
    cpu_ms: [u64; 2],
    cpu_until_ms: Option<[u64; 2]>,
    commands: u64,
    costs: [KeyCost; 3],
    keys: HashMap<Vec<u8>, KeyCost>,
}

impl Collection {
    /// The elapsed time, and whether the collection is still active.
    fn time(&self) -> (Duration, bool) {
        let limit = self.plan.seconds.map_or(Duration::MAX, Duration::from_secs);
        let elapsed = self.began.elapsed();
        match self.lasted {
            Some(lasted) => (lasted, false),
            None => (elapsed.min(limit), elapsed < limit),
        }
    }

    fn add(&mut self, keys: &[&[u8]], cost: KeyCost) {
        self.costs[1] += cost;
        self.commands += 1;
        // Hashing the counter avoids missing keys with a periodic access pattern.
        if !(self.commands.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).is_multiple_of(self.plan.ratio) {
            return;
        }
        self.costs[2] += cost;
        let part = KeyCost { ns: cost.ns / keys.len() as u64, bytes: cost.bytes / keys.len() as u64 };
        for key in keys {
            match self.keys.get_mut(*key) {
                Some(sum) => *sum += part,
                None => drop(self.keys.insert(key.to_vec(), part)),
            }
        }
        if self.keys.len() > KEYS_MAX {
            let kept = self.hottest(KEYS_MAX / 2);
            self.keys = kept.into_iter().collect();
        }
    }

    /// The keys that cost most in time or in traffic.
    fn hottest(&self, count: usize) -> Vec<(Vec<u8>, KeyCost)> {
        let all = self.costs[2];
        let weight = |cost: &KeyCost| {
            let part = |one: u64, all: u64| one as f64 / all.max(1) as f64;
            part(cost.ns, all.ns).max(part(cost.bytes, all.bytes))
        };
        let mut keys: Vec<(&Vec<u8>, &KeyCost)> = self.keys.iter().collect();
        keys.sort_by(|one, other| weight(other.1).total_cmp(&weight(one.1)));
        keys.into_iter().take(count).map(|(key, cost)| (key.clone(), *cost)).collect()
    }
}

/// The HOTKEYS collector.
#[derive(Default)]
pub struct HotKeys {
    is_counting: AtomicBool,
    counting: Mutex<Option<Collection>>,
}

impl std::fmt::Debug for HotKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HotKeys").field("is_counting", &self.is_counting()).finish_non_exhaustive()
    }
}

impl HotKeys {
    /// Whether commands are to be counted.
    pub fn is_counting(&self) -> bool {
        self.is_counting.load(Ordering::Relaxed)
    }

    /// Starts a new collection, discarding the previous one.
    pub fn start(&self, plan: HotKeysOptions) {
        let began_unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        *self.counting.lock() = Some(Collection {
            plan,
            began: Instant::now(),
            began_unix_ms,
            lasted: None,
            cpu_ms: cpu_ms(),
            cpu_until_ms: None,
            commands: 0,
            costs: Default::default(),
            keys: HashMap::new(),
        });
        self.is_counting.store(true, Ordering::Relaxed);
    }

    /// Stops the collection. Returns whether it was active.
    pub fn stop(&self) -> bool {
        self.is_counting.store(false, Ordering::Relaxed);
        let mut counting = self.counting.lock();
        let Some(counting) = counting.as_mut() else { return false };
        let (lasted, active) = counting.time();
        counting.lasted = Some(lasted);
        counting.cpu_until_ms.get_or_insert_with(cpu_ms);
        active
    }

    /// Discards the results.
    pub fn reset(&self) {
        self.is_counting.store(false, Ordering::Relaxed);
        *self.counting.lock() = None;
    }

    /// The results; `None` if no collection was started.
    pub fn report(&self) -> Option<HotKeysReport> {
        let counting = self.counting.lock();
        let counting = counting.as_ref()?;
        let (lasted, active) = counting.time();
        let [user, system] = counting.cpu_until_ms.unwrap_or_else(cpu_ms);
        let [user_before, system_before] = counting.cpu_ms;
        Some(HotKeysReport {
            plan: counting.plan.clone(),
            active,
            began_unix_ms: counting.began_unix_ms,
            lasted_ms: lasted.as_millis() as u64,
            cpu_ms: [user.saturating_sub(user_before), system.saturating_sub(system_before)],
            costs: counting.costs,
            keys: counting.hottest(KEYS_REPORTED),
        })
    }

    /// Counts a command that began at `begun` and has just been executed.
    #[cold]
    pub fn count(&self, spec: &CommandSpec, args: Args<'_>, begun: Instant, reply_bytes: usize) {
        let bytes = (request_bytes(args) + reply_bytes) as u64;
        let cost = KeyCost { ns: begun.elapsed().as_nanos() as u64, bytes };
        let mut counting = self.counting.lock();
        let Some(counting) = counting.as_mut().filter(|counting| counting.time().1) else {
            self.is_counting.store(false, Ordering::Relaxed);
            return;
        };
        counting.costs[0] += cost;
        let slots = &counting.plan.slots;
        let is_chosen = |key: &&[u8]| slots.is_empty() || slots.contains(&slot_of(key));
        let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at)).filter(is_chosen);
        let keys: SmallVec<&[u8], 4> = keys.collect();
        if !keys.is_empty() {
            counting.add(&keys, cost);
        }
    }
}

/// The length of a command as clients encode it.
pub fn request_bytes(args: Args<'_>) -> usize {
    let header = |number: usize| number.checked_ilog10().unwrap_or(0) as usize + "*1\r\n".len();
    args.iter().fold(header(args.len()), |sum, arg| sum + header(arg.len()) + arg.len() + "\r\n".len())
}
