//! ACL selectors: sets of permissions for commands, keys, channels and databases.

use super::RuleError;
use super::command_rules::CommandRules;
use crate::exec::number;
use crate::glob;
use crate::spec::key_positions::{can_find_keys, key_positions};
use crate::spec::lookup::CommandEntry;
use crate::spec::{Channels, Coverage, Databases, Family, key_runs};
use larder_base::ids::DatabaseNo;
use larder_protocol::{Args, KeySpec};
use std::collections::BTreeSet;

/// A command invocation to check.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub entry: &'a CommandEntry,
    pub args: Args<'a>,
    /// The database that is selected.
    pub database: DatabaseNo,
}

/// The permission that is missing. If several selectors refuse a command, the one that passed the most checks is
/// reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refused {
    Command,
    Database,
    /// The key at this position of the arguments.
    Key(usize),
    /// Access to all keys, which a command needs if it names keys by a pattern.
    AnyKey,
    /// The channel at this position.
    Channel(usize),
}

/// A pattern of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyPattern {
    pattern: Vec<u8>,
    reads: bool,
    writes: bool,
}

/// A set of rules that must all allow a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    commands: CommandRules,
    /// `None` stands for all, here and below.
    keys: Option<Vec<KeyPattern>>,
    channels: Option<Vec<Vec<u8>>>,
    databases: Option<BTreeSet<u16>>,
}

impl Selector {
    /// A selector that allows nothing.
    pub fn nothing() -> Self {
        let commands = CommandRules::new(false);
        Self { commands, keys: Some(Vec::new()), channels: Some(Vec::new()), databases: None }
    }

    /// A selector that allows everything.
    pub fn everything() -> Self {
        Self { commands: CommandRules::new(true), keys: None, channels: None, databases: None }
    }

    pub fn is_everything(&self) -> bool {
        self.commands.is_everything() && self.keys.is_none() && self.channels.is_none() && self.databases.is_none()
    }

