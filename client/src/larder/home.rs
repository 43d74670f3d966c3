//! Runs work on the runtime that drives the connections.

use tokio::task::JoinSet;

use super::{Larder, RUNTIME_ENDED, ended};
use crate::Error;

impl Larder {
    /// Runs `work` on the runtime that called [`Larder::connect`], until this call is dropped.
    ///
    /// A socket belongs to the runtime on which it was opened. A caller's runtime may shut down or stop being driven
    /// while the socket is still in use.
    pub(super) async fn on_client_runtime<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        if self.inner.queue.is_closed() {
            return Err(Error::Unsent(RUNTIME_ENDED.into()));
        }
        // Unlike a `JoinHandle`, a `JoinSet` aborts its task when dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn_on(work, &self.inner.runtime);
        match tasks.join_next().await {
            Some(Ok(result)) => result,
            // The runtime has ended meanwhile.
            _ => Err(ended()),
        }
    }
}
