//! LARDER: the command behind `larder status`, `events`, `top`, `check`, `plan`, `drain`, `cordon`, `keys`,
//! `remove`, `upgrade` and `acknowledge`. Redis does not have it.

mod advice;
pub mod affinity;
pub mod changes;
mod check;
mod credentials;
pub mod events;
mod follower;
mod hot_spots;
mod mirrors;
mod protection;
mod settings;
pub mod several_slots;
mod status;
mod summary;
pub mod top;
mod transactions;
mod warnings;

use super::membership::ok_or_error;
use super::{ADMIN, CLUSTER_ROW};
use crate::connection::arguments::{is, text};
use crate::help;
use futures::FutureExt;
use futures::future::join3;
use hot_spots::Reader;
use larder_config::parse_bytes;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Control, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;

pub use larder_engine::node::SettingsStatus;
pub use larder_engine::node::plan::{Change, Plan, PlannedNode, replicas, size, time, when};
pub use status::{NodeStatus, PartitionStatus, SeveralSlots, Status};
pub use summary::Health;
pub use transactions::{Transactions, explain};

/// Rows of this container: `since` is a version of Larder.
pub(crate) const LARDER_ROW: CommandSpec =
    CommandSpec { flags: ADMIN, since: "0.1.0", beyond_maxclients: true, is_discovery: false, ..CLUSTER_ROW };

pub static LARDER: CommandSpec = CommandSpec {
    name: "larder",
    arity: Arity::AtLeast(2),
    summary: "Operate the cluster; `larder status` and the other subcommands of the program send these.",
    handler: Handler::Container(&[
        &ACKNOWLEDGE,
        &affinity::AFFINITY,
        &changes::CHANGES,
        &check::CHECK,
        &CORDON,
        &DRAIN,
        &events::EVENTS,
        &follower::FOLLOWER,
        &HELP,
        &crate::search::INDEXES,
        &KEYS,
        &mirrors::MIRROR,
        &PLAN,
        &REMOVE,
        &SNAPSHOT,
        &STATUS,
        &top::TOP,
        &UNCORDON,
        &UPGRADE,
    ]),
    ..LARDER_ROW
};

static STATUS: CommandSpec = CommandSpec {
    name: "status",
    arity: Arity::AtLeast(2),
    usage: "[JSON | VERBOSE]",
    summary: "Show the cluster's health and workload, its nodes, and data that is being moved, as a table or as JSON. VERBOSE adds the epoch, the feature level, versions and all addresses to the table.",
    complexity: "O(N), N nodes and partitions",
    handler: Handler::Connection(&OnConnection(show_status)),
    ..LARDER_ROW
};

static DRAIN: CommandSpec = CommandSpec {
    name: "drain",
    arity: Arity::AtLeast(3),
    usage: "node [CANCEL]",
    summary: "Start to move all data off a node, which then leaves the cluster; CANCEL cancels the drain. The node is given by its number, id, unique prefix or HOST:PORT; STATUS shows the progress.",
    handler: Handler::Connection(&OnConnection(drain)),
    ..LARDER_ROW
};

static CORDON: CommandSpec = CommandSpec {
    name: "cordon",
    arity: Arity::Exactly(3),
    since: "0.5.0",
    usage: "node",
    summary: "Have a node hand its leaderships over and hold no read lease, without moving data. It still leads where no other node can; STATUS shows the progress.",
    handler: Handler::Connection(&OnConnection(|context, args, reply| cordon(context, args, reply, true))),
    ..LARDER_ROW
};

static UNCORDON: CommandSpec = CommandSpec {
    name: "uncordon",
    summary: "End the cordon of a node, which may then lead and hold read leases again.",
    handler: Handler::Connection(&OnConnection(|context, args, reply| cordon(context, args, reply, false))),
    ..CORDON
};

static PLAN: CommandSpec = CommandSpec {
    name: "plan",
    arity: Arity::AtLeast(3),
    since: "0.2.0",
    usage: "<JOIN [MAXMEMORY bytes] [ZONE name] | DRAIN node> [JSON]",
    summary: "Show what would move if a node joined or were drained, and whether there is room for it. Changes nothing.",
    complexity: "O(N), N nodes and partitions",
    handler: Handler::Connection(&OnConnection(plan_change)),
    ..LARDER_ROW
};

static REMOVE: CommandSpec = CommandSpec {
    name: "remove",
    arity: Arity::AtLeast(3),
    usage: "node [FORCE-QUORUM]",
    summary: "Remove a dead node, which must not be started again; FORCE-QUORUM does so even if the metadata group has lost its majority.",
    handler: Handler::Connection(&OnConnection(remove)),
    ..LARDER_ROW
};

