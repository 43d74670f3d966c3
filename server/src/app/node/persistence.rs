//! SAVE, BGSAVE and the checkpoint after FLUSHALL on a running node.

use super::Node;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_engine::node::{CheckpointRequest, Persistence, PersistenceStats};
use std::sync::Arc;

impl Persistence for Node {
    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        self.on_core(Arc::clone(&self.checkpointer).serve(order, everywhere))
    }

    fn persist_flush(&self, everywhere: bool) -> BoxFuture<'static, ()> {
        self.cores[0].spawn(Arc::clone(&self.checkpointer).persist_flush(everywhere)).map(drop).boxed()
    }

    fn persistence_stats(&self) -> PersistenceStats {
        self.checkpointer.stats()
    }
}
