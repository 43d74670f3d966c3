//! The CACHE commands that run in steps, on the connection's side.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use larder_base::ids::PartitionId;
use larder_commands::cache::get::{Lookup, answer_other_type};
use larder_commands::cache::steps::Advice;
use larder_commands::cache::{feed, invalidate};
use larder_config::setting;
use larder_dispatch::cache::invalidation::StepFailure;
use larder_dispatch::cache::lookup::Answer;
use larder_dispatch::cache::{CacheSteps, Sender};
use larder_dispatch::rejection::Rejection;
use larder_engine::CommandError;
use larder_engine::client::session::PortKind;
use larder_engine::exec::budget;
use larder_protocol::{Args, ReplyBuffer, Slot};
use std::sync::Arc;

impl ClientExecutor {
    pub(super) async fn run_in_steps(
        &mut self,
        candidate: &Candidate<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let (spec, args) = (candidate.entry.spec, candidate.args);
        let mut sender = Sender { options: self.options(), client: self.client_id, port: PortKind::Client };
        self.meter.stop();
        let done = if candidate.entry.is_data() {
            let Keys::OnePartition(place) = candidate.keys else { return Err(Rejection::BadKeys) };
            let partition = self.dispatcher.partition(place.partition);
            sender.port = self.port_for(partition, candidate.entry.is_write());
            match Lookup::parse(spec, args) {
                Ok(lookup) => return self.look_up(sender, &lookup, place.slot, out).await,
                Err(error) => Err(error),
            }
        } else {
            (0..self.cached.map.partition_count()).for_each(|id| self.written.mark(PartitionId(id)));
            self.run_everywhere(sender, std::ptr::eq(spec, &feed::FEED), args).await
        };
        match done {
            Ok(Ok(())) => out.ok(),
            Ok(Err(StepFailure::Failed(failure))) => return Err(self.dispatcher.router.rejection(failure, 0)),
            Ok(Err(StepFailure::Refused(reply))) => out.raw(&reply),
            Err(error) => error.write(out),
        }
        Ok(())
    }

    async fn run_everywhere(
        &self,
        sender: Sender,
        is_feed: bool,
        args: Args<'_>,
    ) -> Result<Result<(), StepFailure>, CommandError> {
        if is_feed {
            return Ok(self.dispatcher.cache.set_feed(sender, args, feed::parse(args)?).await);
        }
        let invalidation = invalidate::parse(args, self.dispatcher.partition(PartitionId(0)).seed())?;
        Ok(self.dispatcher.cache.invalidate(sender, &invalidation).await)
    }

    async fn look_up(
        &mut self,
        sender: Sender,
        lookup: &Lookup<'_>,
        slot: Slot,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let keys: Vec<&[u8]> = lookup.keys.iter().collect();
        let answers = self.dispatcher.cache.look_up(sender, &keys, lookup.lease_ms).await;
        let answers = answers.map_err(|failure| self.dispatcher.router.rejection(failure, slot))?;
        match &answers[..] {
            _ if lookup.is_batch => self.write_batch(&answers, out),
            [Answer { advice: Some(Advice::Wait), .. }] if lookup.wait_ms > 0 => {
                let max = self.dispatcher.node.settings().number(setting!("cache-max-waiters"));
                let Some(waiter) = self.dispatcher.cache.admit_waiter(max) else {
                    out.error(&format!(
                        "ERR too many clients wait for leases at this node: cache-max-waiters is {max}"
                    ));
                    return Ok(());
                };
                let (client, key) = (Arc::clone(&self.session.client), keys[0].to_vec());
                let times = (lookup.lease_ms, lookup.wait_ms);
                let wait = async move { CacheSteps::wait_for_value(&waiter, (sender, client), &key, times).await };
                return self.park(Box::pin(wait), slot, out);
            }
            _ => out.raw(&answers[0].reply),
        }
        Ok(())
    }

    fn write_batch(&self, answers: &[Answer], out: &mut ReplyBuffer) {
        let is_other_type = |answer: &Answer| answer.reply.starts_with(b"-WRONGTYPE");
        if let Some(error) = answers.iter().find(|answer| answer.advice.is_none() && !is_other_type(answer)) {
            return out.raw(&error.reply);
        }
        let bytes: usize = answers.iter().map(|answer| answer.reply.len()).sum();
        if bytes > budget::request_bytes_max(self.dispatcher.node.settings().live()) {
            return CommandError::ReplyTooLong.write(out);
        }
        out.array_header(answers.len());
        for answer in answers {
            if is_other_type(answer) { answer_other_type(out) } else { out.raw(&answer.reply) }
        }
    }
}
