//! The command permissions of an ACL selector.

use super::RuleError;
use crate::spec::categories::{self, categories};
use crate::spec::lookup::{CommandEntry, Lookup};
use crate::spec::renames::is_absent;
use crate::spec::table;
use larder_protocol::{Args, Flags};
use std::collections::{BTreeMap, BTreeSet};

/// What stock clients send on every new connection. Like HELLO, these concern only that connection and need no
/// permission.
const GREETINGS: [&str; 2] = ["client|setinfo", "client|maint_notifications"];

/// The command rules of a selector, and the permissions that result from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CommandRules {
    /// Whether the rules start from `+@all`, which includes the commands of later versions.
    all: bool,
    /// The later rules, oldest first. Each allows or denies a command, subcommand or category.
    since: Vec<(bool, String)>,
    /// The resulting permission for each command, by [`CommandEntry::index`].
    allowed: Vec<bool>,
    /// First arguments that allow a command which is otherwise denied.
    first_args: BTreeMap<usize, BTreeSet<String>>,
}

impl CommandRules {
    pub fn new(all: bool) -> Self {
        let allowed = vec![all; table::named().len()];
        Self { all, since: Vec::new(), allowed, first_args: BTreeMap::new() }
    }

    /// Whether all commands are allowed.
    pub fn is_everything(&self) -> bool {
        self.all && self.since.is_empty()
    }

    pub fn allow(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        self.allowed.get(entry.index) == Some(&true)
            || entry.has(Flags::NO_AUTH)
            || self.first_args.get(&entry.index).is_some_and(|allowed| {
                let given = args.get(1).map(<[u8]>::to_ascii_lowercase).unwrap_or_default();
                allowed.iter().any(|one| one.as_bytes() == given)
            })
            || GREETINGS.contains(&entry.name)
    }

    /// Allows or denies the part of a rule after its sign: `get`, `config|get`, `select|0` or `@read`.
    pub fn apply(&mut self, allow: bool, what: &[u8]) -> Result<(), RuleError> {
        let what = std::str::from_utf8(what).map_err(|_| RuleError::Unknown)?.to_ascii_lowercase();
        let lookup = Lookup::global();
        if what == "@all" {
            *self = Self::new(allow);
            return Ok(());
        }
        if what.starts_with('@') && !is_absent(&what) {
            let category = categories::NAMES.iter().find(|name| **name == what).ok_or(RuleError::Unknown)?;
            // A rule that matches a container also applies to its subcommands.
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
        // The rule replaces earlier rules for the same command or its subcommands.
        let is_part = |rest: &str| rest.is_empty() || rest.starts_with('|');
        self.since.retain(|(_, before)| !before.strip_prefix(&what).is_some_and(is_part));
        self.since.push((allow, what));
        Ok(())
    }

    fn set(&mut self, entry: &CommandEntry, allow: bool) {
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

impl std::fmt::Display for CommandRules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.all { "+@all" } else { "-@all" })?;
        self.since.iter().try_for_each(|(allow, what)| write!(f, " {}{what}", if *allow { '+' } else { '-' }))
    }
}
