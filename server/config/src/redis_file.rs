//! Redis's own configuration files, read as they are: `redis.conf`, with quotes and includes.
//!
//! Settings without meaning here are skipped and listed for the log. Settings that would change a guarantee are errors.

use super::directives::{Rename, UserLine};
use super::file::ConfigFileError;
use super::setting::{Change, Kind, Setting};
use super::store::SetError;
use super::table::{SETTINGS, find};
use super::text_file::read_lines;
use super::value;
use larder_base::text::split_words;
use std::path::{Path, PathBuf};

/// Maximum include depth, which ends include cycles.
const INCLUDES_MAX: usize = 16;

/// Directives that are no settings: CONFIG knows none of them, and each may be repeated.
pub(super) const DIRECTIVES: [&str; 4] = ["include", "user", "rename-command", "loadmodule"];

/// Fixed settings for which other values are ignored, since no application or operator relies on their effect.
const HARMLESS: &[&str] = &[
    "aof_rewrite_cpulist",
    "bgsave_cpulist",
    "bio_cpulist",
    "cluster-allow-reads-when-down",
    "cluster-announce-human-nodename",
    "cluster-node-timeout",
    "cluster-replica-no-failover",
    "cluster-require-full-coverage",
    "cluster-slot-stats-enabled",
    "daemonize",
    "enable-debug-command",
    "enable-module-command",
    "enable-protected-configs",
    "latency-tracking",
    "latency-tracking-info-percentiles",
    "log-timestamp-format",
    "logfile",
    "mptcp",
    "oom-score-adj",
    "oom-score-adj-values",
    "pidfile",
    "repl-mptcp",
    "server_cpulist",
    "supervised",
    "syslog-enabled",
    "tcp-backlog",
];

/// Whether a file is written for Redis: its first line is `name value`, not `name = value`.
pub(super) fn is_redis_conf(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.next().is_some_and(|line| {
        let name = line.split(|c: char| c.is_whitespace() || c == '=').next().unwrap_or_default();
        !line.starts_with('[') && !line[name.len()..].trim_start().starts_with('=')
    })
}

/// A setting of a file, in the form that CONFIG SET takes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Directive {
    pub name: String,
    pub text: String,
    /// The file, and the line, for errors.
    pub place: String,
}

/// The settings of a file, and the names of those that were left out.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Directives {
    pub list: Vec<Directive>,
    pub left_out: Vec<String>,
    pub users: Vec<UserLine>,
    pub renames: Vec<Rename>,
}

fn invalid(place: &str, name: &str, reason: &str) -> ConfigFileError {
    let error = SetError::Invalid { name: name.to_owned(), reason: reason.to_owned() };
    ConfigFileError::Value { place: Some(place.to_owned()), error }
}

impl Directives {
    pub fn read(path: &Path, text: &str) -> Result<Self, ConfigFileError> {
        let mut directives = Self::default();
        directives.add(path, text, 0)?;
        directives.finish()?;
        Ok(directives)
    }

    /// Reads a flag that is one of [`DIRECTIVES`].
    pub fn of_flag(name: &str, text: &str) -> Result<Self, ConfigFileError> {
        let mut directives = Self::default();
        directives.add_line(&format!("{name} {text}"), format!("--{name}"), 0)?;
        directives.finish()?;
        Ok(directives)
    }

    fn finish(&mut self) -> Result<(), ConfigFileError> {
        let password = self.find("requirepass").map_or("", |at| &self.list[at].text);
        self.users.iter_mut().for_each(|user| user.classify(password));
        self.check_ports()
    }

    fn add(&mut self, path: &Path, text: &str, depth: usize) -> Result<(), ConfigFileError> {
        let mut lines = (1..).zip(text.lines());
        lines.try_for_each(|(number, line)| self.add_line(line, format!("{}, line {number}", path.display()), depth))
    }

