//! One node: a member of the cluster as in a process, a dispatcher and the clients' connections.
//!
//! Only the links, the metadata group and the clients' sockets are simulated.

use super::disk;
use super::forwarding::{Arrivals, Connections};
use super::link::Link;
use super::metadata::{MetadataGroup, View};
use super::network::Network;
use super::port;
use super::runtime::{Pid, Sim, boot_ns, current, env, ms, sleep, spawn, spawn_on};
use bytes::Bytes;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_base::topology::HostPort;
use larder_cluster::member::{Member, MemberDependencies, slowness};
use larder_cluster::replicas::recovery::inspection::Inspection;
use larder_cluster::rpc::addresses::MemberAddress;
use larder_cluster::rpc::service;
use larder_dispatch::placement::KeyPlacement;
use larder_dispatch::{Dispatcher, MemoryGate};
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::address::Address;
use larder_engine::client::{Client, PortKind};
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::scripting::propagation;
use larder_engine::services::{exchange, watchdog};
use larder_engine::spec::table;
use larder_frontend::executor::ClientExecutor;
use larder_keyspace::compression::{CompressionMode, Compressor};
use larder_keyspace::{EvictionPolicy, LfuParameters};
use larder_metadata::{Applied, MetadataCommand, MetadataError, Registration};
use larder_protocol::{CommandBatch, ProtocolVersion, ReplyBuffer, RequestDecoder};
use larder_replication::partition::maintenance::Maintenance;
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of commands that a connection decodes at once.
const BATCH_COMMANDS_MAX: usize = 64;

/// A running node.
pub struct Node {
    arrivals: Arrivals,
    pub pid: Pid,
    pub member: Arc<Member<Sim>>,
    pub dispatcher: Arc<Dispatcher>,
    port: Arc<dyn NodePort>,
    maintenance: Arc<Maintenance>,
}

/// What a machine's disk stores about its node.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Its name.
    pub name: NodeName,
    /// The machine's peer port, which stands for its address. A machine that loses its disk keeps it.
    pub port: u16,
    /// The last incarnation number taken, by the last start or by a replica that was renewed since.
    pub numbers: Arc<Mutex<Incarnation>>,
    /// The cluster, once it has joined.
    pub cluster: Option<[u8; 20]>,
    /// Its number, once it has one.
    pub no: Option<NodeNo>,
}

/// The settings that all nodes of a run start with.
#[derive(Debug, Clone, Copy)]
pub struct NodeSettings {
    /// The feature level whose defaults apply.
    pub level: FeatureLevel,
    /// Memory limit in bytes; 0 means none.
    pub memory_bytes: usize,
    /// Eviction policy.
    pub policy: EvictionPolicy,
    /// The value of `maxmemory-protect`.
    pub protected: &'static str,
    /// Whether a mirror reads the change logs.
    pub has_mirror: bool,
    /// Whether nodes maintain search indexes in the background.
    pub has_indexes: bool,
    /// Whether clients use client-side caching, so that nodes must send each other invalidations.
    pub sends_invalidations: bool,
    /// Whether nodes plan layouts, migrate keys and learn rules.
    pub migrates: bool,
    /// The number of zones; 0 for none.
    pub zones: u16,
    /// Whether nodes compress their values in two starts of three.
    pub compresses: bool,
    /// Whether all nodes read by the read index, and not only one in four.
    pub uses_read_index: bool,
    /// Whether connections have room for only a few bytes of replies.
    pub cuts_replies: bool,
    /// Whether a node's restart marker is lost when its process ends.
    pub loses_markers: bool,
}

/// Less than most replies, and more than the shortest.
const SCALED_ROOM_BYTES: usize = 12;
/// About two rows.
const SEARCH_SLICE_COST: u64 = 2000;

impl NodeSettings {
    fn compression(self, me: ReplicaId) -> CompressionMode {
        let compresses = self.compresses && !(me.node.0 + me.incarnation.0).is_multiple_of(3);
        if compresses { CompressionMode::Always } else { CompressionMode::No }
    }
}

