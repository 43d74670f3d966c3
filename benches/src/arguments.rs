//! The command line of the load tool.

use benches::hitratio::Content;
use benches::hitratio::trace::Synthetic;
use benches::parsers::positive;
use benches::{load, memory, operate, plain, reconnect};
use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;

#[derive(Parser)]
#[command(about = "Measures Larder beside redis-server", arg_required_else_help = true)]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE", global = true)]
    pub json: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Prints what commands cost on one node or a cluster, beside Valkey and Redis
    Plain(Box<plain::Options>),
    /// Counts the instructions of the twenty most used commands, and of a cluster, with callgrind
    Instructions(plain::instructions::Options),
    /// Prints what transactions on several partitions cost on five nodes, beside the same on one partition
    Distributed {
        /// Rounds
        #[arg(long, default_value_t = 5, value_parser = positive::<usize>)]
        rounds: usize,
    },
    /// Prints the CPU of commands on large values, loops and pipelines on one, three and five nodes
    ScaleOut {
        /// Elements of a large value
        #[arg(long, default_value_t = 100_000, value_parser = positive::<usize>)]
        size: usize,
    },
    /// Replays a trace as a look-aside cache and prints hit ratios at equal resident memory
    Hitratio(HitRatio),
    /// Replays a trace on models of LRU, S3-FIFO and GDSF, and on Larder's keyspace under its policies
    Simulate {
        #[command(flatten)]
        source: TraceSource,
        /// Sizes of the cache, in MB
        #[arg(long, value_delimiter = ',', default_value = "40,400")]
        megabytes: Vec<u64>,
    },
    /// Prints how many more keys a full node holds with compression, and the CPU time of SET and GET
    Compression {
        /// Rounds
        #[arg(long, default_value_t = 3, value_parser = positive::<usize>)]
        rounds: usize,
    },
    /// Prints the CPU time per key in memcached's protocol, beside memcached
    Memcached {
        /// Rounds
        #[arg(long, default_value_t = 5, value_parser = positive::<usize>)]
        rounds: usize,
    },
    /// Prints the CPU time and memory of JSON documents, and the error rate of Bloom filters
    Documents,
    /// Prints what protected keys cost GET, SET and eviction
    Protection(benches::protection::Options),
    /// Prints client latency while a node evicts, expires, deletes large values, and sends snapshots to a new node
    Load(load::Size),
    /// Fills servers side by side and prints resident bytes per key, with and without TTL
    Memory {
        /// Keys, or elements
        #[arg(long, default_value_t = memory::KEYS)]
        keys: u32,
        /// Bytes per element of collections instead
        #[arg(long)]
        collections: bool,
    },
    /// Prints what PUBLISH costs on one node and on three, beside redis-server alone and with two replicas
    Messages {
        /// Rounds
        #[arg(long, default_value_t = 3, value_parser = positive::<usize>)]
        rounds: usize,
    },
    /// Prints the gain from client-side caching
    Near {
        /// Seconds of each run
        #[arg(long, default_value_t = 5)]
        seconds: u64,
    },
    /// Prints client latency and errors while a cluster grows, shrinks, restarts and imports
    Operate(operate::Size),
    /// Prints errors, evictions and memory of a full cache while one server has trouble; fails if a guarantee is broken
    Drill(benches::drill::Options),
    /// Prints errors, evictions, latency and CPU time of a full cache that grows from three nodes to five, and shrinks
    Resize(benches::drill::resize::Options),
    /// Prints how long a clean restart of all nodes takes, beside three independent nodes that restart together
    FullRestart {
        /// Keys, with values of 500 bytes
        #[arg(long, default_value_t = 4_000_000)]
        keys: u64,
        /// Rounds
        #[arg(long, default_value_t = 3, value_parser = positive::<usize>)]
        rounds: usize,
    },
    /// Prints the latency of a TLS reconnect storm, for the reconnecting clients and for those that stay connected
    Reconnect(reconnect::Size),
    /// Prints the queries and stale values of a look-aside cache on Postgres, with and without leases and the feed
    Stampede(benches::stampede::Options),
}

#[derive(Args)]
pub struct TraceSource {
    /// A trace: `key size` a line, or libCacheSim's CSV
    #[arg(required_unless_present = "synthetic")]
    pub trace: Option<PathBuf>,
    /// A trace that comes with the tool, instead
    #[arg(long, value_enum, conflicts_with = "trace")]
    pub synthetic: Option<Synthetic>,
    /// Number of requests; for a trace file, the maximum
    #[arg(long, default_value_t = 2_000_000)]
    pub requests: usize,
    /// Keys of a synthetic trace
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u32,
}

#[derive(Args)]
pub struct HitRatio {
    #[command(flatten)]
    pub source: TraceSource,
    /// What the values are made of
    #[arg(long, value_enum, default_value = "random")]
    pub values: Content,
    /// A server to compare with: valkey-server, redis-server or memcached; may be repeated
    #[arg(long = "peer", value_name = "PROGRAM", default_value = "redis-server")]
    pub peers: Vec<PathBuf>,
    /// The allkeys policies to try; peers get those that they have
    #[arg(long, value_delimiter = ',', default_value = "lru,lfu,gdsf,auto")]
    pub policies: Vec<String>,
    /// Resident memory that a server may reach, MiB
    #[arg(long, default_value_t = 64)]
    pub rss: u64,
}
