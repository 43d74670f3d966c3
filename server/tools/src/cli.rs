//! The command lines of the operators' commands.

use crate::operator::{address, postgres};
use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, Command, value_parser};
use larder_config::parse_bytes;

pub const EXIT_CODES: &str = "Exit codes:
  0  done
  1  refused, or failed; the reason is on standard error
  2  wrong command line or configuration
  3  the node cannot be reached
  4  status: the cluster is unhealthy (a partition without a leader, a node that is not ready, unreachable or in trouble)
     plan: the nodes lack the memory for the change
     check: a replica differs, or could not be checked
  5  serve: a panic has ended the node
  143  export --follow: stopped by SIGTERM";

const REMOVAL: &str = "A node that still answers is not removed: drain it, or stop it first.

If a majority of the nodes is lost for good, the others have no quorum and can decide nothing, removals included.
Check the lost machines first: nodes that are merely unreachable from here would be shut out for ever,
along with any data that only they hold. Then run, against a surviving node:
  larder remove --force-quorum LOST --node SURVIVOR
and remove each further lost node without --force-quorum.

";

/// The commands that [`operator::run`](crate::operator::run) executes.
pub fn subcommands() -> Vec<Command> {
    vec![
        status(),
        events(),
        operator("acknowledge").about("Acknowledge possible losses of writes, which ends their warning and alert"),
        operator("top")
            .arg(address::positional())
            .about("Show the cluster's hot keys, big keys, and memory use by key prefix"),
        operator("health")
            .arg(address::positional())
            .about("Check that one node answers, regardless of the others: for liveness probes"),
        check(),
        drain(),
        cordon(),
        operator("uncordon")
            .arg(node_argument())
            .about("End a cordon: the node gets its share of the leaderships back"),
        plan(),
        affinity(),
        keys(),
        import(),
        export(),
        compare(),
        promote(),
        backup(),
        restore(),
        follow(),
        upgrade(),
        remove(),
    ]
}

fn status() -> Command {
    operator("status")
        .arg(address::positional())
        .about("Show a cluster's health, its keys, memory and load by node, and rebalancing progress")
        .arg(flag("verbose", "Also show the epoch, the feature level, versions and all addresses").short('v'))
        .arg(flag("watch", "Refresh each second until Ctrl-C; with --json, print one line each time"))
}

fn events() -> Command {
    operator("events")
        .arg(address::positional())
        .about("Show a cluster's latest events: joins, failovers, rebalancing, checkpoints and changed settings")
        .arg(flag("follow", "Print new events until Ctrl-C; with --json, one event a line").short('f'))
}

fn check() -> Command {
    operator("check")
        .arg(address::positional())
        .about("Compare the replicas of every partition while clients work, and name those that differ")
        .arg(flag("repair", "Resync the replicas that differ from the majority"))
}

fn drain() -> Command {
    operator("drain")
        .about("Move all replicas off a node, and wait until it may be stopped")
        .after_help("Ctrl-C only ends the wait. --cancel keeps the node, and data is rebalanced back to it.")
        .arg(node_argument())
        .arg(flag("cancel", "Cancel a drain in progress"))
}

fn cordon() -> Command {
    operator("cordon")
        .about("Take the leaderships and read leases from a node without moving data, and wait until it leads nothing")
        .after_help("The node still votes and serves clients. The cordon outlasts restarts, until uncordon.")
        .arg(node_argument())
}

fn plan() -> Command {
    operator("plan")
        .about("Preview the rebalancing for a join or drain: data moved, duration, and whether it fits in memory")
        .arg(Arg::new("CHANGE").required(true).value_parser([
            PossibleValue::new("join").help("A node joins, described by --maxmemory and --zone"),
            PossibleValue::new("drain").help("The NODE is drained"),
        ]))
        .arg(node_argument().required(false).required_if_eq("CHANGE", "drain"))
        .arg(
            Arg::new("maxmemory")
                .long("maxmemory")
                .value_name("BYTES")
                .value_parser(|text: &str| match parse_bytes(text) {
                    Some(_) => Ok(text.to_owned()),
                    None => Err("give a number of bytes, such as 800mb or 8gb"),
                })
                .help("Memory limit of the node that joins [default: that of the last one]"),
        )
        .arg(Arg::new("zone").long("zone").value_name("NAME").help("Zone of the node that joins"))
}

