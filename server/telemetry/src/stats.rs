//! Counters since the start, or since CONFIG RESETSTAT.
//!
//! Each core has its own. A connection accumulates the counts of a batch, and adds them once.

use super::durations::{Durations, LastReport};
use super::example::LatestExample;
use super::keys::KeyUse;
use super::operations::{Reservoir, Samples};
use super::several_slots::SeveralSlots;
use super::timing::{Histogram, Timing};
use super::traffic::Traffic;
use larder_base::per_core::Counter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

/// Values that were freed in the background. One thread does that for the whole process.
pub static LAZYFREED_OBJECTS: AtomicU64 = AtomicU64::new(0);
/// Calls of CACHE.SET that were refused for their token. Handlers have no other stats at hand.
pub static VOID_TOKENS: AtomicU64 = AtomicU64::new(0);

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// A node's counters.
        #[derive(Debug)]
        pub struct Stats {
            $($(#[$doc])* pub $name: Counter,)*
            /// Changes of this node's replicas. RESETSTAT does not reset this, because save points depend on it.
            pub changes: Counter,
            /// Rates over the last sample. RESETSTAT does not reset them, because they are gauges.
            rates: Mutex<Rates>,
            /// Commands per second at the latest samples, oldest first.
            recent: Mutex<VecDeque<u64>>,
            sampled: Mutex<Sample>,
            commands: Vec<CommandCounters>,
            reported: LastReport,
            /// The requests on `memcached-port`, indexed as in `larder_memcached::Counts`.
            pub memcached: [Counter; 20],
            /// Clients that wait in CACHE.GET.
            pub cache_waiters: AtomicU64,
            /// Slow command thresholds and latency spikes.
            pub timing: Timing,
            /// Hot key, big key and prefix statistics.
            pub key_use: KeyUse,
            /// Cross-slot commands. RESETSTAT does not reset them, because they always cover the last day.
            pub several_slots: SeveralSlots,
            /// Samples for the learner of affinity rules.
            pub operations: Samples<Reservoir>,
            /// The kinds of commands, which decide how many logs a small cluster needs.
            pub traffic: Mutex<Traffic>,
            /// The latency of the distributed transactions that this node has committed.
            pub transaction_latency: Histogram,
            /// One of those transactions.
            pub transaction_example: LatestExample,
            pub most_expensive_transaction: super::MostExpensive,
            errors: Mutex<BTreeMap<String, u64>>,
        }

        impl Stats {
            /// Creates counters for `commands` commands, numbered as in `spec::table::named`.
            pub fn new(commands: usize) -> Self {
                Self {
                    $($name: Counter::default(),)*
                    changes: Counter::default(),
                    rates: Mutex::default(),
                    recent: Mutex::default(),
                    sampled: Mutex::default(),
                    commands: (0..commands).map(|_| CommandCounters::default()).collect(),
                    reported: LastReport::default(),
                    errors: Mutex::default(),
                    memcached: Default::default(),
                    cache_waiters: AtomicU64::new(0),
                    timing: Timing::default(),
                    key_use: KeyUse::default(),
                    several_slots: SeveralSlots::default(),
                    operations: Samples::default(),
                    traffic: Mutex::default(),
                    transaction_latency: Histogram::default(),
                    transaction_example: LatestExample::default(),
                    most_expensive_transaction: super::MostExpensive::default(),
                }
            }

            /// CONFIG RESETSTAT.
            pub fn reset(&self) {
                $(self.$name.reset();)*
                LAZYFREED_OBJECTS.store(0, Ordering::Relaxed);
                VOID_TOKENS.store(0, Ordering::Relaxed);
                *self.sampled.lock() = Sample::default();
                self.commands.iter().for_each(CommandCounters::reset);
                self.memcached.iter().for_each(Counter::reset);
                self.reported.forget();
                self.errors.lock().clear();
                self.key_use.reset();
                self.transaction_latency.reset();
                self.transaction_example.reset();
                self.most_expensive_transaction.reset();
            }
        }
    };
}

counters! {
    /// Connections accepted.
    connections_received,
    /// Connections refused by maxclients.
    connections_rejected,
    /// Successful TLS handshakes with clients.
    tls_handshakes,
    /// Clients refused because of their certificate, or because they had none.
    tls_refused_certificates,
    /// Handshakes that failed for another reason.
    tls_failed_handshakes,
    /// Commands executed.
    commands_processed,
    /// Bytes read from clients.
    input_bytes,
    /// Bytes written to clients.
    output_bytes,
    /// Lookups of read commands that found a key.
    keyspace_hits,
    /// Lookups of read commands that found none.
    keyspace_misses,
    /// Items removed because they expired.
    expired_keys,
    /// Expired hash fields that were removed while their hash remained.
    expired_fields,
    /// Leases that CACHE.GET has granted to this node's clients, and those of them for values that were still fresh.
    cache_leases,
    cache_early_refreshes,
    /// Calls of CACHE.GET that got a stale value, or waited for a new one, while another client had the lease.
    cache_computations_saved,
    /// Calls of CACHE.INVALIDATE that have succeeded.
    cache_invalidations,
    /// Items evicted because of the memory limit.
    evicted_keys,
    /// Replicas that were resynced from another replica, because their items did not match the log.
    replicas_resynced,
    /// Replicas that discarded their stale items to make room for a snapshot.
    replicas_discarded,
    /// Snapshot readers that were closed because their pre-images outgrew the working memory.
    readers_revoked,
    /// Distributed transactions that this node has coordinated and committed.
    transactions_committed,
    /// Those of them that needed more than one attempt.
    transactions_retried,
    /// The time that all of them took, from the first attempt to the commit.
    transaction_microseconds,
    /// The round trips in which coordinator-run transactions have got values and replies, and the bytes that they have
    /// moved. Attempts that were aborted do not count.
    transaction_rounds,
    transaction_bytes,
    /// Attempts of distributed transactions that met a locked key.
    transaction_conflicts,
    /// Locks of absent coordinators that this node has resolved.
    transactions_resolved,
    /// The keys that this node has moved between partitions, and their memory.
    migrated_keys,
    migrated_bytes,
    /// Reads of several partitions that needed no lock.
    distributed_reads,
    /// Those of them that needed more than one round trip, because a key had just changed.
    distributed_reads_repeated,
    /// Clients closed because they read too slowly.
    output_limit_disconnections,
    /// Clients closed because the pending replies of all clients together exceeded the limit.
    evicted_clients,
    /// Commands forwarded to another node.
    forwarded_commands,
    /// Error replies.
    error_replies,
}

