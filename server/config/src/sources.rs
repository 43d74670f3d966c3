//! Merges a node's sources of settings in Redis's order: the file, standard input, then the flags.

use super::file::{self, ConfigFileError};
use super::flags::{AS_REDIS, INPUT};
use super::redis_file::{DIRECTIVES, Directive, Directives, is_redis_conf};
use super::table::find;
use std::path::Path;

/// What a node is started with.
#[derive(Default)]
pub(super) struct Sources {
    /// The lines of all files.
    pub directives: Directives,
    /// The flags that are settings, and that no later `--include` overrides. They win over `directives`.
    pub flags: Vec<(String, String)>,
    /// Whether they were written for Redis, and so rely on its defaults.
    pub is_redis: bool,
}

/// The row of a setting in the table.
pub(super) fn row(name: &str) -> Option<usize> {
    find(name).map(|(index, _)| index)
}

impl Sources {
    pub fn read(path: Option<&Path>, flags: &[(String, String)]) -> Result<Self, ConfigFileError> {
        let (mut sources, mut has_toml) = (Self::default(), false);
        let from_file = path.map(|path| file::load(path).map(|text| (path, text))).transpose()?;
        let input = flags.iter().find(|(name, _)| name == INPUT);
        for (path, text) in
            from_file.into_iter().chain(input.map(|(_, text)| (Path::new("standard input"), text.clone())))
        {
            let directives = file::pairs(path, &text)?;
            if is_redis_conf(&text) {
                sources.is_redis = true;
            } else {
                // Without settings, only the name tells. CONFIG REWRITE fills an empty `redis.conf` with TOML.
                let is_named = |extension| path.extension().is_some_and(|own| own == extension);
                has_toml |= is_named("toml") || !directives.list.is_empty() && !is_named("conf");
            }
            sources.add(directives);
        }
        for (name, text) in flags {
            match name.as_str() {
                INPUT => {}
                AS_REDIS => sources.is_redis |= !has_toml,
                name if DIRECTIVES.contains(&name) => {
                    sources.is_redis |= name == "include" && !has_toml;
                    sources.add(Directives::of_flag(name, text)?);
                }
                _ => sources.flags.push((name.clone(), text.clone())),
            }
        }
        let (policy, list) = ("maxmemory-policy", &mut sources.directives.list);
        if sources.is_redis && !list.iter().any(|one| row(&one.name) == row(policy)) {
            // Redis's default evicts nothing.
            list.push(Directive { name: policy.to_owned(), text: "noeviction".to_owned(), place: String::new() });
        }
        Ok(sources)
    }

    /// Adds directives that override everything so far.
    fn add(&mut self, later: Directives) {
        let stays = |name: &str| row(name).is_none() || later.list.iter().all(|one| row(&one.name) != row(name));
        self.flags.retain(|(name, _)| stays(name));
        let all = &mut self.directives;
        all.list.retain(|one| stays(&one.name));
        all.list.extend(later.list);
        all.left_out.extend(later.left_out);
        all.users.extend(later.users);
        all.renames.extend(later.renames);
    }
}
