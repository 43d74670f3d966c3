//! Feature levels: the formats and messages that all nodes of a cluster understand.
//!
//! During a rolling upgrade, nodes of two versions work side by side, and any of them may be downgraded. So a new kind
//! of log entry, message or record is used only from its *feature level* on. The metadata group keeps the cluster's
//! level; it rises when every node supports the next one, and never falls. A log entry carries the level at which it is
//! applied, since replicas learn of a new level at different moments.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A feature level. It is also the first byte of the metadata commands and states that need it: a program that does not
/// know the byte stops rather than drop what it does not understand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u8);

impl FeatureLevel {
    /// What version 0.1 understands.
    pub const FIRST: Self = Self(1);
    /// A replica of a partition may have an id of its own
    /// ([`PartitionRecord::renewed`](larder_metadata::PartitionRecord::renewed)).
    pub const RENEWED_REPLICAS: Self = Self(2);
    /// A node may be [replaced](larder_metadata::MetadataCommand::ReplaceNode) by one at its address.
    pub const REPLACED_NODES: Self = Self(2);
    /// A partition may start a new generation without replicas that may be alive, but cannot form a quorum.
    pub const ABANDONED_REPLICAS: Self = Self(2);
    /// RESTORE accepts the payloads of later versions of Redis and Valkey.
    pub const LATER_PAYLOADS: Self = Self(2);
    /// The keys of all partitions may be merged into the first one.
    pub const MERGED_KEYS: Self = Self(2);
    /// The metadata group keeps function libraries.
    pub const LIBRARIES: Self = Self(2);
    /// The metadata group keeps users.
    pub const USERS: Self = Self(2);
    /// Nodes report their checkpoints, and a partition without any replica starts from the latest.
    pub const SAVED_ITEMS: Self = Self(2);
    /// The metadata group keeps cluster-wide settings.
    pub const SHARED_SETTINGS: Self = Self(2);
    /// The replicas of a node that is away for long are rebuilt on other nodes.
    pub const REPAIRS: Self = Self(2);
    /// SET may compare the current value, and the commands of Redis 8 and Valkey 9 that were added after version 0.1
    /// are available.
    pub const LATER_COMMANDS: Self = Self(2);
    /// A small collection may have elements for which Redis would make a table.
    pub const WIDE_COLLECTIONS: Self = Self(2);
    /// What version 0.2 understands.
    pub const SECOND: Self = Self(2);
    /// A replica whose Raft state is on disk keeps its id over a restart, and a new generation takes no writes until a
    /// majority of its replicas can acknowledge them.
    pub const RESUMED_REPLICAS: Self = Self(3);
    /// The metadata group keeps every setting that is visible to clients.
    pub const CLUSTER_SETTINGS: Self = Self(3);
    /// The metadata group takes changes to single users, and keeps the password of the cluster.
    pub const ACCESS_CHANGES: Self = Self(3);
    /// The metadata group takes changes to single function libraries.
    pub const LIBRARY_CHANGES: Self = Self(3);
    /// Pub/sub messages of transactions and scripts are sent when these commit.
    pub const TRANSACTIONAL_MESSAGES: Self = Self(3);
    /// SCAN in a script or a sub-batch takes and returns the cursors of clients.
    pub const ATOMIC_SCAN: Self = Self(3);
    /// A command that would pass a memory limit is refused before it takes the memory.
    pub const EARLY_LIMITS: Self = Self(3);
    /// A running node may change the addresses that it advertises.
    pub const ADDRESS_CHANGES: Self = Self(3);
    /// Commands on keys of several partitions run as distributed transactions.
    pub const DISTRIBUTED_TRANSACTIONS: Self = Self(3);
    /// Partitions may be added, and keys migrate between partitions.
    pub const KEY_MAP: Self = Self(3);
    /// Nodes may serve under node leases, and forfeit their replicas when these end.
    pub const NODE_LEASES: Self = Self(3);
    /// The CACHE commands are available, and snapshots may have annotations and leases.
    pub const CACHE_COMMANDS: Self = Self(3);
    /// CL.THROTTLE and CLUSTERSCAN are available.
    pub const THROTTLE_AND_CLUSTER_SCAN: Self = Self(3);
    /// Writes take options behind FIELDS, HSETEX NX and XX, and BYPOLYGON; ENTRIESREAD is capped.
    pub const LATER_OPTIONS: Self = Self(3);
    /// Keyspace notifications may name the fields of a hash.
    pub const FIELD_EVENTS: Self = Self(3);
    /// Keys may hold JSON documents and Bloom filters.
    pub const JSON_AND_BLOOM: Self = Self(3);
    /// The MC commands are available, and annotations may have memcached's flags and versions.
    pub const MEMCACHED: Self = Self(3);
    /// What version 0.3 understands.
    pub const THIRD: Self = Self(3);
    /// The metadata group can raise its level without absent members.
    pub const FORCED_LEVEL: Self = Self(4);
    /// The replicas of a partition can be compared.
    pub const REPLICA_CHECK: Self = Self(4);
    /// The metadata group begins no merge or split while another is in progress.
    pub const SERIAL_MERGES: Self = Self(4);
    /// A partition whose replicas have all diverged from its log starts a new generation.
    pub const STALL_REPORTS: Self = Self(4);
    /// Nodes retain saved keys that have moved, hand them over, and restore them after a loss.
    pub const SAVED_KEYS: Self = Self(4);
    /// The metadata group records which losses an operator has acknowledged.
    pub const ACKNOWLEDGED_LOSSES: Self = Self(4);
    /// Invalidations skip the partitions of a node that has shut down.
    pub const SKIPPED_INVALIDATIONS: Self = Self(4);
    /// The commands that migrate items take several at once.
    pub const BATCHED_MIGRATION: Self = Self(4);
    /// Tagged items record their tables and inputs, feeds list their tables, and waiting readers have tickets.
    pub const CACHE_LINEAGE: Self = Self(4);
    /// FCALL_RO in the REST API calls functions without the flag `no-writes`.
    pub const REST_FUNCTIONS: Self = Self(4);
    /// Keys may be protected from eviction, by `maxmemory-protect` or by BLESS.
    pub const PROTECTED_KEYS: Self = Self(4);
    /// The metadata group records what the nodes' files say about credentials and settings, and what it has revoked.
    pub const FILE_CREDENTIALS: Self = Self(4);
    /// The commands behind the key browser are available.
    pub const KEY_BROWSER: Self = Self(4);
    /// Partitions log the names of changed keys for mirrors.
    pub const MIRRORS: Self = Self(4);
    /// The metadata group keeps the definitions of search indexes, and the FT commands are available.
    pub const SEARCH: Self = Self(4);
    /// What version 0.4 understands.
    pub const FOURTH: Self = Self(4);
    /// Nodes probe each other's delay, and may be judged slow or be cordoned.
    pub const AVOIDED_NODES: Self = Self(5);
    /// The metadata group keeps the masters and replicas that cluster clients see.
    pub const SHARDS: Self = Self(5);
    /// Mirrors read large values in slices.
    pub const VALUE_CURSORS: Self = Self(5);
    /// Queries have the syntax and plans of version 0.5, and cursors leave their content in the partitions. The
    /// metadata group alters indexes, and records the TEXT fields that all replicas index.
    pub const SEARCH_FIELDS: Self = Self(5);
    /// A partition ends an open invalidation when one of its keys migrates away, and an invalidation of keys may go to
    /// all partitions.
    pub const MIGRATED_INVALIDATIONS: Self = Self(5);
    /// A new generation passes over quarantined replicas, and records how far a sound disk has come.
    pub const SOUND_GENERATIONS: Self = Self(5);
    /// What version 0.5 understands.
    pub const FIFTH: Self = Self(5);
    /// The default eviction policy spares the keys that look like the only copy of something.
    pub const SPARED_KEYS: Self = Self(6);
    /// A node without `maxmemory` refuses growing writes near its container's limit.
    pub const MEMORY_CEILING: Self = Self(6);
    /// By default, the commands of a connection to the client port take effect in the order sent.
    pub const CONNECTION_ORDER: Self = Self(6);
    /// By default, the client port refuses cluster discovery, and reports the roles that Sentinel names.
    pub const STANDALONE_CLIENT_PORT: Self = Self(6);
    /// A port that cluster clients see as a replica refuses writes without keys, such as a flush.
    pub const READ_ONLY_REPLICAS: Self = Self(6);
    /// The nodes of a cluster that is founded at this level open a replica port by default.
    pub const DEFAULT_REPLICA_PORT: Self = Self(6);
    /// A request that meets a limit on its replies, or a script one on its memory or its writes, is undone.
    pub const UNDONE_REQUESTS: Self = Self(6);
    /// A leader defers the commands of a pipeline that would take an element away from a blocked client.
    pub const DEFERRED_COMMANDS: Self = Self(6);
    /// Partitions keep key histories, by which KEYS and DBSIZE see no part of a command.
    pub const KEY_HISTORIES: Self = Self(6);
    /// Searches remove the escapes from the words and tags in PARAMS.
    pub const ESCAPED_PARAMETERS: Self = Self(6);
    /// memcached's `flush_all` invalidates only cached strings, and the metadata group keeps the time of a delayed one.
    pub const STRING_FLUSHES: Self = Self(6);
    /// The cluster bus sends batches again and reports gaps, and log entries name the channels of their messages.
    pub const RELIABLE_BUS: Self = Self(6);
    /// Writes are refused while `notify-keyspace-stream` cannot store their notifications.
    pub const COMPLETE_EVENT_STREAM: Self = Self(6);
    /// Members claim the addresses of unreachable members, so that no other cluster serves there.
    pub const ADDRESS_CLAIMS: Self = Self(6);
    /// `stop-writes-on-bgsave-error` and `client-query-buffer-limit` take effect.
    pub const SAFETY_SETTINGS: Self = Self(6);
    /// The metadata group keeps the positions of mirrors.
    pub const MIRROR_POSITIONS: Self = Self(6);
    /// A follower of another server has a lease at every node, and leaders release the TTLs that it has held.
    pub const FOLLOWER_LEASE: Self = Self(6);
    /// A partition's clock steps back to the wall clock, and a key that has expired migrates as such.
    pub const CLOCK_STEPS: Self = Self(6);
    /// The metadata group records that the members reach each other over TLS, and plaintext is then refused.
    pub const RECORDED_TLS: Self = Self(6);
    /// A node for TLS only refuses plaintext from its own machine, the dashboard's data needs a login if clients do,
    /// and only a `default` user with all rights admits a node.
    pub const GUARDED_PORTS: Self = Self(6);
    /// A partition records the key map under which it gets saved keys back.
    pub const RECORDED_RESTORES: Self = Self(6);
    /// A key map may put all keys into one partition, and cluster clients are shown slot ranges of their own.
    pub const ONE_PARTITION: Self = Self(6);
    /// A large item migrates in pieces.
    pub const MIGRATION_IN_PIECES: Self = Self(6);
    /// What version 0.6 understands.
    pub const SIXTH: Self = Self(6);
    /// The metadata group records that a loss may have left parts of distributed transactions.
    pub const PARTIAL_TRANSACTIONS: Self = Self(7);
    /// The lowest level at which a cluster runs. Lower ones occur only in files and in logged entries.
    pub const OLDEST_LIVE: Self = Self::FIFTH;
    /// The highest level that this program supports.
    pub const NEWEST: Self = Self(7);