/// The counters' values at the last sample.
#[derive(Debug, Default, Clone, Copy)]
struct Sample {
    at_ms: u64,
    commands: u64,
    input_bytes: u64,
    output_bytes: u64,
}

/// Rates per second.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Rates {
    /// Commands executed.
    pub commands: u64,
    /// Bytes read from clients.
    pub input_bytes: u64,
    /// Bytes written to clients.
    pub output_bytes: u64,
}

/// Counters of one command.
#[derive(Debug, Default)]
pub struct CommandCounters {
    /// Commands executed, failures included.
    pub calls: Counter,
    /// Time spent, where it is measured.
    pub microseconds: Counter,
    /// The latency histogram of the calls.
    pub times: Histogram,
    /// Commands refused before they ran (arity, NOAUTH, OOM and the like).
    pub rejected_calls: Counter,
    /// Commands that ran and answered an error.
    pub failed_calls: Counter,
}

impl CommandCounters {
    fn reset(&self) {
        for counter in [&self.calls, &self.microseconds, &self.rejected_calls, &self.failed_calls] {
            counter.reset();
        }
        self.times.reset();
    }
}

/// The number of samples kept: five minutes' worth.
const RECENT_MAX: usize = 300;
/// The maximum number of error prefixes that are counted separately. Redis has the same bound, against scripts that
/// invent prefixes.
const ERROR_PREFIXES_MAX: usize = 128;

impl Stats {
    /// The counters of the command at `ordinal`. Panics if there is none.
    pub fn command(&self, ordinal: usize) -> &CommandCounters {
        &self.commands[ordinal]
    }

    /// Counts an error reply by the first word of its `text`.
    pub fn error(&self, text: &str) {
        self.error_replies.add(1);
        let prefix = text.split(' ').next().unwrap_or_default();
        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(prefix) {
            *count += 1;
        } else if errors.len() < ERROR_PREFIXES_MAX {
            errors.insert(prefix.to_string(), 1);
        }
    }

    /// Error replies by prefix.
    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }

    /// Computes the rates since the previous sample. `now_ms` may come from any steady clock.
    pub fn sample(&self, now_ms: u64) {
        let now = Sample {
            at_ms: now_ms,
            commands: self.commands_processed.get(),
            input_bytes: self.input_bytes.get(),
            output_bytes: self.output_bytes.get(),
        };
        let then = std::mem::replace(&mut *self.sampled.lock(), now);
        let elapsed_ms = now_ms.saturating_sub(then.at_ms);
        if then.at_ms != 0 && elapsed_ms != 0 {
            let a_second = |now: u64, then: u64| now.saturating_sub(then) * 1000 / elapsed_ms;
            let rates = Rates {
                commands: a_second(now.commands, then.commands),
                input_bytes: a_second(now.input_bytes, then.input_bytes),
                output_bytes: a_second(now.output_bytes, then.output_bytes),
            };
            *self.rates.lock() = rates;
            let mut recent = self.recent.lock();
            if recent.len() == RECENT_MAX {
                recent.pop_front();
            }
            recent.push_back(rates.commands);
        }
    }

    /// Rates over the last sample.
    pub fn rates(&self) -> Rates {
        *self.rates.lock()
    }

    /// Commands per second at the latest samples, oldest first.
    pub fn recent(&self) -> Vec<u64> {
        self.recent.lock().iter().copied().collect()
    }

    /// The latency histogram of the command group `group`, whose commands have these ordinals.
    pub fn durations(&self, group: &'static str, ordinals: &[usize]) -> Durations {
        self.reported.next(group, ordinals.iter().map(|ordinal| &self.commands[*ordinal].times))
    }

    /// The latency histogram of distributed transactions.
    pub fn transaction_durations(&self) -> Durations {
        self.reported.next("distributed transactions", std::iter::once(&self.transaction_latency))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_reset_and_errors_bounded() {
        let stats = Stats::new(2);
        stats.command(1).calls.add(3);
        for prefix in 0..2 * ERROR_PREFIXES_MAX {
            stats.error(&format!("E{prefix} text"));
        }
        stats.error("E0 again");
        assert_eq!((stats.errors().len(), stats.errors()["E0"]), (ERROR_PREFIXES_MAX, 2));
        stats.sample(1000);
        stats.commands_processed.add(50);
        stats.input_bytes.add(1024);
        stats.output_bytes.add(512);
        stats.sample(1500);
        assert_eq!(stats.rates(), Rates { commands: 100, input_bytes: 2048, output_bytes: 1024 });
        assert_eq!(stats.recent(), [100]);
        (2..=2 * RECENT_MAX as u64).for_each(|second| stats.sample(second * 1000));
        assert_eq!((stats.recent().len(), stats.recent()[0]), (RECENT_MAX, 0));
        stats.reset();
        assert_eq!(stats.command(1).calls.get(), 0);
        assert!(stats.errors().is_empty());
    }
}
