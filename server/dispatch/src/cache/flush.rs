//! memcached's `flush_all`: an invalidation of the cached strings of a database, which other applications may share.
//!
//! The metadata group keeps the time of a delayed flush, and its leader runs it. If that node fails just afterwards,
//! the next leader flushes once more.

use super::{CacheSteps, Sender, StepFailure};
use crate::batch::Failure;
use futures::future::BoxFuture;
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, DatabaseNo};
use larder_config::protection::{self, SPARED};
use larder_config::setting;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_keyspace::cache::{Invalidation, Target};
use larder_metadata::{DelayedFlush, MetadataCommand};
use std::sync::Arc;
use std::time::Duration;

/// How often a flush that is due is tried, and a node checks whether it leads now.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The longest wait before the wall clock is read again.
const WAIT_MAX: Duration = Duration::from_secs(1);

impl CacheSteps {
    /// Flushes at `due_ms`, or at once. Either replaces an earlier delayed flush.
    pub async fn flush_all(&self, sender: Sender, due_ms: Option<UnixMs>) -> Result<(), StepFailure> {
        let due_ms = due_ms.filter(|due_ms| *due_ms > self.router.env.unix_ms());
        let delayed = due_ms.map(|due_ms| DelayedFlush { database: sender.options.database.0, due_ms });
        if let Some(metadata) = self.router.routes.metadata() {
            let recorded = metadata.propose(MetadataCommand::SetDelayedFlush(delayed)).await;
            recorded.map_err(|_| StepFailure::Failed(Failure::Uncertain))?;
        }
        if delayed.is_some() { Ok(()) } else { self.flush_strings(sender).await }
    }

    /// Spares protected keys and those of job queues. Their patterns travel in the log, so that all replicas agree.
    async fn flush_strings(&self, sender: Sender) -> Result<(), StepFailure> {
        let protected = self.router.node.settings().get(setting!("maxmemory-protect"));
        let rules = [&protected[..], SPARED].into_iter().flat_map(protection::parse).flatten();
        let target = Target::strings(rules.map(|(_, pattern)| pattern));
        self.invalidate(sender, &Invalidation::new(target, false)).await
    }

    /// Runs delayed flushes while this node leads the metadata group, until the future is dropped.
    pub fn run_delayed_flushes(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(metadata) = self.router.routes.metadata() else { return };
            loop {
                let state = metadata.state();
                let Some(flush) = state.delayed_flush else {
                    metadata.changed(&state).await;
                    continue;
                };
                let left = Duration::from_millis(flush.due_ms.saturating_sub(self.router.env.unix_ms()));
                if left.is_zero() && metadata.leads() && !self.router.node.clients().pause.holds(true) {
                    let options = CommandOptions { database: DatabaseNo(flush.database), ..CommandOptions::default() };
                    if self.flush_strings(Sender { options, client: ClientId::NONE }).await.is_ok() {
                        // Until that is recorded, the flush would run again.
                        while metadata.propose(MetadataCommand::EndDelayedFlush(flush)).await.is_err() {
                            (self.router.env.sleep)(RETRY_PAUSE).await;
                        }
                    }
                }
                let wait = if left.is_zero() { RETRY_PAUSE } else { left.min(WAIT_MAX) };
                self.router.env.timeout(wait, metadata.changed(&state)).await;
            }
        })
    }
}
