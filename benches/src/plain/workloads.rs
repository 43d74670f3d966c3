//! The workloads, in suites.
//!
//! In a command, a run of `#` is a random number, `V` is the value, and `;` separates commands that are one operation.
//! With a count in the name, the arguments are repeated. Reads use what earlier rows have stored.

use super::keys;
use crate::generator::{Mix, Plan, Requests};
use crate::memory::fill;
use crate::messages::Subscribers;
use crate::target::Target;
use cluster_harness::process::Client;
use std::io;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Suite {
    /// The twenty most used commands
    Common,
    /// GET, SET and 90:10 at pipeline 1, 16 and 64
    Strings,
    /// GET, SET, MGET of ten keys and 90:10 at pipeline 1 and 16
    Scaling,
    /// Commands on one large collection of each type
    Types,
    /// Everyday scripts
    Scripts,
    /// A transaction on three keys, SET and GET, in single-partition mode
    Transactions,
    /// GET with client tracking, and SET with keyspace notifications
    Events,
    /// SET of stored keys, and of ten times as many new ones, in one round
    Growth,
}

/// What a workload does besides sending its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    None,
    /// It has no command of its own, and each connection keeps to the keys of its address.
    Mix(Mix),
    /// The command's argument is a hash tag, which stands for its keys.
    Tagged,
    /// The command's key is deleted before each run.
    Emptied,
    /// The command is the arguments of this script, which is called by its digest.
    Script(&'static str),
    /// Client tracking is on for each connection.
    Tracking,
    /// All keyspace notifications are published, and one client has subscribed to those of SET.
    KeyEvents,
}

/// A name, the pipeline depth, the cost relative to a pipelined GET, and the command.
const COMMON: &[(&str, usize, u64, &str)] = &[
    ("GET", 16, 1, "GET key:############"),
    ("GET", 1, 8, "GET key:############"),
    ("SET", 16, 1, "SET key:############ V"),
    ("SET", 1, 8, "SET key:############ V"),
    ("MGET 10", 16, 4, "MGET key:############"),
    ("MGET 10", 1, 10, "MGET key:############"),
    ("MSET 10", 16, 8, "MSET key:############ V"),
    ("INCR", 16, 1, "INCR counter:########"),
    ("EXISTS", 16, 1, "EXISTS key:############"),
    ("SETEX", 16, 1, "SETEX session:######## 3600 V"),
    ("EXPIRE", 16, 1, "EXPIRE session:######## 3600"),
    ("TTL", 16, 1, "TTL session:########"),
    ("DEL", 16, 1, "DEL session:########"),
    ("HSET", 16, 1, "HSET hash:##### field:# some-value"),
    ("HGET", 16, 1, "HGET hash:##### field:#"),
    ("HGETALL", 16, 2, "HGETALL hash:#####"),
    ("LPUSH", 16, 1, "LPUSH list:##### element:######"),
    ("LRANGE", 16, 2, "LRANGE list:##### 0 9"),
    ("RPOP", 16, 1, "RPOP list:#####"),
    ("SADD", 16, 1, "SADD set:##### member:#"),
    ("SISMEMBER", 16, 1, "SISMEMBER set:##### member:#"),
    ("ZADD", 16, 1, "ZADD zset:##### ###### member:#"),
    ("ZRANGE", 16, 2, "ZRANGE zset:##### 0 9"),
];

/// A name, the cost with pipelining, the setting, and the command.
type Rows = &'static [(&'static str, u64, Setting, &'static str)];

const STRINGS: Rows = &[
    ("GET", 1, Setting::Mix(Mix::Get), ""),
    ("SET", 1, Setting::Mix(Mix::Set), ""),
    ("90:10", 1, Setting::Mix(Mix::NineToOne), ""),
];

const SCALING: Rows = &[
    ("GET", 1, Setting::Mix(Mix::Get), ""),
    ("SET", 1, Setting::Mix(Mix::Set), ""),
    ("MGET 10", 4, Setting::None, "MGET key:############"),
    ("90:10", 1, Setting::Mix(Mix::NineToOne), ""),
];

const GROWTH: Rows = &[("SET", 1, Setting::Mix(Mix::Set), ""), ("SET of new keys", 1, Setting::Mix(Mix::Fill), "")];

