//! SAVE, BGSAVE and the checkpoint after FLUSHALL on a running node.

use super::Node;
use crate::app::checkpointer;
use crate::app::checkpointer::Checkpointer;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_cluster::recovery::checkpoint::Pace;
use larder_engine::node::{CheckpointRequest, Persistence, PersistenceStats};

impl Persistence for Node {
    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        let Some(node) = self.me.upgrade() else {
            return ready(Err("ERR this node is stopping".into())).boxed();
        };
        let wait = order == CheckpointRequest::Wait;
        self.on_core(async move {
            Checkpointer::abort_throttled(&node).await;
            let begun = match order {
                CheckpointRequest::Queue => Ok(Checkpointer::queue(&node)),
                _ => Checkpointer::begin(&node, Pace::Fast).map(Some),
            };
            let here = async {
                match begun? {
                    Some(done) if wait => {
                        let saved = done.await.unwrap_or_else(|_| Err("no thread".into()));
                        saved.map(|()| true).map_err(|error| format!("ERR {error}"))
                    }
                    begun => Ok(begun.is_some()),
                }
            };
            let elsewhere = async {
                match everywhere {
                    true => node.cluster.checkpoint_peers(wait).await.map_err(|error| format!("ERR {error}")),
                    false => Ok(()),
                }
            };
            let (here, elsewhere) = futures::join!(here, elsewhere);
            let begun = here?;
            elsewhere.map(|()| begun)
        })
    }

    fn persist_flush(&self, everywhere: bool) -> BoxFuture<'static, ()> {
        let saving = self.me.upgrade().map(|node| self.cores[0].spawn(checkpointer::persist_flush(node, everywhere)));
        futures::future::OptionFuture::from(saving).map(drop).boxed()
    }

    fn saves(&self) -> PersistenceStats {
        self.saver.stats(self)
    }
}