fn affinity() -> Command {
    operator("affinity")
        .about("List, add or drop the rules that keep related keys in one partition")
        .arg(Arg::new("ACTION").default_value("list").value_parser([
            PossibleValue::new("list").help("Show each rule with its keys, its memory and its reason"),
            PossibleValue::new("add").help("Put the keys of the patterns into a group"),
            PossibleValue::new("drop").help("Drop the rules with these patterns; they are not learned again for a day"),
        ]))
        .arg(
            Arg::new("PATTERN")
                .num_args(1..)
                .required_if_eq_any([("ACTION", "add"), ("ACTION", "drop")])
                .help("A key, or a prefix followed by *, such as 'bull:mail:*'"),
        )
        .arg(
            Arg::new("group")
                .long("group")
                .value_name("NAME")
                .help("The group to add to; by default it is named after the first pattern"),
        )
}

fn keys() -> Command {
    operator("keys").about("Choose single-partition mode or sharded mode").arg(
        Arg::new("PLACE").required(true).value_parser([
            PossibleValue::new("auto").help("Switch by commands and load, if there are no more nodes than replicas"),
            PossibleValue::new("together").help("Single-partition mode: keep all keys in one partition"),
            PossibleValue::new("spread")
                .help("Sharded mode: divide the keys among all nodes; commands on several partitions are slower"),
        ]),
    )
}

fn import() -> Command {
    operator("import")
        .about("Import data from Redis or Valkey: an RDB file, an AOF, or a running server")
        .arg(
            Arg::new("SOURCE").required_unless_present("finish").help(
                "The file, an appendonlydir, or redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]; rediss:// for TLS",
            ),
        )
        .arg(flag("replace", "Replace keys that exist; otherwise they stay as they are"))
        .arg(flag(
            "fast",
            "Import in half the time at the cost of other clients' latency, for a cluster that is not in use yet",
        ))
        .arg(flag(
            "follow",
            "Then replicate the server's writes until Ctrl-C. With --replace, all data in the cluster is \
             deleted first",
        ))
        .arg(dry_run().requires("follow"))
        .args(url_args())
        .arg(flag("accept-loss", "Without PSYNC: resume although the source may have lost data").requires("follow"))
        .arg(
            flag("finish", "Import nothing, but restore TTLs that `larder status` reports as on hold")
                .conflicts_with_all(["SOURCE", "follow", "replace"]),
        )
}

fn export() -> Command {
    operator("export")
        .about("Write all data to an RDB file, or copy it to a running Redis, Valkey or Larder")
        .arg(Arg::new("FILE").value_name("FILE|URL").required(true).help(
            "The file to write, which is replaced at the end; - for standard output; or redis://[[USER]:PASSWORD@]HOST[:PORT]; rediss:// for \
             TLS. The password may also be in LARDER_URL_PASSWORD",
        ))
        .arg(flag("follow", "Keep the server current. Ctrl-C copies the rest and compares; SIGTERM only stops"))
        .arg(flag("replace", "Overwrite a server that is not empty, and delete the keys that only it has"))
        .arg(dry_run())
        .arg(flag("protected-only", "Copy only the keys that are protected from eviction, such as those of job queues"))
        .arg(flag("accept-loss", "Go on although this cluster is another than before, or may have lost writes"))
        .arg(text("name", "NAME", "The mirror's name in status and metrics [default: HOST:PORT]").requires("follow"))
        .args(scope_args())
        .args(url_args())
        .arg(flag("valkey", "Write Valkey 9's format, which Valkey needs if hash fields have TTLs"))
        .arg(flag("skip-indexes", "Write a file although the cluster has search indexes, which it cannot hold"))
}

fn compare() -> Command {
    let seconds = |name| Arg::new(name).long(name).value_name("SECONDS");
    operator("compare")
        .about("Compare all keys with those of another server, and list what it uses and Larder lacks; writes nothing")
        .arg(Arg::new("URL").required(true).help("redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE]; rediss:// for TLS"))
        .args(url_args())
        .args(scope_args())
        .arg(
            seconds("reads")
                .value_parser(value_parser!(u64).range(1..=3600))
                .help("Watch the server by MONITOR, which slows it, and compare the replies to a sample of its reads"),
        )
        .arg(
            seconds("max-lag")
                .value_parser(value_parser!(u64).range(..=3600))
                .default_value("3")
                .help("How long a mismatch must last to count, since a mirror or an import may lag"),
        )
}