const TYPES: Rows = &[
    ("LPUSH", 1, Setting::Emptied, "LPUSH types:list element:############"),
    ("LRANGE of 100", 10, Setting::None, "LRANGE types:list 0 99"),
    ("LPOP", 1, Setting::None, "LPOP types:list"),
    ("SADD", 1, Setting::Emptied, "SADD types:set element:############"),
    ("SPOP", 2, Setting::None, "SPOP types:set"),
    ("HSET", 1, Setting::Emptied, "HSET types:hash element:############ some-value"),
    ("ZADD", 1, Setting::Emptied, "ZADD types:zset ###### element:############"),
    ("ZRANGE of 100", 10, Setting::None, "ZRANGE types:zset 0 99"),
    ("XADD", 1, Setting::Emptied, "XADD types:stream * field some-value"),
];

const SCRIPTS: Rows = &[
    ("GET", 1, Setting::Script("return redis.call('GET', KEYS[1])"), "1 key:############"),
    ("token bucket", 1, Setting::Script(TOKEN_BUCKET), "1 bucket:###### 1700000000"),
    ("release of a lock", 1, Setting::Script(RELEASE), "1 key:############ a-token-of-32-bytes-that-is-random"),
    ("move of a job", 1, Setting::Script(MOVE_JOB), "1 queue:####"),
];
const TOKEN_BUCKET: &str = "local left, at = unpack(redis.call('HMGET', KEYS[1], 'left', 'at'))
    local now, rate, size = tonumber(ARGV[1]), 10, 100
    left = math.min(size, (tonumber(left) or size) + (now - (tonumber(at) or now)) * rate)
    if left < 1 then return 0 end
    redis.call('HSET', KEYS[1], 'left', left - 1, 'at', now)
    redis.call('EXPIRE', KEYS[1], 60)
    return 1";
const RELEASE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
const MOVE_JOB: &str =
    "local text = redis.call('LPOP', KEYS[1]) or '{\"id\":1,\"tries\":0,\"name\":\"send mail\",\"to\":[\"a\",\"b\"]}'
    local job = cjson.decode(text)
    job.tries = job.tries + 1
    redis.call('RPUSH', KEYS[1], cjson.encode(job))
    return job.id";

const TRANSACTIONS: Rows = &[
    ("SET", 1, Setting::None, "SET key:############ V"),
    ("GET", 1, Setting::None, "GET key:############"),
    ("transaction", 1, Setting::None, TRANSACTION),
];
const TRANSACTION: &str =
    "MULTI;SET key:############ V;INCR count:############;HSET hash:############ field some-value;EXEC";

const EVENTS: Rows = &[
    ("GET with tracking", 1, Setting::Tracking, "GET key:############"),
    ("SET with key events", 1, Setting::KeyEvents, "SET key:############ V"),
];
const SET_CHANNEL: &str = "__keyevent@0__:set";
const SET_MESSAGE: &str = "*3\r\n$7\r\nmessage\r\n$18\r\n__keyevent@0__:set\r\n$16\r\nkey:000000000000\r\n";

impl Suite {
    /// The usual number of keys.
    pub fn keys(self) -> u32 {
        if matches!(self, Self::Scaling | Self::Scripts | Self::Transactions | Self::Events) {
            100_000
        } else {
            1_000_000
        }
    }

    /// Whether twemproxy supports all its commands.
    pub fn passes_twemproxy(self) -> bool {
        matches!(self, Self::Common | Self::Strings | Self::Scaling | Self::Growth)
    }

    /// The workloads of these commands, or all if none is given.
    ///
    /// # Errors
    /// If a command has none.
    pub fn workloads(self, commands: &[String]) -> io::Result<Vec<Workload>> {
        let all = self.all();
        let is = |one: &Workload, command: &str| {
            one.name.split(' ').next().is_some_and(|own| own.eq_ignore_ascii_case(command))
        };
        if let Some(unknown) = commands.iter().find(|command| !all.iter().any(|one| is(one, command))) {
            return Err(io::Error::other(format!("no workload for the command {unknown}")));
        }
        Ok(all.into_iter().filter(|one| commands.is_empty() || commands.iter().any(|name| is(one, name))).collect())
    }

    fn all(self) -> Vec<Workload> {
        let (rows, pipelines): (Rows, &[usize]) = match self {
            Self::Common => {
                let setting = Setting::None;
                let of = |&(name, pipeline, cost, command)| Workload { name, pipeline, cost, setting, command };
                return COMMON.iter().map(of).collect();
            }
            Self::Strings => (STRINGS, &[1, 16, 64]),
            Self::Scaling => (SCALING, &[1, 16]),
            Self::Types => (TYPES, &[16]),
            Self::Scripts => (SCRIPTS, &[1, 16]),
            Self::Transactions => (TRANSACTIONS, &[1, 16]),
            Self::Events => (EVENTS, &[1, 16]),
            Self::Growth => (GROWTH, &[1]),
        };
        let mut all = Vec::new();
        for &(name, cost, setting, command) in rows {
            for &pipeline in pipelines {
                let cost = if pipeline == 1 { 4 * cost } else { cost };
                all.push(Workload { name, pipeline, cost, setting, command });
            }
        }
        all
    }
}