    fn add_line(&mut self, line: &str, place: String, depth: usize) -> Result<(), ConfigFileError> {
        let syntax = |reason: &str| ConfigFileError::Syntax(PathBuf::from(&place), reason.to_owned());
        let words = split_words(line).ok_or_else(|| syntax("quotes do not match"))?;
        let Some((name, values)) = words.split_first() else { return Ok(()) };
        let name = name.to_lowercase();
        match (name.as_str(), values) {
            (_, []) => return Err(syntax(&format!("{name} has no value"))),
            ("include", _) if depth == INCLUDES_MAX => return Err(syntax("files include each other")),
            ("include", [pattern, ..]) => {
                for included in matching(pattern) {
                    let unread = |error| syntax(&format!("include {}: {error}", included.display()));
                    let text = read_lines(&included).map_err(unread)?;
                    self.add(&included, &text, depth + 1)?;
                }
            }
            ("user", [name, rules @ ..]) => {
                let (name, rules) = (name.clone(), rules.to_vec());
                self.users.push(UserLine { name, rules, is_implied: false, was_ignored: false, place });
            }
            ("rename-command", [from, to]) => self.renames.push(Rename { from: from.clone(), to: to.clone(), place }),
            ("rename-command", _) => return Err(syntax("rename-command takes a command and its new name, or \"\"")),
            ("loadmodule", [path]) if is_built_in(path) => {}
            ("loadmodule", _) => return Err(syntax("modules cannot be loaded")),
            _ => self.put(name, values, place)?,
        }
        Ok(())
    }

    fn put(&mut self, name: String, values: &[String], place: String) -> Result<(), ConfigFileError> {
        let unknown = || ConfigFileError::Value { place: Some(place.clone()), error: SetError::Unknown(name.clone()) };
        let (index, setting) = find(&name).ok_or_else(unknown)?;
        if values.len() > 1 && !setting.takes_several() {
            return Err(invalid(&place, &name, "wrong number of arguments: a value with spaces needs quotes"));
        }
        let mut text = values.join(" ");
        if setting.name == "log-format" && matches!(text.as_str(), "legacy" | "logfmt") {
            // Valkey's other formats.
            self.left_out.push(name);
            return Ok(());
        }
        if is_ignored(setting, &text, &mut self.left_out) {
            return Ok(());
        }
        let is_list = setting.is_list() && setting.kind != Kind::Words;
        let earlier = self.list.iter().position(|other| find(&other.name).is_some_and(|(other, _)| other == index));
        if let Some(earlier) = earlier {
            let earlier = self.list.remove(earlier);
            // Each line adds to the list, except for `save ""`.
            if is_list && !text.is_empty() {
                text = format!("{} {text}", earlier.text).trim().to_owned();
            }
        }
        self.list.push(Directive { name, text, place });
        Ok(())
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.list.iter().position(|directive| directive.name == name)
    }

    /// In Redis, `port 0` leaves only the TLS port and the Unix socket open, and picks no port.
    fn check_ports(&self) -> Result<(), ConfigFileError> {
        let Some(port) = self.find("port").filter(|&port| self.list[port].text == "0") else { return Ok(()) };
        let has = |name, none| self.find(name).is_some_and(|at| self.list[at].text != none);
        if has("tls-port", "0") || has("unixsocket", "") {
            return Ok(());
        }
        let reason = "0 leaves clients no way to connect: set unixsocket or tls-port in this file";
        Err(invalid(&self.list[port].place, "port", reason))
    }
}

/// Whether a setting is ignored regardless of its value. Ignored and no-effect settings with non-default values are
/// added to `left_out`.
pub(super) fn is_ignored(setting: &Setting, text: &str, left_out: &mut Vec<String>) -> bool {
    let is_harmless = HARMLESS.contains(&setting.name);
    let is_same = value::parse(setting, text).is_ok_and(|value| value == setting.default);
    if (is_harmless || setting.has_no_effect()) && !is_same && !left_out.iter().any(|name| name == setting.name) {
        left_out.push(setting.name.to_owned());
    }
    is_harmless
}

/// The files that an `include` names. One without `*` and the like has to exist.
fn matching(pattern: &str) -> Vec<PathBuf> {
    if !pattern.contains(['*', '?', '[']) {
        return vec![pattern.into()];
    }
    glob::glob(pattern).map(|paths| paths.flatten().collect()).unwrap_or_default()
}

