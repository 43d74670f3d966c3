//! Commands whose keys may be in several partitions: they go to the coordinator of distributed transactions.

use super::Runner;
use super::reply_window::{Room, Round, release_spare};
use bytes::BytesMut;
use larder_base::ids::PartitionId;
use larder_dispatch::batch::{Delivery, EncodedBatch, Failure};
use larder_dispatch::coordinator::Request;
use larder_dispatch::key_positions;
use larder_dispatch::rejection::Rejection;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, Flags, ReplyBuffer, slot_of};

/// Why a command goes to the coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// It uses keys of several slots together.
    SeveralSlots,
    /// It divides by partition, or a migration has divided its keys.
    Fragments,
    /// The same, and it is known to have a long reply.
    ExpensiveFragments,
    /// It lists or counts the keys in the scope of its port, and has failed to do so without locks.
    Listing,
}

/// An attempt to deliver commands that take effect together, within the reply window.
pub struct Attempt(Round, Room);

impl Runner {
    /// Limits the replies of an atomic batch, if it only reads and `may_repeat`.
    pub async fn begin_attempts(&mut self, batch: &mut EncodedBatch, may_repeat: bool) -> Attempt {
        let round = if may_repeat && !batch.writes && !batch.scripts { Round::Reads } else { Round::Writes };
        let pool = &self.dispatcher.node.clients().replies.credit;
        let room = self.window.open(pool, &self.dispatcher.env, round, 1).await;
        if room.has_waited {
            self.read_clocks();
        }
        batch.reply_bytes_max = if round == Round::Reads { room.limit(1, 1) } else { None };
        Attempt(round, room)
    }

    /// Returns a delivery that is final. If a read was cut, it waits for more room, and all of the batch has to be sent
    /// again.
    pub async fn end_attempt(
        &mut self,
        Attempt(round, room): &mut Attempt,
        batch: &mut EncodedBatch,
        delivery: Delivery,
    ) -> Option<Delivery> {
        let pool = &self.dispatcher.node.clients().replies.credit;
        let is_cut = delivery.has_cut((batch.count as usize).saturating_sub(1))
            || matches!(delivery, Delivery::Failed(Failure::ReplyTooLong));
        if is_cut && batch.reply_bytes_max.is_some() {
            drop(delivery);
            *room = self.window.widen(pool, *room).await;
            batch.reply_bytes_max = room.limit(1, 1);
            return None;
        }
        if let Delivery::Applied(replies) = &delivery {
            self.window.learn(pool, *round, 1, replies.bytes.len());
        }
        Some(delivery)
    }

    /// Has the coordinator run one command.
    pub async fn transact(
        &mut self,
        entry: &CommandEntry,
        args: Args<'_>,
        occasion: Occasion,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        self.recorder.stop();
        self.mark_written(entry, args);
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, entry.spec, self.options(), args);
        let mut batch = EncodedBatch {
            bytes: bytes.freeze(),
            count: 1,
            writes: entry.is_write(),
            denyoom: entry.has(Flags::DENYOOM),
            scripts: entry.spec.runs_scripts,
            needs_estimate: entry.needs_estimate(args),
            ..EncodedBatch::empty(self.client_id)
        };
        let (is_expensive, needs_several_slots) =
            (occasion == Occasion::ExpensiveFragments, occasion == Occasion::SeveralSlots);
        release_spare(out);
        let mut attempt = self.begin_attempts(&mut batch, true).await;
        let delivery = loop {
            let expense = Some(&self.expense);
            let port = if occasion == Occasion::Listing { self.session.port } else { PortKind::Client };
            let request = Request { is_expensive, needs_several_slots, expense, port, ..Request::new(&batch) };
            let delivery = self.dispatcher.coordinator.transact(request).await;
            if let Some(delivery) = self.end_attempt(&mut attempt, &mut batch, delivery).await {
                break delivery;
            }
        };
        match delivery {
            Delivery::Applied(replies) => {
                self.script_calls.extend(replies.calls_of(0).cloned());
                self.dispatcher
                    .router
                    .write_off_core(replies.bytes.len(), out, |out| out.raw_owned(replies.bytes))
                    .await;
                Ok(())
            }
            Delivery::Dirty => Err(Rejection::Uncertain),
            Delivery::Failed(failure) => {
                let first = key_positions(entry.spec.keys, args).find_map(|at| args.get(at));
                Err(self.dispatcher.router.rejection(failure, first.map_or(0, slot_of)))
            }
        }
    }

    /// Counts a command, or the transaction that `entry` executes, as one that needs keys of several slots.
    #[cold]
    pub fn note_several_slots<'a>(
        &self,
        entry: &CommandEntry,
        commands: impl Iterator<Item = (&'static CommandEntry, Args<'a>)>,
    ) {
        let (database, now_ns) = (self.session.database.0, self.cached.now.boot_ns);
        self.dispatcher.stats.several_slots.add(now_ns, entry.name, || {
            let mut keys = commands
                .flat_map(|(entry, args)| key_positions(entry.spec.keys, args).filter_map(move |at| args.get(at)));
            let first = keys.next();
            let other = first.and_then(|first| keys.find(|key| slot_of(key) != slot_of(first)));
            (database, first.into_iter().chain(other).collect())
        });
    }

    /// Notes the partitions that a command of a distributed transaction may write to, for WAIT.
    pub fn mark_written(&mut self, entry: &CommandEntry, args: Args<'_>) {
        if !entry.is_write() {
            return;
        }
        if entry.spec.runs_scripts || entry.is_everywhere() {
            (0..self.cached.map.partition_count()).for_each(|id| self.written.mark(PartitionId(id)));
        }
        for key in key_positions(entry.spec.keys, args).filter_map(|at| args.get(at)) {
            self.written.mark(self.cached.map.partition_of(key));
        }
    }
}