static KEYS: CommandSpec = CommandSpec {
    name: "keys",
    arity: Arity::Exactly(3),
    since: "0.2.0",
    usage: "<AUTO | SPREAD | TOGETHER>",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "Merge all keys into one partition, where commands on several keys are cheapest, or spread them over all nodes; AUTO merges them at the first such command or by load, if there are no more nodes than replicas.",
    handler: Handler::Control(Control::Keys),
    ..LARDER_ROW
};

static SNAPSHOT: CommandSpec = CommandSpec {
    name: "snapshot",
    arity: Arity::AtLeast(3),
    since: "0.3.0",
    usage: "<OPEN | READ handle part | CLOSE handle>",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "Open a point-in-time snapshot of all keys, read it part by part, or close it. `larder backup` sends these; the format of the parts is internal.",
    handler: Handler::Control(Control::Snapshot),
    ..LARDER_ROW
};

static UPGRADE: CommandSpec = CommandSpec {
    name: "upgrade",
    arity: Arity::Exactly(3),
    since: "0.2.0",
    usage: "FINISH",
    summary: "Finish an upgrade: raise the cluster's feature level, and refuse nodes of older versions from then on.",
    handler: Handler::Connection(&OnConnection(finish_upgrade)),
    ..LARDER_ROW
};

static ACKNOWLEDGE: CommandSpec = CommandSpec {
    name: "acknowledge",
    arity: Arity::Exactly(2),
    since: "0.4.0",
    summary: "Acknowledge the possible losses of writes so far, which ends their warning in STATUS and their alert.",
    handler: Handler::Connection(&OnConnection(acknowledge)),
    ..LARDER_ROW
};

static HELP: CommandSpec = CommandSpec { beyond_maxclients: true, ..help::row(Family::Cluster, "0.1.0") };

fn show_status(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let (json, verbose) = match (args.len(), args.get(2)) {
        (2, _) => (false, false),
        (3, Some(word)) if is(word, "JSON") => (true, false),
        (3, Some(word)) if is(word, "VERBOSE") => (false, true),
        _ => return Err(CommandError::Syntax),
    };
    let topology = context.node.topology();
    let version = reply.version();
    let user = context.session.user().filter(|_| context.session.is_limited).cloned();
    let (reports, env) = (Arc::clone(&context.node.clients().mirrors), context.node.env());
    let access = crate::search::Access::of(&**context.node, context.session, "larder|status", args);
    let visible = Vec::from_iter(context.node.search_catalog().iter().filter(|it| access.sees(it)).map(|it| it.id));
    let parts = join3(context.node.status(), context.node.workload(), several_slots::of_all_nodes(context));
    let shown = parts.map(move |(cluster, workload, (several_slots, transactions))| {
        let reader = user.as_deref().map_or(Reader::Unlimited, Reader::Limited);
        let status = Status {
            indexes: workload.indexes.iter().filter(|index| visible.contains(&index.id)).cloned().collect(),
            several_slots: Some(several_slots),
            transactions: Some(transactions),
            hot_spots: hot_spots::describe(&cluster.hot_spots, reader),
            // The poll for the workload has also fetched the latest reports.
            mirrors: mirrors::for_reader(reports.list(env), reader.sees_groups()),
            ..Status::for_reader(&topology, cluster, reader.sees_groups())
        };
        let status = status.with_workload(&workload);
        let mut reply = ReplyBuffer::new(version);
        match json {
            true => reply.bulk(&serde_json::to_vec(&status).unwrap_or_default()),
            false => reply.verbatim(status.to_text(verbose).as_bytes()),
        }
        reply.take()
    });
    Ok(Flow::Wait(shown.boxed()))
}

fn plan_change(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let json = args.len() > 3 && is(&args[args.len() - 1], "JSON");
    let end = args.len() - usize::from(json);
    let change = if is(&args[2], "DRAIN") && end == 4 {
        Change::Drain { node: text(&args[3]).into_owned() }
    } else if is(&args[2], "JOIN") && end % 2 == 1 {
        let (mut memory_bytes, mut zone) = (None, None);
        for at in (3..end).step_by(2) {
            let value = text(&args[at + 1]);
            match &args[at] {
                name if is(name, "MAXMEMORY") => {
                    let bytes = parse_bytes(&value);
                    let wrong = || CommandError::Other(format!("ERR {value:?} is no memory size, such as 8gb").into());
                    memory_bytes = Some(bytes.ok_or_else(wrong)?);
                }
                name if is(name, "ZONE") => zone = Some(value.into_owned()),
                _ => return Err(CommandError::Syntax),
            }
        }
        Change::Join { memory_bytes, zone }
    } else {
        return Err(CommandError::Syntax);
    };
    let mut reply = ReplyBuffer::new(reply.version());
    let shown = context.node.plan(change).map(move |plan| {
        match plan {
            Ok(plan) if json => reply.bulk(&serde_json::to_vec(&plan).unwrap_or_default()),
            Ok(plan) => reply.verbatim(plan.to_string().as_bytes()),
            Err(reason) => reply.error(&reason),
        }
        reply.take()
    });
    Ok(Flow::Wait(shown.boxed()))
}

