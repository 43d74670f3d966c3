//! Reroutes commands that were in flight while keys were merged, split again, or migrated.

use super::{Coordinator, Request};
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use crate::fragments::{Piece, pieces};
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_engine::pubsub::transactional::is_message;
use larder_engine::spec::key_positions::key_positions;
use larder_engine::{CommandSpec, Handler};
use larder_keyspace::Scope;
use larder_protocol::{Args, ReplyBuffer, Slot};
use larder_replication::partition::{Partition, Replies};
use std::sync::Arc;

/// Consecutive commands of an encoded batch that have the same destination.
struct ReroutedRun {
    /// The partition of their keys, and the slot of the first one; `None` if the keys of one command are in several
    /// partitions.
    place: Option<(PartitionId, Slot)>,
    bytes: BytesMut,
    count: u32,
}

impl Coordinator {
    /// The partition and first slot of a command's keys while keys are not merged, if they are in one partition.
    fn place(&self, spec: &CommandSpec, args: Args<'_>) -> Option<(PartitionId, Slot)> {
        let map = self.router.routes.key_map();
        let mut places = key_positions(spec.keys, args).filter_map(|at| args.get(at)).map(|key| map.place(key));
        let first = places.next()?;
        places.all(|place| place.partition == first.partition).then_some((first.partition, first.slot))
    }

    /// The destination of the first command that is not a pub/sub message.
    fn first_place(&self, batch: &[u8]) -> Option<(PartitionId, Slot)> {
        let mut reader = BatchReader::new(batch);
        loop {
            let command = reader.next_command().ok()??;
            if !is_message(command.spec) {
                return self.place(command.spec, command.args);
            }
        }
    }

    /// Where a single command belongs now, with the command as it has to be sent there. `None` if its keys are in
    /// several partitions.
    pub fn destination(&self, batch: &Bytes) -> Option<(Arc<Partition>, Bytes)> {
        let (id, scope) = if self.router.routes.is_merged() {
            (PartitionId(0), Scope::All)
        } else {
            let mut reader = BatchReader::new(batch);
            let command = reader.next_command().ok()??;
            (self.place(command.spec, command.args)?.0, Scope::Own)
        };
        Some((Arc::clone(self.router.partition(id)), encoded_batch::with_scope(batch, scope).ok()?))
    }

    /// Reroutes an outdated batch, none of which was executed. If keys are not merged, its commands may go to several
    /// partitions: one after the other, in order, unless they must be atomic.
    pub(super) async fn reroute_batch(&self, routed: &RoutedBatch) -> Delivery {
        let Some(mut parts) = self.parts(&routed.batch) else { return Delivery::Failed(Failure::Uncertain) };
        let spans = parts.len() > 1 || parts.iter().any(|part| part.place.is_none()) || routed.batch.scripts;
        if spans && routed.port == PortKind::Client && !self.router.routes.is_merged() {
            return self.reroute_as_transactions(routed).await;
        }
        if let [part] = &mut parts[..] {
            return self.deliver_part(part, routed).await;
        }
        if routed.whole {
            return Delivery::Failed(Failure::KeysSpread);
        }
        let mut all = Replies::default();
        let mut out = ReplyBuffer::default();
        for part in &mut parts {
            let slot = part.place.map_or(0, |(_, slot)| slot);
            let settled = self.deliver_part(part, routed).await;
            for at in 0..part.count as usize {
                match &settled {
                    Delivery::Applied(replies) => out.raw(replies.get(at)),
                    Delivery::Dirty => out.null_array(),
                    Delivery::Failed(failure) => {
                        self.router.rejection(*failure, slot).write(Args::new(&[], &[]), &mut out)
                    }
                }
                all.ends.push(out.len() as u32);
            }
        }
        all.bytes = out.take();
        Delivery::Applied(all)
    }

    /// Runs the commands of a batch in order, wherever their keys are.
    pub(super) async fn reroute_as_transactions(&self, routed: &RoutedBatch) -> Delivery {
        match routed.whole {
            true => self.transact(Request::new(&routed.batch)).await,
            false => Delivery::Applied(self.transact_each(routed, 0).await),
        }
    }

