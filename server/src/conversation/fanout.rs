//! Commands with keys in several partitions: each partition's piece runs on its own, then the replies are merged.

use super::Conversation;
use super::everywhere::port_of;
use super::gates::Candidate;
use crate::commands::Fanout;
use crate::commands::block::{self, CommandOptions};
use crate::commands::effort::{self, LONG};
use crate::commands::lookup::Entry;
use crate::commands::run::run_one;
use crate::commands::session::PortKind;
use crate::commands::spec::DataFn;
use crate::dispatch::pieces::{Piece, PieceResult};
use crate::dispatch::rejection::Rejection;
use crate::dispatch::route::RoutedBlock;
use crate::dispatch::run::{self, Block, answers_alone};
use crate::ids::PartitionId;
use crate::keyspace::Scope;
use crate::limits::REPLY_BYTES_MAX;
use crate::partition::ANY_TERM;
use bytes::{Bytes, BytesMut};
use larder_protocol::{Args, Flags, ReplyBuffer};
use smallvec::SmallVec;
use std::sync::Arc;

impl Conversation {
    /// Runs a command with keys in several partitions.
    pub(super) async fn split(
        &mut self,
        candidate: &Candidate<'_>,
        run: DataFn,
        fanout: Fanout,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let pieces = self.dispatcher.pieces(candidate.entry.spec, candidate.args)?;
        if candidate.entry.is_write() {
            pieces.iter().for_each(|piece| self.written.mark(piece.partition));
        }
        let results = self.run_pieces(candidate.entry, run, &pieces).await;
        self.dispatcher.merge((fanout, candidate.entry.is_write()), pieces, results, out).await
    }

    /// Runs every piece: at once if this node may answer alone, the others all at the same time.
    pub(super) async fn run_pieces(&mut self, entry: &Entry, run: DataFn, pieces: &[Piece]) -> Vec<PieceResult> {
        let mut results: Vec<Option<PieceResult>> = Vec::with_capacity(pieces.len());
        let mut room = REPLY_BYTES_MAX;
        for piece in pieces {
            let reply = self.run_now(entry, run, piece.partition, piece.command.get(0), room);
            room = room.saturating_sub(reply.as_ref().map_or(0, Bytes::len));
            results.push(reply.map(Ok));
        }
        if results.iter().any(Option::is_none) {
            self.meter.stop();
            let waiting: Vec<usize> = (0..pieces.len()).filter(|at| results[*at].is_none()).collect();
            let routed_blocks: Vec<RoutedBlock> = waiting.iter().map(|at| self.routed(entry, &pieces[*at])).collect();
            let settled = self.dispatcher.deliver_all(&routed_blocks, self.seen.moment).await;
            for (at, settled) in waiting.into_iter().zip(settled) {
                results[at] = Some(settled.into());
            }
        }
        results.into_iter().flatten().collect()
    }

    /// Runs a command on one partition if this node may answer alone and it does not take long.
    fn run_now(
        &mut self,
        entry: &Entry,
        run: DataFn,
        partition: PartitionId,
        args: Args<'_>,
        room: usize,
    ) -> Option<Bytes> {
        let (seed, options) = (self.dice.roll(), self.options_for(entry));
        let partition = self.dispatcher.partition(partition);
        let mut guard = partition.enter()?;
        if !answers_alone(&guard, partition, (options.scope, entry.is_write()), self.seen.moment)
            || entry.needs_estimate(args) && run::effort(&mut guard, entry.spec, options, args) > LONG
        {
            return None;
        }
        let mut out = ReplyBuffer::new(self.session.version);
        let mut context = guard.context(self.seen.moment.wall(), self.seen.moment.tick, options, seed);
        context.by = self.by;
        let room = if entry.is_write() { room } else { room.min(effort::REPLY_BYTES_MAX) };
        let ran = run_one(entry.spec, (run, entry.is_write()), context, args, &mut out, room);
        drop(guard);
        if ran.cut && !entry.is_write() && room == effort::REPLY_BYTES_MAX {
            return None;
        }
        self.meter.looked_up(ran.hits, ran.misses);
        Some(out.take())
    }

    /// The options of a piece. A command for all partitions must not find other keys than each one's own.
    fn options_for(&self, entry: &Entry) -> CommandOptions {
        let options = self.options();
        let each = entry.is_everywhere() && !self.seen.together;
        CommandOptions { scope: if each { Scope::OwnOnly } else { options.scope }, ..options }
    }

    fn routed(&self, entry: &Entry, piece: &Piece) -> RoutedBlock {
        let mut bytes = BytesMut::new();
        block::encode(&mut bytes, entry.spec, self.options_for(entry), piece.command.get(0));
        let writes = entry.is_write();
        let block = Block {
            scripts: false,
            is_full: false,
            bytes: bytes.freeze(),
            count: 1,
            writes,
            denyoom: entry.has(Flags::DENYOOM),
            needs_estimate: entry.needs_estimate(piece.command.get(0)),
            by: self.by,
            term_max: ANY_TERM,
            keyed: !entry.is_everywhere(),
            arranges: None,
            keys: SmallVec::new(),
        };
        RoutedBlock {
            partition: Arc::clone(self.dispatcher.partition(piece.partition)),
            block,
            // SCAN goes on wherever the partition is led by now: clients do not expect a redirection.
            port: if entry.is_scan() { PortKind::Client } else { port_of(entry, self.session.port) },
            whole: true,
        }
    }
}
