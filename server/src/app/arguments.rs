//! Keeps passwords on the command line out of the process list, which all users of a machine can read.
//!
//! The process replaces itself by one whose arguments are masked. The true ones go into its environment, which only the
//! same user can read.

use larder_config::find;
use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;

const VARIABLE: &str = "LARDER_ARGUMENTS";
const MASK: &str = "***";

/// The command line as it was given.
pub(super) fn line() -> Vec<OsString> {
    let shown = Vec::from_iter(std::env::args_os());
    let hidden = std::env::var(VARIABLE).ok().and_then(|text| serde_json::from_str::<Vec<OsString>>(&text).ok());
    // The variable may be that of a parent process.
    hidden.filter(|hidden| masked(hidden) == shown).unwrap_or(shown)
}

/// Starts the program again if its command line shows a secret.
pub(super) fn hide() {
    let shown = Vec::from_iter(std::env::args_os());
    if masked(&shown) != shown {
        let error = own_command(&shown[1..]).map_or_else(|error| error, |mut command| command.exec());
        let _ = writeln!(io::stderr(), "larder: a password stays in the process list: {error}");
    }
}

/// The command that runs this program with these arguments, and shows no secret.
pub(super) fn own_command(arguments: &[OsString]) -> io::Result<Command> {
    let line = Vec::from_iter(std::env::args_os().take(1).chain(arguments.iter().cloned()));
    let (shown, mut command) = (masked(&line), Command::new(std::env::current_exe()?));
    if let [name, arguments @ ..] = &shown[..] {
        command.arg0(name).args(arguments);
    }
    match shown == line {
        true => command.env_remove(VARIABLE),
        false => command.env(VARIABLE, serde_json::to_string(&line)?),
    };
    Ok(command)
}

/// Whether the values of a long flag are secret. The new name of a command is, too.
fn is_secret(flag: &str) -> bool {
    let flag = flag.to_ascii_lowercase();
    matches!(&flag[..], "password" | "pass" | "rename-command") || find(&flag).is_some_and(|(_, row)| row.is_secret)
}

/// The line without its secrets. It is only shown, so masking too much does no harm.
fn masked(line: &[OsString]) -> Vec<OsString> {
    // The flag whose values follow, and how many have.
    let (mut flag, mut values) = (String::new(), 0);
    let mask = |word: &OsString| {
        let text = word.to_string_lossy();
        let has_rule = |text: &str| text.contains(['>', '<', '#', '!']);
        let is_value = match &flag[..] {
            "user" => has_rule(&text) && !text.starts_with("--"),
            "rename-command" => values < 2 && !text.starts_with("--"),
            flag => values == 0 && is_secret(flag),
        };
        values += 1;
        if is_value {
            return MASK.into();
        }
        if let Some(long) = text.strip_prefix("--") {
            let (name, value) = long.split_at(long.find(['=', ' ', '\t']).unwrap_or(long.len()));
            (flag, values) = (name.to_ascii_lowercase(), usize::from(!value.is_empty()));
            if !value.is_empty() && (is_secret(name) || flag == "user" && has_rule(value)) {
                return format!("--{name}={MASK}").into();
            }
        } else if let Some(value) = text.strip_prefix("-a") {
            // It may also be a rule of a user, such as `-acl`, which others follow.
            if !value.is_empty() {
                return format!("-a{MASK}").into();
            }
            (flag, values) = ("password".to_owned(), 0);
        }
        without_password(&text).map_or_else(|| word.clone(), OsString::from)
    };
    line.iter().map(mask).collect()
}

/// A URL or a connection string of Postgres without its password, if it has one.
fn without_password(text: &str) -> Option<String> {
    let login = text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?)));
    let shorter = login.map(|(scheme, (_, place))| format!("{scheme}://{MASK}@{place}"));
    let text = shorter.as_deref().unwrap_or(text);
    let parameter = text.match_indices("password").find(|(at, _)| text[at + 8..].trim_start().starts_with('='));
    parameter.map(|(at, _)| format!("{}password={MASK}", &text[..at])).or(shorter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_give_a_password_is_masked_once() {
        for (line, expected) in [
            ("serve|--requirepass|--x|--port|1|--Primaryauth=s", "serve|--requirepass|***|--port|1|--Primaryauth=***"),
            ("--http-token s|--sentinel-password|s|a.conf", "--http-token=***|--sentinel-password|***|a.conf"),
            ("--user|a|-acl|>s|~*|--user b >s|--dir|#", "--user|a|-a***|***|~*|--user=***|--dir|#"),
            ("--rename-command|KEYS|s|--rename-command=A s", "--rename-command|***|***|--rename-command=***"),
            ("top|--user|me|-a|s|-as|--pass|s|--password=s", "top|--user|me|-a|***|-a***|--pass|***|--password=***"),
            ("-u|redis://:s@s@a:1|--node=rediss://u:s@a", "-u|redis://***@a:1|--node=rediss://***@a"),
            ("redis://a?password=s&x|host=a password = 's s'", "redis://a?password=***|host=a password=***"),
            ("serve|--requirepass-file|a|--join|a:1", "serve|--requirepass-file|a|--join|a:1"),
        ] {
            let shown = masked(&Vec::from_iter(line.split('|').map(OsString::from)));
            assert_eq!(shown.join("|".as_ref() as &std::ffi::OsStr), *expected);
            assert_eq!(masked(&shown), shown, "the new process would start another");
        }
    }
}