    async fn deliver_part(&self, part: &mut ReroutedRun, routed: &RoutedBatch) -> Delivery {
        let bytes = std::mem::take(&mut part.bytes).freeze();
        let Some((id, _)) = part.place else {
            return self.deliver_split(&bytes, routed).await.unwrap_or(Delivery::Failed(Failure::KeysSpread));
        };
        match self.batch_from_same_client(routed, id, bytes) {
            Some(routed) => self.deliver(&routed, self.router.now()).await,
            None => Delivery::Failed(Failure::Uncertain),
        }
    }

    /// Delivers a single command with keys in several partitions in pieces. `None`, with nothing done, if it cannot be
    /// split.
    async fn deliver_split(&self, bytes: &Bytes, routed: &RoutedBatch) -> Option<Delivery> {
        let mut reader = BatchReader::new(bytes);
        let command = reader.next_command().ok()??;
        let how = match command.spec.handler {
            _ if routed.whole => return None,
            Handler::ReadFanout(_, fanout) => (fanout, false),
            Handler::WriteFanout(_, fanout) => (fanout, true),
            _ => return None,
        };
        let mut out = ReplyBuffer::new(command.options.version);
        let merged = match pieces(&self.router.routes.key_map(), command.spec, command.args) {
            Ok(pieces) => {
                let route = |piece: &Piece| {
                    let mut bytes = BytesMut::new();
                    encoded_batch::encode(&mut bytes, command.spec, command.options, piece.command.get(0));
                    self.batch_from_same_client(routed, piece.partition, bytes.freeze())
                };
                let routed_batches: Vec<RoutedBatch> = pieces.iter().map(route).collect::<Option<_>>()?;
                let results =
                    self.deliver_all(&routed_batches, self.router.now()).await.into_iter().map(Into::into).collect();
                self.router.merge(how, pieces, results, &mut out).await
            }
            Err(rejection) => Err(rejection),
        };
        if let Err(rejection) = merged {
            out.truncate(0);
            rejection.write(command.args, &mut out);
        }
        let mut replies = Replies::default();
        replies.ends.push(out.len() as u32);
        replies.bytes = out.take();
        Some(Delivery::Applied(replies))
    }

    /// A batch of other commands for another partition, from the same client as `routed`.
    pub fn batch_from_same_client(&self, routed: &RoutedBatch, id: PartitionId, bytes: Bytes) -> Option<RoutedBatch> {
        let partition = Arc::clone(self.router.partition(id));
        let batch =
            EncodedBatch { client: routed.batch.client, ..EncodedBatch::inspect(bytes, partition.seed()).ok()? };
        Some(RoutedBatch { partition, batch, port: routed.port, whole: routed.whole })
    }

    /// Divides an encoded batch by the current destinations of its commands.
    fn parts(&self, batch: &EncodedBatch) -> Option<Vec<ReroutedRun>> {
        if self.router.routes.is_merged() {
            let bytes = encoded_batch::with_scope(&batch.bytes, Scope::All).ok()?;
            return Some(vec![ReroutedRun {
                place: Some((PartitionId(0), 0)),
                bytes: bytes.into(),
                count: batch.count,
            }]);
        }
        let bytes = encoded_batch::with_scope(&batch.bytes, Scope::Own).ok()?;
        let mut parts: Vec<ReroutedRun> = Vec::new();
        let mut reader = BatchReader::new(&bytes);
        let (mut start, first_place) = (0, self.first_place(&bytes));
        while let Some(command) = reader.next_command().ok()? {
            // A pub/sub message has no key, and goes with the rest of its transaction.
            let place = match is_message(command.spec) {
                true => first_place,
                false => self.place(command.spec, command.args),
            };
            let end = start + command.bytes;
            match parts.last_mut() {
                Some(last) if place.is_some() && last.place.map(|(id, _)| id) == place.map(|(id, _)| id) => {
                    last.bytes.extend_from_slice(&bytes[start..end]);
                    last.count += 1;
                }
                _ => parts.push(ReroutedRun { place, bytes: bytes[start..end].into(), count: 1 }),
            }
            start = end;
        }
        Some(parts)
    }
}
