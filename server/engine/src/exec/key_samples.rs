//! Samples the keys of commands to find the most used ones ([`KeyUse`]).

use crate::spec::key_positions::key_positions;
use crate::spec::table::FIRST_INTERNAL_ID;
use crate::{CommandSpec, Context};
use larder_base::clock;
use larder_protocol::Args;
use larder_telemetry::{KeyUse, Stats};

/// Maximum number of keys sampled per command.
const KEYS_MAX: usize = 64;

/// A sampled command.
#[derive(Clone, Copy)]
pub struct Sample<'a> {
    key_use: &'a KeyUse,
    /// The weight of the sample: the number of commands that it represents.
    commands: u32,
}

impl<'a> Sample<'a> {
    /// A sample that represents `commands` commands; `None` if that is 0.
    #[inline]
    pub fn of(commands: u32, stats: Option<&'a Stats>) -> Option<Self> {
        if commands == 0 { None } else { stats.map(|stats| Self { key_use: &stats.key_use, commands }) }
    }

    /// Counts the keys of the command, which has just been executed.
    #[cold]
    pub(super) fn take(self, spec: &CommandSpec, context: &mut Context<'_>, args: Args<'_>) {
        if spec.id < FIRST_INTERNAL_ID {
            let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
            self.take_keys(context, keys);
        }
    }

    /// Counts keys. If the command made lookups, a key's presence decides between hit and miss.
    pub fn take_keys<'k>(self, context: &mut Context<'_>, keys: impl Iterator<Item = &'k [u8]>) {
        let (database, now_ns) = (context.keyspace.database().0, clock::boot_ns());
        let has_lookups = context.hits + context.misses > 0;
        for key in keys.take(KEYS_MAX) {
            let hash = context.keyspace.hash(key);
            let found = has_lookups.then(|| context.keyspace.get_hashed(hash, key, context.now, None).is_some());
            self.key_use.used(database, hash, key, found, self.commands, now_ns);
        }
    }
}
