//! The node that an operator command asks, and the login: Larder's own flags, and those of redis-cli.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, value_parser};
use larder_client::{Address, Options, Url};
use larder_config::parse_node_address;
use std::ffi::OsString;

/// The flags that name the node and the user.
pub fn flags() -> [Arg; 5] {
    let flag = |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    [
        flag("node", "ADDRESS").short('u').default_value("127.0.0.1:6379").help(
            "The node to ask, by its client address: HOST:PORT, HOST, PORT, or \
             redis://[[USER]:PASSWORD@]HOST[:PORT]; rediss:// for TLS",
        ),
        flag("host", "HOST").short('h').help("Its host, as in redis-cli"),
        flag("port", "PORT").short('p').value_parser(value_parser!(u16).range(1..)).help("Its client port"),
        flag("user", "NAME").help("The user to log in as; LARDER_USER does the same [default: default]"),
        flag("password", "PASSWORD")
            .short('a')
            .alias("pass")
            .allow_hyphen_values(true)
            .help("Its password; LARDER_PASSWORD or REDISCLI_AUTH does the same and stays out of the process list"),
    ]
}

/// The address without a flag, for commands that take no other argument.
pub fn positional() -> Arg {
    Arg::new("ADDRESS").conflicts_with("node").help("The same as --node")
}

/// The command line with `--help` in place of a `-h` that no host follows.
pub fn with_help(program: &Command, mut line: Vec<OsString>) -> Vec<OsString> {
    let command = line.get(1).and_then(|name| program.find_subcommand(name));
    if command.is_some_and(Command::is_disable_help_flag_set) {
        let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
        if let Some(at) = (2..line.len()).find(|at| line[*at] == "-h" && line.get(at + 1).is_none_or(is_flag)) {
            line[at] = "--help".into();
        }
    }
    line
}

/// Whether the command line names a host, and not at most a port of this machine.
pub(super) fn names_host(matches: &ArgMatches) -> bool {
    ["ADDRESS", "node", "host"].into_iter().any(|name| {
        let given = matches.try_get_one::<String>(name).ok().flatten();
        given.is_some_and(|text| {
            text.parse::<u16>().is_err() && matches.value_source(name) != Some(ValueSource::DefaultValue)
        })
    })
}

/// Reads the address and the credentials. Flags override the URL, which overrides environment variables.
pub(super) fn read(matches: &ArgMatches, variable: impl Fn(&str) -> Option<String>) -> Result<Url, String> {
    let given = |name: &str| matches.try_get_one::<String>(name).ok().flatten().cloned();
    let node = given("ADDRESS").or_else(|| given("node")).unwrap_or_default();
    let mut url = if node.contains("://") {
        node.parse().map_err(|error| format!("--node: {error}"))?
    } else {
        // The error omits the text, which may contain a password.
        let at = parse_node_address(&node).ok_or("--node: not HOST:PORT, a host, a port or a redis:// URL")?;
        Url { address: Address::new(at.host, at.port), options: Options::default(), database: None, is_secure: false }
    };
    if let Some(host) = given("host") {
        let is_port = host.bytes().all(|byte| byte.is_ascii_digit());
        let at = parse_node_address(&format!("{host}:1")).filter(|_| !is_port);
        url.address.host = at.ok_or("-h takes a host alone: give the port with -p, or both with --node")?.host;
    }
    url.address.port = matches.get_one("port").copied().unwrap_or(url.address.port);
    let Options { user, password, .. } = &mut url.options;
    *user = given("user").or(user.take()).or_else(|| variable("LARDER_USER"));
    *password = given("password").or(password.take()).or_else(|| variable("LARDER_PASSWORD"));
    if password.is_none()
        && let Some(shared) = variable("REDISCLI_AUTH").filter(|shared| !shared.is_empty())
    {
        *password = Some(shared);
        // `REDISCLI_AUTH` may be meant for another server. With a user name, AUTH succeeds where no password is needed.
        user.get_or_insert_with(|| "default".to_owned());
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::error::ErrorKind;

    fn parse(line: &str) -> Result<ArgMatches, ErrorKind> {
        let command = Command::new("larder").subcommands(crate::cli::subcommands());
        let line = with_help(&command, format!("larder {line}").split(' ').map(OsString::from).collect());
        command.try_get_matches_from(line).map_err(|error| error.kind())
    }

    fn url(line: &str, variables: &[(&str, &str)]) -> Result<Url, String> {
        let variable = |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.to_owned());
        read(parse(line).unwrap().subcommand().unwrap().1, variable)
    }

    #[test]
    fn a_node_is_named_in_any_of_the_usual_ways() {
        for (line, expected) in [
            ("status", "127.0.0.1:6379"),
            ("status 6380", "127.0.0.1:6380"),
            ("health cache -p 7", "cache:7"),
            ("drain 2 -h cache", "cache:6379"),
            ("top -h fd00::1:2 -p 7", "[fd00::1:2]:7"),
            ("top -h [::1]", "[::1]:6379"),
            ("top --node fd00::2", "[fd00::2]:6379"),
            ("top --node ::1:7", "[::1]:7"),
            ("top --node [::1]", "[::1]:6379"),
            ("top -u redis://:a@cache:1 -p 7", "cache:7"),
        ] {
            assert_eq!(url(line, &[]).unwrap().address.to_string(), expected, "{line}");
        }
        for line in ["top 0", "top 70000", "top cache:x", "top -h cache:7", "top -h 6380", "top -u me:secret@cache"] {
            assert!(!url(line, &[]).unwrap_err().contains("secret"), "{line}");
        }
        assert_eq!(parse("status 1 --node 2").unwrap_err(), ErrorKind::ArgumentConflict);
    }

    #[test]
    fn a_port_alone_names_no_host() {
        for (line, expected) in [
            ("top", false),
            ("top 7", false),
            ("drain 2 -p 7", false),
            ("top -u 127.0.0.1:6379", true),
            ("top -h a", true),
        ] {
            assert_eq!(names_host(parse(line).unwrap().subcommand().unwrap().1), expected, "{line}");
        }
    }

    #[test]
    fn without_a_host_h_is_help() {
        for line in ["status -h", "drain -h", "drain 2 -h --json", "backup --help", "-h"] {
            assert_eq!(parse(line).unwrap_err(), ErrorKind::DisplayHelp, "{line}");
        }
    }

    #[test]
    fn the_most_specific_password_wins() {
        let variables = [("LARDER_PASSWORD", "larder"), ("REDISCLI_AUTH", "redis")];
        let password = |line, from: usize| url(line, &variables[from..]).unwrap().options.password;
        assert_eq!(password("top -u redis://:url@cache -a -flag", 0).unwrap(), "-flag");
        assert_eq!(password("top -u redis://:url@cache", 0).unwrap(), "url");
        assert_eq!([0, 1, 2].map(|from| password("top", from)), [Some("larder".into()), Some("redis".into()), None]);
    }
}
