//! The metadata group, for the commands of a running node.

use super::Node;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::search_catalog::{Catalog, CatalogChange};
use larder_base::users::Users;
use larder_engine::node::{CatalogOutcome, MergeError, Metadata, UpdateError};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Metadata for Node {
    fn level(&self) -> FeatureLevel {
        self.cluster.state().level
    }

    fn losses(&self) -> u64 {
        self.cluster.state().losses()
    }

    fn key_plan(&self) -> KeyPlan {
        self.cluster.state().keys
    }

    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.request_key_plan(order).await })
    }

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.colocate_partitions().await })
    }

    fn libraries(&self) -> Libraries {
        self.cluster.state().libraries.clone()
    }

    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.set_libraries(libraries).await })
    }

    fn search_catalog(&self) -> Catalog {
        self.cluster.state().search_catalog.clone()
    }

    fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'static, CatalogOutcome> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.change_search_catalog(change).await })
    }

    fn users(&self) -> Users {
        self.cluster.state().users.clone()
    }

    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.set_users(users).await })
    }

    fn set_cluster_settings(&self, settings: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        let stores_events = settings.get("notify-keyspace-stream").is_some_and(|stream| !stream.is_empty());
        let dispatcher = self.dispatcher().filter(|_| stores_events);
        self.on_core(async move {
            if let Some(dispatcher) = dispatcher
                && !dispatcher.placement.merge_keys().await
            {
                let reason = "notify-keyspace-stream needs single-partition mode: run `larder keys together` first";
                return Err(UpdateError::Refused(reason.to_owned()));
            }
            cluster.set_cluster_settings(settings).await
        })
    }

    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        let (cluster, settings) = (Arc::clone(&self.cluster), Arc::clone(&self.settings));
        // `keep_settings_declared` retries after a failure.
        self.cores[0].spawn(async move { cluster.declare_settings(&settings).await }).map(drop).boxed()
    }
}
