//! HOTKEYS: <https://redis.io/docs/latest/commands/hotkeys/>

use super::SERVER;
use crate::{help, tips};
use larder_engine::bus::request::{HotKeysOptions, PeerRequest};
use larder_engine::client::PortKind;
use larder_engine::exec::key_costs::{HotKeysReport, KeyCost};
use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::exchange::{answer_with, ask};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, SLOTS};

const ROW: CommandSpec = CommandSpec {
    arity: Arity::Exactly(2),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    since: "8.6.0",
    differs: "On the client port, covers all nodes.",
    tips: Some(&[tips::ALL_NODES, tips::SPECIAL]),
    ..SERVER
};

pub static HOTKEYS: CommandSpec = CommandSpec {
    name: "hotkeys",
    arity: Arity::AtLeast(2),
    since: "8.6.0",
    summary: "Find the keys that cause most work or traffic.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[&GET, &help::row(Family::Server, "8.6.0"), &RESET, &START, &STOP]),
    ..SERVER
};

static START: CommandSpec = CommandSpec {
    name: "start",
    arity: Arity::AtLeast(2),
    usage: "METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS <count slot ...>]",
    summary: "Start collecting CPU and network stats by key.",
    handler: Handler::Connection(&OnConnection(start)),
    ..ROW
};

static STOP: CommandSpec = CommandSpec {
    name: "stop",
    summary: "Stop collecting, and keep the stats.",
    handler: Handler::Connection(&OnConnection(stop)),
    ..ROW
};

static RESET: CommandSpec = CommandSpec {
    name: "reset",
    summary: "Discard the collected stats.",
    handler: Handler::Connection(&OnConnection(reset)),
    ..ROW
};

static GET: CommandSpec = CommandSpec {
    name: "get",
    summary: "Get the hottest keys and the totals.",
    complexity: "O(N), N keys that were counted",
    handler: Handler::Connection(&OnConnection(get)),
    ..ROW
};

const SHOWN: usize = 10;

fn syntax(text: &'static str) -> CommandError {
    CommandError::text(text)
}

/// Reads START's arguments.
fn parse(args: Args<'_>, port: PortKind) -> Result<HotKeysOptions, CommandError> {
    let mut plan = HotKeysOptions { count: SHOWN, ratio: 1, ..HotKeysOptions::default() };
    let is = |at: usize, word: &str| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
    let positive = |at: usize, error: &'static str| {
        let number = args.get(at).and_then(|text| number::integer(text).ok()).filter(|number| *number > 0);
        number.map(|number| number as u64).ok_or(syntax(error))
    };
    if !is(2, "metrics") {
        return Err(syntax("ERR METRICS parameter is required"));
    }
    let metrics = positive(3, "ERR METRICS count must be a positive number")? as usize;
    if metrics > args.len() - 4 {
        return Err(syntax("ERR METRICS count does not match number of metric types provided"));
    }
    let mut at = 4 + metrics;
    for at in 4..at {
        if is(at, "cpu") && std::mem::replace(&mut plan.time, true) {
            return Err(syntax("ERR METRICS CPU defined more than once"));
        }
        if is(at, "net") && std::mem::replace(&mut plan.traffic, true) {
            return Err(syntax("ERR METRICS NET defined more than once"));
        }
    }
    if !plan.time && !plan.traffic {
        return Err(syntax("ERR METRICS no valid metrics: there are CPU and NET"));
    }
    while at < args.len() {
        if is(at, "count") {
            let wrong = "ERR COUNT must be between 1 and 64";
            plan.count = positive(at + 1, wrong)? as usize;
            if plan.count > 64 {
                return Err(syntax(wrong));
            }
        } else if is(at, "duration") {
            plan.seconds = Some(positive(at + 1, "ERR DURATION must be positive")?);
        } else if is(at, "sample") {
            plan.ratio = positive(at + 1, "ERR SAMPLE ratio must be positive")?;
        } else if is(at, "slots") {
            if port == PortKind::Client {
                return Err(syntax("ERR SLOTS parameter cannot be used in non-cluster mode"));
            }
            let count = positive(at + 1, "ERR SLOTS count must be positive")? as usize;
            let slots = (at + 2..args.len()).take(count).map(|at| {
                let slot = number::integer(&args[at]).ok().and_then(|slot| u16::try_from(slot).ok());
                slot.filter(|slot| *slot < SLOTS).ok_or(syntax("ERR Invalid or out of range slot"))
            });
            plan.slots = slots.collect::<Result<_, _>>()?;
            if plan.slots.len() < count {
                return Err(syntax("ERR SLOTS count does not match number of slots provided"));
            }
            plan.slots.sort_unstable();
            plan.slots.dedup();
            at += count;
        } else {
            return Err(CommandError::Syntax);
        }
        at += 2;
    }
    Ok(plan)
}

