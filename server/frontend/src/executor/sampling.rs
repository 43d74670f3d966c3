//! Samples a connection's commands for the learner of affinity rules, and for the load balancer.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use larder_base::random::mix;
use larder_dispatch::CommandEntry;
use larder_dispatch::sampling::{describe, may_need_group};
use larder_engine::client::session::PortKind;
use larder_engine::{Control, Handler};
use larder_protocol::{Args, CommandBatch};
use larder_telemetry::operations::Operation;
use std::ops::Range;

/// One in so many commands is sampled, on average.
pub(super) const GAP: u64 = 64;

fn operation<'a>(weight: u64, commands: impl IntoIterator<Item = (&'static CommandEntry, Args<'a>)>) -> Operation {
    let mut operation = Operation { weight, ..Operation::default() };
    commands.into_iter().for_each(|(entry, args)| describe(&mut operation, entry.spec, args));
    operation
}

impl ClientExecutor {
    /// Samples among the commands of a batch that have run.
    #[inline]
    pub(super) fn sample_commands(&mut self, input: &[u8], batch: &CommandBatch, done: Range<usize>) {
        while self.next_sample < done.len() {
            self.sample_command(batch.args(input, done.start + self.next_sample));
        }
        self.next_sample -= done.len();
    }

    #[cold]
    fn sample_command(&mut self, args: Args<'_>) {
        let salt = mix(self.cached.now.boot_ns ^ self.next_sample as u64);
        self.next_sample += 1 + (salt % (2 * GAP - 1)) as usize;
        if !self.session.authenticated {
            return;
        }
        let (stats, entry) =
            (&self.dispatcher.stats, self.lookup.find(args).ok().filter(|entry| entry.spec.arity.allows(args.len())));
        stats.operations.commands.offer(salt, || operation(GAP, entry.map(|entry| (entry, args))));
        if let Some(entry) = entry.filter(|entry| entry.is_data()) {
            // Other cross-slot commands are counted exactly.
            let fans_out = matches!(entry.spec.handler, Handler::WriteFanout(..))
                && operation(1, [(entry, args)]).keys.windows(2).any(|tags| tags[0] != tags[1]);
            let traffic = &mut *stats.traffic.lock();
            traffic.writes += GAP * u64::from(entry.is_write() || entry.spec.runs_scripts);
            if self.session.port == PortKind::Cluster {
                traffic.cluster_port += GAP;
            } else {
                traffic.client_port += GAP;
                traffic.cross_slot += GAP * u64::from(fans_out);
            }
        }
    }

    /// Samples a command or an EXEC that might be a distributed transaction without its affinity group. With merged
    /// keys it counts as one, so that rules can be learned before the keys are spread.
    pub(super) fn sample_grouped(&self, Candidate { entry, args, keys, spans, .. }: &Candidate<'_>) {
        let (all, salt) = (&self.dispatcher.stats.operations, self.cached.now.tick);
        let samples = if self.cached.map.is_single { &all.distributed } else { &all.grouped };
        let is_grouped = |partition| self.cached.map.is_single || self.cached.map.holds_groups(partition);
        match (&self.transaction, keys) {
            (None, Keys::OnePartition(place))
                if !spans && may_need_group(entry.spec) && is_grouped(place.partition) =>
            {
                samples.offer(salt, || operation(1, [(*entry, *args)]));
            }
            (Some(queued), _)
                if entry.controls(Control::Exec)
                    && queued.place.is_some_and(|place| !queued.spans && is_grouped(place.partition))
                    && queued.commands().any(|(entry, _)| may_need_group(entry.spec)) =>
            {
                samples.offer(salt, || operation(1, queued.commands()));
            }
            _ => {}
        }
    }
}
