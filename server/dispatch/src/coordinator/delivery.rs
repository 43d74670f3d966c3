//! Delivers the sub-batches of clients, and follows their keys if these have moved meanwhile.
//!
//! A tentative script that leaves its slot is rolled back, and the rest of its sub-batch skipped (decision 0027):
//!
//! ```text
//! partition:                              SET a | EVAL, rolled back | GET a, skipped
//! then in single-partition mode:          EVAL | GET a
//! or, one after the other:                EVAL as a distributed transaction, GET a
//! ```

use super::{Coordinator, Request};
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch, Submission};
use crate::clock::ClockReading;
use crate::rejection::Rejection;
use crate::replies::{every_reply, replies_of};
use crate::watched_keys::Watch;
use futures::future::BoxFuture;
use larder_base::ids::PartitionId;
use larder_engine::CommandSpec;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_keyspace::Scope;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::Replies;
use std::sync::{Arc, OnceLock};

impl Coordinator {
    /// Sends an encoded batch, and retries until there is a final result.
    pub async fn deliver(&self, routed: &RoutedBatch, now: ClockReading) -> Delivery {
        self.await_keyed(routed, self.router.send(routed, None, now), now).await
    }

    /// [`Self::deliver`] for several batches concurrently.
    pub async fn deliver_all(&self, routed_batches: &[RoutedBatch], now: ClockReading) -> Vec<Delivery> {
        self.router.deliver_with(routed_batches, now, |routed, sent| self.await_keyed(routed, sent, now)).await
    }

    /// Runs a transaction in one partition unless a key of its watch there has changed.
    pub async fn exec_watched(&self, routed: &RoutedBatch, watch: &Watch, now: ClockReading) -> Delivery {
        match self.watches.exec(routed, watch, now).await {
            Delivery::Failed(Failure::KeysMoved) => {
                self.transact(Request { watches: std::slice::from_ref(watch), ..Request::new(&routed.batch) }).await
            }
            delivery => delivery,
        }
    }

    async fn await_keyed(&self, routed: &RoutedBatch, sent: Submission, now: ClockReading) -> Delivery {
        let first = self.router.await_delivery(routed, sent, now).await;
        self.complete(routed, first).await
    }

    /// Follows keys that have moved, and delivers deferred commands.
    async fn complete(&self, routed: &RoutedBatch, first: Delivery) -> Delivery {
        match first {
            Delivery::Failed(Failure::KeysMoved) if routed.batch.keyed => Box::pin(self.reroute(routed)).await,
            Delivery::Applied(replies) if replies.first_deferred().is_some() => {
                Delivery::Applied(self.deliver_deferred(routed, replies).await)
            }
            delivery => delivery,
        }
    }

    /// Delivers the commands that have given way to blocked clients, and returns the replies to the whole batch.
    fn deliver_deferred<'a>(&'a self, routed: &'a RoutedBatch, mut replies: Replies) -> BoxFuture<'a, Replies> {
        Box::pin(async move {
            while let Some(first) = replies.first_deferred() {
                let (partition, batch) = (Arc::clone(&routed.partition), routed.batch.commands(first..replies.len()));
                let rest = RoutedBatch { partition, batch, ..*routed };
                let delivery = match self.router.deliver(&rest, self.router.now()).await {
                    Delivery::Failed(Failure::KeysMoved) => self.reroute(&rest).await,
                    delivery => self.deliver_unrefused(&rest, delivery).await,
                };
                let rest = match delivery {
                    Delivery::Applied(rest) => rest,
                    Delivery::Failed(failure) => self.refusals(routed, first, failure),
                    Delivery::Dirty => self.refusals(routed, first, Failure::Uncertain),
                };
                replies.replace_from(first, &rest);
            }
            replies
        })
    }

