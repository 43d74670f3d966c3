//! Node startup: a node founds a cluster, joins one, or rejoins its own.
//!
//! ```text
//! member:   open metadata -> discover peers -> answer peers -> register -> raise an old level -> follow
//! new node: join, or found a cluster -> open metadata -> answer peers -> follow
//! ```
//! The node serves nothing before the last step.

use super::dispatcher::PeerDispatcher;
use super::link_security::{RecordedPolicy, check_founder, check_member};
use super::rotation::{agree_with_members, agree_with_seeds};
use super::{ClusterConfig, ClusterNode, GroupLink, MetadataLink};
use crate::error::ClusterError;
use crate::member::{Member, MemberDependencies};
use crate::membership::applicant::Applicant;
use crate::membership::bootstrap::ClusterlessService;
use crate::membership::claims::claim_addresses;
use crate::membership::compatibility::MemberStart;
use crate::membership::discovery::Discovery;
use crate::membership::identity::{ClusterMembership, DataDir};
use crate::membership::join::{confirmed, is_registered, others, register, until_state};
use crate::membership::late_network::{self, MissingAddress};
use crate::membership::seeds;
use crate::membership::startup_status::Stage;
use crate::replicas::manager::Spawn;
use crate::replicas::recovery::inspection::{Inspection, OpenParams};
use crate::rpc::addresses::{MemberAddress, MemberAddresses, PeerLinks};
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, TryFutureExt};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::hex;
use larder_base::ids::{NodeNo, ReplicaId};
use larder_base::libraries::Libraries;
use larder_base::random::secure_bytes;
use larder_base::search_catalog::CatalogChange;
use larder_base::topology::HostPort;
use larder_base::users::Users;
use larder_config::{database_limits, setting};
use larder_keyspace::compression::Compressor;
use larder_metadata::{
    DataDirError, MetadataCommand, MetadataGroup, MetadataState, MetadataTiming, Registration, Settings,
};
use larder_peer::{PeerIdentity, PeerService, Peers};
use larder_persist::checkpoint::{Metadata, StartupCheckpoint};
use larder_persist::wal::Wal;
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpListener;

/// How the node gets into its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartKind {
    /// It was a member when it was stopped.
    Member,
    /// It founds the cluster.
    Founder,
    /// It has just joined the cluster.
    Joined,
}

/// A node that has not joined or registered yet.
struct Startup {
    config: ClusterConfig,
    registration: Registration,
    peers: Arc<Peers>,
    /// See [`ClusterNode::has_older_files`].
    has_older_files: bool,
}

impl ClusterNode {
    /// Starts a node: it founds a cluster, joins one or comes back to its own. Peers connect to `listeners`. Returns
    /// once the node's incarnation is registered; before that it must not serve anything.
    ///
    /// # Errors
    /// If the cluster refuses the node, or the data directory fails. A peer that is unreachable is not an error: it is
    /// asked again.
    pub fn start(
        config: ClusterConfig,
        listeners: Vec<TcpListener>,
    ) -> BoxFuture<'static, Result<Arc<Self>, ClusterError>> {
        Box::pin(async move {
            let waiting = Arc::clone(&config.waiting);
            tokio::select! {
                started = Startup::start_node(config, listeners) => started,
                () = waiting.log_status() => unreachable!("the status is logged until the node has started"),
            }
        })
    }

    /// Whether this node has started from files of a feature level below [`FeatureLevel::ACCESS_CHANGES`].
    pub fn has_older_files(&self) -> bool {
        self.has_older_files
    }
}