/// Registers the node and starts to serve. Runs in the node's own process; `None` if the metadata group refuses the
/// node.
pub async fn start(
    network: Arc<Network>,
    metadata: Arc<MetadataGroup>,
    identity: Identity,
    settings: NodeSettings,
    disk: Option<Arc<disk::Disk>>,
) -> Option<Arc<Node>> {
    let incarnation = *identity.numbers.lock();
    let address = |port| HostPort { host: "sim".into(), port };
    // The token lets the metadata group distinguish a second process with the same data from a retry after a lost
    // reply.
    let token = match planted(Bug::RestartReusesId) {
        true => u64::from(identity.name.0[0]),
        false => current().draw(rand::Rng::next_u64),
    };
    let inspect = |disk: Arc<disk::Disk>| {
        (Inspection::take(disk.path(), identity.cluster, token, incarnation).expect("the disk works"), disk)
    };
    let disk = disk.map(inspect);
    let registration = Registration {
        cluster: identity.cluster,
        name: identity.name,
        incarnation,
        token,
        resumes: disk.as_ref().map(|(inspection, _)| inspection.resumes()).unwrap_or_default(),
        client: address(6379),
        cluster_address: address(20_000 + identity.port),
        peer: address(identity.port),
        weight: 1 << 30,
        zone: identity.port.checked_rem(settings.zones).map(|zone| zone.to_string()),
        version: env!("CARGO_PKG_VERSION").into(),
    };
    let pid = current().process();
    let no = register(&network, &metadata, &identity, &registration).await?;
    if !network.starts(no, pid, identity.port) {
        return None;
    }
    let me = ReplicaId { node: no, incarnation };
    let state = loop {
        let state = metadata.state(no);
        if state.nodes.get(&no).is_some_and(|node| node.incarnation == me.incarnation) {
            break state;
        }
        sleep(ms(20)).await;
    };
    let link = Link { network: Arc::downgrade(&network), metadata: Arc::clone(&metadata), me: no };
    let surroundings = MemberDependencies {
        env: env(),
        metadata: Arc::new(View { metadata, me: no }),
        links: Arc::new(link.clone()),
        forwarder: Arc::new(Connections::new(link.clone(), pid)),
        rpc: Arc::new(link.clone()),
        cores: vec![Box::new(|task| spawn(task))],
        machine_bytes: 0,
        compressor: Compressor::new(settings.compression(me)),
    };
    let node = Arc::new(Node::new(pid, Member::new(me, surroundings)?, &network, settings));
    if let Some((inspection, disk)) = disk {
        disk::attach(&node.member, &state, &disk, inspection);
    }
    network.attach(Arc::clone(&node));
    let numbers = identity.numbers;
    node.member.run(move || {
        let mut last = numbers.lock();
        last.0 += 1;
        Ok(*last)
    });
    spawn(link.poll_peers(MemberAddress { no, incarnation, peer: registration.peer }));
    Some(node)
}

/// Registers the node with the metadata group, and meanwhile tells its peers its address. `None` if it is refused.
async fn register(
    network: &Arc<Network>,
    metadata: &Arc<MetadataGroup>,
    identity: &Identity,
    registration: &Registration,
) -> Option<NodeNo> {
    let incarnation = registration.incarnation;
    let registering = async {
        loop {
            match metadata.propose(identity.no, MetadataCommand::RegisterNode(registration.clone())).await {
                Ok(Applied::Registered { no }) => break Some(no),
                Ok(_) | Err(MetadataError::Refused(_)) => break None,
                Err(_) => sleep(ms(200)).await,
            }
        }
    };
    let introducing = async {
        loop {
            if let Some(no) = identity.no {
                network.introduce(&MemberAddress { no, incarnation, peer: registration.peer.clone() }, metadata);
            }
            sleep(ms(50 + super::network::below(200))).await;
        }
    };
    tokio::select! {
        biased;
        no = registering => no,
        () = introducing => unreachable!("it goes on until the node is registered"),
    }
}