    /// Applies a rule of ACL SETUSER.
    ///
    /// # Errors
    /// If the rule is invalid. The selector is then unchanged.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let lower = rule.to_ascii_lowercase();
        match &lower[..] {
            b"allkeys" | b"~*" => self.keys = None,
            b"resetkeys" => self.keys = Some(Vec::new()),
            b"allchannels" | b"&*" => self.channels = None,
            b"resetchannels" => self.channels = Some(Vec::new()),
            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(BTreeSet::new()),
            b"allcommands" => self.commands = CommandRules::new(true),
            b"nocommands" => self.commands = CommandRules::new(false),
            [b'~' | b'%', ..] => return self.add_keys(rule),
            [b'&', ..] => {
                let channels = self.channels.as_mut().ok_or(RuleError::AllChannels)?;
                let pattern = checked(&rule[1..])?;
                if !channels.contains(&pattern) {
                    channels.push(pattern);
                }
            }
            [sign @ (b'+' | b'-'), ..] => return self.commands.apply(*sign == b'+', &rule[1..]),
            _ => {
                let list = lower.strip_prefix(b"db=").ok_or(RuleError::Syntax)?;
                let numbers =
                    list.split(|byte| *byte == b',').map(|number| std::str::from_utf8(number).ok()?.parse().ok());
                self.databases = Some(numbers.collect::<Option<_>>().ok_or(RuleError::Syntax)?);
            }
        }
        Ok(())
    }

    /// `~pattern`, or `%RW~pattern` with one of the letters or both.
    fn add_keys(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let keys = self.keys.as_mut().ok_or(RuleError::AllKeys)?;
        let tilde = rule.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
        let letters = rule[..tilde].strip_prefix(b"%").map(<[u8]>::to_ascii_lowercase);
        let (reads, writes) = match letters.as_deref() {
            None | Some(b"rw" | b"wr") => (true, true),
            Some(b"r") => (true, false),
            Some(b"w") => (false, true),
            Some(_) => return Err(RuleError::Syntax),
        };
        let pattern = checked(&rule[tilde + 1..])?;
        match keys.iter_mut().find(|known| known.pattern == pattern) {
            Some(known) => (known.reads, known.writes) = (known.reads | reads, known.writes | writes),
            None => keys.push(KeyPattern { pattern, reads, writes }),
        }
        Ok(())
    }

    /// Checks the permissions for a command.
    ///
    /// # Errors
    /// The permission that is missing.
    pub fn check(&self, call: &Call<'_>) -> Result<(), Refused> {
        let Call { entry, args, .. } = *call;
        if !self.commands.allow(entry, args) {
            return Err(Refused::Command);
        }
        self.check_databases(call)?;
        if self.keys.is_some() {
            self.check_keys(entry, args)?;
        }
        self.check_channels(entry, args)
    }

    fn check_keys(&self, entry: &CommandEntry, args: Args<'_>) -> Result<(), Refused> {
        if entry.spec.reads_by_pattern.is_some_and(|reads| reads(args)) && !self.allows_key(None, true, false) {
            return Err(Refused::AnyKey);
        }
        match entry.spec.covers.map(|covers| covers(args)) {
            Some(Coverage::NamesFrom(first)) => {
                let is_denied = |at: &usize| !self.allows_key(Some(&args[*at]), false, true);
                return (first..args.len()).find(is_denied).map_or(Ok(()), |at| Err(Refused::Key(at)));
            }
            Some(Coverage::Prefix(at)) if !self.allows_prefix(args.get(at).unwrap_or_default(), |it| it.writes) => {
                return Err(Refused::Key(at));
            }
            Some(Coverage::All) if !self.allows_key(None, false, true) => return Err(Refused::Key(args.len() - 1)),
            _ => {}
        }
        if entry.spec.channels != Channels::None || !can_find_keys(entry.spec.keys, args) {
            return Ok(());
        }
        for at in key_positions(entry.spec.keys, args) {
            let Some(key) = args.get(at) else { continue };
            let (reads, writes) = key_runs::access(entry, args, at);
            if !self.allows_key(Some(key), reads, writes) {
                return Err(Refused::Key(at));
            }
        }
        Ok(())
    }

    /// Whether a key may be used, or, without one, any key.
    fn allows_key(&self, key: Option<&[u8]>, reads: bool, writes: bool) -> bool {
        let Some(patterns) = &self.keys else { return true };
        patterns.iter().any(|KeyPattern { pattern, reads: may_read, writes: may_write }| {
            (*may_read || !reads)
                && (*may_write || !writes)
                && key.map_or(pattern == b"*", |key| pattern == b"*" || glob::matches(pattern, key))
        })
    }

    /// Whether a key may be read.
    pub fn reads_key(&self, database: u16, key: &[u8]) -> bool {
        self.databases.as_ref().is_none_or(|allowed| allowed.contains(&database))
            && self.allows_key(Some(key), true, false)
    }

    /// Whether all keys with this prefix may be read.
    pub fn reads_prefix(&self, prefix: &[u8]) -> bool {
        self.allows_prefix(prefix, |pattern| pattern.reads)
    }

    /// Whether the command may read all keys of its database under `prefixes`, and write them if `writes` is set.
    pub fn allows_prefixes(&self, call: &Call<'_>, prefixes: &[Vec<u8>], writes: bool) -> bool {
        self.commands.allow(call.entry, call.args)
            && self.databases.as_ref().is_none_or(|allowed| allowed.contains(&call.database.0))
            && prefixes
                .iter()
                .all(|prefix| self.reads_prefix(prefix) && (!writes || self.allows_prefix(prefix, |it| it.writes)))
    }

    fn allows_prefix(&self, prefix: &[u8], permits: fn(&KeyPattern) -> bool) -> bool {
        self.keys.as_ref().is_none_or(|patterns| {
            patterns.iter().filter(|known| permits(known)).any(|known| {
                let begin = known.pattern.strip_suffix(b"*");
                begin
                    .is_some_and(|begin| prefix.starts_with(begin) && !begin.iter().any(|byte| b"*?[\\".contains(byte)))
            })
        })
    }

    fn check_channels(&self, entry: &CommandEntry, args: Args<'_>) -> Result<(), Refused> {
        let Some(allowed) = &self.channels else { return Ok(()) };
        let positions = match entry.spec.channels {
            Channels::None => return Ok(()),
            Channels::First => 1..args.len().min(2),
            Channels::Names | Channels::Patterns => 1..args.len(),
        };
        let may = |at: &usize| match entry.spec.channels {
            // Subscribing to a pattern requires that exact pattern to be allowed.
            Channels::Patterns => allowed.iter().any(|known| *known == args[*at]),
            _ => self.allows_channel(&args[*at]),
        };
        positions.into_iter().find(|at| !may(at)).map_or(Ok(()), |at| Err(Refused::Channel(at)))
    }

    fn allows_channel(&self, channel: &[u8]) -> bool {
        let Some(allowed) = &self.channels else { return true };
        allowed.iter().any(|pattern| glob::matches(pattern, channel))
    }

    /// Whether these subscriptions are allowed.
    pub fn allows_subscriptions(&self, channels: &[bytes::Bytes], patterns: &[bytes::Bytes]) -> bool {
        let pattern = |pattern: &bytes::Bytes| {
            self.channels.as_ref().is_none_or(|allowed| allowed.iter().any(|known| known == pattern))
        };
        channels.iter().all(|channel| self.allows_channel(channel)) && patterns.iter().all(pattern)
    }

    fn check_databases(&self, call: &Call<'_>) -> Result<(), Refused> {
        let Some(allowed) = &self.databases else { return Ok(()) };
        let Call { entry, args, database } = *call;
        let has_keys = entry.spec.keys != KeySpec::None && entry.spec.channels == Channels::None;
        let uses_selected = match entry.spec.databases {
            Databases::All => return Err(Refused::Database),
            Databases::At(_) if !has_keys => false,
            _ if entry.spec.runs_scripts => can_find_keys(entry.spec.keys, args),
            _ => {
                has_keys || entry.is_everywhere() || entry.spec.covers.is_some() || entry.spec.family == Family::Search
            }
        };
        let may = |number: u16| allowed.contains(&number);
        // The handler reports an argument that is not a number.
        let named = |text: &[u8]| number::integer(text).ok().is_none_or(|number| u16::try_from(number).is_ok_and(may));
        let is_allowed = (!uses_selected || may(database.0)) && entry.spec.databases.named(args).all(named);
        if is_allowed { Ok(()) } else { Err(Refused::Database) }
    }

    /// The patterns of keys, as ACL GETUSER shows them.
    pub fn keys(&self) -> Vec<u8> {
        let Some(keys) = &self.keys else { return b"~*".to_vec() };
        let one = |key: &KeyPattern| {
            let sign: &[u8] = match (key.reads, key.writes) {
                (true, true) => b"~",
                (true, false) => b"%R~",
                _ => b"%W~",
            };
            [sign, &key.pattern].concat()
        };
        keys.iter().map(one).collect::<Vec<_>>().join(&b' ')
    }

    /// The patterns of channels.
    pub fn channels(&self) -> Vec<u8> {
        let Some(channels) = &self.channels else { return b"&*".to_vec() };
        channels.iter().map(|pattern| [b"&", &pattern[..]].concat()).collect::<Vec<_>>().join(&b' ')
    }

    /// The databases, unless all are allowed.
    pub fn databases(&self) -> Option<String> {
        let numbers: Vec<String> = self.databases.as_ref()?.iter().map(u16::to_string).collect();
        Some(if numbers.is_empty() { "resetdbs".to_owned() } else { format!("db={}", numbers.join(",")) })
    }

    /// The rules for commands.
    pub fn commands(&self) -> String {
        self.commands.to_string()
    }

    /// All rules that make this selector from nothing, as ACL LIST shows them.
    pub fn rules(&self) -> Vec<u8> {
        let mut words = vec![self.keys()];
        if self.channels.is_some() {
            words.push(b"resetchannels".to_vec());
        }
        words.push(self.channels());
        words.extend(self.databases().map(String::into_bytes));
        words.push(self.commands().into_bytes());
        words.retain(|word| !word.is_empty());
        words.join(&b' ')
    }
}

/// Validates that a pattern contains no rule separator.
fn checked(pattern: &[u8]) -> Result<Vec<u8>, RuleError> {
    let is_wrong = |byte: &u8| *byte == 0 || byte.is_ascii_whitespace() || *byte == 0x0b;
    if pattern.iter().any(is_wrong) { Err(RuleError::Syntax) } else { Ok(pattern.to_vec()) }
}
