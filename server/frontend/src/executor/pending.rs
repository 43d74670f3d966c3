//! The commands of a batch that could not be answered at once: a sub-batch per partition, and placeholders for their
//! replies in the output.

use super::batcher::later_reads::Tail;
use super::key_filter::KeyFilter;
use bytes::BytesMut;
use larder_base::ids::{ClientId, PartitionId};
use larder_dispatch::batch::EncodedBatch;
use larder_engine::exec::encoded_batch::{self, CommandOptions, Confinement};
use larder_engine::long_replies;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, Flags, ReplyBuffer, Slot};
use std::num::NonZeroUsize;

/// The first capacity of a sub-batch, and of the lists of a batch: enough that a usual pipeline does not grow them.
const FIRST_BYTES: usize = 256;
const FIRST_SUB_BATCHES: usize = 12;
const FIRST_PLACEHOLDERS: usize = 16;

/// The sub-batch of one partition, while it is being built.
#[derive(Debug)]
pub(super) struct PendingSubBatch {
    pub partition: PartitionId,
    bytes: BytesMut,
    count: u32,
    pub writes: bool,
    denyoom: bool,
    scripts: bool,
    returns_data: bool,
    needs_estimate: bool,
    /// If there are transactions among its commands, or batched writes: its segments.
    pub segments: Vec<Segment>,
    /// Built when it is first needed.
    keys: Option<Box<KeyFilter>>,
}

/// A part of a sub-batch: one transaction, or a run of independent commands.
#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    /// The number of its first command in the sub-batch, and where that begins.
    pub index: usize,
    pub byte: usize,
    /// Whether it is a transaction.
    pub whole: bool,
    /// `None` if its keys are in several partitions.
    pub partition: Option<PartitionId>,
    /// Whether it must take effect after the writes to other partitions before it.
    pub is_ordered: bool,
}

/// Whether a reply stands alone or is part of the reply to EXEC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyPart {
    /// A reply of its own. CLIENT REPLY may suppress it.
    Alone { silent: bool },
    /// The first element of the reply to EXEC, with the number of elements.
    First(usize),
    /// A later element of the reply to EXEC.
    Next,
}

impl PendingSubBatch {
    fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            bytes: BytesMut::with_capacity(FIRST_BYTES),
            count: 0,
            writes: false,
            denyoom: false,
            scripts: false,
            returns_data: false,
            needs_estimate: false,
            segments: Vec::new(),
            keys: None,
        }
    }

    /// Notes where a transaction begins or has ended, or the partition changes.
    fn divide(&mut self, part: ReplyPart, partition: Option<PartitionId>) {
        let whole = match part {
            ReplyPart::Next => return,
            ReplyPart::First(_) => true,
            ReplyPart::Alone { .. } => partition.is_none(),
        };
        let first = Segment { index: 0, byte: 0, whole: false, partition: Some(self.partition), is_ordered: false };
        let last = self.segments.last().unwrap_or(&first);
        if whole || last.whole || last.partition != partition {
            if self.segments.is_empty() && self.count > 0 {
                self.segments.push(first);
            }
            self.segments.push(Segment {
                index: self.count as usize,
                byte: self.bytes.len(),
                whole,
                partition,
                is_ordered: whole,
            });
        }
    }

    pub fn into_batch(self, client: ClientId) -> EncodedBatch {
        EncodedBatch {
            bytes: self.bytes.freeze(),
            count: self.count,
            writes: self.writes,
            denyoom: self.denyoom,
            scripts: self.scripts,
            returns_data: self.returns_data,
            needs_estimate: self.needs_estimate,
            ..EncodedBatch::empty(client)
        }
    }
}

/// A hole: a placeholder in the output for the reply to a command of a sub-batch.
pub(super) struct ReplyPlaceholder {
    /// Position in the output: its length when the command came.
    pub at: usize,
    /// Index of the sub-batch in [`Pending::sub_batches`].
    pub sub_batch: usize,
    /// Index of the command in the sub-batch.
    pub index: usize,
    /// The slot of the command's keys.
    pub slot: Slot,
    /// The command's number, for counters.
    pub command: u16,
    /// Whether the client spelled the command's name in lower case, for SLOWLOG.
    pub is_lowercase: bool,
    pub part: ReplyPart,
}

/// Sub-batches and holes. Both are empty and take no memory while every command is answered at once.
#[derive(Default)]
pub(super) struct Pending {
    pub sub_batches: Vec<PendingSubBatch>,
    pub placeholders: Vec<ReplyPlaceholder>,
    /// Whether a tentative script is among the commands. On the client port there is only one sub-batch then.
    pub has_tentative_script: bool,
    /// Set if the last sub-batch is for [batched writes](super::batcher): the position in the batch behind them.
    pub batched_until: Option<NonZeroUsize>,
    pub tail: Tail,
}

