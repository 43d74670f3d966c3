//! Blocking commands on keys of several partitions.
//!
//! The command waits as an AWAIT in the ordinary queue of each key. When its turn comes, the coordinator attempts it as
//! a transaction. If the turn is not used, it passes to the next in the queue.

use super::{Wait, WaitResult, Waits};
use crate::arguments::Commands;
use crate::batch::{Delivery, EncodedBatch, Failure, own_keys};
use crate::commit::AbortReason;
use crate::coordinator::Request;
use crate::coordinator::validated_read::Read;
use crate::coordinator::workspace::decompose::{KeyList, Shape};
use crate::sampling::sample_distributed;
use bytes::{Bytes, BytesMut};
use futures::future::select_all;
use larder_base::ids::{ClientId, PartitionId};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{self, BatchReader, CommandOptions};
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::reads::AWAIT;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::key_positions::key_positions;
use larder_engine::spec::table;
use larder_keyspace::Scope;
use larder_protocol::Args;
use larder_replication::partition::BlockedCommand;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A command with its own copy of the arguments.
struct Command {
    spec: &'static CommandSpec,
    options: CommandOptions,
    words: Commands,
}

impl Command {
    fn read(batch: &[u8]) -> Option<Self> {
        let mut reader = BatchReader::new(batch);
        let command = reader.next_command().ok()??;
        let options = CommandOptions { scope: Scope::Own, ..command.options };
        Some(Self { spec: command.spec, options, words: Commands::one(command.args.iter()) })
    }

    fn encode(&self, args: Args<'_>) -> Bytes {
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, self.spec, self.options, args);
        bytes.freeze()
    }

    fn keys(&self) -> KeyList<'_> {
        KeyList::of(self.spec, self.words.get(0))
    }

    /// A command that would wait exactly when this one would, and whose keys are all awaited.
    fn stand_in(&self) -> Self {
        let args = self.words.get(0);
        let (spec, words) = match Shape::of(self.spec) {
            Shape::ListMove => (table::by_name("blpop"), Commands::one([&[][..], &args[1], b"0"])),
            _ => (self.spec, Commands::one(args.iter())),
        };
        Self { spec, options: self.options, words }
    }

    /// Appends an AWAIT for some of its keys.
    fn encode_await(&self, out: &mut BytesMut, keys: &KeyList<'_>, numbers: &[usize], scope: Scope) {
        let (mut program, step) =
            (BytesMut::new(), Step { spec: self.spec, options: self.options, seed: 0, now: None, wants_reply: true });
        step.encode(&mut program, keys.only(numbers.iter().copied()).get(0));
        encoded_batch::encode_words(
            out,
            &AWAIT,
            CommandOptions { scope, ..own_keys(self.options.database) },
            [&program[..]],
        );
    }
}

impl Waits {
    /// Runs a blocking command, wherever its keys are now or while it waits.
    pub async fn wait_anywhere(&self, mut wait: Wait, mut spans: bool) -> WaitResult {
        loop {
            if !spans {
                match self.run_waiting(&mut wait).await {
                    (Delivery::Failed(Failure::KeysSpread), _) => {}
                    result => return result,
                }
            }
            match Box::pin(self.wait_across(&mut wait)).await {
                Ok(Some(result)) => return result,
                Ok(None) => {}
                Err(failure) => return (Delivery::Failed(failure), None),
            }
            let Ok(batch) = encoded_batch::with_scope(wait.wanted.batch(), Scope::All) else {
                return (Delivery::Failed(Failure::Down), None);
            };
            wait.wanted.set_batch(batch);
            (wait.partition, spans) = (Arc::clone(self.router.partition(PartitionId(0))), false);
        }
    }

