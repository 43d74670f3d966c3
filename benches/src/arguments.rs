//! The command line of the load tool.

use benches::compare::Kind;
use benches::generator::Mix;
use benches::hitratio::Content;
use benches::hitratio::trace::Synthetic;
use benches::{memory, plain};
use clap::{Args, Parser, Subcommand};
use std::error::Error;
use std::path::PathBuf;

#[derive(Parser)]
#[command(about = "Measures Larder beside redis-server", arg_required_else_help = true)]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Runs the twenty most used commands from a plain client, beside Valkey and Redis
    Plain(plain::Options),
    /// Counts the instructions of those commands with callgrind
    Instructions(plain::instructions::Options),
    /// Runs GET, SET and 90:10 at pipeline 1, 16 and 64 against servers side by side
    Compare(Compare),
    /// Runs SET and GET against the leaders of a cluster, one node alone, and redis-server with replicas; and where
    /// commands are forwarded to the leader against where they are not
    Cluster(ClusterArguments),
    /// Prints how throughput and lock contention scale with cores
    Cores(Cores),
    /// Prints what transactions on several partitions cost on five nodes, beside the same on one partition
    Distributed {
        /// Rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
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
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Prints the CPU time per key in memcached's protocol, beside memcached
    Memcached {
        /// Rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Prints the CPU time and memory of JSON documents, and the error rate of Bloom filters
    Documents,
    /// Prints client latency while a node evicts, expires, deletes large values, and sends snapshots to a new node
    Load(LoadArguments),
    /// Fills servers side by side and prints resident bytes per key, with and without TTL
    Memory(Memory),
    /// Prints what PUBLISH costs on one node and on three, beside redis-server alone and with two replicas
    Messages(Messages),
    /// Prints the gain from client-side caching
    Near(Near),
    /// Prints client latency and errors while a cluster grows, shrinks, restarts and imports
    Operate(Operate),
    /// Prints how long a clean restart of all nodes takes, beside three independent nodes that restart together
    FullRestart {
        /// Keys, with values of 500 bytes
        #[arg(long, default_value_t = 4_000_000)]
        keys: u64,
        /// Rounds
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Prints the latency of a TLS reconnect storm, for the reconnecting clients and for those that stay connected
    Reconnect(Reconnect),
    /// Prints what an operation costs as connections, keys, partitions and nodes grow
    Scale(Scale),
    /// Prints the queries and stale values of a look-aside cache on Postgres, with and without leases and the feed
    Stampede(benches::stampede::Options),
}

#[derive(Args)]
pub struct Messages {
    /// Rounds
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Cores {
    /// Cores of a node; each needs a load generator, so use at most half of the machine's CPUs
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    pub cores: Vec<usize>,
    /// Commands of each load generator in a run
    #[arg(long, default_value_t = 2_000_000)]
    pub operations: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Near {
    /// Seconds of each run
    #[arg(long, default_value_t = 5)]
    pub seconds: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Operate {
    /// Keys
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES", default_value_t = 500)]
    pub value: usize,
    /// Connections
    #[arg(long, default_value_t = 50)]
    pub clients: u32,
    /// Commands per second over all connections
    #[arg(long, default_value_t = 5000)]
    pub rate: u32,
    /// Seconds of measurement before and after each step; 90 include a checkpoint of each node
    #[arg(long, default_value_t = 5)]
    pub quiet: u64,
    /// Only the join and the drain
    #[arg(long)]
    pub moves: bool,
    /// Only the rolling restart
    #[arg(long, conflicts_with = "moves")]
    pub restarts: bool,
    /// Instead, grow from one node to this many and drain back to three, beside a job queue
    #[arg(long, value_name = "NODES", conflicts_with_all = ["moves", "restarts"], num_args = 0..=1, default_missing_value = "9")]
    pub grow: Option<usize>,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Reconnect {
    /// Clients that reconnect
    #[arg(long, default_value_t = 10_000)]
    pub clients: usize,
    /// Clients that stay connected
    #[arg(long, default_value_t = 100)]
    pub staying: usize,
    /// Commands per second of the clients that stay connected
    #[arg(long, default_value_t = 2000)]
    pub rate: u64,
    /// Clients present certificates
    #[arg(long)]
    pub certificates: bool,
    /// Clients resume their TLS sessions, as few real ones do
    #[arg(long)]
    pub resume: bool,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Scale {
    /// Connections to one node
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000")]
    pub connections: Vec<usize>,
    /// Keys of one node
    #[arg(long, value_delimiter = ',', default_value = "1000000,10000000")]
    pub keys: Vec<u32>,
    /// Partitions of three nodes
    #[arg(long, value_delimiter = ',', default_value = "3,12,24,96")]
    pub partitions: Vec<usize>,
    /// Nodes
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    pub nodes: Vec<usize>,
    /// Rounds of each row
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct LoadArguments {
    /// Connections that do nothing
    #[arg(long, default_value_t = 10_000)]
    pub idle: usize,
    /// Connections that are busy
    #[arg(long, default_value_t = 1_000)]
    pub busy: usize,
    /// Commands per second over all busy connections
    #[arg(long, default_value_t = 10_000)]
    pub rate: u64,
    /// Keys that expire in the same second
    #[arg(long, default_value_t = 1_000_000)]
    pub expiring: u64,
    /// MiB of the value that is deleted
    #[arg(long, default_value_t = 512)]
    pub value_mib: usize,
    /// Members of the set that is deleted
    #[arg(long, default_value_t = 10_000_000)]
    pub members: u64,
    /// Keys of 1,000 bytes that are written at a full node
    #[arg(long, default_value_t = 200_000)]
    pub evicting: u64,
    /// Seconds for which the quiet node is measured
    #[arg(long, default_value_t = 10)]
    pub quiet: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

#[derive(Args)]
pub struct Memory {
    /// Keys
    #[arg(long, default_value_t = memory::KEYS)]
    pub keys: u32,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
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
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// Which rows of the table are measured.
#[derive(Args)]
pub struct Rows {
    /// Only these commands
    #[arg(long, value_enum)]
    pub mix: Option<Mix>,
    /// Only this pipeline depth
    #[arg(long, value_name = "N")]
    pub pipeline: Option<usize>,
    /// Only this number of connections
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,
}

impl Rows {
    pub fn among(&self, mut kinds: Vec<Kind>) -> Result<Vec<Kind>, Box<dyn Error>> {
        kinds.retain(|kind| {
            self.mix.is_none_or(|mix| kind.mix == mix)
                && self.pipeline.is_none_or(|pipeline| kind.pipeline == pipeline)
                && self.connections.is_none_or(|connections| kind.connections == connections)
        });
        if kinds.is_empty() { Err("the table has no such row".into()) } else { Ok(kinds) }
    }
}

#[derive(Args)]
pub struct Compare {
    #[command(flatten)]
    pub rows: Rows,
    /// Fewer operations and rounds
    #[arg(long)]
    pub quick: bool,
    /// Commands on collections, and their memory, instead
    #[arg(long)]
    pub types: bool,
    /// Everyday scripts instead
    #[arg(long, conflicts_with = "types")]
    pub scripts: bool,
    /// Transactions on several keys instead
    #[arg(long, conflicts_with_all = ["types", "scripts"])]
    pub transactions: bool,
    /// GET with client tracking and SET with keyspace notifications instead
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "tls", "log"])]
    pub events: bool,
    /// Larder: HOST:PORT, `spawn` to start one, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    pub larder: String,
    /// redis-server: HOST:PORT, `spawn` to start one where it is installed, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    pub redis: String,
    /// Further servers, which are filled and written to
    #[arg(long = "target", value_name = "NAME=ADDR")]
    pub targets: Vec<String>,
    /// Another Larder with a memory limit that is never reached, so that it maintains the LRU order: HOST:PORT,
    /// `spawn`, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    pub limited: String,
    /// And another one through its cluster port
    #[arg(long)]
    pub cluster_port: bool,
    /// Over TLS, without pipelines and with 16 commands at once
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "cluster_port"])]
    pub tls: bool,
    /// With a write-ahead log (appendonly), without pipelines and with 16 commands at once
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "cluster_port", "tls"])]
    pub log: bool,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES")]
    pub value: Option<usize>,
    /// Keys that are stored beforehand; a million, or as many as 1 GiB holds
    #[arg(long)]
    pub keys: Option<u32>,
    /// Rounds, instead of the usual number
    #[arg(long)]
    pub rounds: Option<usize>,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Also draw CPU and latency into FILE, an SVG
    #[arg(long, value_name = "FILE", conflicts_with = "types")]
    pub plot: Option<PathBuf>,
}

#[derive(Args)]
pub struct ClusterArguments {
    #[command(flatten)]
    pub rows: Rows,
    /// Any port of a node of a cluster that runs; one is started unless given
    #[arg(long, value_name = "ADDR")]
    pub seed: Option<String>,
    /// Nodes to start
    #[arg(long, default_value_t = 3)]
    pub nodes: usize,
    /// Fewer operations and rounds
    #[arg(long)]
    pub quick: bool,
    /// Rounds, instead of the usual number
    #[arg(long)]
    pub rounds: Option<usize>,
    /// The cluster alone
    #[arg(long)]
    pub alone: bool,
    /// With all partitions merged, as after a multi-key command
    #[arg(long)]
    pub joined: bool,
    /// One-way latency between nodes in milliseconds; needs root
    #[arg(long, value_name = "MS", conflicts_with = "seed")]
    pub delay: Option<u64>,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES")]
    pub value: Option<usize>,
    /// Keys that are stored beforehand; a million, or as many as 1 GiB holds
    #[arg(long)]
    pub keys: Option<u32>,
    /// Everyday scripts instead
    #[arg(long)]
    pub scripts: bool,
    /// Transactions on several keys instead, and SET and GET while partitions are merged
    #[arg(long, conflicts_with = "scripts")]
    pub transactions: bool,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}