impl Pending {
    pub fn is_empty(&self) -> bool {
        self.sub_batches.is_empty()
    }

    /// Whether there is a sub-batch for `partition`. Then later commands for that partition join it or wait for it, to
    /// keep their order.
    pub fn has(&self, partition: PartitionId) -> bool {
        self.sub_batches.iter().any(|sub_batch| sub_batch.partition == partition)
    }

    /// Whether a command may use a key that the sub-batch of `partition` uses.
    pub fn may_share_keys(&mut self, partition: PartitionId, entry: &CommandEntry, args: Args<'_>) -> bool {
        let sub_batch = self.sub_batches.iter_mut().find(|sub_batch| sub_batch.partition == partition);
        sub_batch.is_some_and(|it| it.keys.get_or_insert_default().overlaps(&it.bytes, entry.spec, args))
    }

    fn add_sub_batch(&mut self, partition: PartitionId) -> usize {
        if self.sub_batches.is_empty() {
            self.sub_batches.reserve(FIRST_SUB_BATCHES);
            self.placeholders.reserve(FIRST_PLACEHOLDERS);
        }
        self.sub_batches.push(PendingSubBatch::new(partition));
        self.sub_batches.len() - 1
    }

    /// Begins the sub-batch that takes the commands before position `until`, whatever their partitions.
    pub fn begin_batched(&mut self, until: usize) {
        self.add_sub_batch(PartitionId(0));
        self.batched_until = NonZeroUsize::new(until);
    }

    /// Notes that the last batched write must follow the writes before it.
    pub fn order_last_segment(&mut self) {
        if let Some(segment) = self.sub_batches.last_mut().and_then(|batched| batched.segments.last_mut()) {
            segment.is_ordered = true;
        }
    }

    /// Appends a command to the sub-batch of its partition, or to that of the batched writes, and keeps a place for its
    /// reply. Only a batched write may be without a partition.
    pub fn push(
        &mut self,
        partition: Option<PartitionId>,
        (slot, entry, args): (Slot, &'static CommandEntry, Args<'_>),
        options: CommandOptions,
        out: &ReplyBuffer,
        part: ReplyPart,
    ) {
        let position = match partition.filter(|_| self.batched_until.is_none()) {
            Some(id) => {
                self.sub_batches.iter().position(|it| it.partition == id).unwrap_or_else(|| self.add_sub_batch(id))
            }
            None => self.sub_batches.len() - 1,
        };
        let sub_batch = &mut self.sub_batches[position];
        sub_batch.divide(part, partition);
        match part {
            ReplyPart::Next => encoded_batch::encode_continued(&mut sub_batch.bytes, entry.spec, options, args),
            ReplyPart::Alone { .. } | ReplyPart::First(_) => {
                encoded_batch::encode(&mut sub_batch.bytes, entry.spec, options, args)
            }
        }
        let index = sub_batch.count as usize;
        sub_batch.count += 1;
        sub_batch.writes |= entry.is_write();
        if entry.spec.runs_scripts {
            sub_batch.scripts = true;
            self.has_tentative_script |= options.confinement == Confinement::Tentative;
        }
        sub_batch.denyoom |= entry.has(Flags::DENYOOM);
        sub_batch.returns_data |= long_replies::returns_data(entry.spec);
        sub_batch.needs_estimate |= entry.needs_estimate(args);
        let (command, is_lowercase) = (entry.index as u16, args[0].first().is_some_and(u8::is_ascii_lowercase));
        self.placeholders.push(ReplyPlaceholder {
            at: out.len(),
            sub_batch: position,
            index,
            slot,
            command,
            is_lowercase,
            part,
        });
    }
}

/// Puts replies into their places: `reply` writes the reply for a hole.
pub(super) fn splice(
    out: &mut ReplyBuffer,
    placeholders: &[ReplyPlaceholder],
    mut reply: impl FnMut(&ReplyPlaceholder, &mut ReplyBuffer),
) {
    let Some(first) = placeholders.first() else { return };
    let start = first.at;
    // The replies behind the first hole have to move. If every command had to wait, there are none.
    let ready = out.as_slice()[start..].to_vec();
    out.truncate(start);
    let mut copied = 0;
    for placeholder in placeholders {
        let until = placeholder.at - start;
        out.raw(&ready[copied..until]);
        copied = until;
        let mark = out.len();
        reply(placeholder, out);
        if placeholder.part == (ReplyPart::Alone { silent: true }) {
            out.truncate(mark);
        }
    }
    out.raw(&ready[copied..]);
}