/// The size of a run.
#[derive(Clone, Copy)]
pub struct Size {
    pub keys: u32,
    pub value_bytes: usize,
    pub connections: usize,
    /// The run takes about as long as so many pipelined GETs.
    pub gets: u64,
}

#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct Workload {
    pub name: &'static str,
    pub pipeline: usize,
    cost: u64,
    #[serde(skip)]
    setting: Setting,
    command: &'static str,
}

impl Workload {
    /// The workload of a cluster-aware client, whose MGET has keys of one slot.
    pub fn in_one_slot(self) -> Self {
        if self.command.starts_with("MGET ") { Self { setting: Setting::Tagged, ..self } } else { self }
    }

    /// Whether it has only GET and SET of stored keys, which the generator can also send to memcached.
    pub fn suits_memcached(self) -> bool {
        matches!(self.setting, Setting::Mix(Mix::Get | Mix::Set | Mix::NineToOne))
    }

    /// Prepares `target`, and calls `execute` with the plan of one run.
    ///
    /// # Errors
    /// If the server or `execute` fails.
    pub fn run<T>(self, target: &Target, size: Size, execute: impl FnOnce(&Plan) -> io::Result<T>) -> io::Result<T> {
        let connect = || Client::connect(target.address, Duration::from_secs(60));
        let mut command = self.command.to_owned();
        let mut subscriber = None;
        match self.setting {
            Setting::Emptied => _ = connect()?.words(&format!("DEL {}", command.split(' ').nth(1).unwrap_or("")))?,
            Setting::Script(text) => {
                let digest = connect()?.command(&[b"SCRIPT", b"LOAD", text.as_bytes()])?.text();
                command = format!("EVALSHA {digest} {command}");
            }
            Setting::KeyEvents => {
                // Overwriting the keys ends their tracking, which an earlier run has begun.
                fill(target, size.keys, size.value_bytes)?;
                connect()?.words("CONFIG SET notify-keyspace-events KEA")?;
                subscriber = Some(Subscribers::of(&[target.address], SET_CHANNEL, 1)?);
            }
            Setting::None | Setting::Mix(_) | Setting::Tagged | Setting::Tracking => {}
        }
        let plan = self.plan(target, &command, size);
        let outcome = execute(&plan)?;
        if let Some(subscriber) = subscriber {
            subscriber.wait(plan.operations * SET_MESSAGE.len() as u64)?;
            connect()?.command(&[b"CONFIG", b"SET", b"notify-keyspace-events", b""])?;
        }
        Ok(outcome)
    }

    fn plan(self, target: &Target, command: &str, size: Size) -> Plan {
        let Size { keys, value_bytes, connections, gets } = size;
        let count = self.name.split_once(' ').and_then(|(_, count)| count.parse().ok()).unwrap_or(1);
        let cost = (self.cost + (count * value_bytes / 2048) as u64) * if connections == 1 { 5 } else { 1 };
        let mut operations = (gets / cost).max(1);
        let mut shards = target.shards.clone();
        let requests = match self.setting {
            Setting::Mix(Mix::Fill) => {
                let keys = keys.saturating_mul(10);
                operations = u64::from(keys);
                Requests::new(Mix::Fill, keys, value_bytes)
            }
            Setting::Mix(mix) => Requests::new(mix, keys, value_bytes).for_memcached(target.is_memcached()),
            Setting::Tagged => {
                let (name, tag) = command.split_once(' ').unwrap_or_default();
                let tagged = keys::tagged(tag);
                let words: Vec<_> = [name].into_iter().chain(tagged.iter().map(String::as_str)).collect();
                shards = keys::below(&shards, keys::tags(keys));
                Requests::of(&[words], keys::tags(keys), false).of_one_key()
            }
            setting => {
                let value = "v".repeat(value_bytes);
                let commands = command.split(';').map(|command| {
                    let words: Vec<_> =
                        command.split(' ').map(|word| if word == "V" { &value } else { word }).collect();
                    [&words[..1], &words[1..].repeat(count)].concat()
                });
                let greeting = (setting == Setting::Tracking).then_some("CLIENT TRACKING ON");
                Requests::of(&commands.collect::<Vec<_>>(), keys, false).after(greeting)
            }
        };
        let security = target.security.clone();
        Plan { shards, connections, pipeline: self.pipeline, operations, requests, security }
    }
}
