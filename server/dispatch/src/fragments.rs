//! Divides a command with keys in several partitions, such as MGET, into one fragment for each partition.

use crate::arguments::Commands;
use crate::batch::{Delivery, Failure};
use crate::{Rejection, key_positions};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_engine::CommandSpec;
use larder_keyspace::key_map::{KeyMap, Place};
use larder_protocol::{Args, KeySpec, Slot};

/// A command, restricted to its keys in one partition.
#[derive(Debug)]
pub struct Fragment {
    pub partition: PartitionId,
    pub slot: Slot,
    /// Positions of its keys among all keys of the command.
    pub keys: Vec<usize>,
    /// The fragment as a command of its own.
    pub command: Commands,
}

/// The encoded reply to a fragment, or why there is none.
pub type FragmentResult = Result<Bytes, Failure>;

impl From<Delivery> for FragmentResult {
    fn from(settled: Delivery) -> Self {
        match settled {
            Delivery::Applied(replies) => Ok(replies.bytes),
            Delivery::Dirty => Err(Failure::Uncertain),
            Delivery::Failed(failure) => Err(failure),
        }
    }
}

/// Groups the keys, with the arguments that belong to each, by partition.
pub fn fragments(map: &KeyMap, spec: &'static CommandSpec, args: Args<'_>) -> Result<Vec<Fragment>, Rejection> {
    let step = match spec.keys {
        KeySpec::Range { step, .. } => usize::from(step),
        KeySpec::None
        | KeySpec::Counted { .. }
        | KeySpec::CountedPairs { .. }
        | KeySpec::StoreCounted { .. }
        | KeySpec::WithStore { .. }
        | KeySpec::Streams
        | KeySpec::Migrate => 1,
    };
    // MSET without a value for its last key is refused before any fragment is built.
    if !(args.len() - 1).is_multiple_of(step) {
        return Err(Rejection::Arity(spec.name));
    }

    let mut fragments: Vec<Fragment> = Vec::new();
    let mut place = vec![usize::MAX; usize::from(map.partition_count())];
    for (number, position) in key_positions(spec.keys, args).enumerate() {
        let Place { slot, partition } = map.place(&args[position]);
        let at = &mut place[partition.index()];
        if *at == usize::MAX {
            *at = fragments.len();
            let mut command = Commands::default();
            command.push_argument(&args[0]);
            fragments.push(Fragment { partition, slot, keys: Vec::new(), command });
        }
        let fragment = &mut fragments[*at];
        fragment.keys.push(number);
        (position..position + step).for_each(|position| fragment.command.push_argument(&args[position]));
    }
    for fragment in &mut fragments {
        after_keys(spec, args).iter().for_each(|argument| fragment.command.push_argument(argument));
        fragment.command.end();
    }
    Ok(fragments)
}

/// The arguments after the keys, which every fragment has: the path of JSON.MGET.
pub(crate) fn after_keys<'a>(spec: &CommandSpec, args: Args<'a>) -> Args<'a> {
    match spec.keys {
        KeySpec::Range { last: last @ ..-1, .. } => args.from(args.len().saturating_add_signed(isize::from(last) + 1)),
        _ => args.from(args.len()),
    }
}
