//! Translates a command line that was written for redis-server into one that clap parses.

use super::flags::{AS_REDIS, INPUT, PERSIST};
use super::redis_file::{DIRECTIVES, quoted};
use super::setting::Kind;
use super::table::find;
use larder_base::text::split_words;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::path::Path;

/// Program names that a container's command may begin with. They mean `serve`.
const SERVERS: [&str; 2] = ["redis-server", "valkey-server"];

/// The command line with `serve` where it is implied, and with each setting as one word, `--name=value`.
/// `is_subcommand` recognises the program's subcommands.
pub fn normalized(line: impl IntoIterator<Item = OsString>, is_subcommand: impl Fn(&str) -> bool) -> Vec<OsString> {
    let mut words: VecDeque<OsString> = line.into_iter().collect();
    let mut line: Vec<OsString> = words.pop_front().into_iter().collect();
    let first = words.front().map(|word| word.to_string_lossy().into_owned()).unwrap_or_default();
    // These two take settings.
    let is_named = first == "serve" || first == "dev";
    if is_named || SERVERS.contains(&first.as_str()) {
        words.pop_front();
    } else if is_subcommand(&first) || !implies_serve(&first) {
        line.extend(words);
        return line;
    }
    line.push(if is_named { first } else { "serve".to_owned() }.into());
    line.extend((!is_named).then(|| format!("--{AS_REDIS}").into()));
    while let Some(word) = words.pop_front() {
        if word == "--" {
            line.push(word);
            line.extend(words.drain(..));
        } else if word == "-" || word == "--config" && words.pop_front_if(|file| file == "-").is_some() {
            line.push(format!("--{INPUT}").into());
        } else if let Some(joined) = flag(&word, &mut words) {
            line.push(joined);
        } else {
            // An empty variable has left out the value. Clap reports that only at the end of the line. Elsewhere it may
            // take the next flag as the value, and the node would start without its `--requirepass`.
            if word.to_str().and_then(|word| find(word.strip_prefix("--")?)).is_some() {
                words.clear();
            }
            line.push(word);
        }
    }
    line
}

/// Whether a first argument that is no subcommand belongs to `serve`. A mistyped subcommand does not.
fn implies_serve(first: &str) -> bool {
    match first.strip_prefix('-') {
        Some(rest) => rest.is_empty() || is_flag(OsStr::new(first)) && first != "--help",
        None => first.contains(['.', '/']) || Path::new(first).is_file(),
    }
}

/// Whether `word` is a flag of `serve`.
fn is_flag(word: &OsStr) -> bool {
    let name = word.to_str().and_then(|word| word.strip_prefix("--")?.split(['=', ' ']).next());
    name.is_some_and(|name| {
        find(name).is_some() || directive(name).is_some() || [PERSIST, "config", "help"].contains(&name)
    })
}

fn directive(name: &str) -> Option<&'static str> {
    DIRECTIVES.into_iter().find(|known| known.eq_ignore_ascii_case(name))
}

/// `--name=value` for the flag `word`, whose values it takes from `rest`. `None` leaves the word to clap.
fn flag(word: &OsStr, rest: &mut VecDeque<OsString>) -> Option<OsString> {
    let text = word.to_str()?.strip_prefix("--")?;
    // A YAML list often has a flag and its values as one item.
    let (name, inline) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let setting = find(name).map(|(_, setting)| setting);
    let name = setting.map(|setting| setting.name).or_else(|| directive(name))?;
    let mut values: Vec<OsString> = match split_words(inline).filter(|words| !words.is_empty()) {
        Some(words) => words.into_iter().map(OsString::from).collect(),
        // A value that begins with `#` is no comment here.
        None if inline.trim().starts_with('#') => vec![inline.trim().into()],
        None if inline.trim().is_empty() => Vec::new(),
        None => return None,
    };
    let is_value = |word: &mut OsString| !word.as_encoded_bytes().starts_with(b"--") && word != "-h" && word != "-";
    if setting.is_none_or(|setting| setting.takes_several()) && name != "include" {
        values.extend(std::iter::from_fn(|| rest.pop_front_if(is_value)));
    } else if values.is_empty() {
        // A password may begin with hyphens. If it is a flag, an empty variable has left the password out.
        let is_secret = setting.is_some_and(|setting| setting.is_secret);
        values.extend(rest.pop_front_if(|word| is_value(word) || word == "-" || is_secret && !is_flag(word)));
    }
    let value = match setting {
        // As in Redis, `--save` alone means no save points.
        Some(setting) if values.is_empty() && setting.kind != Kind::SavePoints => return None,
        Some(_) => values.join(OsStr::new(" ")),
        None => {
            let words: Option<Vec<String>> = values.iter().map(|value| value.to_str().map(quoted)).collect();
            words?.join(" ").into()
        }
    };
    let mut joined = OsString::from(format!("--{name}="));
    joined.push(value);
    Some(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_of_redis_server_are_translated() {
        for (line, expected) in [
            ("serve|--bind|127.0.0.1|-::1|--port|7000|x.conf", "serve|--bind=127.0.0.1 -::1|--port=7000|x.conf"),
            ("serve|x.conf|--save|60|1|--save|5|5|-h", "serve|x.conf|--save=60 1|--save=5 5|-h"),
            ("serve|--save|--bind=a|--join|a:1|--save", "serve|--save=|--bind=a|--join=a:1|--save="),
            ("serve|--maxmemory 128mb|--save \"\"|--Dir|a b", "serve|--maxmemory=128mb|--save=|--data-dir=a b"),
            ("serve|--requirepass|-Xy7|--masterauth|--x", "serve|--requirepass=-Xy7|--masterauth=--x"),
            ("serve|--requirepass #1|--zone=a b", "serve|--requirepass=#1|--zone=a b"),
            ("serve|--requirepass|--appendonly|yes", "serve|--requirepass"),
            ("serve|--logfile|--requirepass|x", "serve|--logfile"),
            ("serve|--key-prefix-delimiter|-|-", "serve|--key-prefix-delimiter=-|--stdin"),
            ("serve|--rename-command|KEYS||--include|a b|c", "serve|--rename-command=KEYS \"\"|--include=\"a b\"|c"),
            ("serve|--user a on|>b c|-@all", "serve|--user=a on \">b c\" -@all"),
            ("serve|--config|-|--|--port", "serve|--stdin|--|--port"),
            ("--appendonly|yes", "serve|--as-redis-server|--appendonly=yes"),
            ("redis.conf|--save|1|2|-", "serve|--as-redis-server|redis.conf|--save=1 2|--stdin"),
            ("-", "serve|--as-redis-server|--stdin"),
            ("valkey-server", "serve|--as-redis-server"),
            ("dev|--save|1|2|--nodes|1", "dev|--save=1 2|--nodes|1"),
            ("drain|--save|1|2", "drain|--save|1|2"),
            ("darin", "darin"),
            ("--version", "--version"),
            ("--help", "--help"),
        ] {
            let words = ["larder"].into_iter().chain(line.split('|')).map(OsString::from);
            let words = normalized(words, |name| name == "drain");
            assert_eq!(words[1..].join(OsStr::new("|")), *expected, "{line}");
        }
        assert_eq!(normalized(["larder".into()], |_| false), ["larder"]);
    }
}
