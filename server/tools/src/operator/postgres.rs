//! `larder follow`: the command line of [`larder_follow`].

use super::signals::Signals;
use super::{Remote, address};
use crate::{ExitError, Outcome, failed, misconfigured, say, unreachable};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use larder_client::Address;
use larder_config::parse_node_address;
use larder_follow::postgres::Source;
use larder_follow::{Error, Mapping, Nodes, Settings, parse_lag, parse_slot, parse_table};
use serde_json::json;

/// Adds the arguments to a `command` that has the connection options.
pub fn arguments(command: Command) -> Command {
    let option = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    command.mut_arg("node", |node| node.action(ArgAction::Append)).args([
        Arg::new("URL")
            .required(true)
            .help("postgres://USER@HOST[:PORT]/DATABASE[?sslmode=MODE]; the password is read from PGPASSWORD"),
        option("publication", "NAME").default_value("larder").help("The publication that lists the tables"),
        option("slot", "NAME")
            .default_value("larder")
            .value_parser(parse_slot)
            .help("The replication slot, created at first use. Unread, it fills the disk of Postgres: see --drop"),
        option("max-lag", "TIME")
            .default_value("5s")
            .value_parser(parse_lag)
            .help("The longest time that a value is served after its row has changed, such as 500ms"),
        option("tag", "TABLE.COLUMN=PREFIX")
            .action(ArgAction::Append)
            .value_parser(value_parser!(Mapping))
            .help("Also invalidate PREFIX:VALUE for the column's old and new value; may be repeated"),
        option("ignore", "TABLE")
            .action(ArgAction::Append)
            .value_parser(parse_table)
            .help("Serve keys with tags of this table even if the feed does not cover it; may be repeated"),
        option("database", "N")
            .short('n')
            .value_parser(value_parser!(u64))
            .help("Larder's database [default: that of a redis:// URL, or 0]"),
        Arg::new("drop")
            .long("drop")
            .action(ArgAction::SetTrue)
            .help("Stop for good: drop the slot, invalidate all tagged keys, and remove the feed from Larder"),
    ])
}

pub(super) async fn run(remote: &Remote, matches: &ArgMatches) -> Outcome {
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let settings = Settings {
        source: Source::parse(&text("URL"), |name| std::env::var(name).ok()).map_err(misconfigured)?,
        publication: text("publication"),
        slot: text("slot"),
        lag_max: matches.get_one("max-lag").copied().unwrap_or_default(),
        mappings: matches.get_many("tag").into_iter().flatten().cloned().collect(),
        ignored: matches.get_many("ignore").into_iter().flatten().cloned().collect(),
    };
    let nodes = nodes(remote, matches).map_err(misconfigured)?;
    larder_telemetry::init_logs(remote.json, "notice");
    if matches.get_flag("drop") {
        let (existed, slot) = (larder_follow::drop_slot(&settings, nodes).await.map_err(explain)?, &settings.slot);
        match (remote.json, existed) {
            (true, _) => say(json!({ "slot": slot, "dropped": existed })),
            (false, true) => say(format_args!("the slot {slot} is dropped, and the feed is removed")),
            (false, false) => say(format_args!(
                "there is no slot {slot}; if Larder had a feed of that name, it is removed. Any other needs its own --slot"
            )),
        }
        return Ok(());
    }
    let mut signals = Signals::new()?;
    tokio::select! {
        error = larder_follow::follow(&settings, nodes) => Err(explain(error)),
        _ = signals.next() => {
            tracing::info!("stopped. Without a feed, tagged keys last --max-lag and Postgres keeps WAL; --drop ends both");
            Ok(())
        }
    }
}

/// The first `--node` gives the login and the database. Further ones are only addresses.
fn nodes(remote: &Remote, matches: &ArgMatches) -> Result<Nodes, String> {
    let mut addresses = vec![remote.address.clone()];
    for node in matches.get_many::<String>("node").into_iter().flatten().skip(1) {
        let at = parse_node_address(node).ok_or("a further --node must be HOST:PORT, a host or a port")?;
        addresses.push(Address::new(at.host, at.port));
    }
    let database = matches.get_one("database").copied().or(address::read(matches, |_| None)?.database);
    Ok(Nodes { addresses, options: remote.options.clone(), tls: remote.tls.clone(), database: database.unwrap_or(0) })
}

fn explain(error: Error) -> ExitError {
    match error {
        Error::Unreachable(reason) => unreachable(reason),
        error => failed(error),
    }
}