impl Startup {
    async fn start_node(config: ClusterConfig, listeners: Vec<TcpListener>) -> Result<Arc<ClusterNode>, ClusterError> {
        let identity = config.data_dir.identity().clone();
        let mut who = PeerIdentity {
            cluster: identity.membership.map_or_else(String::new, |membership| hex::encode(&membership.cluster)),
            no: identity.membership.map_or(NodeNo(0), |membership| membership.no),
            name: identity.name,
            incarnation: identity.incarnation,
            version: env!("CARGO_PKG_VERSION").into(),
            process: u64::from_le_bytes(random()?),
            cores: config.cores.len().try_into().unwrap_or(u16::MAX),
            ..PeerIdentity::default()
        };
        let cluster = identity.membership.map(|membership| membership.cluster);
        let disk = Inspection::take(config.data_dir.path(), cluster, who.process, identity.incarnation)?;
        let registration = Registration {
            cluster,
            resumes: disk.resumes(),
            name: identity.name,
            incarnation: identity.incarnation,
            token: who.process,
            client: config.client.clone(),
            cluster_address: config.cluster.clone(),
            peer: config.peer.clone(),
            weight: config.weight,
            zone: config.zone.clone(),
            version: who.version.clone(),
        };
        let peers = Peers::new(config.secret.clone(), who.clone(), config.cores.clone());
        peers.set_tls(config.tls.clone());
        config.waiting.set_peers(&peers);
        for listener in listeners {
            tokio::spawn(Arc::clone(&peers).listen(listener).boxed());
        }
        let mut starting = Self { config, registration, peers, has_older_files: false };
        let (origin, membership) = starting.find_cluster(identity.membership).await?;
        if let Some(prepare) = starting.config.before_founding.take().filter(|_| origin == StartKind::Founder) {
            prepare().await.map_err(ClusterError::FirstLoad)?;
        }
        who.cluster = hex::encode(&membership.cluster);
        who.no = membership.no;
        starting.peers.set_me(who);
        let metadata = starting.open_metadata(origin, membership.no).await?;
        starting.has_older_files = origin == StartKind::Member && metadata.state().level < FeatureLevel::ACCESS_CHANGES;
        if starting.config.peer.port == 0
            && metadata.state().nodes.values().any(|node| node.no != membership.no && !node.state.is_gone())
        {
            return Err(ClusterError::NoPeerPort);
        }
        check_member(&starting.config, &metadata.state(), membership.no)?;
        starting.peers.set_cluster_policy(RecordedPolicy { states: metadata.subscribe(), me: membership.no });
        starting.config.waiting.set_metadata(&metadata);
        let ClusterConfig { join, listening, .. } = &starting.config;
        let missing = late_network::wait(&starting.peers, join, listening, &metadata.state(), membership.no).await;
        let missing_host = missing.as_ref().map(|missing| missing.host);
        let started = async move {
            let (dispatcher, discovery) =
                starting.connect_and_register(origin, membership, &metadata, missing_host).await?;
            starting.config.waiting.enter(Stage::Following);
            starting.complete(origin, disk, membership, metadata, &dispatcher, discovery).await
        };
        tokio::select! {
            started = started => started,
            Some(error) = OptionFuture::from(missing.as_ref().map(MissingAddress::until_replaced)) => Err(error),
        }
    }

    /// The cluster that the node belongs to: its own, one that admits it, or a new one.
    async fn find_cluster(
        &mut self,
        own: Option<ClusterMembership>,
    ) -> Result<(StartKind, ClusterMembership), ClusterError> {
        if let Some(membership) = own {
            return Ok((StartKind::Member, membership));
        }
        let ClusterConfig { join: seeds, waiting, listening, .. } = &self.config;
        let newcomer = Arc::new(ClusterlessService::default());
        let joined = match seeds.is_empty() {
            true => None,
            false => {
                agree_with_seeds(&self.peers, &self.config).await;
                self.peers.set_service(Arc::clone(&newcomer) as Arc<dyn PeerService>);
                let needs_all = self.config.settings.get(setting!("bootstrap-quorum")) == "all";
                let (peers, registration, replicas) = (&*self.peers, &mut self.registration, self.config.replicas);
                Applicant { peers, listening, registration, needs_all, replicas }
                    .join(seeds, waiting, &newcomer)
                    .await?
            }
        };
        if let Some(membership) = joined {
            return Ok((StartKind::Joined, membership));
        }
        check_founder(&self.peers.tls())?;
        Ok((StartKind::Founder, ClusterMembership { cluster: random()?, no: NodeNo(1) }))
    }

