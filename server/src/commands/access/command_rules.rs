//! Which commands a user may run.

use super::RuleError;
use crate::commands::categories::{self, categories};
use crate::commands::lookup::{Entry, Lookup};
use crate::commands::table;
use larder_protocol::{Args, Flags};
use std::collections::{BTreeMap, BTreeSet};

/// What stock clients send on every new connection. Like HELLO, these concern only that connection and need no permission.
const GREETINGS: [&str; 2] = ["client|setinfo", "client|maint_notifications"];

/// Commands and categories of Redis and Valkey that do not exist here. Rules may name them, as their ACL files do, and also commands
/// of modules, which have a dot in their names.
const ABSENT: &[&str] = &[
    "@array",
    "@bloom",
    "@cms",
    "@cuckoo",
    "@json",
    "@search",
    "@tdigest",
    "@timeseries",
    "@topk",
    "@vectorset",
    "arcount",
    "ardel",
    "ardelrange",
    "arget",
    "argetrange",
    "argrep",
    "arinfo",
    "arinsert",
    "arlastitems",
    "arlen",
    "armget",
    "armset",
    "arnext",
    "arop",
    "arring",
    "arscan",
    "arseek",
    "arset",
    "client|capa",
    "client|import-source",
    "clusterscan",
    "cluster|addslots",
    "cluster|addslotsrange",
    "cluster|bumpepoch",
    "cluster|cancelslotmigrations",
    "cluster|count-failure-reports",
    "cluster|delslots",
    "cluster|delslotsrange",
    "cluster|failover",
    "cluster|flushslot",
    "cluster|flushslots",
    "cluster|getslotmigrations",
    "cluster|migrateslots",
    "cluster|migration",
    "cluster|replicate",
    "cluster|reset",
    "cluster|saveconfig",
    "cluster|set-config-epoch",
    "cluster|setslot",
    "cluster|slaves",
    "cluster|syncslots",
    "debug",
    "failover",
    "increx",
    "lolwut",
    "memory|malloc-stats",
    "module|load",
    "module|loadex",
    "module|unload",
    "psync",
    "script|show",
    "trimslots",
    "vadd",
    "vcard",
    "vdim",
    "vemb",
    "vgetattr",
    "vinfo",
    "vismember",
    "vlinks",
    "vrandmember",
    "vrange",
    "vrem",
    "vsetattr",
    "vsim",
    "xcfgset",
    "xidmprecord",
    "xnack",
];

/// The rules for commands, and what follows from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CommandRules {
    /// Whether it began with all commands, those of later versions included.
    all: bool,
    /// What was allowed or denied since: commands, subcommands and categories, the latest last.
    since: Vec<(bool, String)>,
    /// What that comes to, by [`Entry::index`].
    allowed: Vec<bool>,
    /// First arguments with which a command may run that is denied otherwise.
    first_args: BTreeMap<usize, BTreeSet<String>>,
}

impl CommandRules {
    pub fn new(all: bool) -> Self {
        let allowed = vec![all; table::named().len()];
        Self { all, since: Vec::new(), allowed, first_args: BTreeMap::new() }
    }

    /// Whether any command may run.
    pub fn is_everything(&self) -> bool {
        self.all && self.since.is_empty()
    }

    pub fn allow(&self, entry: &Entry, args: Args<'_>) -> bool {
        self.allowed.get(entry.index) == Some(&true)
            || entry.has(Flags::NO_AUTH)
            || self.first_args.get(&entry.index).is_some_and(|allowed| {
                let given = args.get(1).map(<[u8]>::to_ascii_lowercase).unwrap_or_default();
                allowed.iter().any(|one| one.as_bytes() == given)
            })
            || GREETINGS.contains(&entry.name)
    }

    /// Allows or denies what stands behind the sign of a rule: `get`, `config|get`, `select|0` or `@read`.
    pub fn apply(&mut self, allow: bool, what: &[u8]) -> Result<(), RuleError> {
        let what = std::str::from_utf8(what).map_err(|_| RuleError::Unknown)?.to_ascii_lowercase();
        let lookup = Lookup::global();
        if what == "@all" {
            *self = Self::new(allow);
            return Ok(());
        }
        if what.starts_with('@') && !is_absent(&what) {
            let category = categories::NAMES.iter().find(|name| **name == what).ok_or(RuleError::Unknown)?;
            // What is said of a container holds for its subcommands, unless these have the category themselves.
            for entry in lookup.entries() {
                for entry in [entry].into_iter().chain(entry.subcommands()) {
                    if categories(entry.spec).contains(category) {
                        self.set(entry, allow);
                    }
                }
            }
        } else if let Some(entry) = lookup.named(&what) {
            self.set(entry, allow);
        } else if !is_absent(&what) {
            self.allow_first_arg(lookup, allow, &what)?;
        }
        // It replaces what was said of the same command before, or of a part of it.
        let is_part = |rest: &str| rest.is_empty() || rest.starts_with('|');
        self.since.retain(|(_, before)| !before.strip_prefix(&what).is_some_and(is_part));
        self.since.push((allow, what));
        Ok(())
    }

    fn set(&mut self, entry: &Entry, allow: bool) {
        self.first_args.remove(&entry.index);
        for entry in [entry].into_iter().chain(entry.subcommands()) {
            self.allowed[entry.index] = allow;
        }
    }

    fn allow_first_arg(&mut self, lookup: &Lookup, allow: bool, what: &str) -> Result<(), RuleError> {
        let (command, first) = what.rsplit_once('|').filter(|_| allow).ok_or(RuleError::Unknown)?;
        let entry = lookup.named(command).ok_or(RuleError::Unknown)?;
        if command.contains('|') {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        if first.is_empty() {
            return Err(RuleError::Syntax);
        }
        if !entry.subcommands().is_empty() {
            return Err(RuleError::Unknown);
        }
        self.first_args.entry(entry.index).or_default().insert(first.to_owned());
        Ok(())
    }
}

fn is_absent(name: &str) -> bool {
    name.contains('.')
        || ABSENT.contains(&name)
        || name.split_once('|').is_some_and(|(command, _)| ABSENT.contains(&command))
}

impl std::fmt::Display for CommandRules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.all { "+@all" } else { "-@all" })?;
        self.since.iter().try_for_each(|(allow, what)| write!(f, " {}{what}", if *allow { '+' } else { '-' }))
    }
}