fn drain(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let cancel = match (args.len(), args.get(3)) {
        (3, _) => false,
        (4, Some(word)) if is(word, "CANCEL") => true,
        _ => return Err(CommandError::Syntax),
    };
    let work = context.node.drain(text(&args[2]).into_owned(), cancel);
    Ok(ok_or_error(reply.version(), work))
}

fn cordon(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    cordoned: bool,
) -> Result<Flow, CommandError> {
    Ok(ok_or_error(reply.version(), context.node.cordon(text(&args[2]).into_owned(), cordoned)))
}

fn remove(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let force_quorum = match (args.len(), args.get(3)) {
        (3, _) => false,
        (4, Some(word)) if is(word, "FORCE-QUORUM") => true,
        _ => return Err(CommandError::Syntax),
    };
    let work = context.node.remove(text(&args[2]).into_owned(), force_quorum);
    Ok(ok_or_error(reply.version(), work))
}

fn acknowledge(
    context: &mut ConnectionContext<'_>,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    Ok(ok_or_error(reply.version(), context.node.acknowledge_losses()))
}

fn finish_upgrade(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    if !is(&args[2], "FINISH") {
        return Err(CommandError::Syntax);
    }
    Ok(ok_or_error(reply.version(), context.node.finish_upgrade()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::{StubNode, topology};
    use larder_engine::client::PortKind;

    #[test]
    fn status_is_shown_and_orders_are_passed_on() {
        let node = StubNode::new();
        *node.topology.lock() = Arc::new(topology(2, &[1, 2, 2]));
        let mut session = node.connect(PortKind::Client);
        let json = node.run(&mut session, "LARDER STATUS JSON");
        let json = json.split_once("\r\n").unwrap().1.trim_end();
        let status: Status = serde_json::from_str(json).unwrap();
        assert_eq!((status.nodes.len(), status.partitions.len(), status.nodes[1].leads), (2, 3, 2));
        assert!(status.ready && status.several_slots.is_some_and(|several| several.commands == 0));
        let table = node.run(&mut session, "LARDER STATUS");
        assert!(table.contains("127.0.0.1:6379") && !table.contains("epoch"), "{table}");
        assert!(node.run(&mut session, "LARDER STATUS VERBOSE").contains("epoch 3"));
        assert_eq!(node.run(&mut session, "LARDER EVENTS"), "-ERR this node has not joined a cluster yet\r\n");
        assert_eq!(node.run(&mut session, "LARDER EVENTS x"), "-ERR syntax error\r\n");
        assert_eq!(node.run(&mut session, "LARDER DRAIN 02"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "LARDER DRAIN 02 CANCEL"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "LARDER DRAIN 02 x"), "-ERR syntax error\r\n");
        assert_eq!(node.run(&mut session, "LARDER REMOVE zz FORCE-QUORUM"), "-ERR Unknown node zz\r\n");
        assert_eq!(node.run(&mut session, "LARDER REMOVE 02 x"), "-ERR syntax error\r\n");
        assert!(node.run(&mut session, "LARDER PLAN JOIN MAXMEMORY 1gb ZONE b JSON").contains("\"copies\":0"));
        assert!(node.run(&mut session, "LARDER PLAN DRAIN 02").contains("nothing would move"));
        for wrong in ["DRAIN", "JOIN 02", "JOIN ZONE", "x y"] {
            assert_eq!(node.run(&mut session, &format!("LARDER PLAN {wrong}")), "-ERR syntax error\r\n", "{wrong}");
        }
        let wrong = node.run(&mut session, "LARDER PLAN JOIN MAXMEMORY 8gigs");
        assert_eq!(wrong, "-ERR \"8gigs\" is no memory size, such as 8gb\r\n");
        assert_eq!(node.run(&mut session, "LARDER UPGRADE FINISH"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "LARDER UPGRADE x"), "-ERR syntax error\r\n");
    }
}
