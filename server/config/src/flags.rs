//! The flags of `larder serve`, made from the table.

use super::setting::Kind;
use super::table::{SETTINGS, find};
use clap::{Arg, ArgAction, ArgMatches};
use std::ffi::{OsStr, OsString};

/// A flag that stands for `save` and `appendonly`.
pub(super) const PERSIST: &str = "persist";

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
        let many = matches!(setting.kind, Kind::Words | Kind::SavePoints | Kind::DatabaseLimits);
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
    flags.chain([persist])
}

/// The command line with one value for each flag: redis-server takes `--save 60 1` and `--bind 127.0.0.1 -::1`.
pub fn with_joined_values(line: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words = line.into_iter().peekable();
    let mut joined: Vec<OsString> = words.by_ref().take(2).collect();
    if joined.get(1).is_none_or(|command| command != "serve") {
        joined.extend(words);
        return joined;
    }
    while let Some(word) = words.next() {
        let name = word.to_str().and_then(|word| word.strip_prefix("--"));
        let takes_several = name.and_then(find).is_some_and(|(_, setting)| setting.takes_several());
        joined.push(word);
        if takes_several {
            let is_value = |word: &OsString| !word.as_encoded_bytes().starts_with(b"--") && word != "-h";
            let values: Vec<OsString> = std::iter::from_fn(|| words.next_if(is_value)).collect();
            joined.extend((!values.is_empty()).then(|| values.join(OsStr::new(" "))));
        }
    }
    joined
}

/// The settings given as flags. `--persist snapshot` is passed on as is unless `--save` is given: it needs save points,
/// but must not override those of the file.
///
/// # Errors
/// If `--persist` contradicts another flag.
pub fn explicit(matches: &ArgMatches) -> Result<Vec<(String, String)>, String> {
    let given = SETTINGS.iter().filter_map(|setting| {
        let words: Vec<&str> = matches.get_many::<String>(setting.name)?.map(String::as_str).collect();
        Some((setting.name.to_string(), words.join(" ")))
    });
    let mut given: Vec<_> = given.collect();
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

    #[test]
    fn values_are_joined_as_redis_takes_them() {
        for (line, expected) in [
            (
                "larder serve --bind 127.0.0.1 -::1 --port 7000 x.conf",
                "larder|serve|--bind|127.0.0.1 -::1|--port|7000|x.conf",
            ),
            ("larder serve x.conf --save 60 1 --save 5 5 -h", "larder|serve|x.conf|--save|60 1|--save|5 5|-h"),
            ("larder serve --save --bind=a --join a:1", "larder|serve|--save|--bind=a|--join|a:1"),
            ("larder drain --save 1 2", "larder|drain|--save|1|2"),
            ("larder", "larder"),
        ] {
            let joined = with_joined_values(line.split(' ').map(OsString::from));
            assert_eq!(joined.join(OsStr::new("|")), *expected, "{line}");
        }
    }
}
