//! A running node as its HTTP port sees it.

use super::Node;
use crate::app::{activity, metrics, overview};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_commands::cluster::larder::top;
use larder_config::setting;
use larder_telemetry::{ClusterPage, Probe};
use rustls::ServerConfig;
use std::sync::Arc;

impl Probe for Node {
    fn metrics(&self) -> String {
        metrics::render(self)
    }

    fn overview(&self) -> BoxFuture<'static, String> {
        match self.me.upgrade() {
            Some(node) => Box::pin(overview::render(node)),
            None => ready(String::new()).boxed(),
        }
    }

    fn keys(&self) -> Option<BoxFuture<'static, String>> {
        let (node, names_keys) = (self.me.upgrade()?, overview::names_keys(&self.settings));
        Some(Box::pin(async move {
            let affinity = match node.dispatcher().filter(|_| names_keys) {
                Some(dispatcher) => dispatcher.placement.list_rules(&node.cluster.state()).await,
                None => Default::default(),
            };
            top::of_all_nodes(&*node, names_keys, affinity).await
        }))
    }

    fn cluster_page(&self, page: ClusterPage) -> Option<String> {
        Some(activity::page(self, page))
    }

    fn ready(&self) -> Result<(), String> {
        self.ensure_running()?;
        self.cluster.wants_clients()
    }

    fn token(&self) -> String {
        self.settings.get(setting!("http-token"))
    }

    fn https(&self) -> Option<Arc<ServerConfig>> {
        self.certificates.loaded.as_ref().map(|certificates| certificates.http())
    }
}
