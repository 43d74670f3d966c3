//! Samples a connection's commands for the learner of affinity rules, and for the load balancer.

use super::gates::{Candidate, Keys};
use super::runner::Runner;
use super::transaction::queue::Transaction;
use larder_base::random::mix;
use larder_dispatch::CommandEntry;
use larder_dispatch::sampling::{describe, may_need_group};
use larder_engine::spec::lookup::Lookup;
use larder_engine::{Control, Handler};
use larder_protocol::{Args, CommandBatch};
use larder_telemetry::operations::Operation;
use std::ops::Range;

/// One in so many commands is sampled, on average.
const GAP: u64 = 64;

fn operation<'a>(weight: u64, commands: impl IntoIterator<Item = (&'static CommandEntry, Args<'a>)>) -> Operation {
    let mut operation = Operation { weight, ..Operation::default() };
    commands.into_iter().for_each(|(entry, args)| describe(&mut operation, entry.spec, args));
    operation
}

pub(super) struct Sampler {
    /// The number of commands before the next one that is sampled.
    next_sample: usize,
}

impl Sampler {
    pub fn new(seed: u64) -> Self {
        Self { next_sample: (seed % GAP) as usize }
    }

    /// Samples among the commands of a batch that have run.
    #[inline]
    pub(super) fn sample_commands(&mut self, runner: &Runner, input: &[u8], batch: &CommandBatch, done: Range<usize>) {
        while self.next_sample < done.len() {
            self.sample_command(runner, batch.args(input, done.start + self.next_sample));
        }
        self.next_sample -= done.len();
    }

    #[cold]
    fn sample_command(&mut self, runner: &Runner, args: Args<'_>) {
        let salt = mix(runner.cached.now.boot_ns ^ self.next_sample as u64);
        self.next_sample += 1 + (salt % (2 * GAP - 1)) as usize;
        if !runner.session.authenticated {
            return;
        }
        let (stats, entry) = (
            &runner.dispatcher.stats,
            Lookup::for_clients().find(args).ok().filter(|entry| entry.spec.arity.allows(args.len())),
        );
        stats.operations.commands.offer(salt, || operation(GAP, entry.map(|entry| (entry, args))));
        if let Some(entry) = entry.filter(|entry| entry.is_data()) {
            // Other cross-slot commands are counted exactly.
            let fans_out = matches!(entry.spec.handler, Handler::WriteFanout(..))
                && operation(1, [(entry, args)]).keys.windows(2).any(|tags| tags[0] != tags[1]);
            let traffic = &mut *stats.traffic.lock();
            traffic.writes += GAP * u64::from(entry.is_write() || entry.spec.runs_scripts);
            if runner.session.port.is_cluster() {
                traffic.cluster_port += GAP;
            } else {
                traffic.client_port += GAP;
                traffic.cross_slot += GAP * u64::from(fans_out);
            }
        }
    }
}

/// Samples a command or an EXEC that might be a distributed transaction without its affinity group. With merged
/// keys it counts as one, so that rules can be learned before the keys are spread.
pub(super) fn sample_grouped(
    runner: &Runner,
    transaction: Option<&Transaction>,
    Candidate { entry, args, keys, spans, .. }: &Candidate<'_>,
) {
    let (all, salt) = (&runner.dispatcher.stats.operations, runner.cached.now.tick);
    let samples = if runner.cached.map.is_single { &all.distributed } else { &all.grouped };
    let is_grouped = |partition| runner.cached.map.is_single || runner.cached.map.holds_groups(partition);
    match (transaction, keys) {
        (None, Keys::OnePartition(place)) if !spans && may_need_group(entry.spec) && is_grouped(place.partition) => {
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