/// The `text` of a file, brought up to date with `values` (by row of the table). Comments stay, and so do settings that
/// have not changed.
pub(super) fn updated(path: &Path, text: &str, values: &[Option<String>]) -> Result<String, ConfigFileError> {
    let Directives { list: listed, users, .. } = Directives::read(path, text)?;
    let value_in_file = |index: usize| {
        let directive = listed.iter().find(|other| find(&other.name).is_some_and(|(other, _)| other == index))?;
        let value = value::parse(&SETTINGS[index], &directive.text).ok()?;
        Some(SETTINGS[index].completed(None, value))
    };
    let mut written = vec![false; SETTINGS.len()];
    let mut lines: Vec<String> = Vec::new();
    for line in text.lines() {
        let words = split_words(line).unwrap_or_default();
        // This `user` line derives from `requirepass`, which may have changed.
        if let [directive, name, ..] = &words[..]
            && directive.eq_ignore_ascii_case("user")
            && users.iter().any(|user| user.is_implied && user.name == *name)
        {
            continue;
        }
        let changed = words.first().and_then(|name| find(name)).and_then(|(index, _)| {
            let value = values[index].as_ref()?;
            (value_in_file(index).as_ref() != Some(value)).then_some((index, value))
        });
        match changed {
            None => lines.push(line.to_owned()),
            Some((index, _)) if written[index] => {}
            Some((index, value)) => {
                written[index] = true;
                lines.push(line_of(&words[0], index, value));
            }
        }
    }
    for (index, (setting, value)) in SETTINGS.iter().zip(values).enumerate() {
        let Some(value) = value.as_ref().filter(|_| !written[index] && setting.change != Change::Fact) else {
            continue;
        };
        // An included file may have another value: the last one counts.
        if value_in_file(index).as_deref().unwrap_or(setting.default) != value {
            // Use Redis's names, so that redis-server can read the file, too.
            let name = match setting.name {
                "data-dir" => "dir",
                "shutdown-grace" => "shutdown-timeout",
                "zone" => "availability-zone",
                name => name,
            };
            lines.push(line_of(name, index, value));
        }
    }
    lines.push(String::new());
    Ok(lines.join("\n"))
}

fn line_of(name: &str, index: usize, value: &str) -> String {
    let is_list = SETTINGS[index].is_list() && !value.is_empty();
    format!("{name} {}", if is_list { value.to_owned() } else { quoted(value) })
}

/// `value` as one word of a line.
pub(super) fn quoted(value: &str) -> String {
    let is_plain = |c: char| !c.is_whitespace() && !c.is_control() && !matches!(c, '"' | '\'' | '\\' | '#');
    if !value.is_empty() && value.chars().all(is_plain) {
        return value.to_owned();
    }
    let escaped: String = value
        .chars()
        .map(|c| match c {
            '"' | '\\' => format!("\\{c}"),
            c if c.is_ascii_control() => format!("\\x{:02x}", c as u8),
            c => c.to_string(),
        })
        .collect();
    format!("\"{escaped}\"")
}