    /// Waits on keys of several partitions. `None`, with nothing done, if one partition now has all the keys.
    async fn wait_across(&self, wait: &mut Wait) -> Result<Option<WaitResult>, Failure> {
        while let Err(failure) = self.resolve_each_argument(wait).await {
            match failure {
                Failure::KeysSpread if self.router.routes.is_single_partition() => return Ok(None),
                Failure::KeysSpread => {}
                failure => return Err(failure),
            }
        }
        sample_distributed(&self.router, wait.wanted.batch(), std::iter::empty());
        let command = Command::read(wait.wanted.batch()).ok_or(Failure::Down)?;
        let stand_in = command.stand_in();
        let (keys, has_one_key) =
            (stand_in.keys(), key_positions(command.spec.keys, command.words.get(0)).count() == 1);
        // Stream reads skip the probe: XREADGROUP creates its consumer even if it finds nothing, and XREAD is as cheap
        // as the probe.
        let probes = Shape::of(command.spec) != Shape::Streams;
        // A timeout in one queue says nothing about the other keys. Nil requires that all were empty at one instant.
        let mut were_empty = false;
        let has_time = || wait.deadline_ns.is_none_or(|ns| self.router.now().boot_ns < ns);
        while !self.router.routes.is_single_partition() {
            let (map, mut partitions) = (self.router.routes.sharded_map(), BTreeMap::<PartitionId, Vec<usize>>::new());
            (0..keys.len())
                .for_each(|number| partitions.entry(map.partition_of(keys.key(number))).or_default().push(number));
            // The single key has merely migrated. Wait in its new partition's queue, which serves clients in order.
            if has_one_key && map.migrations.is_empty() {
                // This node's map may be about to change again.
                (self.router.env.sleep)(Duration::from_millis(1)).await;
                return Ok(None);
            }
            let ready = if probes { self.first_ready(&stand_in, &partitions).await } else { Ok(Some(keys.len() - 1)) };
            were_empty |= ready == Ok(None);
            let ready = match ready {
                // Go on to the queues, which wait for locks too and honour the timeout.
                Err(Failure::Locked) if were_empty || has_time() => None,
                ready => ready?,
            };
            if let Some(last) = ready {
                match self.attempt(&command, last, wait).await {
                    Delivery::Applied(replies) if is_null(replies.get(0)) && last + 1 < keys.len() => continue,
                    Delivery::Applied(replies) if is_null(replies.get(0)) => were_empty = true,
                    Delivery::Failed(Failure::Locked) if has_time() => {}
                    delivery => return Ok(Some((delivery, None))),
                }
            }
            match self.await_turn(&stand_in, &partitions, wait).await {
                (Delivery::Applied(replies), why) if why.is_some() || were_empty && is_null(replies.get(0)) => {
                    return Ok(Some((Delivery::Applied(wait.wanted.nothing()), why)));
                }
                (Delivery::Failed(failure), _) if failure != Failure::KeysSpread => return Err(failure),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Has the leader of each stream resolve its `$`.
    async fn resolve_each_argument(&self, wait: &mut Wait) -> Result<(), Failure> {
        if wait.wanted.question().is_none() {
            return Ok(());
        }
        let command = Command::read(wait.wanted.batch()).ok_or(Failure::Down)?;
        let (keys, args, mut ids) = (command.keys(), command.words.get(0), Vec::new());
        for number in 0..keys.len() {
            let wanted = BlockedCommand::read(command.encode(keys.only([number]).get(0))).ok().flatten();
            let mut one = wait.part(
                self.router.partition(self.router.routes.sharded_map().partition_of(keys.key(number))),
                wanted.ok_or(Failure::Down)?,
            );
            self.resolve_arguments(&mut one).await?;
            let resolved = Command::read(one.wanted.batch()).ok_or(Failure::Down)?;
            ids.extend(resolved.words.get(0).iter().last().map(<[u8]>::to_vec));
        }
        let words = Commands::one(args.between(0, args.len() - ids.len()).iter().chain(ids.iter().map(Vec::as_slice)));
        wait.wanted = BlockedCommand::read(command.encode(words.get(0))).ok().flatten().ok_or(Failure::Down)?;
        Ok(())
    }

    /// The first key that can serve a command, found without locks. `None` if at one instant none could.
    async fn first_ready(
        &self,
        command: &Command,
        partitions: &BTreeMap<PartitionId, Vec<usize>>,
    ) -> Result<Option<usize>, Failure> {
        let keys = command.keys();
        let names =
            |numbers: &Vec<usize>| numbers.iter().map(|number| Bytes::copy_from_slice(keys.key(*number))).collect();
        let names: Vec<Vec<Bytes>> = partitions.values().map(names).collect();
        let reads = partitions.iter().zip(&names).map(|((partition, numbers), names)| {
            let mut commands = BytesMut::new();
            numbers.iter().for_each(|number| command.encode_await(&mut commands, &keys, &[*number], Scope::OwnOnly));
            Read { partition: *partition, commands, database: command.options.database, keys: names }
        });
        match self.coordinator.read_validated(reads.collect(), false, None).await {
            Ok(Some(all)) => {
                let replies = partitions.values().zip(all).flat_map(|(numbers, replies)| numbers.iter().zip(replies));
                Ok(replies.filter(|(_, reply)| !is_null(reply)).map(|(number, _)| *number).min())
            }
            Err(AbortReason::Failed(failure)) => Err(failure),
            // The probe is inconclusive, so attempt the transaction with all keys.
            Ok(None) | Err(_) => Ok(Some(keys.len() - 1)),
        }
    }

    /// Attempts a command without waiting. A pop needs only its keys up to the one with number `last`.
    async fn attempt(&self, command: &Command, last: usize, wait: &Wait) -> Delivery {
        let bytes = match Shape::of(command.spec) {
            Shape::FirstOf => command.encode(command.keys().only(0..=last).get(0)),
            _ => command.encode(command.words.get(0)),
        };
        let Ok(batch) = EncodedBatch::inspect(bytes, wait.partition.seed()) else {
            return Delivery::Failed(Failure::Down);
        };
        let batch = EncodedBatch { client: ClientId::new(self.router.routes.me(), wait.client.id), ..batch };
        let _in_flight = self.router.node.clients().pause.admit(|| batch.writes).await;
        self.coordinator.transact(Request::new(&batch)).await
    }

    /// Waits in the queues of all keys, until one of these waits ends.
    async fn await_turn(
        &self,
        command: &Command,
        partitions: &BTreeMap<PartitionId, Vec<usize>>,
        wait: &Wait,
    ) -> WaitResult {
        let keys = command.keys();
        let waits = partitions.iter().map(|(partition, numbers)| {
            let mut bytes = BytesMut::new();
            command.encode_await(&mut bytes, &keys, numbers, Scope::Own);
            let wanted = BlockedCommand::read(bytes.freeze()).ok().flatten();
            let one = wanted.map(|wanted| wait.part(self.router.partition(*partition), wanted));
            Box::pin(async move {
                let Some(mut one) = one else { return (Delivery::Failed(Failure::Down), None) };
                self.run_waiting(&mut one).await
            })
        });
        select_all(waits.collect::<Vec<_>>()).await.0
    }
}
