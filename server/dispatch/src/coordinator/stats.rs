//! Counts the transactions that a coordinator has completed.

use super::workspace::Outcome;
use super::{AttemptHistory, Coordinator, Request};
use crate::key_positions;
use crate::watched_keys::Name;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::spec::key_positions::can_find_keys;
use larder_telemetry::{Example, TransactionCost};

/// How many keys of a command are searched for an example.
const KEYS_MAX: usize = 64;

impl Coordinator {
    pub(crate) fn count_commit(&self, request: Request<'_>, history: &AttemptHistory, is_retried: bool, begun_ns: u64) {
        let (stats, now_ns) = (&self.router.stats, self.router.now().boot_ns);
        let elapsed_ns = now_ns.saturating_sub(begun_ns);
        stats.transactions_committed.add(1);
        stats.transactions_retried.add(is_retried.into());
        stats.transaction_microseconds.add(elapsed_ns / 1000);
        stats.transaction_latency.add(elapsed_ns, 1);
        stats.transaction_example.offer(now_ns, || self.example(request, history));
        let us = now_ns.saturating_sub(history.attempt_begun_ns) / 1000;
        let cost = TransactionCost { us, bytes: history.moved_bytes, locks_all: history.is_exclusive };
        stats.most_expensive_transaction.offer(now_ns, cost, || self.example(request, history));
        if let Some(expense) = request.expense.filter(|_| cost.is_expensive()) {
            expense.get_or_init(|| Box::new((cost, self.example(request, history))));
        }
    }

    /// Counts the lookups and the traffic of a coordinator-run transaction that has ended.
    pub(super) fn count_run(&self, outcome: &Outcome) {
        let stats = &self.router.stats;
        outcome.lookups.count_into(stats);
        stats.transaction_rounds.add(outcome.rounds);
        stats.transaction_bytes.add(outcome.moved_bytes);
    }

    /// The command with its first key and one of another partition, which a script need not have declared.
    fn example(&self, request: Request<'_>, history: &AttemptHistory) -> Example {
        let mut chosen: Vec<Name> = Vec::new();
        let mut offer = |name: Name| match &chosen[..] {
            [] => chosen.push(name),
            [(_, first)] if history.map.partition_of(first) != history.map.partition_of(&name.1) => chosen.push(name),
            _ => {}
        };
        let (batch, mut name) = (&request.batch.bytes, "exec");
        let mut reader = BatchReader::new(batch);
        while let Ok(Some(command)) = reader.next_command() {
            let (spec, args) = (command.spec, command.args);
            if request.batch.count == 1 && request.watches.is_empty() {
                name = spec.name;
            }
            if can_find_keys(spec.keys, args) {
                let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
                keys.take(KEYS_MAX).for_each(|key| offer((command.options.database, batch.slice_ref(key))));
            }
        }
        let watched = request.watches.iter().flat_map(|watch| &watch.names);
        watched.chain(&history.keys).take(KEYS_MAX).cloned().for_each(offer);
        Example::new(name, chosen.into_iter().map(|(database, key)| (database.0, key)))
    }
}