    /// The replies to the commands from position `first` on, which have met a failure.
    fn refusals(&self, routed: &RoutedBatch, first: usize, failure: Failure) -> Replies {
        let slot = self.router.routes.sharded_map().first_slot(routed.partition.id());
        let mut error = ReplyBuffer::default();
        self.router.rejection(failure, slot).write(Args::new(&[], &[]), &mut error);
        every_reply(routed.batch.count - first as u32, &String::from_utf8_lossy(error.as_slice()))
    }

    /// Runs the commands of a refused batch in order, wherever their keys are now.
    async fn reroute(&self, routed: &RoutedBatch) -> Delivery {
        match routed.whole || self.router.routes.is_single_partition() {
            true => self.transact(Request::new(&EncodedBatch { reply_bytes_max: None, ..routed.batch.clone() })).await,
            false => Delivery::Applied(self.transact_each(routed, 0).await),
        }
    }

    /// Runs the independent commands of a batch from position `first` on, each as a transaction.
    async fn transact_each(&self, routed: &RoutedBatch, first: usize) -> Replies {
        let (mut reader, mut lengths) = (BatchReader::new(&routed.batch.bytes), Vec::new());
        while let Ok(Some(command)) = reader.next_command() {
            lengths.push(command.bytes);
        }
        let (mut start, mut all, mut calls) = (lengths.iter().take(first).sum::<usize>(), Vec::new(), Vec::new());
        let (mut slow, mut has_failed_write) = (Vec::new(), false);
        for (at, length) in lengths.into_iter().skip(first).enumerate() {
            let bytes = routed.batch.bytes.slice(start..start + length);
            start += length;
            let (port, expense) = (routed.port, OnceLock::new());
            let delivery = match routed.with_commands(&routed.partition, bytes) {
                Some(_) if has_failed_write => Delivery::Failed(Failure::Down),
                Some(one) => {
                    let request = Request { port, expense: Some(&expense), ..Request::new(&one.batch) };
                    let delivery = self.transact(request).await;
                    has_failed_write = one.batch.writes && delivery.is_outage();
                    delivery
                }
                None => Delivery::Failed(Failure::Uncertain),
            };
            slow.extend(expense.get().map(|expense| (at as u32, expense.0.us)));
            let failure = match delivery {
                Delivery::Applied(replies) => {
                    calls.extend(replies.calls_of(0).map(|call| (at as u32, call.clone())));
                    all.push(replies.bytes);
                    continue;
                }
                Delivery::Failed(failure) => failure,
                Delivery::Dirty => Failure::Uncertain,
            };
            let mut error = ReplyBuffer::default();
            self.router
                .rejection(failure, self.router.routes.sharded_map().first_slot(routed.partition.id()))
                .write(Args::new(&[], &[]), &mut error);
            all.push(error.take());
        }
        let slow = (!slow.is_empty()).then(|| Box::new(slow));
        Replies { calls: (!calls.is_empty()).then(|| Box::new(calls)), slow, ..replies_of(all) }
    }

    /// [`Coordinator::deliver_all`] for batches of independent commands: if a leader is out of memory, the commands
    /// that need no memory still run. Of a batch with transactions, the caller has to deliver the deferred commands.
    pub async fn deliver_independent(&self, routed_batches: &[RoutedBatch], now: ClockReading) -> Vec<Delivery> {
        self.router.deliver_with(routed_batches, now, |routed, sent| self.await_independent(routed, sent, now)).await
    }

    async fn await_independent(&self, routed: &RoutedBatch, sent: Submission, now: ClockReading) -> Delivery {
        let first = match self.router.await_delivery(routed, sent, now).await {
            Delivery::Applied(replies) if routed.whole && replies.first_deferred().is_some() => {
                return Delivery::Applied(replies);
            }
            first => first,
        };
        let settled = match self.complete(routed, first).await {
            Delivery::Applied(replies) if !routed.batch.scripts => return Delivery::Applied(replies),
            settled @ Delivery::Applied(_) => settled,
            failed => Box::pin(self.deliver_unrefused(routed, failed)).await,
        };
        match settled {
            Delivery::Applied(replies) if routed.batch.scripts && replies.first_skipped().is_some() => {
                Delivery::Applied(self.deliver_skipped(routed, replies).await)
            }
            settled => settled,
        }
    }