    /// The highest level that a program of `version` understands, as far as this program knows. A later version
    /// understands everything that this one does.
    pub fn of_version(version: &str) -> Self {
        let mut numbers = version.split(['.', '-', '+']).map(|part| part.parse::<u32>().unwrap_or(0));
        match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
            (0, 0 | 1) => Self::FIRST,
            (0, 2) => Self::SECOND,
            (0, 3) => Self::THIRD,
            (0, 4) => Self::FOURTH,
            (0, 5) => Self::FIFTH,
            (0, 6) => Self::SIXTH,
            _ => Self::NEWEST,
        }
    }

    /// Whether this is what every version understands.
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_program_understands_the_newest_level_and_the_first_release_the_first() {
        assert_eq!(FeatureLevel::of_version(env!("CARGO_PKG_VERSION")), FeatureLevel::NEWEST);
        for (version, level) in [
            ("0.1.0", FeatureLevel::FIRST),
            ("0.2.0", FeatureLevel(2)),
            ("0.3.0", FeatureLevel(3)),
            ("0.4.0", FeatureLevel(4)),
            ("0.5.0", FeatureLevel(5)),
            ("0.6.0", FeatureLevel(6)),
            ("0.10.3-rc.1", FeatureLevel(7)),
            ("1.0.0", FeatureLevel(7)),
        ] {
            assert_eq!(FeatureLevel::of_version(version), level, "{version}");
        }
        assert_eq!(FeatureLevel::of_version(""), FeatureLevel::FIRST, "one that does not say");
    }
}
