//! The description of a command: its row in the command table.

pub mod blocking;
pub mod categories;
pub mod key_access;
pub mod key_positions;
pub mod key_runs;
pub mod lookup;
pub mod read_only_scripts;
pub mod reading;
pub mod renames;
pub mod secrets;
pub mod table;

use crate::bus::message::Topic;
use crate::exec::cost::Work;
use crate::exec::events::Event;
use crate::{CommandError, Context};
use blocking::Blocking;
use key_access::KeyAccess;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use reading::Reading;
use std::any::Any;

/// One command, or one subcommand of a container. COMMAND, HELP, routing, metric labels and
/// `docs/reference/commands.md` derive from these rows.
pub struct CommandSpec {
    /// In lower case; only its own part of a subcommand's name (`list` of `client|list`).
    pub name: &'static str,
    /// Number in Raft entries and forwarded requests. Once assigned it is never changed or reused. 0 for commands that
    /// are never sent.
    pub id: u16,
    /// The feature level that introduced it. Below that level, clients get an unknown command error.
    pub level: FeatureLevel,
    /// Includes the name, and that of the container.
    pub arity: Arity,
    /// The narrower arity that it has below a feature level. Older nodes cannot decode a command that exceeds it.
    pub arity_below: Option<(FeatureLevel, Arity)>,
    pub flags: Flags,
    /// Where its keys are.
    pub keys: KeySpec,
    /// What it does to its keys, for each run of them. If empty, it follows from the flags.
    pub access: &'static [KeyAccess],
    /// Its group in COMMAND DOCS and its ACL category.
    pub family: Family,
    /// The version that introduced it: that of Redis, or of Larder for its own commands.
    pub since: &'static str,
    /// Its arguments, in the syntax of `larder_commands::usage`.
    pub usage: &'static str,
    /// One sentence for HELP and COMMAND DOCS.
    pub summary: &'static str,
    /// How its running time grows.
    pub complexity: &'static str,
    /// Where it differs from Redis, for the manual.
    pub differs: &'static str,
    /// Set if other commands have taken its place.
    pub deprecated: Option<Deprecated>,
    /// ACL categories beyond those of its family and flags.
    pub categories: &'static [&'static str],
    /// Its tips for cluster clients, where they do not follow from the handler.
    pub tips: Option<&'static [&'static str]>,
    /// What its cost depends on.
    pub work: Work,
    /// Whether it runs scripts. Only the script's effects enter the log, never the command.
    pub runs_scripts: bool,
    /// How its changes are named in keyspace notifications.
    pub event: Event,
    /// How it waits, if it is a blocking command.
    pub waits: Option<&'static Blocking>,
    /// Set if it only reads with some arguments, and can then run as another command.
    pub reads: Option<&'static Reading>,
    /// Whether these arguments make it access unnamed keys outside the slot of its first key.
    pub reaches: Option<fn(Args<'_>) -> bool>,
    /// Whether these arguments make it read keys that are given only by a pattern.
    pub reads_by_pattern: Option<fn(Args<'_>) -> bool>,
    /// The keys that it changes without having them as keys, for permissions.
    pub covers: Option<fn(Args<'_>) -> Coverage>,
    /// Whether the client's node runs it in several steps (`executor::barrier`), unless it is in a transaction or
    /// script.
    pub runs_in_steps: bool,
    /// Whether these arguments make it depend on leases or stale values, which a gathered transaction cannot fetch.
    pub uses_cache_state: Option<fn(Args<'_>) -> bool>,
    /// Whether it runs at once between MULTI and EXEC, instead of being queued.
    pub runs_in_multi: bool,
    /// Whether CLIENT PAUSE for writes holds it, although it changes no data that clients see.
    pub paused_as_write: bool,
    /// Whether a RESP2 client may send it while it receives messages.
    pub for_subscribers: bool,
    /// Whether the connection's next command of the same name may start before this one's reply is ready.
    pub has_deferred_reply: bool,
    /// Whether CLIENT PAUSE never holds it.
    pub passes_pause: bool,
    /// Whether a standalone Redis refuses it, and so does the client port under `cluster-discovery no`.
    pub is_discovery: bool,
    /// Whether a connection beyond `maxclients` may send it: what `larder status` and similar tools need.
    pub beyond_maxclients: bool,
    /// Whether it runs on all nodes, also from the cluster port, and is never retried: a partial or repeated run would
    /// be useless.
    pub once_everywhere: bool,
    /// Whether it reports the access time or frequency of a key, which only the leader knows.
    pub reports_accesses: bool,
    /// Whether its reply is one stored value, which may be longer than other replies
    /// ([`ReplyBudget`](crate::exec::budget::ReplyBudget)).
    pub returns_value: bool,
    /// The length that it pads a string to, if its arguments name one. Wrong arguments give `None`.
    pub pads_to: Option<fn(Args<'_>) -> Option<usize>>,
    /// Which of its arguments are secrets, by position. MONITOR, SLOWLOG and the other command logs do not show them.
    pub secrets: Option<fn(Args<'_>, usize) -> bool>,
    /// The position of the first member or field, if it works on a collection that has some.
    pub member: usize,
    /// Its effect on the following commands, also in a transaction.
    pub prepares: Prepares,
    /// How scripts call it, if it works on no data.
    pub in_scripts: InScripts,
    /// The databases that it works on.
    pub databases: Databases,
    /// The channels among its arguments that it publishes or subscribes to.
    pub channels: Channels,
    pub handler: Handler,
}

/// See [`CommandSpec::covers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// Those named by the arguments from this position on.
    NamesFrom(usize),
    /// Those that begin with the argument at this position.
    Prefix(usize),
    All,
}

/// Position of COPY's first option, after its keys.
const OPTIONS: usize = 3;

/// Which databases a command works on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Databases {
    /// The one that is selected.
    Selected,
    /// Those at these positions of its arguments as well, unless it works on no keys.
    At(&'static [usize]),
    /// Also the one that follows this word among its options.
    Behind(&'static str),
    All,
}

impl Databases {
    /// The database that the command may add data to, given the selected one.
    pub fn grown(self, args: Args<'_>, selected: DatabaseNo) -> DatabaseNo {
        if let Self::Selected | Self::All = self {
            return selected;
        }
        let last = self.named(args).last().and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
        last.map_or(selected, DatabaseNo)
    }

    /// The numbers among the arguments.
    pub fn named<'a>(self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
        let is_named = move |at: usize| match self {
            Self::Selected | Self::All => false,
            Self::At(positions) => positions.contains(&at),
            Self::Behind(word) => at > OPTIONS && args[at - 1].eq_ignore_ascii_case(word.as_bytes()),
        };
        (1..args.len()).filter(move |at| is_named(*at)).filter_map(move |at| args.get(at))
    }
}

/// Which arguments of a command are channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channels {
    None,
    /// The first one.
    First,
    /// All of them.
    Names,
    /// All of them, and they are patterns.
    Patterns,
}

/// The effect of a connection command on the commands that follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prepares {
    Nothing,
    /// The selected database, to the one that its argument names.
    Database,
    /// Whether their reads are tracked for client-side caching.
    Caching,
    /// Whether the next one may use a slot that is being moved here.
    Asking,
}

/// How a script calls a command that works on no data.
#[derive(Debug, Clone, Copy)]
pub enum InScripts {
    /// Not at all.
    Refused,
    /// Through this function. The clock is frozen at the script's time.
    Answered(fn(Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>),
    /// Through its connection handler, which must not wait, and may read partition stats only from the cached
    /// `CachedStats`.
    AsOnConnection,
    /// It selects the database for the script's next calls.
    Select,
    Publish(Topic),
}

/// What COMMAND DOCS says about a deprecated command.
#[derive(Debug, Clone, Copy)]
pub struct Deprecated {
    pub since: &'static str,
    pub replaced_by: &'static str,
}

impl CommandSpec {
    /// Its arity at a feature level, which is asked for only if it matters.
    #[inline]
    pub fn arity_at(&self, level: impl FnOnce() -> FeatureLevel) -> Arity {
        self.arity_below.filter(|(widened, _)| level() < *widened).map_or(self.arity, |(_, arity)| arity)
    }

    /// Whether it runs beside other reads of its partition (decision 0053). It then only looks up the keys that it
    /// names, and does not depend on their access times.
    #[inline]
    pub fn shares_lock(&self) -> bool {
        let is_plain = match self.family {
            Family::Generic => self.flags.contains(Flags::FAST),
            Family::String | Family::Bitmap | Family::Geo | Family::Json | Family::Bloom => true,
            Family::Hash | Family::List | Family::Set | Family::SortedSet | Family::Stream => true,
            _ => false,
        };
        is_plain
            && matches!(self.handler, Handler::Read(_) | Handler::ReadFanout(..))
            && self.id < table::FIRST_INTERNAL_ID
            && self.waits.is_none()
            && self.uses_cache_state.is_none()
            && !self.reports_accesses
    }

    /// Whether it is KEYS.
    pub fn lists_keys(&self) -> bool {
        matches!(self.handler, Handler::ReadAll(_, Fanout::ListedKeys))
    }

    /// Whether it is a scan of this kind.
    pub fn scans(&self, scan: Scan) -> bool {
        matches!(self.handler, Handler::Scan(_, own) if own == scan)
    }

    /// Whether its handler checks permissions, since its arguments do not name all keys that it uses.
    #[inline]
    pub fn needs_user(&self) -> bool {
        self.runs_scripts || self.family == Family::Search
    }

    /// Whether its arguments may contain numbers of databases.
    pub fn names_databases(&self) -> bool {
        matches!(self.databases, Databases::At(_) | Databases::Behind(_))
    }

    /// Whether it counts as a write where writes are refused for lack of disk space or replicas. A script may be one.
    #[inline]
    pub fn needs_durability(&self) -> bool {
        self.flags.contains(Flags::WRITE) || self.runs_scripts && !self.flags.contains(Flags::READONLY)
    }

    /// Defaults for the fields that a row leaves out.
    pub const BASE: Self = Self {
        name: "",
        id: 0,
        level: FeatureLevel::FIRST,
        arity: Arity::AtLeast(1),
        arity_below: None,
        flags: Flags::NONE,
        keys: KeySpec::None,
        access: &[],
        family: Family::Generic,
        since: "1.0.0",
        usage: "",
        summary: "",
        complexity: "O(1)",
        differs: "",
        deprecated: None,
        categories: &[],
        tips: None,
        work: Work::Little,
        runs_scripts: false,
        event: Event::Own,
        waits: None,
        reads: None,
        reaches: None,
        reads_by_pattern: None,
        covers: None,
        runs_in_steps: false,
        uses_cache_state: None,
        runs_in_multi: false,
        paused_as_write: false,
        for_subscribers: false,
        has_deferred_reply: false,
        passes_pause: false,
        is_discovery: false,
        beyond_maxclients: false,
        once_everywhere: false,
        reports_accesses: false,
        returns_value: false,
        pads_to: None,
        secrets: None,
        member: 2,
        prepares: Prepares::Nothing,
        in_scripts: InScripts::Refused,
        databases: Databases::Selected,
        channels: Channels::None,
        handler: Handler::Container(&[]),
    };

    /// Defaults for connection commands.
    pub const CONNECTION: Self = Self { family: Family::Connection, ..Self::BASE };
}

/// A data handler: see the documentation of `larder-commands`.
pub type DataFn = fn(&mut Context<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

/// An [`OnConnection`](crate::node::OnConnection). A row cannot name that type, since a node's parts use the rows.
pub trait ConnectionHandler: Any + Sync {}

/// How a command is executed.
pub enum Handler {
    /// Reads the partition of its keys.
    Read(DataFn),
    /// Changes the partition of its keys.
    Write(DataFn),
    /// Like `Read`, but keys of several partitions are split between them, if the connection allows it.
    ReadFanout(DataFn, Fanout),
    /// Like `Write`, but keys of several partitions are split between them, if the connection allows it.
    WriteFanout(DataFn, Fanout),
    /// Reads every partition in the connection's scope; the replies are merged.
    ReadAll(DataFn, Fanout),
    /// Changes every partition in the connection's scope; the replies are merged.
    WriteAll(DataFn, Fanout),
    /// A SCAN step within one partition, which the cursor names.
    Scan(DataFn, Scan),
    /// Has subcommands; the first argument chooses one.
    Container(&'static [&'static CommandSpec]),
    /// Runs on the connection's node: session, settings, stats, cluster.
    Connection(&'static dyn ConnectionHandler),
    /// Part of the connection's control flow; the client executor runs it.
    Control(Control),
}

/// What a scan iterates over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scan {
    /// The keys in the connection's scope (SCAN).
    Keys,
    /// The keys of all nodes, also from the cluster port (CLUSTERSCAN).
    Cluster,
    /// The blessed keys. It is executed as a SCAN with other arguments.
    Blessed,
}

/// The commands that the client executor implements itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Wait,
    WaitAof,
    Migrate,
    /// LARDER KEYS.
    Keys,
    /// LARDER AFFINITY.
    Affinity,
    /// LARDER SNAPSHOT.
    Snapshot,
    /// LARDER CHANGES.
    Changes,
    /// CACHE.INVALIDATE and CACHE.FEED.
    Cache,
    /// FT.CURSOR and FT.DROPINDEX.
    Search,
}

/// How the replies to the parts of a split command are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fanout {
    /// Arrays with one element per key, put back into the order of the keys (MGET).
    PerKey,
    /// Integers, added (DEL, EXISTS, DBSIZE).
    Sum,
    /// All answer OK (FLUSHALL).
    AllOk,
    /// Like `AllOk`, for a command that only stores a string at each key (MSET). The client executor may store the
    /// pairs without its handler.
    StoredPairs,
    /// Arrays, joined (searches).
    Concat,
    /// Like `Concat`, for a command that only lists keys by a pattern (KEYS). `dispatch::router::keys_scan` may list
    /// them in slices, without its handler.
    ListedKeys,
    /// One of the replies that are not null, picked at random, weighted by the size of their partitions (RANDOMKEY).
    Any,
}

/// Redis's command groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Generic,
    String,
    Bitmap,
    HyperLogLog,
    Geo,
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
    Json,
    Bloom,
    Search,
    Connection,
    Server,
    Cluster,
    Transactions,
    PubSub,
    Scripting,
}

impl Family {
    /// The module that has its commands in Redis.
    pub const fn module(self) -> Option<&'static str> {
        match self {
            Self::Json => Some("ReJSON"),
            Self::Bloom => Some("bf"),
            Self::Search => Some("search"),
            _ => None,
        }
    }

    /// The name in COMMAND DOCS.
    pub const fn wire(self) -> &'static str {
        match self {
            Self::Generic => "generic",
            Self::String => "string",
            Self::Bitmap => "bitmap",
            Self::HyperLogLog => "hyperloglog",
            Self::Geo => "geo",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Stream => "stream",
            Self::Json => "json",
            Self::Bloom => "bf",
            Self::Search => "search",
            Self::Connection => "connection",
            Self::Server => "server",
            Self::Cluster => "cluster",
            Self::Transactions => "transactions",
            Self::PubSub => "pubsub",
            Self::Scripting => "scripting",
        }
    }
}
