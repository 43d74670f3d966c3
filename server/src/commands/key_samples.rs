//! Samples the keys of commands to find the most used ones ([`KeyUse`]).

use super::key_positions::key_positions;
use super::{CommandSpec, Context, maintenance};
use crate::clock;
use crate::telemetry::{KeyUse, Stats};
use larder_protocol::Args;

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
        if spec.id < maintenance::FIRST_ID {
            let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
            self.take_keys(context, keys);
        }
    }

    /// Counts keys. If the command made lookups, a key's presence decides between hit and miss.
    pub fn take_keys<'k>(self, context: &mut Context<'_>, keys: impl Iterator<Item = &'k [u8]>) {
        let (database, now_ns) = (context.keyspace.database().0, clock::boot_ns());
        let looks = context.hits + context.misses > 0;
        for key in keys.take(KEYS_MAX) {
            let hash = context.keyspace.hash(key);
            let found = looks.then(|| context.keyspace.get_hashed(hash, key, context.now, None).is_some());
            self.key_use.used((database, hash, key), found, self.commands, now_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::run::run_one;
    use crate::commands::string::mget::MGET;
    use crate::commands::string::set::SET;
    use crate::keyspace::{Deadline, HashSeed, Keyspace};
    use larder_protocol::ReplyBuffer;

    #[test]
    fn keys_are_counted_with_what_was_found() {
        let (stats, mut keyspace) = (Stats::new(0), Keyspace::new(HashSeed::default()));
        stats.key_use.configure(":", 1);
        keyspace.set_string(b"a:1", b"x", Deadline::Clear, None);
        let ranges = [(0, 3), (3, 6), (6, 9)];
        for (spec, text) in [(&MGET, b"GETa:1b:1"), (&SET, b"SETa:1b:1")] {
            let sample = Sample::of(7, Some(&stats));
            let context = Context { sample, ..Context::new(&mut keyspace, 1) };
            let run = spec.handler.data().unwrap();
            run_one(spec, run, context, Args::new(text, &ranges), &mut ReplyBuffer::default(), 1000);
        }
        let prefixes = stats.key_use.report(clock::boot_ns()).prefixes;
        let figures: Vec<_> = prefixes.iter().map(|(name, one)| (&name[..], one.hits, one.misses)).collect();
        assert_eq!(figures, [(&b"a"[..], 7, 0), (b"b", 0, 7)]);
    }
}