impl Node {
    fn new(pid: Pid, member: Arc<Member<Sim>>, network: &Arc<Network>, settings: NodeSettings) -> Self {
        let Member { routes, budget, .. } = &*member;
        // One thread never finds a lock taken.
        routes.partitions().iter().step_by(2).for_each(|partition| partition.assume_contention());
        let is_far = settings.uses_read_index || (env().random)().is_multiple_of(4);
        member.replicas.follower_reads().set(true, Duration::from_millis(if is_far { 0 } else { 5 }));
        member.slowness.set_threshold(Duration::from_millis(15));
        let stats = Arc::new(Stats::new(table::named().len()));
        let maintenance =
            Maintenance::within(env(), Arc::clone(routes.partitions()), Arc::clone(budget), Arc::clone(&stats));
        budget.scale_down();
        maintenance.protect(|| settings.protected.into());
        maintenance.configure(settings.memory_bytes, settings.policy, LfuParameters::default());
        spawn(Arc::clone(&maintenance).run());
        if budget.compressor.mode() == CompressionMode::Always {
            spawn(Arc::clone(&maintenance).run_compression());
        }
        let port: Arc<dyn NodePort> =
            Arc::new(port::of(Arc::clone(&member), Arc::downgrade(network), Arc::clone(&stats)));
        port.settings().adopt_level(settings.level);
        // The documents are few, so only tiny slices divide a search.
        _ = port.clients().searches.slice_cost.set(SEARCH_SLICE_COST);
        if settings.cuts_replies {
            port.clients().replies.credit.scale_down(SCALED_ROOM_BYTES);
        }
        if settings.has_mirror {
            // The change logs take their size from it.
            port.settings().set(&[("maxmemory".into(), settings.memory_bytes.to_string())]).expect("a valid limit");
        }
        if settings.sends_invalidations {
            port.settings().set(&[("notify-keyspace-events".into(), "K$".into())]).expect("valid classes");
            port.settings_changed();
        }
        if settings.sends_invalidations || settings.migrates {
            spawn(member.messages.serve(&port));
            spawn(watchdog::run(Arc::downgrade(&port)));
            spawn(propagation::learn(Arc::downgrade(&port)));
        }
        let gate = Arc::clone(&maintenance) as Arc<dyn MemoryGate>;
        let dispatcher = Dispatcher::within(env(), Arc::clone(routes), Arc::clone(&port), gate, stats);
        spawn(dispatcher.recover_transactions());
        if settings.has_indexes {
            spawn(dispatcher.searches.maintain());
        }
        if settings.migrates {
            dispatcher.placement.tasks().into_iter().for_each(spawn);
        } else {
            spawn(KeyPlacement::complete_abandoned_merges(Arc::downgrade(&dispatcher.placement)));
        }
        Self { pid, member, dispatcher, port, maintenance, arrivals: Arrivals::default() }
    }

    /// Like CONFIG SET maxmemory; runs in this node's process.
    pub fn double_memory_limit(&self) {
        let limit_bytes = 2 * self.member.budget.limit_bytes();
        self.maintenance.configure(limit_bytes, EvictionPolicy::VolatileLru, LfuParameters::default());
    }

    pub fn keys_migrated(&self) -> u64 {
        self.port.stats().migrated_keys.get()
    }

    /// Number of resyncs of this node's replicas.
    pub fn replicas_resynced(&self) -> u64 {
        self.port.stats().replicas_resynced.get()
    }