    async fn open_metadata(&mut self, origin: StartKind, me: NodeNo) -> Result<MetadataGroup, ClusterError> {
        let path = self.config.data_dir.path();
        match origin {
            StartKind::Member if !MetadataGroup::is_in(path) => {
                return Err(DataDirError::MetadataMissing { path: path.to_owned() }.into());
            }
            StartKind::Member => {}
            // Remove the leftovers of an earlier start that ended before the node had joined. That start acknowledged
            // nothing.
            StartKind::Founder | StartKind::Joined => MetadataGroup::forget(path)?,
        }
        let link = Arc::new(MetadataLink(Arc::clone(&self.peers)));
        Ok(MetadataGroup::open(path, me, link, MetadataTiming::default()).await?)
    }

    /// Starts to answer other nodes, and registers this start. `missing_host` is advertised, if there is one.
    async fn connect_and_register(
        &mut self,
        origin: StartKind,
        membership: ClusterMembership,
        metadata: &MetadataGroup,
        missing_host: Option<IpAddr>,
    ) -> Result<(Arc<PeerDispatcher>, Arc<Discovery>), ClusterError> {
        let Self { config, registration, peers, .. } = self;
        let addresses = Arc::new(MemberAddresses::new(peers, metadata, config.listening.clone()));
        let (state, mut seeds) = (metadata.state(), Vec::new());
        if origin == StartKind::Member {
            agree_with_members(peers, config, &state).await;
            let detected = seeds::own_host(&config.join, &config.listening, &state, membership.no).await;
            if let Some(host) = missing_host.or(detected) {
                let Registration { client, cluster_address, peer, .. } = registration;
                config.listening.adopt(host, [client, cluster_address, peer]);
            }
        }
        let incarnation = registration.incarnation;
        let place = MemberAddress { no: membership.no, incarnation, peer: registration.peer.clone() };
        let discovery = Arc::new(Discovery::new(peers, metadata, &addresses, place, &config.join));
        match origin {
            // Must happen before any peer can reach this node, and after the metadata file was created, since a member
            // without that file is refused.
            StartKind::Joined => config.data_dir.set_membership(Some(membership))?,
            StartKind::Founder => {}
            StartKind::Member => seeds = self.check_disk(membership.no, metadata, &discovery).await?,
        }
        let Self { config, registration, peers, .. } = self;
        let start = MemberStart { peers, metadata, registration, others: others(metadata, registration, &seeds) };
        if origin == StartKind::Member {
            start.check_others().await?;
        }
        config.waiting.set_member(registration.client.clone(), &discovery);
        let dispatcher = Arc::new(PeerDispatcher {
            metadata: metadata.clone(),
            peers: Arc::clone(peers),
            addresses: Arc::clone(&addresses),
            settings: Arc::clone(&config.settings),
            node: OnceLock::new(),
        });
        if origin == StartKind::Founder {
            let settings = Settings { partitions: config.partitions, replicas: config.replicas, hash_seed: random()? };
            metadata.bootstrap(membership.cluster, settings).await?;
            config.data_dir.set_membership(Some(membership))?;
            // Before any other node can register, so that this one gets number 1.
            metadata.propose(MetadataCommand::RegisterNode(registration.clone())).await?;
            if peers.tls().mode.is_none() {
                metadata.propose(MetadataCommand::RecordTls { is_required: true, last_node: membership.no }).await?;
            }
            if !config.initial_settings.is_empty() {
                let settings = config.initial_settings.clone();
                metadata.propose(MetadataCommand::SetClusterSettings { settings, only_new: true }).await?;
            }
        }
        peers.set_service(Arc::clone(&dispatcher) as Arc<dyn PeerService>);
        addresses.link();
        tokio::spawn(claim_addresses(Arc::clone(&discovery)).boxed());
        if origin == StartKind::Member {
            config.waiting.enter(Stage::Registering);
            tokio::select! {
                done = register(peers, metadata, registration, &seeds).and_then(|()| start.raise_level()) => done?,
                error = start.until_refused() => return Err(error),
                // The others have to learn where this node is now, or there may be no majority that could register it.
                error = discovery.discover_until_refused() => return Err(error),
            }
        }
        Ok((dispatcher, discovery))
    }

