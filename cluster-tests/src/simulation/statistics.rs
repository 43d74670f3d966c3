//! Counts what happened in runs, by kind.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident: $text:literal,)*) => {
        /// Counts of one run, or of many.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: Count,)*
        }

        impl Counters {
            /// Adds the counts of another run.
            pub fn take(&self, other: &Self) {
                $(self.$name.add(other.$name.get());)*
            }

            /// Each count with its description.
            pub fn all(&self) -> Vec<(&'static str, u64)> {
                vec![$(($text, self.$name.get()),)*]
            }
        }
    };
}

counters! {
    answered: "commands answered",
    /// Commands that certainly had no effect.
    refused: "commands refused",
    /// Commands whose outcome is unknown.
    uncertain: "commands of unknown outcome",
    transaction: "transactions",
    list_transaction: "transactions on several lists",
    group_answered: "commands on groups of keys answered",
    group_refused: "commands on groups of keys refused",
    group_unknown: "commands on groups of keys of unknown outcome",
    /// Runs in which the partitions were merged.
    merged: "clusters with merged partitions",
    /// Runs in which they were split again.
    spread: "clusters that were split again",
    converted: "upgrades that were finished in single-partition mode",
    key_migrated: "keys that migrated",
    shared_read: "reads under a shared lock",
    rule_learned: "learned affinity rules",
    keys_listed: "listings of all keys",
    load_split: "splits by load",
    load_merge: "merges by load",
    balanced: "completed rebalancings of zones",
    /// Elements popped from queues.
    pop: "elements popped",
    queue_unknown: "commands on queues of unknown outcome",
    script: "commands that scripts called",
    json: "JSON commands answered",
    bloom: "commands on Bloom filters answered",
    memcached: "commands on memcached items answered",
    cache_hits: "uses of values that clients keep",
    leased_hits: "reads of values that were computed under a lease",
    void_tokens: "void tokens",
    mirrored: "writes found at a mirror's target within its lag",
    searched: "searches answered",
    searched_atomically: "searches compared with the reads in their MULTI",
    search_failed: "searches that failed",
    blessed: "keys blessed just before their eviction",
    /// Keys for which the checker ran out of time: it found neither a valid order nor a proof that there is none.
    undecided: "histories that were not decided",
    /// Clients that waited in line at the end of a run, and were served in order.
    line: "clients in line",
    bank_transfer: "transfers between accounts",
    resync_interrupted: "resyncs interrupted after stale items were discarded",
    resized: "joins and drains of a full cache",
    coordinated_checkpoint: "coordinated checkpoints",
    slow_node: "nodes that were avoided and got their work back",
    redirect: "redirects that cluster clients have followed",
    failover: "failovers",
    failover_ms: "milliseconds that they took",
    messages: "messages",
    message_lost: "messages lost",
    message_cut: "messages into a cut",
    message_retransmitted: "commands that arrived after their link was lost",
    message_doubled: "messages doubled",
    /// Messages that took much longer than others, so they arrived out of order.
    message_late: "messages late, so out of order",
    fault: "faults",
    crash: "crashes, memory lost",
    /// Nodes killed and started again while others were down, too.
    crash_double: "crashes of two at once",
    pause: "nodes paused",
    suspend: "machines suspended",
    slow: "nodes slow",
    cut_one_way: "cuts one way",
    /// Cuts both ways, of one pair.
    cut_pair: "cuts of one pair",
    /// Nodes cut off from all others.
    cut_off: "nodes cut off",
    /// Nodes cut off for long, while others came and went.
    absence: "long absences",
    removal: "nodes removed",
    panic_at_leader: "panics at leaders",
    panic_at_follower: "panics at followers",
    panic_everywhere: "panics at all replicas",
    panic_in_replay: "panics in replay",
    panic_fatal: "processes ended by a panic",
    /// Replicas whose Raft core ended.
    replica_fault: "replicas stopped by a fault",
    /// Replica resyncs, on nodes that lived to the end.
    replica_resynced: "replica resyncs",
    /// Wall clocks that jumped.
    clock_jump: "wall clocks that jumped",
    /// Expiry times that were compared with the true time after wrong clocks were corrected.
    time_returned: "expiry times checked after a correction of clocks",
    /// Clocks that began to run wrong.
    clock_drift: "clocks that drift",
    /// Leaderships handed over on demand.
    transfer: "leaderships handed over",
    join: "nodes that joined",
    drain: "nodes drained",
    /// Clean shutdowns with permission.
    stop: "shutdowns with permission",
    /// Metadata leaders deposed.
    metadata_election: "metadata leader elections",
    /// Lost replies of the metadata group.
    metadata_lost: "metadata replies lost",
    /// Periods in which messages were late, lost and doubled.
    storm: "storms of loss and delay",
    /// Nodes that came back with an empty disk.
    disk_lost: "disks lost",
    /// Disks whose clone was used by a second machine.
    disk_copied: "disks copied",
    /// Nodes that came back at another address.
    moved: "moves to other addresses",
    /// All nodes at once, with a WAL.
    power_cut: "power cuts",
    late: "of them with a node that came back late",
    disk_spoiled: "of them with torn, damaged, missing or old files",
    disk_full: "full disks",
    memory_full: "times that memory was full",
    /// Without permission.
    shutdown: "clean shutdowns",
    reboot: "machines that lost power",
    rollback: "disks rolled back",
    /// Nodes that were left alone with the effects of a lost script.
    diverged_survivor: "survivors with a lost script",
    resumed: "starts in which replicas kept their ids",
    /// New generations that may lack acknowledged writes, because a majority of the replicas was lost.
    loss: "partitions that may lack writes",
    /// Nodes that were away for so long that others got their replicas.
    repair: "nodes whose replicas were rebuilt",
    /// New generations of partitions.
    generation: "new generations",
    /// New generations for which living replicas had to be sealed first.
    generation_sealed: "of them by sealing live replicas",
    virtual_ms: "virtual milliseconds",
    polls: "polls",
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all().into_iter().try_for_each(|(text, count)| writeln!(f, "{count:>14} {text}"))
    }
}
