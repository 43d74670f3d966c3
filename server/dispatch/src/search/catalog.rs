//! The requests of searches to the metadata group. A search of a known index never waits for it.

use crate::router::Router;
use larder_base::search_catalog::CatalogChange;
use larder_commands::search::{Access, current_catalog};
use larder_engine::CommandError;
use larder_search::FieldNo;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a confirmation that the catalog is current is reused, since each costs an entry in the metadata log.
const CONFIRMATION_NS: u64 = 500_000_000;
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const UNCONFIRMED: CommandError =
    CommandError::text("CLUSTERDOWN this node does not know the index, and cannot get the current definitions");

#[derive(Default)]
struct Confirmation {
    until_ns: u64,
    has_succeeded: bool,
}

#[derive(Default)]
pub(super) struct CatalogClient {
    latest: tokio::sync::Mutex<Confirmation>,
    /// The TEXT fields that were proposed, but are not in the local catalog yet.
    proposed: Arc<parking_lot::Mutex<BTreeSet<(u64, FieldNo)>>>,
}

impl CatalogClient {
    /// Brings the local catalog up to date if it lacks the index of a command.
    pub async fn await_index(&self, router: &Router, access: &Access<'_>) -> Result<(), CommandError> {
        let is_known = router.node.search_catalog().find(access.database, &access.args[1]).is_some();
        let is_current = is_known
            || router.routes.topology().nodes.len() == 1
            || router.env.timeout(CONFIRMATION_TIMEOUT, Box::pin(self.confirm(router))).await == Some(true);
        if is_current { Ok(()) } else { Err(UNCONFIRMED) }
    }

    async fn confirm(&self, router: &Router) -> bool {
        let asked_ns = (router.env.boot_ns)();
        let mut latest = self.latest.lock().await;
        if asked_ns >= latest.until_ns {
            // An attempt that is cancelled counts too, since its proposal goes on.
            *latest = Confirmation { until_ns: (router.env.boot_ns)() + CONFIRMATION_NS, has_succeeded: false };
            latest.has_succeeded = current_catalog(&*router.node).await.is_ok();
        }
        latest.has_succeeded
    }

    /// Proposes permanent indexes of these TEXT fields on all replicas, so that a failover need not build them.
    pub fn propose_fields(&self, router: &Router, fields: &BTreeSet<(u64, FieldNo)>) {
        let catalog = router.node.search_catalog();
        self.proposed.lock().retain(|(id, field)| catalog.by_id(*id).is_some() && !catalog.indexes_words(*id, *field));
        for &(id, field) in fields.iter().filter(|field| self.proposed.lock().insert(**field)) {
            let change = router.node.change_search_catalog(CatalogChange::IndexField { id, field });
            let proposed = Arc::clone(&self.proposed);
            router.detach(Box::pin(async move {
                if change.await.is_err() {
                    proposed.lock().remove(&(id, field));
                }
            }));
        }
    }
}
