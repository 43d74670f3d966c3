//! Finds the row of a command by its name, with one probe of a hash table and without allocation.

use super::blocking::Blocking;
use super::key_runs::KeyRun;
use super::reading::Reading;
use super::{blocking, key_runs, read_only_scripts, reading, table};
use crate::exec::cost;
use crate::{CommandSpec, Control, Family, Fanout, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_protocol::{Args, Flags};
use std::sync::{LazyLock, OnceLock};

/// A row of the command table, with what dispatch derives from it once.
pub struct CommandEntry {
    pub spec: &'static CommandSpec,
    /// The full name, `client|list` for a subcommand.
    pub name: &'static str,
    /// The name by which its lookup finds it: `name`, unless it is renamed. Empty if it is disabled.
    pub called: &'static str,
    /// Its position among all commands and subcommands, for counters.
    pub index: usize,
    /// The position of its key, if it has exactly one at a fixed position; else 0.
    pub single_key: usize,
    /// Whether its cost depends on the values at its keys.
    depends_on_keys: bool,
    /// See [`CommandSpec::shares_lock`].
    pub shares_lock: bool,
    /// Whether it uses only the keys that it names, in one step and without waiting.
    is_plain: bool,
    /// Whether it only reads or stores one string for each key: MGET and MSET.
    pub is_string_fanout: bool,
    /// How it waits, if it is a blocking command.
    pub blocking: Option<&'static Blocking>,
    /// What it does to its keys.
    pub key_runs: Vec<KeyRun>,
    /// Other rows that its arguments may choose.
    forms: Forms,
}

/// Rows that may run in place of a command's own, depending on its arguments.
enum Forms {
    /// There are none.
    One,
    /// The subcommands of a container.
    Subcommands(Vec<CommandEntry>),
    /// The read-only form of a command that may write, for arguments with which it only reads. It counts under the
    /// command's own name and number.
    Reading(&'static Reading, Box<CommandEntry>),
    /// The read-only form of a command that runs a script, for replicas. It counts under the command's own name and
    /// number, too.
    Script(Box<CommandEntry>),
    /// The form for the REST API, which counts likewise.
    Rest(Box<CommandEntry>),
}

impl CommandEntry {
    pub fn has(&self, flags: Flags) -> bool {
        self.spec.flags.contains(flags)
    }

    /// Whether its name alone determines this row.
    #[inline]
    pub fn has_one_form(&self) -> bool {
        matches!(self.forms, Forms::One)
    }

    /// The position of the key if these arguments have exactly one, as most calls of DEL do; otherwise 0.
    #[inline]
    pub fn only_key(&self, args: Args<'_>) -> usize {
        if self.fans_out() && args.len() == 2 { 1 } else { self.single_key }
    }

    /// Whether its running time has to be estimated before it runs.
    #[inline]
    pub fn needs_estimate(&self, args: Args<'_>) -> bool {
        self.depends_on_keys || args.len() > cost::ARGUMENTS_MANY
    }

    /// Whether a pipeline may run it together with other commands, or at another time than they: it uses only the keys
    /// that it names, does not wait, and is not a long read.
    #[inline]
    pub fn is_batchable(&self, args: Args<'_>) -> bool {
        self.is_plain && (self.is_write() || !self.needs_estimate(args))
    }

    /// Whether it is [batchable](Self::is_batchable), and only reads.
    #[inline]
    pub fn is_plain_read(&self, args: Args<'_>) -> bool {
        !self.is_write() && self.is_batchable(args)
    }

    /// Whether it only reads the keys that it names, in one step and without waiting. Its reply may be long.
    #[inline]
    pub fn reads_named_keys(&self) -> bool {
        self.is_plain && !self.is_write()
    }

    /// Whether its keys may be in several partitions, each of which then runs a fragment of it.
    #[inline]
    pub fn fans_out(&self) -> bool {
        matches!(self.spec.handler, Handler::ReadFanout(..) | Handler::WriteFanout(..))
    }

    /// Whether it works on the partition of its keys.
    pub fn is_data(&self) -> bool {
        is_data(self.spec)
    }

    /// Whether this is SCAN, whose cursors go from partition to partition.
    pub fn is_scan(&self) -> bool {
        matches!(self.spec.handler, Handler::Scan(..))
    }

    /// Whether it works on every partition in the connection's scope.
    pub fn is_everywhere(&self) -> bool {
        matches!(self.spec.handler, Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(..))
    }

    /// The subcommands of a container; empty for other commands.
    pub fn subcommands(&self) -> &[Self] {
        if let Forms::Subcommands(subcommands) = &self.forms { subcommands } else { &[] }
    }

    /// The row that runs the same script and forbids it to write; the command's own if there is none.
    pub fn read_only_script(&self) -> &Self {
        if let Forms::Script(form) = &self.forms { form } else { self }
    }

    /// The row by which a request to the REST API runs this command at `level`.
    pub fn for_rest(&self, level: FeatureLevel) -> &Self {
        match &self.forms {
            Forms::Rest(form) if form.spec.level <= level => form,
            _ => self,
        }
    }

    /// Whether it is this command of a connection's control flow.
    #[inline]
    pub fn controls(&self, control: Control) -> bool {
        matches!(self.spec.handler, Handler::Control(own) if own == control)
    }

    /// Whether it may change data.
    pub fn is_write(&self) -> bool {
        matches!(self.spec.handler, Handler::Write(_) | Handler::WriteFanout(..) | Handler::WriteAll(..))
    }
}

fn is_data(spec: &CommandSpec) -> bool {
    use Handler::{Read, ReadFanout, Write, WriteFanout};
    matches!(spec.handler, Read(_) | Write(_) | ReadFanout(..) | WriteFanout(..))
}

fn is_plain(spec: &'static CommandSpec) -> bool {
    let has_other_keys = spec.runs_scripts || spec.reaches.is_some();
    is_data(spec) && !has_other_keys && !spec.runs_in_steps && blocking::of(spec).is_none()
}

fn is_string_fanout(spec: &CommandSpec) -> bool {
    match spec.handler {
        Handler::ReadFanout(_, Fanout::PerKey) => spec.family == Family::String,
        Handler::WriteFanout(_, Fanout::StoredPairs) => true,
        _ => false,
    }
}

/// Why no row was found for a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// No such command.
    Command,
    /// The container of this name has no such subcommand.
    Subcommand(&'static str),
}

/// Every command by name: a hash table whose seed is chosen so that no two names share a bucket.
pub struct Lookup {
    entries: Vec<CommandEntry>,
    buckets: Vec<u16>,
    seed: u32,
}

/// Marks an empty bucket.
const EMPTY: u16 = u16::MAX;

static LOOKUP: LazyLock<Lookup> = LazyLock::new(|| Lookup::new(Vec::new()));
static RENAMED: OnceLock<Lookup> = OnceLock::new();

impl Lookup {
    /// The commands by their original names, which ACL rules and the node's own code use.
    pub fn global() -> &'static Self {
        &LOOKUP
    }

    /// The commands by the names that clients and scripts use: see [`renames`](super::renames).
    pub fn for_clients() -> &'static Self {
        RENAMED.get().unwrap_or_else(Self::global)
    }

    pub(super) fn set_client_names(names: Vec<&'static str>) {
        RENAMED.get_or_init(|| Self::new(names));
    }

    /// `names` replace those of the top-level commands, in the order of the table.
    fn new(names: Vec<&'static str>) -> Self {
        let mut next = 0;
        let mut entries: Vec<CommandEntry> = table::all().map(|spec| Self::entry(spec, &mut next)).collect();
        entries.iter_mut().zip(names).for_each(|(entry, name)| entry.called = name);
        entries.retain(|entry| !entry.called.is_empty());
        let mut size = (entries.len() * 8).next_power_of_two();
        loop {
            let found = (0..2000).find_map(|seed| Some((seed, Self::place(&entries, size, seed)?)));
            if let Some((seed, buckets)) = found {
                return Self { entries, buckets, seed };
            }
            size *= 2;
        }
    }

    /// Entries are numbered in the order of [`table::named`].
    fn entry(spec: &'static CommandSpec, next: &mut usize) -> CommandEntry {
        let index = *next;
        *next += 1;
        let name = &table::named()[index].0;
        let row = |spec: &'static CommandSpec, forms| CommandEntry {
            spec,
            name,
            called: name,
            index,
            // SPUBLISH names a channel, which is in no partition.
            single_key: if matches!(spec.handler, Handler::Connection(_)) { 0 } else { spec.keys.single() },
            depends_on_keys: cost::depends_on_keys(spec),
            shares_lock: spec.shares_lock(),
            is_plain: is_plain(spec),
            is_string_fanout: is_string_fanout(spec),
            blocking: blocking::of(spec),
            key_runs: key_runs::runs(spec),
            forms,
        };
        let forms = match (&spec.handler, reading::of(spec)) {
            (Handler::Container(subcommands), _) => {
                Forms::Subcommands(subcommands.iter().map(|sub| Self::entry(sub, next)).collect())
            }
            (_, Some(reading)) => Forms::Reading(reading, Box::new(row(reading.by, Forms::One))),
            _ => match (read_only_scripts::form(spec), table::rest_form(spec)) {
                (Some(form), _) => Forms::Script(Box::new(row(form, Forms::One))),
                (_, Some(form)) => Forms::Rest(Box::new(row(form, Forms::One))),
                _ => Forms::One,
            },
        };
        row(spec, forms)
    }

    fn place(entries: &[CommandEntry], size: usize, seed: u32) -> Option<Vec<u16>> {
        let mut buckets = vec![EMPTY; size];
        for (at, entry) in entries.iter().enumerate() {
            let bucket = &mut buckets[hash(entry.called.as_bytes(), seed) as usize & (size - 1)];
            if *bucket != EMPTY {
                return None;
            }
            *bucket = at as u16;
        }
        Some(buckets)
    }

    /// The rows of all top-level commands that are not disabled.
    pub fn entries(&self) -> &[CommandEntry] {
        &self.entries
    }

    /// The command with this full name, such as `client|list`.
    pub fn named(&self, name: &str) -> Option<&CommandEntry> {
        let (container, subcommand) = name.split_once('|').map_or((name, None), |(one, other)| (one, Some(other)));
        let entry = self.command(container.as_bytes())?;
        match subcommand {
            None => Some(entry),
            Some(wanted) => entry.subcommands().iter().find(|sub| sub.spec.name == wanted && !wanted.is_empty()),
        }
    }

    /// The top-level command called `name`, in any case.
    #[inline]
    pub fn command(&self, name: &[u8]) -> Option<&CommandEntry> {
        let at = self.buckets[hash(name, self.seed) as usize & (self.buckets.len() - 1)];
        let entry = self.entries.get(usize::from(at))?;
        entry.called.as_bytes().eq_ignore_ascii_case(name).then_some(entry)
    }

    /// The row that runs `args`: the command's own, that of the subcommand in its first argument, or its read-only form
    /// if the command only reads with these arguments.
    ///
    /// # Errors
    /// [`Unknown`] says which of the two names is unknown. A container without a subcommand finds its own row and then
    /// fails the arity gate, unless it has a subcommand with an empty name.
    #[inline]
    pub fn find(&self, args: Args<'_>) -> Result<&CommandEntry, Unknown> {
        let entry = args.get(0).and_then(|name| self.command(name)).ok_or(Unknown::Command)?;
        let subcommands = match &entry.forms {
            Forms::One | Forms::Script(_) | Forms::Rest(_) => return Ok(entry),
            Forms::Reading(reading, read) => return Ok(if reading.is_certain(args) { read } else { entry }),
            Forms::Subcommands(subcommands) => subcommands,
        };
        let called =
            |wanted: &[u8]| subcommands.iter().find(|sub| sub.spec.name.as_bytes().eq_ignore_ascii_case(wanted));
        match args.get(1) {
            None => Ok(called(b"").unwrap_or(entry)),
            Some(b"") => Err(Unknown::Subcommand(entry.spec.name)),
            Some(wanted) => called(wanted).ok_or(Unknown::Subcommand(entry.spec.name)),
        }
    }
}

/// FNV-1a over the lower-cased name.
#[inline]
fn hash(name: &[u8], seed: u32) -> u32 {
    let hash = name.iter().fold(0x811c_9dc5 ^ seed.wrapping_mul(0x9e37_79b9), |hash: u32, byte| {
        (hash ^ u32::from(byte | 0x20)).wrapping_mul(0x0100_0193)
    });
    hash ^ hash >> 15
}
