//! MEMORY: <https://redis.io/docs/latest/commands/memory-stats/>
//!
//! MEMORY USAGE works on data, so its row is in `generic::memory_usage`. MEMORY MALLOC-STATS is not offered: it belongs
//! to jemalloc.

use super::SERVER;
use crate::generic::memory_usage::MEMORY_USAGE;
use crate::{help, tips};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, MemoryStats, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_keyspace::{reclaim, release_freed_memory};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub static MEMORY: CommandSpec = CommandSpec {
    name: "memory",
    arity: Arity::AtLeast(2),
    since: "4.0.0",
    summary: "Inspect memory usage.",
    handler: Handler::Container(&[&DOCTOR, &HELP, &PURGE, &STATS, &MEMORY_USAGE]),
    ..SERVER
};

static DOCTOR: CommandSpec = CommandSpec {
    name: "doctor",
    arity: Arity::Exactly(2),
    since: "4.0.0",
    summary: "Report memory problems in plain words.",
    tips: Some(&[tips::VARIES, tips::ALL_SHARDS, tips::SPECIAL]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(doctor)),
    ..SERVER
};

static HELP: CommandSpec = help::row(Family::Server, "4.0.0");

static PURGE: CommandSpec = CommandSpec {
    name: "purge",
    arity: Arity::Exactly(2),
    since: "4.0.0",
    summary: "Return freed memory to the system at once. This also happens automatically.",
    tips: Some(&[tips::ALL_SHARDS, tips::ALL_SUCCEED]),
    in_scripts: InScripts::Answered(|_, reply| {
        reclaim::give_back();
        reply.ok();
        Ok(())
    }),
    handler: Handler::Connection(&OnConnection(purge)),
    ..SERVER
};

static STATS: CommandSpec = CommandSpec {
    name: "stats",
    arity: Arity::Exactly(2),
    since: "4.0.0",
    summary: "Get this node's memory stats.",
    differs: "Only the fields that apply to Larder.",
    tips: Some(&[tips::VARIES, tips::ALL_SHARDS, tips::SPECIAL]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(stats)),
    ..SERVER
};

/// With less memory in use than this, DOCTOR has nothing to say, as in Redis.
const SMALL_BYTES: u64 = 5 * 1024 * 1024;

fn doctor(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let memory = context.memory();
    let limit = context.node.settings().live().maxmemory();
    reply.verbatim(diagnose(&memory, limit, context.node.clients().len() as u64).as_bytes());
    Ok(Flow::Done)
}

fn diagnose(memory: &MemoryStats, limit: u64, clients: u64) -> String {
    if memory.used < SMALL_BYTES {
        return "There is too little data here to judge by.\n".into();
    }
    let mut report = String::new();
    if memory.peak * 2 > memory.used * 3 {
        report += "- At its peak this node used more than one and a half times as much. Some of that is kept for new items.\n";
    }
    if memory.resident.is_some_and(|resident| resident * 10 > memory.used * 14) {
        report +=
            "- The process takes more than 1.4 times the memory that is in use: freed memory lies between items.\n";
    }
    if clients > 0 && memory.clients / clients > 200 * 1024 {
        report +=
            "- Clients hold more than 200 KiB each on average: replies that they do not read, or long commands.\n";
    }
    if limit > 0 && memory.used > limit {
        report += "- More is in use than maxmemory allows.\n";
    }
    match report.is_empty() {
        true => "Memory is fine.\n".into(),
        false => report,
    }
}

fn purge(_: &mut ConnectionContext<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    // It may take some milliseconds.
    Ok(Flow::Wait(Box::pin(async move {
        let _ = tokio::task::spawn_blocking(release_freed_memory).await;
        bytes::Bytes::from_static(b"+OK\r\n")
    })))
}

fn stats(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (memory, keyspace) = (context.memory(), context.keyspace().total());
    let mut integers: Vec<(&str, u64)> = vec![
        ("peak.allocated", memory.peak),
        ("total.allocated", memory.used),
        ("startup.allocated", memory.startup),
        ("clients.normal", memory.clients),
        ("overhead.total", memory.overhead()),
        ("keys.count", keyspace.keys),
        ("keys.bytes-per-key", memory.net().checked_div(keyspace.keys).unwrap_or(0)),
        ("dataset.bytes", memory.net_dataset()),
    ];
    let percent = |part: u64, whole: u64| if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 };
    let mut ratios = vec![
        ("dataset.percentage", percent(memory.net_dataset(), memory.net())),
        ("peak.percentage", percent(memory.used, memory.peak)),
    ];
    if let Some(resident) = memory.resident {
        // The process has hardly any memory but the allocator's, and keeps no pages that are not resident.
        let (ratio, unused) = (resident as f64 / memory.used.max(1) as f64, resident.saturating_sub(memory.used));
        ratios.extend([("allocator-fragmentation.ratio", ratio), ("fragmentation", ratio)]);
        integers.extend([
            ("allocator.allocated", memory.used),
            ("allocator.active", resident),
            ("allocator.resident", resident),
            ("allocator-fragmentation.bytes", unused),
            ("fragmentation.bytes", unused),
        ]);
    }
    reply.map_header(integers.len() + ratios.len());
    for (name, value) in integers {
        reply.bulk(name.as_bytes());
        reply.integer(value as i64);
    }
    for (name, value) in ratios {
        reply.bulk(name.as_bytes());
        double(reply, value);
    }
    Ok(Flow::Done)
}

/// A double: a bulk string in RESP2.
fn double(reply: &mut ReplyBuffer, value: f64) {
    match reply.version() {
        larder_protocol::ProtocolVersion::Resp2 => reply.bulk(format!("{value}").as_bytes()),
        larder_protocol::ProtocolVersion::Resp3 => reply.raw(format!(",{value}\r\n").as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn stats_are_those_of_the_node() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let stats = node.run(&mut session, "MEMORY STATS");
        let has = |name: &str, value: &str| stats.contains(&format!("{name}\r\n:{value}\r\n"));
        // 2048 bytes are used: 248 of them since before there were any keys, and 300 by the four items.
        assert!(
            has("peak.allocated", "4096") && has("overhead.total", "1748") && has("dataset.bytes", "300"),
            "{stats}"
        );
        assert!(has("keys.bytes-per-key", "450"), "{stats}");
        assert!(stats.contains("dataset.percentage\r\n$18\r\n16.666666666666668\r\n"), "{stats}");
        let info = node.run(&mut session, "INFO memory");
        assert!(
            info.contains("used_memory_overhead:1748\r\n") && info.contains("used_memory_dataset:300\r\n"),
            "{info}"
        );
        assert!(info.contains("used_memory_dataset_perc:16.67%\r\n"), "{info}");
        assert!(stats.contains("peak.percentage\r\n$2\r\n50\r\n"), "{stats}");
        session.version = larder_protocol::ProtocolVersion::Resp3;
        assert!(node.run(&mut session, "MEMORY STATS").contains("peak.percentage\r\n,50\r\n"));
        assert!(node.run(&mut session, "MEMORY DOCTOR").contains("too little data"));
        let stats = MemoryStats { used: 100 << 20, peak: 200 << 20, resident: Some(200 << 20), ..Default::default() };
        let report = diagnose(&stats, 50 << 20, 1);
        assert!(
            report.contains("At its peak") && report.contains("1.4 times") && report.contains("than maxmemory allows")
        );
    }
}
