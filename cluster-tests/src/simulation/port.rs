//! A simulated node as commands see it. Only what data commands and CLIENT TRACKING need is implemented.

use super::runtime::{Sim, env};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, NodeNo};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, Topology};
use larder_base::users::Users;
use larder_cluster::member::Member;
use larder_config::Settings;
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::session::{Client, Clients};
use larder_engine::exec::observers::Observers;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{
    Bus, CheckpointRequest, ClusterAdmin, ClusterStatus, ExternalReplication, KeyspaceStats, Link, MemoryStats,
    MergeError, Metadata, NodeFacts, NodePort, NodeStats, Persistence, PersistenceStats, ReplicationSource, SentKeys,
    ShutdownMode, SlotKeys, UpdateError,
};
use larder_metadata::{Applied, MetadataCommand, MetadataError};
use larder_telemetry::Stats;
use std::collections::BTreeMap;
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

/// The error for requests that no simulated client makes.
const UNSUPPORTED: &str = "ERR not in a simulation";

fn unsupported<T: Send + 'static>() -> BoxFuture<'static, Result<T, String>> {
    Box::pin(async { Err(UNSUPPORTED.into()) })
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
        self.member.routes.partitions().configure("observers", move |state| state.observers = observers.clone());
    }

    fn reload_certificates(&self) -> Result<(), String> {
        Err(UNSUPPORTED.into())
    }

    fn stats(&self) -> &Stats {
        &self.stats
    }

    fn facts(&self) -> &NodeFacts {
        &self.facts
    }

    fn env(&self) -> Env {
        env()
    }

    fn is_waiting(&self) -> bool {
        false
    }

    fn is_loading(&self) -> bool {
        false
    }

    fn readiness(&self) -> Result<(), String> {
        Ok(())
    }

    fn shutdown(&self, _mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn abort_shutdown(&self) -> bool {
        false
    }
}

impl NodeStats for Port {
    fn keyspace(&self) -> KeyspaceStats {
        KeyspaceStats::default()
    }

    fn memory(&self) -> MemoryStats {
        MemoryStats::default()
    }

    fn slot_keys(&self, _database: DatabaseNo, _slot: u16, _limit: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        Box::pin(async { SlotKeys::default() })
    }
}

impl Bus for Port {
    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.member.messages.ask_others(request)
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    fn link_changes(&self) -> u64 {
        self.member.messages.link_changes()
    }

    fn leader_fingerprint(&self) -> Option<u64> {
        self.member.leader_fingerprint()
    }

    fn peer_messages(&self) -> (u64, u64) {
        (0, 0)
    }
}

impl Metadata for Port {
    fn level(&self) -> FeatureLevel {
        self.member.metadata.state().level
    }

    fn key_plan(&self) -> KeyPlan {
        self.member.metadata.state().keys
    }

    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        let metadata = Arc::clone(&self.member.metadata);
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

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let reason = "this node cannot co-locate partitions".to_owned();
        Box::pin(ready(Err(MergeError { refused: true, reason })))
    }

    fn libraries(&self) -> Libraries {
        Libraries::default()
    }

    fn set_libraries(&self, _: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        Box::pin(ready(Err(UpdateError::Refused(UNSUPPORTED.into()))))
    }

    fn users(&self) -> Users {
        Users::default()
    }

    fn set_users(&self, _: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        Box::pin(ready(Err(UpdateError::Refused(UNSUPPORTED.into()))))
    }

    fn set_cluster_settings(&self, _: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        Box::pin(ready(Err(UpdateError::Refused(UNSUPPORTED.into()))))
    }

    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
}

impl Persistence for Port {
    fn save(&self, _order: CheckpointRequest, _everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        unsupported()
    }

    /// Simulated nodes have no save points, so FLUSHALL writes no checkpoint.
    fn persist_flush(&self, _: bool) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    fn persistence_stats(&self) -> PersistenceStats {
        PersistenceStats::default()
    }
}

impl ExternalReplication for Port {
    fn follow(&self, _: Option<(String, u16)>, _: &[u8]) -> Result<(), String> {
        Err(UNSUPPORTED.into())
    }

    fn followed(&self) -> Option<ReplicationSource> {
        None
    }

    fn send_items(&self, _: &Arc<Client>, _: &[u8], _: SentKeys) -> Result<(), String> {
        Err(UNSUPPORTED.into())
    }
}

impl ClusterAdmin for Port {
    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        Box::pin(async { ClusterStatus::default() })
    }

    fn plan(&self, _: Change) -> BoxFuture<'static, Result<Plan, String>> {
        Box::pin(async { Err(UNSUPPORTED.into()) })
    }

    fn drain(&self, _node: String, _cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn remove(&self, _node: String, _force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        unreachable!("clients of the simulation operate no cluster")
    }

    fn meet(&self, _other: HostPort, _peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        unsupported()
    }
}
