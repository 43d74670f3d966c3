//! LATENCY: <https://redis.io/docs/latest/commands/latency-latest/>

use super::SERVER;
use crate::{help, tips};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::table;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use larder_telemetry::Spikes;
use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

const ROW: CommandSpec = CommandSpec {
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    since: "2.8.13",
    tips: Some(&[tips::VARIES, tips::ALL_NODES, tips::SPECIAL]),
    ..SERVER
};

pub static LATENCY: CommandSpec = CommandSpec {
    name: "latency",
    arity: Arity::AtLeast(2),
    since: "2.8.13",
    summary: "Inspect the latency of this node.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[
        &DOCTOR,
        &GRAPH,
        &help::row(Family::Server, "2.8.13"),
        &HISTOGRAM,
        &HISTORY,
        &LATEST,
        &RESET,
    ]),
    ..SERVER
};

static DOCTOR: CommandSpec = CommandSpec {
    name: "doctor",
    arity: Arity::Exactly(2),
    summary: "Report latency problems in plain words.",
    handler: Handler::Connection(&OnConnection(doctor)),
    ..ROW
};

static GRAPH: CommandSpec = CommandSpec {
    name: "graph",
    arity: Arity::Exactly(3),
    usage: "event",
    summary: "Draw how long the latest spikes of one kind took.",
    handler: Handler::Connection(&OnConnection(graph)),
    ..ROW
};

static HISTOGRAM: CommandSpec = CommandSpec {
    name: "histogram",
    arity: Arity::AtLeast(2),
    since: "7.0.0",
    usage: "[command ...]",
    summary: "Get latency histograms of commands.",
    complexity: "O(N), N commands",
    differs: "Calls that follow each other in a pipeline count with their average.",
    handler: Handler::Connection(&OnConnection(histogram)),
    ..ROW
};

static HISTORY: CommandSpec = CommandSpec {
    name: "history",
    arity: Arity::Exactly(3),
    usage: "event",
    summary: "Get the latest spikes of one kind: when, and how many milliseconds.",
    handler: Handler::Connection(&OnConnection(history)),
    ..ROW
};

static LATEST: CommandSpec = CommandSpec {
    name: "latest",
    arity: Arity::Exactly(2),
    summary: "Get the latest and the longest spike of each kind.",
    handler: Handler::Connection(&OnConnection(latest)),
    ..ROW
};

static RESET: CommandSpec = CommandSpec {
    name: "reset",
    arity: Arity::AtLeast(2),
    usage: "[event ...]",
    summary: "Reset the latency spikes of some kinds, or of all.",
    tips: Some(&[tips::ALL_NODES, "response_policy:agg_sum"]),
    handler: Handler::Connection(&OnConnection(reset)),
    ..ROW
};

fn doctor(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let spikes = context.node.stats().timing.spikes();
    let mut report = String::new();
    if spikes.is_empty() {
        report += "Nothing has taken longer than latency-monitor-threshold, or that is 0 and nothing is timed.\n";
    }
    for (kind, Spikes { latest, longest_ms }) in &spikes {
        let sum: u64 = latest.iter().map(|(_, ms)| ms).sum();
        let (count, average) = (latest.len(), sum / latest.len().max(1) as u64);
        let _ = writeln!(report, "{kind}: {count} spikes, {average} ms on average, {longest_ms} ms the longest.");
    }
    if spikes.contains_key("command") {
        report += "SLOWLOG GET names the commands. Slow commands on large collections can often be replaced by the SCAN family.\n";
    }
    if spikes.contains_key("fast-command") {
        report += "Commands that are fast by themselves were held up: look for other processes on this machine, and for swapping.\n";
    }
    reply.verbatim(report.as_bytes());
    Ok(Flow::Done)
}

/// The spikes of the kind that is named.
fn named(context: &ConnectionContext<'_>, args: Args<'_>) -> Option<(&'static str, Spikes)> {
    context.node.stats().timing.spikes().into_iter().find(|(kind, _)| kind.as_bytes() == &args[2])
}

/// Columns of a graph, and its rows.
const COLUMNS: usize = 80;
const ROWS: usize = 4;

