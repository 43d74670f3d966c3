//! The lines of a `redis.conf` that are no settings.

use super::file::ConfigFileError;
use larder_base::hex;
use sha2::{Digest, Sha256};

/// `rename-command FROM TO`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rename {
    pub from: String,
    /// Empty if the command is disabled.
    pub to: String,
    /// The file and line, or the flag, for errors.
    pub place: String,
}

/// `user NAME RULE...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserLine {
    pub name: String,
    pub rules: Vec<String>,
    /// Whether it only repeats what its file's `requirepass` says. CONFIG REWRITE of redis-server adds such a line.
    pub is_implied: bool,
    /// Whether version 0.2 accepted and ignored it: it has only rules of such a line, but maybe not all of them.
    pub was_ignored: bool,
    /// The file and line, or the flag, for errors.
    pub place: String,
}

impl UserLine {
    /// Compares it with an unrestricted `default` whose only password is `password`; empty stands for none.
    pub(super) fn classify(&mut self, password: &str) {
        let hash = format!("#{}", hex::encode(&Sha256::digest(password)));
        let required: [&[&str]; 4] = [&["on"], &["~*", "allkeys"], &["+@all", "allcommands"], &["nopass", &hash]];
        let optional = ["sanitize-payload", "skip-sanitize-payload", "&*", "allchannels", "alldbs"];
        let is_usual = |rule: &str| optional.contains(&rule) || required.iter().any(|words| words.contains(&rule));
        self.was_ignored = self.name == "default" && self.rules.iter().all(|rule| is_usual(rule));
        self.is_implied = self.was_ignored
            && required.iter().all(|words| self.rules.iter().any(|rule| words.contains(&rule.as_str())));
    }
}

/// Refuses what Redis refuses: a user that is declared twice, and users in two kinds of files.
pub(super) fn check_users(users: &[UserLine], has_acl_file: bool) -> Result<(), ConfigFileError> {
    for (at, user) in users.iter().enumerate() {
        let reason = match users[..at].iter().find(|other| other.name == user.name) {
            Some(other) => format!("user {} is already declared ({})", user.name, other.place),
            None if has_acl_file && !user.is_implied => {
                "user lines cannot be combined with aclfile: move them into that file".to_owned()
            }
            None => continue,
        };
        return Err(ConfigFileError::Syntax(user.place.clone().into(), reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::{Settings, setting};

    const HASH: &str = "#2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

    fn load(text: &str, flags: &[(&str, &str)]) -> (Settings, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("redis.conf");
        std::fs::write(&path, text).unwrap();
        let flag = |(name, text): &(&str, &str)| (name.to_string(), text.replace("FILE", path.to_str().unwrap()));
        let flags: Vec<_> = flags.iter().map(flag).collect();
        let is_included = flags.iter().any(|(name, _)| name == "include");
        (Settings::load((!is_included).then_some(path.as_path()), &flags).unwrap(), directory)
    }

    #[test]
    fn only_an_unrestricted_default_follows_from_requirepass() {
        for (rules, is_implied) in [
            ("on sanitize-payload HASH ~* &* alldbs +@all", true),
            ("on nopass ~* +@all", true),
            ("on ~* &* +@all", false),
            ("on HASH ~* &* +@all -keys", false),
            ("on #00 ~* &* +@all", false),
            ("off", false),
        ] {
            let (settings, _) =
                load(&format!("requirepass secret\nuser default {}\n", rules.replace("HASH", HASH)), &[]);
            assert_eq!(settings.user_lines()[0].is_implied, is_implied, "{rules}");
        }
    }

    #[test]
    fn a_rewrite_keeps_users_and_renames() {
        let text = "user a on >x\nuser default off\nrename-command KEYS \"\"\n";
        let (settings, _directory) = load(text, &[("zone", "a"), ("rename-command", "CONFIG c")]);
        settings.rewrite().unwrap();
        let rewritten = std::fs::read_to_string(settings.file().unwrap()).unwrap();
        assert!(rewritten.starts_with(text) && rewritten.contains("availability-zone a\n"), "{rewritten}");
        assert_eq!(settings.renames().iter().map(|rename| &rename.to[..]).collect::<Vec<_>>(), ["", "c"]);
    }

    #[test]
    fn an_included_file_overrides_the_flags_before_it() {
        let flags = [("timeout", "1"), ("hz", "1"), ("include", "FILE"), ("maxclients", "3")];
        let (settings, _) = load("timeout 2\nmaxclients 2\n", &flags);
        assert_eq!(["timeout", "hz", "maxclients"].map(|name| settings.find(name).unwrap()), ["2", "1", "3"]);
    }

    #[test]
    fn defaults_are_those_of_redis_unless_the_source_is_larders_own() {
        for (flags, is_redis) in [
            (&[][..], false),
            (&[("as-redis-server", "")], true),
            (&[("stdin", "port 1")], true),
            (&[("as-redis-server", ""), ("stdin", "")], true),
            (&[("as-redis-server", ""), ("stdin", "port = 1")], false),
        ] {
            let flags = flags.iter().chain(&[("maxmemory", "1gb")]);
            let flags: Vec<_> = flags.map(|(name, text)| (name.to_string(), text.to_string())).collect();
            let settings = Settings::load(None, &flags).unwrap();
            assert_eq!(settings.has_redis_defaults(), is_redis, "{flags:?}");
            assert_eq!(settings.get(setting!("maxmemory-policy")) == "noeviction", is_redis, "{flags:?}");
        }
    }
}