    /// Serves a request of another node; runs in this node's process.
    pub async fn serve(self: Arc<Self>, from: NodeNo, number: u8, body: Bytes) -> Bytes {
        match number {
            service::FORWARD => self.arrivals.serve(&self.dispatcher, from, body).await,
            service::WAIT => self.dispatcher.serve_encoded(from, body).await,
            service::MESSAGES => match PeerRequest::decode(body.clone()) {
                Some(PeerRequest::Batch(_) | PeerRequest::WatchdogPoll) | None => {
                    self.member.messages.answer(from, body).await
                }
                Some(request) => exchange::answer(&*self.port, request),
            },
            service::PROBE => slowness::answer_probe(&self.member, from, body).await,
            service::LEADERS | service::STALLS | service::SLOWNESS => {
                self.member.on_message(from, number, body);
                Bytes::new()
            }
            _ => self.member.answer(number, body).await,
        }
    }

    /// Connects a client. Each message from it is a whole batch; each message to it has all replies to one batch, or
    /// invalidations.
    pub fn connect(self: &Arc<Self>, port: PortKind) -> Connection {
        let (requests, mut incoming) = mpsc::unbounded_channel::<Vec<u8>>();
        let (outgoing, replies) = mpsc::unbounded_channel();
        let node = Arc::clone(self);
        spawn_on(self.pid, async move {
            let address = ([127, 0, 0, 1], 1).into();
            let client =
                node.port.clients().register(Address::Tcp(address), Address::Tcp(address), boot_ns() / 1_000_000);
            let _registered = ClientGuard(&*node.port, client.id);
            let session = Session::new(Arc::clone(&client), port, true);
            let mut executor = ClientExecutor::new(Arc::clone(&node.dispatcher), session);
            let (mut decoder, mut batch) = (RequestDecoder::default(), CommandBatch::default());
            let mut out = ReplyBuffer::default();
            decoder.set_authenticated(true);
            while let Some(input) = next_input(&client, &mut incoming, &outgoing).await {
                let (mut from, mut replies) = (0, Vec::new());
                while from < input.len() {
                    let used =
                        decoder.decode(&input[from..], &mut batch, BATCH_COMMANDS_MAX).expect("it is well-formed");
                    let mut at = 0;
                    while at < batch.len() {
                        at = executor.execute(&input[from..], &batch, at, &mut out).await;
                        if executor.is_parked() {
                            tokio::select! {
                                biased;
                                () = executor.finish_wait(&mut out) => {}
                                more = incoming.recv() => {
                                    assert!(more.is_none(), "nothing is sent behind a command that waits");
                                    return;
                                }
                            }
                        }
                        // The executor goes on only once a long output is written.
                        replies.extend_from_slice(&out.take());
                    }
                    from += used;
                }
                executor.until_logged().await;
                if current().has_panicked() || outgoing.send(replies.into()).is_err() {
                    return;
                }
            }
        });
        Connection { pid: self.pid, requests, replies }
    }
}

/// Unregisters a client when its connection ends.
struct ClientGuard<'a>(&'a dyn NodePort, u64);

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.0.clients().unregister(self.1);
    }
}

/// The next batch of a client. Until it comes, messages for the client are sent, as `net::connection` does.
async fn next_input(
    client: &Client,
    incoming: &mut mpsc::UnboundedReceiver<Vec<u8>>,
    outgoing: &mpsc::UnboundedSender<Bytes>,
) -> Option<Vec<u8>> {
    loop {
        let Some(inbox) = client.inbox() else { return incoming.recv().await };
        tokio::select! {
            biased;
            () = client.until_interrupted() => return None,
            () = inbox.arrives() => {
                let mut out = ReplyBuffer::new(ProtocolVersion::Resp3);
                inbox.take(&mut out, usize::MAX);
                outgoing.send(out.take()).ok()?;
            }
            input = incoming.recv() => return input,
        }
    }
}

/// A client's end.
pub struct Connection {
    /// The node's process.
    pub pid: Pid,
    /// Batches to the node.
    pub requests: mpsc::UnboundedSender<Vec<u8>>,
    /// Their replies.
    pub replies: mpsc::UnboundedReceiver<Bytes>,
}