    /// Checks for a rolled-back disk, before this node answers any peer. Returns the peer addresses of the seeds.
    async fn check_disk(
        &self,
        me: NodeNo,
        metadata: &MetadataGroup,
        discovery: &Discovery,
    ) -> Result<Vec<HostPort>, ClusterError> {
        let Self { config, registration, peers, .. } = self;
        let confirmed = async {
            let seeds = seeds::peer_addresses(&config.join, &config.listening, &metadata.state()).await;
            (confirmed(peers, metadata, registration, &seeds, me).await, seeds)
        };
        let ((confirmed, seeds), asked) = futures::join!(confirmed, discovery.discover());
        asked?;
        let last = metadata.opened_at();
        if last < confirmed {
            let path = config.data_dir.path().to_owned();
            return Err(DataDirError::MetadataOutdated { path, last, confirmed }.into());
        }
        Ok(seeds)
    }

    /// Builds the complete node as soon as the cluster's settings are known.
    async fn complete(
        self,
        origin: StartKind,
        disk: Inspection,
        membership: ClusterMembership,
        metadata: MetadataGroup,
        dispatcher: &PeerDispatcher,
        discovery: Arc<Discovery>,
    ) -> Result<Arc<ClusterNode>, ClusterError> {
        let Self { config, registration, peers, has_older_files } = self;
        let me = ReplicaId { node: membership.no, incarnation: registration.incarnation };
        // Once it has this registration, the local metadata state has everything committed during the node's absence,
        // such as user changes.
        let state = until_state(&metadata, |state| is_registered(state, &registration)).await;
        config.waiting.enter(Stage::Opening);
        if origin == StartKind::Joined {
            agree_with_members(&peers, &config, &state).await;
        }
        let (is_alone, compressor) = (state.is_alone(me.node), Compressor::new(config.compression));
        let (stored, wal) = open_disk(disk, state, me, &config, Arc::clone(&compressor)).await?;
        if let Some(adopted) = stored.adopted_metadata() {
            adopt(&metadata, adopted).await?;
        }
        // Passing work between cores is expensive, so groups are kept close together (decision 0014).
        let cores = config.cores[..config.cores.len().div_ceil(2)].iter().cloned();
        let cores = cores.map(|core| Box::new(move |task| drop(core.spawn(task))) as Spawn).collect();
        let member = Member::new(
            me,
            MemberDependencies {
                env: Env::default(),
                metadata: Arc::new(metadata.clone()),
                links: Arc::clone(&discovery.addresses) as Arc<dyn PeerLinks>,
                forwarder: Arc::clone(&peers) as _,
                rpc: Arc::new(GroupLink(Arc::clone(&peers))),
                cores,
                machine_bytes: config.machine_bytes,
                compressor,
            },
        );
        let member = member.expect("a registered node has a cluster");
        if let Some(wal) = &wal {
            member.budget.watch_disk(wal.full_flag());
            member.budget.set_logs_alone(is_alone);
        }
        member.replicas.set_persistence(config.data_dir.path(), Arc::new(stored), wal);
        let node = Arc::new(ClusterNode {
            member: Arc::clone(&member),
            peers,
            metadata,
            cluster: membership.cluster,
            forward: OnceLock::new(),
            rejoin: OnceLock::new(),
            stopping: AtomicBool::new(false),
            addresses: Arc::clone(&discovery.addresses),
            is_new: AtomicBool::new(origin == StartKind::Joined),
            was_ready: AtomicBool::new(false),
            in_force: Default::default(),
            has_older_files,
            data_dir: config.data_dir.path().to_owned(),
        });
        let _ = dispatcher.node.set(Arc::clone(&node));
        // Leaked on purpose: the data directory stays locked as long as the process lives.
        let data_dir: &'static Mutex<DataDir> = Box::leak(Box::new(Mutex::new(config.data_dir)));
        member.run(|| data_dir.lock().take_number().map_err(|error| error.to_string()));
        tokio::spawn(stop_on_divergence(member).boxed());
        tokio::spawn(super::polling::run(Arc::clone(&node)).boxed());
        tokio::spawn(Arc::clone(&node).until_ready().boxed());
        tokio::spawn(discovery.poll_peers().boxed());
        Ok(node)
    }
}

