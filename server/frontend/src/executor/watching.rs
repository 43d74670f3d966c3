//! WATCH on the connection's side: its watches, by partition.

use super::gates::{Candidate, Keys};
use super::runner::Runner;
use bytes::Bytes;
use larder_dispatch::Dispatcher;
use larder_dispatch::fragments::fragments;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::watched_keys::{Watch, WatchLocation};
use larder_dispatch::watches::WatchCommand;
use larder_engine::client::registrations::{WatchedBytes, bytes_of};
use larder_keyspace::key_map::Place;
use larder_protocol::Args;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Guard that owns a connection's watches and ends them when dropped, also if the client disconnects during EXEC.
pub(super) struct WatchGuard {
    pub watches: Vec<Watch>,
    dispatcher: Arc<Dispatcher>,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.watches.drain(..).for_each(|watch| self.dispatcher.watches.unwatch(watch));
    }
}

/// The keys that WATCH has named, by partition.
#[derive(Default)]
pub(super) struct ConnectionWatches {
    pub all: Vec<Watch>,
    memory: Option<WatchedBytes>,
}

impl ConnectionWatches {
    /// Takes the connection's watches.
    pub(super) fn take(&mut self, runner: &Runner) -> WatchGuard {
        let watches = std::mem::take(&mut self.all);
        if !watches.is_empty() {
            self.memory = None;
            runner.session.client.watching.store(0, Ordering::Relaxed);
        }
        WatchGuard { watches, dispatcher: Arc::clone(&runner.dispatcher) }
    }

    pub(super) async fn watch_keys(&mut self, runner: &mut Runner, candidate: &Candidate<'_>) -> Result<(), Rejection> {
        let Keys::OnePartition(place) = candidate.keys else { return Err(Rejection::CrossSlot) };
        self.admit(runner, place, candidate.args.from(1))?;
        runner.recorder.stop();
        if !candidate.spans {
            return self.watch_in_partition(runner, place, candidate.args).await;
        }
        // A change of mode would end watches in several partitions.
        if candidate.needs_several
            && self.all.len() <= 1
            && runner.dispatcher.coordinator.choose_single_partition().await
        {
            runner.read_clocks();
            runner.read_key_map();
        }
        for fragment in fragments(&runner.cached.map, candidate.entry.spec, candidate.args)? {
            self.watch_in_partition(
                runner,
                Place { slot: fragment.slot, partition: fragment.partition },
                fragment.command.get(0),
            )
            .await?;
        }
        Ok(())
    }

    /// Checks that the node has room to watch `keys`. If not, the next EXEC is nil: a client that has pipelined it
    /// must not commit unguarded.
    fn admit(&mut self, runner: &Runner, place: Place, keys: Args<'_>) -> Result<(), Rejection> {
        let (node, bytes) = (&runner.dispatcher.node, keys.iter().map(bytes_of).sum());
        if node
            .clients()
            .subscriptions
            .registrations
            .admit(bytes, &runner.session.client, node.settings().live())
            .is_ok()
        {
            return Ok(());
        }
        if !self.all.iter().any(|watch| matches!(watch.location, WatchLocation::Lost)) {
            let (location, session) = (WatchLocation::Lost, runner.dispatcher.watches.next_session());
            self.all.push(Watch { place, partition: place.partition, location, session, names: BTreeSet::new() });
        }
        Err(Rejection::TooManyWatches)
    }

    /// Runs a WATCH whose keys are all in the partition of `slot`.
    async fn watch_in_partition(&mut self, runner: &Runner, place: Place, args: Args<'_>) -> Result<(), Rejection> {
        let known =
            self.all.iter().position(|watch| runner.cached.map.holder(watch.place.partition) == place.partition);
        let (before, session, mut names) = match known.map(|at| self.all.remove(at)) {
            Some(watch) => (Some(watch.location), watch.session, watch.names),
            None if self.all.is_empty() => (None, runner.session.client.id, BTreeSet::new()),
            None => (None, runner.dispatcher.watches.next_session(), BTreeSet::new()),
        };
        let (keys, watches) = (args.from(1), &runner.dispatcher.watches);
        let partition = runner.dispatcher.router.home(runner.dispatcher.partition(place.partition));
        let command = WatchCommand { partition, options: runner.options(), args };
        let location = match before {
            Some(before) => watches.extend(command, session, before).await,
            None => {
                let begun = watches.begin(command, session).await;
                begun.map_err(|failure| runner.dispatcher.router.rejection(failure, place.slot))?
            }
        };
        let added = keys.iter().filter(|key| names.insert((runner.session.database, Bytes::copy_from_slice(key))));
        let registrations = &runner.dispatcher.node.clients().subscriptions.registrations;
        self.memory.get_or_insert_with(|| registrations.open_watched()).add(added.map(bytes_of).sum());
        self.all.insert(
            known.unwrap_or(self.all.len()),
            Watch { place, partition: partition.id(), location, session, names },
        );
        let count: usize = self.all.iter().map(|watch| watch.names.len()).sum();
        runner.session.client.watching.store(count as u64, Ordering::Relaxed);
        Ok(())
    }
}