    /// If a batch of independent commands was refused because of some of its commands, delivers the others.
    async fn deliver_unrefused(&self, routed: &RoutedBatch, settled: Delivery) -> Delivery {
        let grows: fn(&CommandSpec) -> bool = |spec| spec.flags.contains(Flags::DENYOOM);
        let writes: fn(&CommandSpec) -> bool = CommandSpec::needs_durability;
        let (is_refused, rejection) = match settled {
            Delivery::Failed(Failure::OutOfMemory) if !routed.whole => (grows, self.router.out_of_memory()),
            Delivery::Failed(Failure::DiskFull) if !routed.whole => (writes, Rejection::DiskFull),
            Delivery::Failed(Failure::TooFewReplicas) if !routed.whole => (writes, Rejection::TooFewReplicas),
            settled => return settled,
        };
        let Ok((rest, refused)) = routed.batch.without(is_refused) else { return settled };
        if rest.count == 0 {
            return settled;
        }
        let partition = Arc::clone(&routed.partition);
        match self
            .deliver(&RoutedBatch { partition, batch: rest, port: routed.port, whole: routed.whole }, self.router.now())
            .await
        {
            Delivery::Applied(replies) => Delivery::Applied(fill_in(&replies, &refused, &rejection)),
            settled => settled,
        }
    }

    /// Delivers the commands that have an empty reply, and returns the replies to the whole batch.
    pub(crate) fn deliver_skipped<'a>(
        &'a self,
        routed: &'a RoutedBatch,
        mut replies: Replies,
    ) -> BoxFuture<'a, Replies> {
        Box::pin(async move {
            let Some(first) = replies.first_skipped() else { return replies };
            let rest = self.deliver_from(routed, first).await;
            let rest = rest.unwrap_or_else(|failure| self.refusals(routed, first, failure));
            replies.replace_from(first, &rest);
            replies
        })
    }

    /// Delivers the commands from position `first` on.
    async fn deliver_from(&self, routed: &RoutedBatch, first: usize) -> Result<Replies, Failure> {
        if routed.port != PortKind::Client || !self.choose_single_partition().await {
            return Ok(self.transact_each(routed, first).await);
        }
        let mut reader = BatchReader::new(&routed.batch.bytes);
        let start: usize = (0..first).filter_map(|_| Some(reader.next_command().ok()??.bytes)).sum();
        let bytes = encoded_batch::with_scope(&routed.batch.bytes[start..], Scope::All).map_err(|_| Failure::Down)?;
        let rest = routed.with_commands(self.router.partition(PartitionId(0)), bytes).ok_or(Failure::Down)?;
        // No transaction is pipelined behind a tentative script.
        match self.deliver_independent(&[RoutedBatch { whole: false, ..rest }], self.router.now()).await.pop() {
            Some(Delivery::Applied(replies)) => Ok(replies),
            Some(Delivery::Failed(failure)) => Err(failure),
            Some(Delivery::Dirty) | None => Err(Failure::Uncertain),
        }
    }
}

/// Completes the replies of a batch from which the `refused` commands were left out: these get `rejection`.
fn fill_in(replies: &Replies, refused: &[bool], rejection: &Rejection) -> Replies {
    let mut all = Replies::default();
    let mut out = ReplyBuffer::default();
    let mut next = 0;
    for refused in refused {
        // A refused command behind a skipped one is skipped, too, so that both are sent again.
        if *refused && (next == 0 || !replies.get(next - 1).is_empty()) {
            rejection.write(Args::new(&[], &[]), &mut out);
        } else if !*refused {
            out.raw(replies.get(next));
            next += 1;
        }
        all.ends.push(out.len() as u32);
    }
    all.bytes = out.take();
    all
}