fn graph(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let Some((kind, spikes)) = named(context, args) else {
        return Err(CommandError::repeating(&[b"ERR No samples available for event '", &args[2], b"'"]));
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    reply.verbatim(draw(kind, &spikes, now).as_bytes());
    Ok(Flow::Done)
}

/// A column for each of the latest spikes, with its age written downwards below it.
fn draw(kind: &str, spikes: &Spikes, now: u64) -> String {
    let latest: Vec<(u64, u64)> = spikes.latest.iter().rev().take(COLUMNS).rev().copied().collect();
    let (high, low) = latest.iter().fold((0, u64::MAX), |(high, low), (_, ms)| (high.max(*ms), low.min(*ms)));
    let mut drawn = format!("{kind} - high {high} ms, low {low} ms (all time high {} ms)\n", spikes.longest_ms);
    drawn += &"-".repeat(COLUMNS);
    drawn.push('\n');
    let height = |ms: u64| 1 + ((ms - low) * (ROWS as u64 - 1) / (high - low).max(1)) as usize;
    for row in (1..=ROWS).rev() {
        let column = |(_, ms): &(u64, u64)| match height(*ms) {
            top if top == row => '_',
            top if top > row => '|',
            _ => ' ',
        };
        drawn += latest.iter().map(column).collect::<String>().trim_end();
        drawn.push('\n');
    }
    let ages: Vec<String> = latest.iter().map(|(at, _)| age(now.saturating_sub(*at))).collect();
    for row in 0..ages.iter().map(String::len).max().unwrap_or(0) {
        let line: String =
            ages.iter().map(|age| age.as_bytes().get(row).map_or(' ', |byte| char::from(*byte))).collect();
        drawn += line.trim_end();
        drawn.push('\n');
    }
    drawn
}

fn age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

fn histogram(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let wanted: Vec<String> = args.from(2).iter().map(|name| String::from_utf8_lossy(name).to_lowercase()).collect();
    let is_wanted = |name: &str| {
        let container = name.split('|').next().unwrap_or_default();
        wanted.is_empty() || wanted.iter().any(|wanted| wanted == name || wanted == container)
    };
    let stats = context.node.stats();
    let all = table::named().iter().enumerate().filter(|(_, (name, _))| is_wanted(name));
    let called: Vec<_> = all
        .map(|(ordinal, (name, _))| (name, stats.command(ordinal)))
        .map(|(name, counters)| (name, counters.calls.get(), counters.times.doublings()))
        .filter(|(_, calls, _)| *calls > 0)
        .collect();
    reply.map_header(called.len());
    for (name, calls, doublings) in called {
        reply.bulk(name.as_bytes());
        reply.map_header(2);
        reply.bulk(b"calls");
        reply.integer(calls as i64);
        reply.bulk(b"histogram_usec");
        reply.map_header(doublings.len());
        for (us, count) in doublings {
            reply.integer(us as i64);
            reply.integer(count as i64);
        }
    }
    Ok(Flow::Done)
}

fn history(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let latest = named(context, args).map(|(_, spikes)| spikes.latest).unwrap_or_default();
    reply.array_header(latest.len());
    for (at, ms) in latest {
        reply.array_header(2);
        reply.integer(at as i64);
        reply.integer(ms as i64);
    }
    Ok(Flow::Done)
}

fn latest(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let spikes = context.node.stats().timing.spikes();
    reply.array_header(spikes.len());
    for (kind, Spikes { latest, longest_ms }) in spikes {
        let (at, ms) = latest.back().copied().unwrap_or_default();
        reply.array_header(4);
        reply.bulk(kind.as_bytes());
        reply.integer(at as i64);
        reply.integer(ms as i64);
        reply.integer(longest_ms as i64);
    }
    Ok(Flow::Done)
}

fn reset(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let kinds: Vec<&[u8]> = args.from(2).iter().collect();
    reply.integer(context.node.stats().timing.forget(&kinds) as i64);
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graph_has_a_column_for_each_spike() {
        let spikes = Spikes { latest: [(100, 10), (4000, 40), (3990, 25)].into_iter().collect(), longest_ms: 99 };
        let drawn = draw("command", &spikes, 4005);
        let lines: Vec<&str> = drawn.lines().collect();
        assert_eq!(lines[0], "command - high 40 ms, low 10 ms (all time high 99 ms)");
        assert_eq!(lines[2..], [" _", " |", " |_", "_||", "151", "hs5", "  s"]);
    }
}