/// Whether a module's file is that of JSON or Bloom filters, in Redis or Valkey.
fn is_built_in(path: &str) -> bool {
    matches!(path.rsplit('/').next(), Some("rejson.so" | "libjson.so" | "redisbloom.so" | "libvalkey_bloom.so"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn a_setting_that_promises_safety_takes_effect_or_is_refused() {
        for line in ["aof-load-truncated no", "aof-timestamp-enabled yes", "stream-idmp-duration 600"] {
            let error = Settings::from_text(line).unwrap_err().to_string();
            assert!(error.contains("is possible"), "{line}: {error}");
        }
        for line in ["stop-writes-on-bgsave-error yes", "client-query-buffer-limit 2mb", "hide-user-data-from-log yes"]
        {
            let read = Directives::read(Path::new("text"), line).unwrap();
            assert_eq!((read.list.len(), read.left_out.len()), (1, 0), "{line}");
        }
    }
    use crate::setting;

    const FILE: &str = "# Redis configuration\n\nbind 127.0.0.1 -::1\nport 7001\ndaemonize yes\n  maxmemory 2gb  \n\
                        requirepass \"a \\\"b\\\" \\x41\"\nlogfile ''\nsave 900 1\nsave 300 10\nappendonly yes\n\
                        client-output-buffer-limit normal 0 0 0\nclient-output-buffer-limit replica 256mb 64mb 60\n\
                        proc-title-template \"{title} {listen-addr}\"\nhz 20\n";

    fn load(text: &str) -> Result<Settings, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("redis.conf");
        std::fs::write(&path, text).unwrap();
        Settings::load(Some(&path), &[]).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_of_redis_is_read_as_it_is() {
        let settings = load(FILE).unwrap();
        let get = |name| settings.get(name);
        assert_eq!((get(setting!("port")), get(setting!("maxmemory"))), ("7001".into(), (2u64 << 30).to_string()));
        assert_eq!((get(setting!("requirepass")), get(setting!("save"))), ("a \"b\" A".into(), "900 1 300 10".into()));
        assert_eq!((get(setting!("bind")), get(setting!("appendonly"))), ("127.0.0.1 -::1".into(), "yes".into()));
        assert_eq!(settings.left_out(), ["daemonize", "proc-title-template", "hz"]);
        assert_eq!(load("save 60 1\nsave \"\"\nsave 5 5\n").unwrap().get(setting!("save")), "5 5");
        // As Debian starts it.
        let flags = [("supervised", "systemd"), ("daemonize", "no")].map(|(name, text)| (name.into(), text.into()));
        assert_eq!(Settings::load(None, &flags).unwrap().left_out(), ["supervised"]);
    }

    #[test]
    fn files_of_later_versions_are_read() {
        let settings = load(
            "array-slice-size 4096\nslowlog-entry-max-argc 32\nserver-cpulist 0-3\nprimaryauth secret\nlog-format logfmt\n\
             dual-channel-replication-enabled no\nclient-output-buffer-limit normal 1mb 0 0\n",
        );
        let settings = settings.unwrap();
        assert_eq!(settings.get(setting!("masterauth")), "secret");
        assert_eq!(settings.left_out(), ["server_cpulist", "log-format"]);
        // The other classes keep their limits.
        let limits = "normal 1048576 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60";
        assert_eq!(settings.get(setting!("client-output-buffer-limit")), limits);
    }

    #[test]
    fn unsupported_directives_are_refused_with_a_reason() {
        for (line, reason) in [
            ("replicaof 10.0.0.1 6379", "send the command REPLICAOF"),
            ("cluster-enabled yes", "cluster-enabled: only 'no' is possible: omit it"),
            ("shutdown-on-sigterm save nosave", "SAVE and NOSAVE can't be used simultaneously"),
            ("maxmemroy 1gb", "unknown setting 'maxmemroy'"),
            ("loadmodule x.so", "redis.conf, line 2: modules cannot be loaded"),
            ("rename-command KEYS", "line 2: rename-command takes a command and its new name"),
            ("user a on\nuser a off", "line 3: user a is already declared ("),
            ("user a on\naclfile users.acl", "line 2: user lines cannot be combined with aclfile"),
            ("requirepass a # b", "line 2: requirepass: wrong number of arguments"),
            ("maxmemory much", "line 2: maxmemory: argument must be a memory value"),
            ("port 0", "line 2: port: 0 leaves clients no way to connect"),
            ("requirepass \"x", "line 2: quotes do not match"),
            ("port", "line 2: port has no value"),
            ("include /nowhere/redis.conf", "line 2: include /nowhere/redis.conf: No such file"),
        ] {
            let error = load(&format!("port 1\n{line}\n")).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    /// The last lines are what CONFIG REWRITE of redis-server adds.
    #[test]
    fn a_file_that_redis_has_rewritten_is_read() {
        let text = "port 0\ntls-port 7001\nrequirepass secret\n# Generated by CONFIG REWRITE\nsave 3600 1\n\
                    latency-tracking-info-percentiles 50 99 99.9\nuser default on sanitize-payload \
                    #2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b ~* &* +@all\n";
        let settings = load(text).unwrap();
        let get = |name| settings.get(name);
        assert_eq!((get(setting!("port")), get(setting!("tls-port"))), ("7001".into(), "0".into()));
        assert_eq!((get(setting!("tls-required")), get(setting!("requirepass"))), ("yes".into(), "secret".into()));
        // The hash would no longer be right.
        settings.set(&[("requirepass".into(), "other".into()), ("timeout".into(), "5".into())]).unwrap();
        let rewritten = settings.to_text(text).unwrap();
        assert!(rewritten.starts_with("port 0\ntls-port 7001\nrequirepass other\n"), "{rewritten}");
        assert_eq!(load(&rewritten).unwrap().get(setting!("requirepass")), "other");
    }

    #[test]
    fn a_flag_wins_over_a_line_that_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("redis.conf");
        std::fs::write(&path, "cluster-enabled yes\nsave 5 5\n").unwrap();
        let flags = [("cluster-enabled".to_owned(), "no".to_owned())];
        assert_eq!(Settings::load(Some(&path), &flags).unwrap().get(setting!("save")), "5 5");
        Settings::load(Some(&path), &[]).unwrap_err();
    }

    #[test]
    fn the_persist_flag_keeps_the_save_points_of_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("redis.conf");
        for (text, points) in [("save 900 1\n", "900 1"), ("save \"\"\n", "3600 1 300 100 60 10000")] {
            std::fs::write(&path, text).unwrap();
            let flags = [("persist".to_owned(), "snapshot".to_owned())];
            assert_eq!(Settings::load(Some(&path), &flags).unwrap().get(setting!("save")), points);
        }
    }

    /// The author of a `redis.conf` does not expect eviction unless the file asks for it.
    #[test]
    fn a_file_of_redis_without_a_policy_evicts_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("redis.conf");
        for (text, flags, policy) in [
            ("maxmemory 1gb\n", &[][..], "noeviction"),
            ("maxmemory 1gb\nMaxMemory-Policy allkeys-lfu\n", &[], "allkeys-lfu"),
            ("maxmemory 1gb\n", &[("maxmemory-policy".to_owned(), "volatile-lru".to_owned())], "volatile-lru"),
            ("maxmemory = 1000000000\n", &[], "allkeys-lru"),
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(Settings::load(Some(&path), flags).unwrap().live().policy(), policy, "{text}");
        }
    }

    #[test]
    fn includes_apply_in_place_and_cycles_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let (outer, inner) = (directory.path().join("a.conf"), directory.path().join("b.conf"));
        std::fs::write(&inner, "maxclients 7\nhz 11\n").unwrap();
        std::fs::write(&outer, format!("hz 10\ninclude {}\nmaxclients 8\n", inner.display())).unwrap();
        let settings = Settings::load(Some(&outer), &[]).unwrap();
        assert_eq!((settings.get(setting!("hz")), settings.get(setting!("maxclients"))), ("11".into(), "8".into()));
        std::fs::write(&outer, format!("include {}/[bx].con?\ninclude /nowhere/*\n", directory.path().display()))
            .unwrap();
        assert_eq!(Settings::load(Some(&outer), &[]).unwrap().get(setting!("maxclients")), "7");
        std::fs::write(&inner, format!("include {}\n", outer.display())).unwrap();
        assert!(Settings::load(Some(&outer), &[]).unwrap_err().to_string().contains("include each other"));
    }

    #[test]
    fn rewriting_keeps_comments_and_what_has_not_changed() {
        let settings = load(FILE).unwrap();
        let pairs =
            |list: &[(&str, &str)]| list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect::<Vec<_>>();
        settings
            .set(&pairs(&[("save", "60 5"), ("maxmemory", "1gb"), ("timeout", "9"), ("requirepass", "x y")]))
            .unwrap();
        settings.rewrite().unwrap_err();
        let text = settings.to_text(FILE).unwrap();
        assert!(text.starts_with("# Redis configuration\n\nbind 127.0.0.1 -::1\nport 7001\ndaemonize yes\n"), "{text}");
        for line in ["maxmemory 1073741824", "requirepass \"x y\"", "save 60 5", "timeout 9", "hz 20"] {
            assert_eq!(text.lines().filter(|other| *other == line).count(), 1, "{line}: {text}");
        }
        assert!(!text.contains("save 900 1") && load(&text).unwrap().get(setting!("requirepass")) == "x y", "{text}");
    }

    #[test]
    fn toml_and_redis_conf_are_distinguished() {
        for (text, redis) in [
            ("port 1", true),
            ("port = 1", false),
            ("port=1", false),
            ("[x]\nport 1", false),
            ("# port 1\n\n  Port\t1", true),
            ("", false),
            ("requirepass =x", false),
            ("requirepass a=b", true),
        ] {
            assert_eq!(is_redis_conf(text), redis, "{text}");
        }
    }
}