fn promote() -> Command {
    operator("promote")
        .about(
            "Make the target of a mirror the primary, also while its source is down: no mirror writes to it afterwards",
        )
        .arg(Arg::new("URL").help("The target: redis://[[USER]:PASSWORD@]HOST[:PORT] [default: the cluster of --node]"))
        .args(url_args())
}

fn dry_run() -> Arg {
    flag("dry-run", "Only say how many keys --replace would delete").requires("replace")
}

fn follow() -> Command {
    postgres::arguments(operator("follow")).about("Invalidate the tags of the rows that change in a Postgres database")
}

fn upgrade() -> Command {
    operator("upgrade")
        .arg(address::positional())
        .about("Show the progress of a rolling upgrade, or finish it")
        .arg(flag("finish", "Enable this version's new features; nodes of older versions are refused from then on"))
}

fn remove() -> Command {
    operator("remove")
        .about("Remove a node that is dead and will stay stopped")
        .after_help(format!("{REMOVAL}{EXIT_CODES}"))
        .arg(node_argument())
        .arg(flag(
            "force-quorum",
            "Remove even if the metadata group has lost its quorum; state that only the lost nodes had is gone",
        ))
}

fn backup() -> Command {
    operator("backup")
        .about("Back up all keys, functions, indexes, users and settings to one file, while the cluster serves clients")
        .arg(
            Arg::new("FILE")
                .required(true)
                .help("The file to write, or - for standard output; an existing file is replaced at the end"),
        )
        .arg(flag("verify", "Read and check FILE (- for standard input) instead of writing it; needs no cluster"))
}

fn restore() -> Command {
    operator("restore")
        .about("Load a backup, or the checkpoint of a node, into an empty cluster of any size")
        .arg(
            Arg::new("FILE")
                .required(true)
                .help("A file of larder backup, or a node's items.saved; - for standard input"),
        )
        .arg(flag("flush", "Delete all keys, functions and indexes of the cluster first").conflicts_with("merge"))
        .arg(flag("merge", "Keep the cluster's keys, functions and indexes, except those that the file has, too"))
        .arg(flag("allow-eviction", "Go on although not all keys fit, as long as the protected ones do"))
        .arg(flag("skip-users", "Leave the cluster's users as they are"))
        .arg(
            flag(
                "keep-access",
                "Leave default and the cluster's other users as they are, and restore those that it lacks",
            )
            .conflicts_with("skip-users"),
        )
}

fn operator(name: &'static str) -> Command {
    Command::new(name)
        .after_help(EXIT_CODES)
        .disable_help_flag(true)
        .args(address::flags())
        .args([
            flag("tls", "Connect over TLS"),
            file(
                "cacert",
                "CA certificates that verify the server (PEM); implies --tls, unless the other server is rediss://",
            ),
            Arg::new("tls-verify-host")
                .long("tls-verify-host")
                .value_name("yes|no")
                .value_parser(["yes", "no"])
                .hide_possible_values(true)
                .help("Whether a server's certificate must name the host that is given [default: yes]"),
            file("cert", "Client certificate (PEM)").requires("key"),
            file("key", "Its private key (PEM)").requires("cert"),
        ])
        .arg(flag("json", "Print JSON"))
        .arg(Arg::new("help").long("help").action(ArgAction::Help).help("Print help; so does -h without a host"))
}

pub fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn text(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

fn url_args() -> [Arg; 1] {
    [text("master-name", "NAME", "Which primary to take, if the URL is that of a Sentinel that monitors several")]
}

fn scope_args() -> [Arg; 2] {
    [
        text("prefix", "PREFIX", "Only the keys that begin with this"),
        text("database", "NUMBER", "Only the keys of this database").value_parser(value_parser!(u16)),
    ]
}

fn file(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name("FILE").value_parser(value_parser!(std::path::PathBuf)).help(help)
}

fn node_argument() -> Arg {
    Arg::new("NODE")
        .required(true)
        .help("The number of the node in larder status, its id, a unique prefix of the id, its address (HOST:PORT), or its host or port alone")
}
