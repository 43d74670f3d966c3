//! A simulated node as commands see it.

use super::network::Network;
use super::runtime::{Sim, env};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::search_catalog::{Catalog, CatalogChange};
use larder_base::topology::Topology;
use larder_cluster::member::Member;
use larder_commands::stub_node::{Cluster, StubNode};
use larder_config::Settings;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::{CatalogOutcome, Clients, Load, MergeError};
use larder_engine::services::observers::Observers;
use larder_metadata::{Applied, MetadataCommand, MetadataError, Refused};
use larder_telemetry::Stats;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The node that is this member; commands are counted in `stats`.
pub fn of(member: Arc<Member<Sim>>, network: Weak<Network>, stats: Arc<Stats>) -> StubNode {
    let mut node = StubNode::empty(Settings::default(), Topology::clone(&member.routes.topology()));
    node.facts.run_id = format!("{:020}{:020}", member.me.node.0, member.me.incarnation.0);
    (node.clients, node.stats) = (Clients::new(member.me.node, Arc::default()), stats);
    node.cluster = Some(Box::new(Simulated(member, network)));
    node
}

struct Simulated(Arc<Member<Sim>>, Weak<Network>);

impl Cluster for Simulated {
    fn topology(&self) -> Arc<Topology> {
        self.0.routes.topology()
    }

    fn settings_changed(&self, node: &StubNode) {
        let observers = Observers::wanted(node);
        self.0.routes.partitions().configure("observers", move |state| state.observers = observers.clone());
    }

    fn env(&self) -> Env {
        env()
    }

    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.0.messages.ask_others(request)
    }

    fn link_changes(&self) -> u64 {
        self.0.messages.link_changes()
    }

    fn leader_fingerprint(&self) -> Option<u64> {
        self.0.leader_fingerprint()
    }

    fn level(&self) -> FeatureLevel {
        self.0.metadata.state().level
    }

    fn losses(&self) -> u64 {
        self.0.metadata.state().losses()
    }

    /// The memory of the nodes that this one reaches.
    fn loads(&self) -> BTreeMap<u32, Load> {
        let (Some(network), me) = (self.1.upgrade(), self.0.me.node) else { return BTreeMap::new() };
        let load = |member: &Member<Sim>| {
            let (used_bytes, budget_bytes) = (member.budget.used_bytes() as u64, member.budget.limit_bytes() as u64);
            (member.me.node.0, Load { used_bytes, budget_bytes, ..Load::default() })
        };
        let is_reached = |member: &&Member<Sim>| member.me.node == me || network.reaches(me, member.me.node);
        network.nodes().iter().map(|node| &*node.member).filter(is_reached).map(load).collect()
    }

    fn search_catalog(&self) -> Catalog {
        self.0.metadata.state().search_catalog.clone()
    }

    fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'static, CatalogOutcome> {
        let (metadata, request) = (Arc::clone(&self.0.metadata), (env().random)() >> 1);
        Box::pin(async move {
            let (revision, outcome) = match metadata.propose(MetadataCommand::ChangeCatalog { request, change }).await {
                Ok(Applied::Revision(revision)) => (revision, Ok(())),
                Ok(_) => return Ok(Ok(())),
                Err(MetadataError::Refused(Refused::Catalog { reason, revision })) => (revision, Err(reason)),
                Err(error) => return Err(error.to_string().into()),
            };
            // Only this node is waited for, so the others may lag as unresponsive ones do.
            loop {
                let state = metadata.state();
                if state.revision() >= revision {
                    return Ok(outcome);
                }
                metadata.changed(&state).await;
            }
        })
    }

    fn key_plan(&self) -> KeyPlan {
        self.0.metadata.state().keys
    }

    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        let metadata = Arc::clone(&self.0.metadata);
        Box::pin(async move {
            match metadata.propose(MetadataCommand::Keys(order)).await {
                Ok(Applied::MovingToEpoch(map_epoch)) => Ok(map_epoch),
                Ok(_) => Ok(metadata.state().keys.map_epoch),
                Err(error) => {
                    let refused = matches!(error, MetadataError::Refused(_));
                    Err(MergeError { refused, reason: error.to_string() })
                }
            }
        })
    }
}
