//! Splits a command with keys in several partitions, such as MGET, and merges the replies of its pieces.

use crate::arguments::Commands;
use crate::fragment_replies::{PartitionReply, merge};
use crate::router::delivery::{Delivery, Failure};
use crate::{Dispatcher, Rejection, key_positions};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_engine::{CommandSpec, Fanout};
use larder_keyspace::key_map::{KeyMap, Place};
use larder_protocol::{Args, KeySpec, ReplyBuffer, Slot};

/// The part of a command for one partition.
#[derive(Debug)]
pub struct Piece {
    pub partition: PartitionId,
    pub slot: Slot,
    /// Positions of its keys among all keys of the command.
    pub keys: Vec<usize>,
    /// The piece as a command of its own.
    pub command: Commands,
}

/// The encoded reply to a piece, or why there is none.
pub type PieceResult = Result<Bytes, Failure>;

impl From<Delivery> for PieceResult {
    fn from(settled: Delivery) -> Self {
        match settled {
            Delivery::Applied(replies) => Ok(replies.bytes),
            Delivery::Dirty => Err(Failure::Uncertain),
            Delivery::Failed(failure) => Err(failure),
        }
    }
}

/// Groups the keys, with the arguments that belong to each, by partition.
pub fn pieces(map: &KeyMap, spec: &'static CommandSpec, args: Args<'_>) -> Result<Vec<Piece>, Rejection> {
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
    // MSET without a value for its last key is refused before anything is split.
    if !(args.len() - 1).is_multiple_of(step) {
        return Err(Rejection::Arity(spec.name));
    }

    let mut pieces: Vec<Piece> = Vec::new();
    let mut place = vec![usize::MAX; usize::from(map.partition_count())];
    for (number, position) in key_positions(spec.keys, args).enumerate() {
        let Place { slot, partition } = map.place(&args[position]);
        let at = &mut place[partition.index()];
        if *at == usize::MAX {
            *at = pieces.len();
            let mut command = Commands::default();
            command.push_argument(&args[0]);
            pieces.push(Piece { partition, slot, keys: Vec::new(), command });
        }
        let piece = &mut pieces[*at];
        piece.keys.push(number);
        (position..position + step).for_each(|position| piece.command.push_argument(&args[position]));
    }
    for piece in &mut pieces {
        after_keys(spec, args).iter().for_each(|argument| piece.command.push_argument(argument));
        piece.command.end();
    }
    Ok(pieces)
}

/// The arguments after the keys, which every piece has: the path of JSON.MGET.
pub fn after_keys<'a>(spec: &CommandSpec, args: Args<'a>) -> Args<'a> {
    match spec.keys {
        KeySpec::Range { last: last @ ..-1, .. } => args.from(args.len().saturating_add_signed(isize::from(last) + 1)),
        _ => args.from(args.len()),
    }
}

impl Dispatcher {
    /// Merges the replies to the pieces.
    ///
    /// If some pieces failed, a read is answered with the first failure, and so is a write that certainly did nothing
    /// anywhere. A write that may have been applied in part must not look as if it had not been: its error names the
    /// partitions in doubt.
    pub async fn merge(
        &self,
        (fanout, writes): (Fanout, bool),
        pieces: Vec<Piece>,
        results: Vec<PieceResult>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let failed: Vec<(usize, Failure)> =
            results.iter().enumerate().filter_map(|(at, result)| Some((at, *result.as_ref().err()?))).collect();
        if let Some((at, failure)) = failed.first() {
            let certain = failed.iter().all(|(_, failure)| *failure != Failure::Uncertain);
            if !writes || (certain && failed.len() == results.len()) {
                return Err(self.rejection(*failure, pieces[*at].slot));
            }
            return Err(Rejection::UncertainIn(failed.iter().map(|(at, _)| pieces[*at].partition.0).collect()));
        }
        let replies = results.into_iter().flatten();
        let parts: Vec<PartitionReply> =
            pieces.into_iter().zip(replies).map(|(piece, reply)| PartitionReply { keys: piece.keys, reply }).collect();
        let bytes = parts.iter().map(|part| part.reply.len()).sum();
        self.write_off_core(bytes, out, move |out| merge(fanout, &parts, out)).await
    }
}
