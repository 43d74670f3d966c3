//! WATCH on the connection's side: its watches, by partition.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use bytes::Bytes;
use larder_dispatch::Dispatcher;
use larder_dispatch::fragments::pieces;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::watched_keys::Watch;
use larder_dispatch::watches::WatchCommand;
use larder_engine::client::session::PortKind;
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

impl ClientExecutor {
    /// Takes the connection's watches.
    pub(super) fn take_watch(&mut self) -> WatchGuard {
        let watches = std::mem::take(&mut self.watches);
        if !watches.is_empty() {
            self.session.client.watching.store(0, Ordering::Relaxed);
        }
        WatchGuard { watches, dispatcher: Arc::clone(&self.dispatcher) }
    }

    pub(super) async fn watch_keys(&mut self, candidate: &Candidate<'_>) -> Result<(), Rejection> {
        let Keys::OnePartition(place) = candidate.keys else { return Err(Rejection::CrossSlot) };
        self.meter.stop();
        if !candidate.spans {
            return self.watch_in_partition(place, candidate.args).await;
        }
        // A change of mode would end watches in several partitions.
        if candidate.needs_several
            && self.watches.len() <= 1
            && self.dispatcher.coordinator.choose_single_partition().await
        {
            self.resume();
        }
        for piece in pieces(&self.cached.map, candidate.entry.spec, candidate.args)? {
            self.watch_in_partition(Place { slot: piece.slot, partition: piece.partition }, piece.command.get(0))
                .await?;
        }
        Ok(())
    }

    /// Runs a WATCH whose keys are all in the partition of `slot`.
    async fn watch_in_partition(&mut self, place: Place, args: Args<'_>) -> Result<(), Rejection> {
        let known =
            self.watches.iter().position(|watch| self.cached.map.holder(watch.place.partition) == place.partition);
        let (before, session, mut names) = match known.map(|at| self.watches.remove(at)) {
            Some(watch) => (Some(watch.location), watch.session, watch.names),
            None if self.watches.is_empty() => (None, self.session.client.id, BTreeSet::new()),
            None => (None, self.dispatcher.watches.next_session(), BTreeSet::new()),
        };
        let (keys, watches) = (args.from(1), &self.dispatcher.watches);
        let partition = self.dispatcher.router.home(self.dispatcher.partition(place.partition));
        let command = WatchCommand { partition, options: self.options(), args };
        let location = match before {
            Some(before) => watches.extend(command, session, before).await,
            None => {
                let redirects = self.port_for(partition, false) == PortKind::Cluster;
                let begun = watches.begin(command, session, self.session.port, redirects).await;
                begun.map_err(|failure| self.dispatcher.router.rejection(failure, place.slot))?
            }
        };
        names.extend(keys.iter().map(|key| (self.session.database, Bytes::copy_from_slice(key))));
        self.watches.insert(
            known.unwrap_or(self.watches.len()),
            Watch { place, partition: partition.id(), location, session, names },
        );
        let count: usize = self.watches.iter().map(|watch| watch.names.len()).sum();
        self.session.client.watching.store(count as u64, Ordering::Relaxed);
        Ok(())
    }
}
