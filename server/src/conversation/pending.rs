//! The commands of a batch that could not be answered at once: a sub-batch per partition, and placeholders for their
//! replies in the output.

use crate::dispatch::run::Block;
use bytes::BytesMut;
use larder_base::ids::PartitionId;
use larder_engine::exec::block;
use larder_engine::exec::block::CommandOptions;
use larder_engine::spec::lookup::Entry;
use larder_protocol::{Args, Flags, ReplyBuffer, Slot};
use larder_replication::partition::ANY_TERM;
use smallvec::SmallVec;

/// The sub-batch of one partition, while it is being built.
#[derive(Debug)]
pub(super) struct PendingShare {
    pub partition: PartitionId,
    bytes: BytesMut,
    count: u32,
    writes: bool,
    denyoom: bool,
    scripts: bool,
    needs_estimate: bool,
    /// If there are transactions among its commands: its pieces.
    pub pieces: Vec<Piece>,
}

/// A segment of a sub-batch: one transaction, or a run of independent commands.
#[derive(Debug, Clone, Copy)]
pub(super) struct Piece {
    /// The number of its first command in the sub-batch, and where that begins.
    pub index: usize,
    pub byte: usize,
    /// Whether it is a transaction.
    pub whole: bool,
}

/// Whether a reply stands alone or is part of the reply to EXEC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// A reply of its own. CLIENT REPLY may suppress it.
    Alone { silent: bool },
    /// The first element of the reply to EXEC, with the number of elements.
    First(usize),
    /// A later element of the reply to EXEC.
    Next,
}

impl PendingShare {
    fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            bytes: BytesMut::new(),
            count: 0,
            writes: false,
            denyoom: false,
            scripts: false,
            needs_estimate: false,
            pieces: Vec::new(),
        }
    }

    /// Notes where a transaction begins, and where it has ended.
    fn divide(&mut self, part: Part) {
        let begins = |share: &Self, whole| Piece { index: share.count as usize, byte: share.bytes.len(), whole };
        match part {
            Part::First(_) => {
                if self.pieces.is_empty() && self.count > 0 {
                    self.pieces.push(Piece { index: 0, byte: 0, whole: false });
                }
                self.pieces.push(begins(self, true));
            }
            Part::Alone { .. } if self.pieces.last().is_some_and(|last| last.whole) => {
                self.pieces.push(begins(self, false));
            }
            Part::Alone { .. } | Part::Next => {}
        }
    }

    pub fn into_block(self, by: u64) -> Block {
        Block {
            bytes: self.bytes.freeze(),
            count: self.count,
            writes: self.writes,
            denyoom: self.denyoom,
            scripts: self.scripts,
            is_full: false,
            needs_estimate: self.needs_estimate,
            by,
            term_max: ANY_TERM,
            keyed: true,
            arranges: None,
            keys: SmallVec::new(),
        }
    }
}

/// A hole: a placeholder in the output for the reply to a command of a sub-batch.
pub(super) struct ReplyPlace {
    /// Position in the output: its length when the command came.
    pub at: usize,
    /// Index of the sub-batch in [`Pending::shares`].
    pub share: usize,
    /// Index of the command in the sub-batch.
    pub index: usize,
    /// The slot of the command's keys.
    pub slot: Slot,
    /// The command's number, for counters.
    pub command: u16,
    /// Whether the client spelled the command's name in lower case, for SLOWLOG.
    pub is_lowercase: bool,
    pub part: Part,
}

/// Sub-batches and holes. Both are empty and take no memory while every command is answered at once.
#[derive(Default)]
pub(super) struct Pending {
    pub shares: Vec<PendingShare>,
    pub holes: Vec<ReplyPlace>,
}

impl Pending {
    pub fn is_empty(&self) -> bool {
        self.shares.is_empty()
    }

    /// Whether there is a sub-batch for `partition`. Then all later commands for that partition have to join it, to
    /// keep their order.
    pub fn has(&self, partition: PartitionId) -> bool {
        self.shares.iter().any(|share| share.partition == partition)
    }

    /// Appends a command to the sub-batch of its partition and keeps a place for its reply.
    pub fn push(
        &mut self,
        partition: PartitionId,
        (slot, entry, args): (Slot, &'static Entry, Args<'_>),
        options: CommandOptions,
        out: &ReplyBuffer,
        part: Part,
    ) {
        let position = self.shares.iter().position(|share| share.partition == partition);
        let position = position.unwrap_or_else(|| {
            self.shares.push(PendingShare::new(partition));
            self.shares.len() - 1
        });
        let share = &mut self.shares[position];
        share.divide(part);
        match part {
            Part::Next => block::encode_continued(&mut share.bytes, entry.spec, options, args),
            Part::Alone { .. } | Part::First(_) => block::encode(&mut share.bytes, entry.spec, options, args),
        }
        let index = share.count as usize;
        share.count += 1;
        share.writes |= entry.is_write();
        share.scripts |= entry.spec.runs_scripts;
        share.denyoom |= entry.has(Flags::DENYOOM);
        share.needs_estimate |= entry.needs_estimate(args);
        let (command, is_lowercase) = (entry.index as u16, args[0].first().is_some_and(u8::is_ascii_lowercase));
        self.holes.push(ReplyPlace { at: out.len(), share: position, index, slot, command, is_lowercase, part });
    }
}

/// Puts replies into their places: `reply` writes the reply for a hole.
pub(super) fn splice(
    out: &mut ReplyBuffer,
    holes: &[ReplyPlace],
    mut reply: impl FnMut(&ReplyPlace, &mut ReplyBuffer),
) {
    let Some(first) = holes.first() else { return };
    let start = first.at;
    // The replies behind the first hole have to move. If every command had to wait, there are none.
    let ready = out.as_slice()[start..].to_vec();
    out.truncate(start);
    let mut copied = 0;
    for hole in holes {
        let until = hole.at - start;
        out.raw(&ready[copied..until]);
        copied = until;
        let mark = out.len();
        reply(hole, out);
        if hole.part == (Part::Alone { silent: true }) {
            out.truncate(mark);
        }
    }
    out.raw(&ready[copied..]);
}
