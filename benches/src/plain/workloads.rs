//! The commands that applications use most.

use crate::generator::{Plan, Requests};
use std::net::SocketAddr;

const CONNECTIONS: usize = 50;

/// A name, the pipeline depth, the cost relative to a pipelined GET, and the command. A run of `#` is a random number,
/// and `V` is the value. With a count in the name, the arguments are repeated. Reads use what earlier rows have stored.
const TABLE: &[(&str, usize, u64, &str)] = &[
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

#[derive(Clone, Copy, Debug, serde::Serialize)]
pub struct Workload {
    pub name: &'static str,
    pub pipeline: usize,
    cost: u64,
    command: &'static str,
}

impl Workload {
    /// The workloads of these commands, or all if none is given.
    ///
    /// # Errors
    /// If a command has none.
    pub fn of(commands: &[String]) -> std::io::Result<Vec<Self>> {
        let all = || TABLE.iter().map(|&(name, pipeline, cost, command)| Self { name, pipeline, cost, command });
        let is =
            |one: &Self, command: &str| one.name.split(' ').next().is_some_and(|own| own.eq_ignore_ascii_case(command));
        if let Some(unknown) = commands.iter().find(|command| !all().any(|one| is(&one, command))) {
            return Err(std::io::Error::other(format!("no workload for the command {unknown}")));
        }
        Ok(all().filter(|one| commands.is_empty() || commands.iter().any(|command| is(one, command))).collect())
    }

    /// A run that takes about as long as so many pipelined GETs.
    pub fn plan(self, address: SocketAddr, (keys, value_bytes): (u32, usize), gets: u64) -> Plan {
        let value = "v".repeat(value_bytes);
        let words: Vec<&str> = self.command.split(' ').map(|word| if word == "V" { &value } else { word }).collect();
        let count = self.name.split_once(' ').and_then(|(_, count)| count.parse().ok()).unwrap_or(1);
        Plan {
            shards: vec![(address, None)],
            connections: CONNECTIONS,
            pipeline: self.pipeline,
            operations: (gets / (self.cost + (count * value_bytes / 2048) as u64)).max(1),
            requests: Requests::of(&[[&words[..1], &words[1..].repeat(count)].concat()], keys, false),
            security: None,
        }
    }
}
