//! The command line.

use super::dev;
use clap::{Arg, Command, value_parser};
use larder_config::serve_flags;
use larder_tools::cli::EXIT_CODES;

const STARTING: &str = "To try it out:
  larder dev                                   three nodes on this machine
  redis-cli -p 6379 SET greeting hello         any node serves any key
To run it:
  larder serve                                 one node, on 127.0.0.1:6379
  larder serve --port 6380 --join 6379         a second one, which joins the first
  larder serve --bind 0.0.0.0 --join HOST      one on another machine; all need the same LARDER_CLUSTER_SECRET
  larder /etc/redis/redis.conf                 one node, with the file or the flags of redis-server
  larder status                                health, keys, memory and load, by node";

/// The whole command line.
pub(super) fn command() -> Command {
    Command::new("larder")
        .about("A clustered in-memory cache that any Redis client can use.")
        .version(env!("CARGO_PKG_VERSION"))
        .subcommand_required(true)
        .arg_required_else_help(true)
        .after_help(format!("{STARTING}\n\n{EXIT_CODES}"))
        .subcommand(serve())
        .subcommand(dev::command())
        .subcommands(larder_tools::cli::subcommands())
        .subcommand(unlock())
        .subcommand(
            Command::new("completions")
                .about("Print completions for a shell, to be sourced or installed")
                .arg(Arg::new("SHELL").required(true).value_parser(value_parser!(clap_complete::Shell))),
        )
        .subcommand(
            Command::new("manual")
                .about("Write the manual pages to a directory")
                .arg(Arg::new("DIRECTORY").required(true).value_parser(value_parser!(std::path::PathBuf))),
        )
}

fn serve() -> Command {
    Command::new("serve")
        .about("Start one node")
        .after_help(
            "SIGTERM and SIGINT start a clean shutdown: the node waits until the cluster can do without it, \
             transfers its leaderships, and exits with 0. A further SIGINT, a second later or more, ends it at once, \
             without a checkpoint.",
        )
        .args_override_self(true)
        .arg(Arg::new("FILE").help("The same as --config; - is standard input"))
        .arg(
            Arg::new("config")
                .long("config")
                .value_name("FILE")
                .help("Configuration file in TOML or redis.conf format; flags override it. CONFIG REWRITE updates it"),
        )
        .args(serve_flags())
}

fn unlock() -> Command {
    Command::new("unlock")
        .about("Create a user with all permissions, when no administrator can log in")
        .after_help(format!(
            "Run this on the machine of a node that works, as root or as the node's user. It needs no password, and no restart.\n\n{EXIT_CODES}"
        ))
        .arg(Arg::new("USER").default_value("admin").help("Name of the user. An existing user is reset"))
        .arg(
            Arg::new("data-dir")
                .long("data-dir")
                .value_name("DIRECTORY")
                .default_value("./larder-data-6379")
                .value_parser(value_parser!(std::path::PathBuf))
                .help("The node's data directory"),
        )
        .arg(larder_tools::cli::flag("json", "Print JSON"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
        let matches = command().get_matches_from(["larder", "serve", "--join", "a:1", "--join", "b:2", "--bind=-::1"]);
        let explicit = larder_config::explicit(matches.subcommand_matches("serve").unwrap());
        assert_eq!(
            explicit.unwrap(),
            [("bind".to_string(), "-::1".to_string()), ("join".to_string(), "a:1 b:2".to_string())]
        );
    }
}