/// Imports the functions, users and search indexes of another cluster's checkpoint that this cluster started from,
/// unless it has its own by now.
async fn adopt(metadata: &MetadataGroup, saved: Metadata) -> Result<(), ClusterError> {
    let Metadata { libraries, users, search_catalog } = saved;
    if metadata.state().search_catalog.is_default() && !search_catalog.is_empty() {
        let change = CatalogChange::Adopt(search_catalog);
        metadata.propose(MetadataCommand::ChangeCatalog { request: 0, change }).await?;
        until_state(metadata, |state| !state.search_catalog.is_default()).await;
    }
    if metadata.state().libraries.is_default() && !libraries.is_default() {
        metadata.propose(MetadataCommand::SetLibraries(Libraries { version: 1, ..libraries })).await?;
    }
    if metadata.state().users.is_default() && !users.is_pristine() {
        metadata.propose(MetadataCommand::SetUsers(Users { version: 1, ..users })).await?;
        until_state(metadata, |state| !state.users.is_default()).await;
    }
    Ok(())
}

/// Ends the process if a group lacks entries that are committed here.
async fn stop_on_divergence(member: Arc<Member>) {
    let partition = member.replicas.diverged().wait().await.0;
    tracing::error!(
        partition,
        "this node has committed writes that the partition's leader lacks, as after another node's disk was rolled back: stopping. \
         Its files are unchanged; copy them, then empty the data directory to join as a new node"
    );
    #[expect(clippy::disallowed_methods, reason = "a clean shutdown would replace the checkpoint")]
    std::process::exit(1);
}

fn random<const N: usize>() -> Result<[u8; N], ClusterError> {
    secure_bytes().map_err(ClusterError::Random)
}

/// Opens the stored items and the write-ahead log, on a thread that may block.
fn open_disk(
    disk: Inspection,
    state: Arc<MetadataState>,
    me: ReplicaId,
    config: &ClusterConfig,
    compressor: Arc<Compressor>,
) -> impl Future<Output = Result<(StartupCheckpoint, Option<Arc<Wal>>), ClusterError>> + use<> {
    let (log, progress) = (config.log.map(|sync| (sync, true)), Arc::clone(&config.waiting.loading));
    // All items may belong to the database with the smallest quota.
    let quotas = state.shared_settings.get("maxmemory-databases").and_then(|text| database_limits::parse(text).ok());
    let limits = quotas.iter().flatten().map(|quota| quota.bytes).chain([config.limit_bytes]);
    let limit_bytes = limits.filter(|bytes| *bytes > 0).min().unwrap_or(0);
    let stored = tokio::task::spawn_blocking(move || {
        let (is_alone, env) = (state.is_alone(me.node), Env::default());
        disk.open(OpenParams { state: &state, me, is_alone, log, env, progress, compressor, limit_bytes })
    });
    async { Ok(stored.await.map_err(|_| ClusterError::Refused("the process is ending".into()))??) }
}