fn start(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let plan = parse(args, context.session.port)?;
    if context.node.clients().hot_keys.report().is_some_and(|report| report.active) {
        return Err(syntax("ERR hotkey tracking session already in progress"));
    }
    let started = ask(context, PeerRequest::StartHotKeys(plan));
    Ok(answer_with(started, reply, |_, out| out.ok()))
}

fn stop(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let stopped = ask(context, PeerRequest::StopHotKeys);
    Ok(answer_with(stopped, reply, |replies, out| match replies.iter().any(|did| did[..] == [1]) {
        true => out.ok(),
        false => out.null(),
    }))
}

fn reset(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.node.clients().hot_keys.report().is_some_and(|report| report.active) {
        return Err(syntax("ERR hotkey tracking session in progress, stop tracking first"));
    }
    let forgotten = ask(context, PeerRequest::ResetHotKeys);
    Ok(answer_with(forgotten, reply, |_, out| out.ok()))
}

fn get(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let reports = ask(context, PeerRequest::GetHotKeys);
    Ok(answer_with(reports, reply, |replies, out| {
        let mut reports = replies.iter().filter_map(|reply| serde_json::from_slice::<HotKeysReport>(reply).ok());
        let Some(mut sum) = reports.next() else { return out.null() };
        reports.for_each(|report| sum.add(report));
        show(&sum, out);
    }))
}

fn show(report: &HotKeysReport, out: &mut ReplyBuffer) {
    let plan = &report.plan;
    let [all, chosen, sampled] = report.costs;
    let us = |cost: KeyCost| cost.ns / 1000;
    let mut numbers = Vec::new();
    let (has_slots, is_sample) = (!plan.slots.is_empty(), plan.ratio > 1);
    if has_slots && is_sample {
        numbers.push(("sampled-commands-selected-slots-us", us(sampled)));
    }
    if has_slots {
        numbers.push(("all-commands-selected-slots-us", us(chosen)));
    }
    numbers.push(("all-commands-all-slots-us", us(all)));
    if has_slots && is_sample {
        numbers.push(("net-bytes-sampled-commands-selected-slots", sampled.bytes));
    }
    if has_slots {
        numbers.push(("net-bytes-all-commands-selected-slots", chosen.bytes));
    }
    numbers.push(("net-bytes-all-commands-all-slots", all.bytes));
    numbers.push(("collection-start-time-unix-ms", report.began_unix_ms));
    numbers.push(("collection-duration-ms", report.lasted_ms));
    if plan.time {
        numbers.push(("total-cpu-time-user-ms", report.cpu_ms[0]));
        numbers.push(("total-cpu-time-sys-ms", report.cpu_ms[1]));
    }
    if plan.traffic {
        numbers.push(("total-net-bytes", all.bytes));
    }
    out.array_header(1);
    out.map_header(3 + numbers.len() + usize::from(plan.time) + usize::from(plan.traffic));
    out.bulk(b"tracking-active");
    out.integer(i64::from(report.active));
    out.bulk(b"sample-ratio");
    out.integer(plan.ratio as i64);
    out.bulk(b"selected-slots");
    show_slots(&plan.slots, out);
    for (name, number) in numbers {
        out.bulk(name.as_bytes());
        out.integer(number as i64);
    }
    if plan.time {
        show_top("by-cpu-time-us", &report.top(|cost| cost.ns / 1000), out);
    }
    if plan.traffic {
        show_top("by-net-bytes", &report.top(|cost| cost.bytes), out);
    }
}

