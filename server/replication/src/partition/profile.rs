//! The profile of a busy partition: its latest commands, sampled in proportion to the time that they took.

use larder_base::layout::PATTERN_BYTES_MAX;
use larder_base::random::mix;
use larder_engine::CommandSpec;
use larder_engine::spec::key_positions::{can_find_keys, key_positions};
use larder_engine::spec::table::FIRST_INTERNAL_ID;
use larder_protocol::{Args, Slot, hash_tag, slot_of};
use larder_telemetry::KeyName;
use std::collections::VecDeque;
use std::time::Instant;

pub const SAMPLES_MAX: usize = 256;
/// One in this many fast commands is timed.
const GAP: u64 = 32;
/// A fast command that seems to take longer was probably preempted.
const FAST_NS_MAX: u64 = 200_000;

/// What some time was spent on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Work {
    /// A command with this first key. `tag` is as much of its hashed part as an affinity rule can match.
    Key { name: KeyName, tag: Vec<u8>, slot: Slot },
    /// A command that declares no key.
    Command(&'static str),
    /// A step of a distributed transaction or a migration, expiry or eviction.
    Internal,
}

impl Work {
    pub fn on_key(database: u16, key: &[u8]) -> Self {
        let tag = hash_tag(key).iter().copied().take(PATTERN_BYTES_MAX + 1).collect();
        Self::Key { name: KeyName::shortened(database, key, PATTERN_BYTES_MAX), tag, slot: slot_of(key) }
    }
}

#[derive(Debug, Default)]
pub struct Profile {
    /// The time that a sample stands for.
    pub interval_ns: u64,
    pub samples: VecDeque<Work>,
    commands: u64,
    unsampled_ns: u64,
}

impl Profile {
    /// Returns the present time if the next command is to be timed.
    #[inline(never)]
    pub(super) fn begin(&mut self, may_take_long: bool) -> Option<Instant> {
        self.commands += 1;
        Self::begin_by(self.commands, may_take_long)
    }

    /// [`Profile::begin`] for a command that has a number of its own.
    #[inline(never)]
    pub(super) fn begin_by(number: u64, may_take_long: bool) -> Option<Instant> {
        (may_take_long || mix(number).is_multiple_of(GAP)).then(Instant::now)
    }

    #[cold]
    pub(super) fn end(
        &mut self,
        begun: Instant,
        may_take_long: bool,
        spec: &CommandSpec,
        database: u16,
        args: Args<'_>,
    ) {
        let (ns, interval_ns) = (begun.elapsed().as_nanos() as u64, self.interval_ns.max(1));
        self.unsampled_ns += if may_take_long { ns } else { GAP * ns.min(FAST_NS_MAX) };
        if self.unsampled_ns < interval_ns {
            return;
        }
        let first_key = || args.get(can_find_keys(spec.keys, args).then(|| key_positions(spec.keys, args).next())??);
        let work = match spec.id < FIRST_INTERNAL_ID {
            true => first_key().map_or(Work::Command(spec.name), |key| Work::on_key(database, key)),
            false => Work::Internal,
        };
        let count = ((self.unsampled_ns / interval_ns) as usize).min(SAMPLES_MAX / 4);
        self.unsampled_ns %= interval_ns;
        self.samples.drain(..(self.samples.len() + count).saturating_sub(SAMPLES_MAX));
        self.samples.extend(std::iter::repeat_n(work, count));
    }
}
