//! The flags of `larder serve`, made from the table.

use super::redis_file::DIRECTIVES;
use super::setting::Kind;
use super::table::{SETTINGS, find};
use clap::{Arg, ArgAction, ArgMatches};

/// A flag that stands for `save` and `appendonly`.
pub(super) const PERSIST: &str = "persist";
/// The flag for which `-` stands. Among the flags of [`Settings::load`](crate::Settings::load), its value is the text
/// of standard input.
pub const INPUT: &str = "stdin";
/// The flag that a command line without `serve` implies: Redis's defaults apply, unless the file is TOML.
pub(super) const AS_REDIS: &str = "as-redis-server";

/// One flag per setting. Redis settings without effect here are hidden from `--help`.
pub fn serve_flags() -> impl Iterator<Item = Arg> {
    let persist = Arg::new(PERSIST).long(PERSIST).value_name("MODE").value_parser(["none", "snapshot", "log"]).help(
        "Persistence mode. none: no persistence (--save \"\"); snapshot: checkpoints, which lose nothing after a \
         clean shutdown; log: write-ahead log of every acknowledged write (--appendonly yes) [default: snapshot]",
    );
    let flags = SETTINGS.iter().map(|setting| {
        let Some(placeholder) = setting.placeholder else {
            let arg = Arg::new(setting.name).long(setting.name).allow_hyphen_values(true).hide(true);
            return setting.alias.map_or(arg.clone(), |alias| arg.alias(alias));
        };
        let many = setting.is_list() && setting.kind != Kind::Networks;
        let hyphens = many || matches!(setting.kind, Kind::Integer(..0, _) | Kind::BytesOrNever);
        let arg = Arg::new(setting.name).long(setting.name).value_name(placeholder).allow_hyphen_values(hyphens);
        let arg = arg.action(if many { ArgAction::Append } else { ArgAction::Set });
        let arg = setting.alias.map_or(arg.clone(), |alias| arg.alias(alias));
        // The help text shows the default, but clap does not know it: a flag that is not given must not win over the
        // file.
        let default = match setting.default {
            "" => String::new(),
            text => format!(" [default: {text}]"),
        };
        arg.help(format!("{}{default}", setting.doc))
    });
    let directives = DIRECTIVES.map(|name| Arg::new(name).long(name).action(ArgAction::Append).hide(true));
    let implied = [INPUT, AS_REDIS].map(|name| Arg::new(name).long(name).action(ArgAction::SetTrue).hide(true));
    flags.chain([persist]).chain(directives).chain(implied)
}

/// The flags that are no settings. Each follows the settings that precede it on the command line, since an included
/// file overrides those.
fn add_directives(matches: &ArgMatches, given: &mut Vec<(String, String)>) {
    let mut directives = Vec::new();
    for name in DIRECTIVES {
        let lines =
            matches.indices_of(name).into_iter().flatten().zip(matches.get_many::<String>(name).into_iter().flatten());
        directives.extend(lines.map(|(at, text)| (at, (name.to_owned(), text.clone()))));
    }
    if !directives.is_empty() {
        let position = |name: &str| matches.indices_of(name).and_then(Iterator::max).unwrap_or(usize::MAX);
        directives.extend(given.drain(..).map(|flag| (position(&flag.0), flag)));
        directives.sort_by_key(|(at, _)| *at);
        given.extend(directives.into_iter().map(|(_, flag)| flag));
    }
    given.extend(matches.get_flag(AS_REDIS).then(|| (AS_REDIS.to_owned(), String::new())));
}

/// The settings given as flags. `--persist snapshot` is passed on as is unless `--save` is given: it needs save points,
/// but must not override those of the file.
///
/// # Errors
/// If `--persist` contradicts another flag.
pub fn explicit(matches: &ArgMatches) -> Result<Vec<(String, String)>, String> {
    let given = SETTINGS.iter().filter_map(|setting| {
        let words: Vec<&str> = matches.get_many::<String>(setting.name)?.map(String::as_str).collect();
        // Each flag adds to a list, except for `--save ""`, and for the `--bind` of redis-server.
        let first = match setting.name {
            "save" => words.iter().rposition(|word| word.is_empty()).map_or(0, |at| at + 1),
            "bind" if matches.get_flag(AS_REDIS) => words.len() - 1,
            _ => 0,
        };
        Some((setting.name.to_string(), words[first..].join(" ")))
    });
    let mut given: Vec<_> = given.collect();
    add_directives(matches, &mut given);
    let Some(mode) = matches.get_one::<String>(PERSIST) else { return Ok(given) };
    let points = find("save").map_or("", |(_, save)| save.default);
    let meant: &[(&str, &str)] = match mode.as_str() {
        "none" => &[("save", ""), ("appendonly", "no")],
        "snapshot" => &[("save", points), ("appendonly", "no")],
        _ => &[("appendonly", "yes")],
    };
    let is_off = |value: &str| matches!(value.trim().to_ascii_lowercase().as_str(), "" | "\"\"" | "no");
    for (name, value) in meant {
        match given.iter().find(|(other, _)| other == name) {
            None if *value == points => given.push((PERSIST.to_owned(), mode.clone())),
            None => given.push(((*name).to_owned(), (*value).to_owned())),
            Some((_, other)) if is_off(other) == is_off(value) => {}
            Some((_, other)) => {
                return Err(format!("--persist {mode} contradicts --{name} {other:?}: give one of them"));
            }
        }
    }
    Ok(given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_persist_flag_expands_to_settings() {
        let settings = |flags: &[&str]| {
            let matches =
                clap::Command::new("serve").args(serve_flags()).get_matches_from(["serve"].iter().chain(flags));
            let given = explicit(&matches)?.into_iter().map(|(name, value)| format!("{name}={value}"));
            Ok::<_, String>(given.collect::<Vec<_>>().join(", "))
        };
        for (flags, expected) in [
            (&["--persist", "none"][..], Ok("save=, appendonly=no")),
            (&["--persist", "snapshot"], Ok("persist=snapshot, appendonly=no")),
            (&["--persist", "snapshot", "--save", "5 1"], Ok("save=5 1, appendonly=no")),
            (&["--persist", "log", "--save", ""], Ok("save=, appendonly=yes")),
            (
                &["--persist", "none", "--save", "5 1"],
                Err("--persist none contradicts --save \"5 1\": give one of them"),
            ),
            (
                &["--persist", "log", "--appendonly", "NO"],
                Err("--persist log contradicts --appendonly \"NO\": give one of them"),
            ),
        ] {
            assert_eq!(settings(flags).as_deref().map_err(String::as_str), expected);
        }
    }
}
