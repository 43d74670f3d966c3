//! A simulated node as commands see it. Only what data commands and CLIENT TRACKING need is implemented.

use super::runtime::{Sim, env};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::ids::DatabaseNo;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, Topology};
use larder_cluster::member::Member;
use larder_cluster::metadata::{Applied, MetadataCommand, MetadataError};
use larder_config::Settings;
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::session::Clients;
use larder_engine::exec::observers::Observers;
use larder_engine::node::{
    CheckpointRequest, ClusterStatus, KeyspaceStats, Link, MemoryStats, MergeError, NodeFacts, NodePort,
    PersistenceStats, ShutdownMode, SlotKeys,
};
use larder_telemetry::Stats;
use std::sync::Arc;

pub struct Port {
    clients: Clients,
    settings: Settings,
    stats: Arc<Stats>,
    facts: NodeFacts,
    member: Arc<Member<Sim>>,
}

impl Port {
    /// A port for the node that is this member; commands are counted in `stats`.
    pub fn new(member: Arc<Member<Sim>>, stats: Arc<Stats>) -> Self {
        let facts = NodeFacts {
            run_id: format!("{:020}{:020}", member.me.node.0, member.me.incarnation.0),
            started_ms: 0,
            started_boot_ns: 0,
            bind: Vec::new(),
            client_port: 6379,
            cluster_port: 7379,
        };
        Self {
            clients: Clients::new(member.me.node, Arc::default()),
            settings: Settings::default(),
            stats,
            facts,
            member,
        }
    }
}

/// The reply to requests that no simulated client makes.
fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, String>> {
    Box::pin(async { Err("ERR not in a simulation".into()) })
}

impl NodePort for Port {
    fn clients(&self) -> &Clients {
        &self.clients
    }

    fn topology(&self) -> Arc<Topology> {
        self.member.routes.topology()
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn settings_changed(&self) {
        let observers = Observers::wanted(self);
        self.member.routes.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
    }

    fn env(&self) -> Env {
        env()
    }

    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.member.messages.ask_others(request)
    }

    fn leader_fingerprint(&self) -> u64 {
        self.member.routes.leader_fingerprint()
    }

    fn link_changes(&self) -> u64 {
        self.member.messages.link_changes()
    }

    fn key_plan(&self) -> KeyPlan {
        self.member.metadata.state().keys
    }

    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        let metadata = Arc::clone(&self.member.metadata);
        Box::pin(async move {
            match metadata.propose(MetadataCommand::Keys(order)).await {
                Ok(Applied::Arranging(layout)) => Ok(layout),
                Ok(_) => Ok(metadata.state().keys.layout),
                Err(error) => {
                    let refused = matches!(error, MetadataError::Refused(_));
                    Err(MergeError { refused, reason: error.to_string() })
                }
            }
        })
    }

    fn stats(&self) -> &Stats {
        &self.stats
    }

    fn facts(&self) -> &NodeFacts {
        &self.facts
    }

    fn keyspace(&self) -> KeyspaceStats {
        KeyspaceStats::default()
    }

    fn memory(&self) -> MemoryStats {
        MemoryStats::default()
    }

    fn readiness(&self) -> Result<(), String> {
        Ok(())
    }

    fn shutdown(&self, _mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn save(&self, _order: CheckpointRequest, _everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        unsupported()
    }

    fn saves(&self) -> PersistenceStats {
        PersistenceStats::default()
    }

    fn abort_shutdown(&self) -> bool {
        false
    }

    fn slot_keys(&self, _database: DatabaseNo, _slot: u16, _limit: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        Box::pin(async { SlotKeys::default() })
    }

    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        Box::pin(async { ClusterStatus::default() })
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        unreachable!("clients of the simulation operate no cluster")
    }

    fn drain(&self, _node: String, _cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn remove(&self, _node: String, _force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn meet(&self, _other: HostPort, _peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }
}
