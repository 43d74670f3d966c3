//! Reads the counters of a target's servers: their evictions, and their calls of write commands.

use super::ledger::Reading;
use crate::endpoint::link::{Command, command, text_of};
use crate::endpoint::model::Result;
use crate::endpoint::server::Server;
use crate::endpoint::{Endpoint, info};
use crate::mirror::sink::Health;
use larder_engine::spec::table;
use larder_protocol::Flags;
use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const MEMBERS_PERIOD: Duration = Duration::from_millis(1500);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// Servers before Redis 7 take one section at a time.
const SECTIONS: [&str; 4] = ["server", "stats", "commandstats", "memory"];
/// A server process that has not answered for this long counts as gone.
const ABSENT_AFTER: Duration = Duration::from_secs(15);

/// The commands that write keys, as INFO names them. A command with subcommands stands for those, too.
static WRITES: LazyLock<HashSet<&'static str>> = LazyLock::new(|| {
    let writes = table::named().iter().filter(|(_, spec)| spec.flags.contains(Flags::WRITE) && !spec.runs_scripts);
    let names = writes.flat_map(|(name, _)| [name.as_str(), name.split('|').next().unwrap_or_default()]);
    // A Redis Cluster sends MIGRATE and RESTORE-ASKING itself, when it moves a slot.
    let is_exempt = |name: &str| ["ft.", "function", "migrate", "restore-asking"].iter().any(|it| name.starts_with(it));
    names.filter(|name| !is_exempt(name)).collect()
});

/// How many of these commands a server counts as writes.
pub fn count_writes(commands: &[Command]) -> u64 {
    let name = |command: &Command| String::from_utf8_lossy(&command[0]).to_ascii_lowercase();
    commands.iter().filter(|command| WRITES.contains(name(command).as_str())).count() as u64
}

/// A short name for a server process.
pub fn process_of(run_id: &str) -> String {
    run_id.chars().take(8).collect()
}

fn calls_of_writes(text: &str) -> Option<u64> {
    let calls = text.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(":calls="));
    let writes = calls.filter(|(name, _)| WRITES.contains(name.to_ascii_lowercase().as_str()));
    let sum = writes.map(|(_, rest)| rest.split(',').next()?.parse::<u64>().ok()).sum();
    // INFO itself is counted, so a text without `cmdstat_` means that the server keeps no statistics.
    if text.contains("cmdstat_") { sum } else { None }
}

#[derive(Default)]
pub struct Counters {
    /// The evictions of each process, and when it last answered.
    processes: BTreeMap<String, (u64, Instant)>,
    health: Health,
    /// Pending INFO queries. Each Larder node has its own counters; the other nodes are asked in the background, since
    /// they may be down.
    queries: JoinSet<Option<String>>,
    queried: Option<Instant>,
}

impl Counters {
    pub fn health(&self) -> Health {
        self.health
    }

    pub fn is_present(&self, process: &str) -> bool {
        self.processes.get(process).is_some_and(|(_, seen)| seen.elapsed() < ABSENT_AFTER)
    }

    /// Forgets answers that may be older than the mirror's next writes to their node.
    pub fn forget_queries(&mut self) {
        self.queries = JoinSet::new();
    }

    /// Reads the counters. With `waits`, all Larder nodes are queried now; otherwise only finished background queries
    /// add to the connected node's counters.
    pub async fn read(&mut self, endpoint: &mut Endpoint, waits: bool) -> Result<Reading> {
        endpoint.open().await?;
        let own = endpoint.instance().run_id();
        if endpoint.is_larder() && (waits || self.queried.is_none_or(|at| at.elapsed() > MEMBERS_PERIOD)) {
            (self.queries, self.queried) = (endpoint.members().into_iter().map(query).collect(), Some(Instant::now()));
        }
        let mut texts: Vec<String> = match waits {
            true => std::mem::take(&mut self.queries).join_all().await.into_iter().flatten().collect(),
            false => std::iter::from_fn(|| self.queries.try_join_next()).flatten().flatten().collect(),
        };
        texts.retain(|text| info::field(text, "run_id") != own);
        let questions = Vec::from(SECTIONS.map(|section| command!["INFO", section]));
        let answers = endpoint.exchange(vec![questions; endpoint.servers().len()]).await?;
        let direct =
            Vec::from_iter(answers.iter().map(|replies| String::from_iter(replies.iter().flatten().map(text_of))));
        self.health.maxmemory = direct.iter().filter_map(|text| info::field::<u64>(text, "maxmemory")).sum();
        let counted = texts.iter().chain(&direct).map(|text| {
            let process = process_of(&info::field::<String>(text, "run_id")?);
            let evicted = info::field(text, "evicted_keys").unwrap_or(0);
            let known = self.processes.insert(process.clone(), (evicted, Instant::now()));
            self.health.evicted += known.map_or(0, |(before, _)| evicted.saturating_sub(before));
            Some((process, calls_of_writes(text)?))
        });
        let calls: BTreeMap<String, u64> = counted.flatten().collect();
        // Without the permission for its status, the other nodes of a Larder are unknown.
        let servers = if endpoint.is_larder() { endpoint.members().len() } else { direct.len() };
        Ok(Reading {
            is_complete: servers > 0 && calls.len() >= servers,
            calls,
            counts_replication: !endpoint.is_larder(),
        })
    }
}

async fn query(server: Server) -> Option<String> {
    let ask = async {
        let replies = server.connect_plainly().await.ok()?.pipeline(&SECTIONS.map(|section| ["INFO", section])).await;
        Some(replies.iter().flatten().map(text_of).collect())
    };
    tokio::time::timeout(MEMBER_TIMEOUT, ask).await.ok()?
}