fn show_top(name: &str, top: &[(&[u8], u64)], out: &mut ReplyBuffer) {
    out.bulk(name.as_bytes());
    out.array_header(2 * top.len());
    for (key, stat) in top {
        out.bulk(key);
        out.integer(*stat as i64);
    }
}

/// Writes consecutive slots as ranges, and single slots alone.
fn show_slots(slots: &[u16], out: &mut ReplyBuffer) {
    let everything: Vec<u16> = if slots.is_empty() { (0..SLOTS).collect() } else { Vec::new() };
    let slots = if slots.is_empty() { &everything } else { slots };
    let runs: Vec<&[u16]> = slots.chunk_by(|one, next| one + 1 == *next).collect();
    out.array_header(runs.len());
    for run in runs {
        let ends = if run.len() > 1 { &[run[0], run[run.len() - 1]][..] } else { run };
        out.array_header(ends.len());
        ends.iter().for_each(|slot| out.integer(i64::from(*slot)));
    }
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn a_collection_is_started_once_and_reported() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let mut run = |line: &str| node.run(&mut session, line);
        assert_eq!((run("HOTKEYS GET"), run("HOTKEYS STOP")), ("$-1\r\n".into(), "$-1\r\n".into()));
        for (line, error) in [
            ("HOTKEYS START", "METRICS parameter is required"),
            ("HOTKEYS START METRICS 0", "METRICS count must be"),
            ("HOTKEYS START METRICS 2 CPU", "METRICS count does not match number of metric types provided"),
            ("HOTKEYS START METRICS 1 CPU NET", "syntax error"),
            ("HOTKEYS START METRICS 2 CPU CPU", "METRICS CPU"),
            ("HOTKEYS START METRICS 1 GPU", "METRICS no valid metrics"),
            ("HOTKEYS START METRICS 1 CPU COUNT 65", "COUNT must be between 1 and 64"),
            ("HOTKEYS START METRICS 1 CPU SAMPLE 0", "SAMPLE ratio must be positive"),
            ("HOTKEYS START METRICS 1 CPU SLOTS 1 5", "SLOTS parameter cannot be used in non-cluster mode"),
        ] {
            let reply = run(line);
            assert!(reply.starts_with(&format!("-ERR {error}")), "{line}: {reply}");
        }
        assert_eq!(run("HOTKEYS START METRICS 2 GPU CPU COUNT 3"), "+OK\r\n");
        assert!(run("HOTKEYS START METRICS 1 NET").contains("already in progress"));
        assert!(run("HOTKEYS RESET").contains("stop tracking first"));
        let shown = run("HOTKEYS GET");
        assert!(shown.starts_with("*1\r\n*20\r\n$15\r\ntracking-active\r\n:1\r\n"), "{shown}");
        assert!(shown.contains("selected-slots\r\n*1\r\n*2\r\n:0\r\n:16383\r\n") && !shown.contains("total-net"));
        assert_eq!((run("HOTKEYS STOP"), run("HOTKEYS RESET")), ("+OK\r\n".into(), "+OK\r\n".into()));
        let mut session = node.connect(PortKind::Cluster);
        let mut run = |line: &str| node.run(&mut session, line);
        assert_eq!(run("HOTKEYS START METRICS 1 NET SAMPLE 2 SLOTS 3 7 5 6"), "+OK\r\n");
        assert!(
            run("HOTKEYS GET").contains("selected-slots\r\n*1\r\n*2\r\n:5\r\n:7\r\n$34\r\nsampled-commands-selected")
        );
    }
}
