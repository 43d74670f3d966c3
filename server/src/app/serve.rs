//! `larder serve`: runs one node, from reading its settings until it serves. `shutdown` handles the shutdown.
//!
//! ```text
//! main thread: settings, logs, sockets -> signals -> graceful stop
//! core 0:      the cluster's links and metadata group, HTTP, accepting
//! every core:  connections, Raft groups
//! ```

use super::addresses::{self, AdvertisedAddresses, BoundSockets, Unreachable};
use super::certificates::CertificateFiles;
use super::exposure::Exposure;
use super::node::Node;
use super::signals::StopSignals;
use super::stop::StopSwitch;
use super::untouched::Baseline;
use super::waiting::{self, WaitingNode};
use super::{
    console, descriptors, first_load, huge_pages, overview, panics, private_files, resources, rest, secret, shutdown,
    start_settings, sync_sender, system, unix_socket, viewers, wiring,
};
use clap::ArgMatches;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::layout::SHARDED_RANGES;
use larder_base::random::secure_hex;
use larder_base::topology::HostPort;
use larder_cluster::Waiting;
use larder_cluster::disks::redis_files::RedisFiles;
use larder_cluster::disks::unloaded::{self, DEFAULT_DIRECTORY, UnloadedData};
use larder_cluster::membership::identity::DataDir;
use larder_cluster::node::{ClusterConfig, ClusterNode};
use larder_config::{Rotation, Secret, SettingName, Settings, Values, parse_node_address, setting};
use larder_dispatch::Dispatcher;
use larder_engine::client::PortKind;
use larder_engine::node::{Clients, NodeFacts, NodePort};
use larder_engine::spec::table;
use larder_frontend::net::{Certificates, Cores, Listener, Server};
use larder_keyspace::configure_allocator;
use larder_metadata::MetadataGroup;
use larder_peer::{ClusterSecret, PeerTls};
use larder_persist::checkpoint::FILE_NAME as SAVED_ITEMS;
use larder_persist::wal::SyncMode;
use larder_telemetry::{
    ClusterPage, CommandRequest, ConnectionHandle, HttpConnection, HttpRequest, HttpResponse, Probe, Refusal,
    SpareCapacity, Stats, Viewer, init_logs, serve_http, set_level,
};
use larder_tools::{ExitError, Outcome, failed, misconfigured};
use rustls::ServerConfig;
use std::net::TcpListener as StdListener;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use tokio::net::TcpListener;
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Environment variable, set when the process restarts itself to join another cluster (CLUSTER MEET): a member's peer
/// address.
pub(super) const REJOIN: &str = "LARDER_REJOIN";
/// Environment variable, set by `larder dev`: the node stops when its parent process ends.
pub(super) const STOP_WITH_PARENT: &str = "LARDER_STOP_WITH_PARENT";
/// Placement weight of a node without a memory limit: the same as with 1 GiB, so that all nodes without limits are
/// equal.
const WEIGHT_BYTES: u64 = 1 << 30;

/// The settings of the ports that a node listens on.
pub(super) const PORTS: [SettingName; 4] =
    [setting!("port"), setting!("cluster-port"), setting!("peer-port"), setting!("http-port")];

/// Runs a node until it is stopped.
pub(super) fn run(matches: &ArgMatches) -> Outcome {
    huge_pages::forbid();
    private_files::restrict_umask();
    configure_allocator();
    let settings = start_settings::load(matches)?;
    init_logs(settings.get(setting!("log-format")) == "json", &settings.get(setting!("loglevel")));
    apply_log_settings(&settings);
    panics::install_hook();
    if !settings.left_out().is_empty() {
        tracing::info!(settings = settings.left_out().join(" "), "settings that have no effect here");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    ignore_hangup(&runtime).map_err(failed)?;
    if std::env::var_os(STOP_WITH_PARENT).is_some() {
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    }
    // Reports wrong addresses before any port is bound.
    seeds(&settings).map_err(misconfigured)?;
    descriptors::raise_limit(&settings);
    resources::adopt(&settings).map_err(misconfigured)?;
    initial_settings(&settings).map_err(misconfigured)?;
    let settings = Arc::new(settings);
    let secret = secret::from(&settings).map_err(failed)?;
    let exposure = Exposure::choose(&settings, !secret.is_empty());
    let mut bound = addresses::bind(&settings)?;
    let mut advertised = addresses::advertise(&settings, &bound.addresses);
    exposure.restrict(&settings, &mut bound, &mut advertised)?;
    let data_dir = data_dir(&settings).map_err(failed)?;
    private_files::restrict_existing(data_dir.path());
    sync_sender::remove_leftovers(data_dir.path());
    exposure.remember(data_dir.path())?;
    panics::load_history(data_dir.path());
    let _socket_file;
    (bound.unix, _socket_file) = unix_socket::listen(&settings)?.unzip();
    let cores = Cores::start(0).map_err(failed)?;
    runtime.block_on(serve(settings, secret, bound, advertised, data_dir, Arc::new(cores)))
}

/// Applies the settings that say what is logged.
pub(super) fn apply_log_settings(settings: &Settings) {
    set_level(&settings.get(setting!("loglevel")));
    larder_base::logging::hide_user_data(settings.get(setting!("hide-user-data-from-log")) == "yes");
}

/// Makes the process ignore SIGHUP, as Redis does: closing a terminal must not end the node and lose its data.
pub(super) fn ignore_hangup(runtime: &Runtime) -> std::io::Result<()> {
    let _entered = runtime.enter();
    // The handler stays installed for as long as the process lives.
    signal(SignalKind::hangup()).map(drop)
}

fn data_dir(settings: &Settings) -> Result<DataDir, String> {
    if settings.text(setting!("data-dir")).is_none() {
        settings
            .record_actual(setting!("data-dir"), &format!("./{DEFAULT_DIRECTORY}{}", settings.get(setting!("port"))));
    }
    let path = settings.get(setting!("data-dir"));
    let mut directory = DataDir::open(Path::new(&path)).map_err(|error| error.to_string())?;
    // Clients that ask for `dir` do not know where the node was started.
    if let Ok(absolute) = std::path::absolute(&path) {
        settings.record_actual(setting!("data-dir"), &absolute.to_string_lossy());
    }
    if std::env::var_os(REJOIN).is_some() && directory.identity().membership.is_some() {
        // This process replaces one that has given up its cluster of one node to join another.
        forget_cluster(&mut directory).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(directory)
}

/// Deletes the node's membership and data. The order matters after a crash: a member without its metadata file would be
/// refused.
fn forget_cluster(directory: &mut DataDir) -> Result<(), Box<dyn std::error::Error>> {
    directory.set_membership(None)?;
    let _ = std::fs::remove_file(directory.path().join(SAVED_ITEMS));
    Ok(MetadataGroup::forget(directory.path())?)
}

async fn serve(
    settings: Arc<Settings>,
    secret: ClusterSecret,
    mut bound: BoundSockets,
    advertised: AdvertisedAddresses,
    data_dir: DataDir,
    cores: Arc<Cores>,
) -> Outcome {
    // First of all, so that a signal during a long join is not lost.
    let mut signals = StopSignals::catch().map_err(failed)?;
    let facts = facts(&settings, &bound).map_err(failed)?;
    announce(&settings, &bound);
    let core = cores.handle(0).clone();
    let certificates = load_certificates(&settings, &bound).map_err(misconfigured)?;
    let join = seeds(&settings).map_err(misconfigured)?;
    let unreachable = Unreachable::watch(advertised.clone(), &core);
    core.spawn(resources::watch_memory(Arc::clone(&settings)).boxed());
    let mut listeners = listeners(&settings, &mut bound, certificates.as_ref())?;
    let identity = data_dir.identity();
    let is_restart = identity.membership.is_some();
    let redis_files = first_load::find(&settings);
    let unloaded = UnloadedData::new(&settings, redis_files.clone(), !is_restart, &advertised.client);
    let kept = Baseline::take(data_dir.path()).map_err(failed)?;
    let place = Arc::<Waiting>::default();
    let files =
        CertificateFiles { loaded: certificates.clone(), settings: Arc::clone(&settings), links: Arc::clone(&place) };
    core.spawn(files.clone().watch().boxed());
    let waiting = Arc::new(WaitingNode {
        certificates: files,
        has_data: unloaded::has_data(data_dir.path()),
        waiting: place,
        me: waiting::myself(identity.name, identity.incarnation, &advertised, settings.text(setting!("zone"))),
        settings: Arc::clone(&settings),
        clients: Clients::default(),
        stats: Arc::new(Stats::new(table::named().len())),
        facts,
        stop: Arc::new(StopSwitch::new()),
        unreachable,
        knows_users: Default::default(),
        core: core.clone(),
    });
    let probe = start_http(&waiting, bound.http, &core);
    let links = Links { secret, tls: certificates.as_ref().map(|it| it.peers()).unwrap_or_default() };
    let starting = start_cluster(&waiting, join, links, &advertised, data_dir, bound.peer, &cores, redis_files);
    let started = tokio::select! {
        started = waiting.until(starting, &cores, &listeners) => started.map_err(failed)?,
        _ = signals.stop(&settings) => None,
    };
    // The node was asked to stop, and has no leaderships to transfer.
    let Some(cluster) = started.transpose().map_err(failed)? else {
        tracing::info!("stopping: this node had not joined a cluster yet");
        return Ok(());
    };
    join_settings(&cluster, &waiting).await?;
    listeners.extend(super::replica_port::open_default(&settings, cluster.state().founded_at, certificates.as_ref()));
    let baseline = if is_restart { kept } else { Baseline::of_first_start(&waiting, &cluster.state()) };
    let node = wiring::new_node(&waiting, cluster, &cores, unloaded, baseline);
    wiring::start_services(&node, &core).await;
    // Before any client is let in.
    super::credentials::start(&node, is_restart).await?;
    wiring::follow_metadata(&node, &core, is_restart);
    let (rejoin, rejoined) = watch::channel(None);
    let dispatcher = wiring::start_dispatcher(&node, &core, rejoin).await;
    let server = Server::start(Arc::clone(&dispatcher), Arc::clone(&cores), listeners).map_err(failed)?;
    let _ = (probe.node.set(Arc::clone(&node)), probe.dispatcher.set(dispatcher));
    wiring::start_background_tasks(&node, &cores);
    tracing::info!(node = %node.cluster.no(), client = %node.client_address(), "ready to accept connections");
    system::notify_ready("serving");
    shutdown::run(&node, &server, &cores, signals, rejoined).await
}

/// Loads the TLS certificates, if a setting or a port asks for TLS.
fn load_certificates(settings: &Settings, bound: &BoundSockets) -> Result<Option<Arc<Certificates>>, String> {
    let is_wanted = |name| !matches!(settings.get(name).as_str(), "" | "no");
    let with_tls = !bound.secure.is_empty()
        || [setting!("tls-cert-file"), setting!("tls-key-file"), setting!("tls-cluster"), setting!("tls-required")]
            .into_iter()
            .any(is_wanted);
    with_tls.then(|| Certificates::load(settings).map(Arc::new)).transpose()
}

/// Takes the sockets for clients out of `bound`, and opens the optional ports.
fn listeners(
    settings: &Settings,
    bound: &mut BoundSockets,
    certificates: Option<&Arc<Certificates>>,
) -> Result<Vec<Listener>, ExitError> {
    let ports = [&mut bound.client, &mut bound.cluster, &mut bound.secure, &mut bound.memcached].map(std::mem::take);
    let optional = optional_listeners(settings, &bound.addresses, certificates)?;
    Ok(client_listeners(ports, certificates).into_iter().chain(bound.unix.take()).chain(optional).collect())
}

/// The listeners of the client, cluster, TLS and memcached ports.
fn client_listeners(
    [client, cluster, secure, memcached]: [Vec<StdListener>; 4],
    certificates: Option<&Arc<Certificates>>,
) -> Vec<Listener> {
    let either = |kind| {
        let certificates = certificates.cloned();
        move |socket| Listener::either(socket, kind, certificates.clone())
    };
    let client = client.into_iter().map(either(PortKind::Client));
    let mut listeners: Vec<_> = client.chain(cluster.into_iter().map(either(PortKind::Cluster))).collect();
    if let Some(certificates) = certificates {
        let tls_only = |socket| Listener::secure(socket, PortKind::Client, Arc::clone(certificates));
        listeners.extend(secure.into_iter().map(tls_only));
    }
    listeners.extend(memcached.into_iter().map(either(PortKind::Client)).map(Listener::for_memcached));
    listeners
}

/// The listeners of the Sentinel port and the replica port, if those are set.
fn optional_listeners(
    settings: &Settings,
    addresses: &[std::net::IpAddr],
    certificates: Option<&Arc<Certificates>>,
) -> Result<Vec<Listener>, ExitError> {
    let mut listeners = Vec::new();
    for (name, kind, dependent) in [
        (
            setting!("sentinel-port"),
            PortKind::Sentinel,
            &[setting!("sentinel-password"), setting!("advertise-sentinel")][..],
        ),
        (setting!("replica-port"), PortKind::Replica, &[setting!("advertise-replica")]),
    ] {
        let port = settings.number(name) as u16;
        if let Some(other) = dependent.iter().find(|other| port == 0 && settings.text(**other).is_some()) {
            let owner = if kind == PortKind::Sentinel { "Sentinel" } else { "replica" };
            return Err(misconfigured(format!("{other} applies to the {owner} port: set {name}, too")));
        }
        for address in addresses.iter().filter(|_| port != 0).map(|address| std::net::SocketAddr::new(*address, port)) {
            let socket = larder_frontend::net::bind(address)
                .map_err(|error| failed(format!("cannot listen on {address} ({name}): {error}")))?;
            listeners.push(Listener::either(socket, kind, certificates.cloned()));
        }
    }
    Ok(listeners)
}

/// Serves the HTTP port, which answers while the node still waits to join.
fn start_http(waiting: &Arc<WaitingNode>, listeners: Vec<StdListener>, core: &Handle) -> Arc<StartingProbe> {
    let probe =
        Arc::new(StartingProbe { waiting: Arc::clone(waiting), node: OnceLock::new(), dispatcher: OnceLock::new() });
    let serving = Arc::clone(&probe);
    core.spawn(async move {
        serve_http(listeners.into_iter().map(TcpListener::from_std).collect::<Result<_, _>>()?, serving).await;
        std::io::Result::Ok(())
    });
    probe
}

/// Applies the cluster-wide settings, including edits in this node's file, before the node serves or evicts.
async fn join_settings(cluster: &Arc<ClusterNode>, waiting: &WaitingNode) -> Result<(), ExitError> {
    let WaitingNode { settings, core, .. } = waiting;
    settings.adopt_level(cluster.state().level);
    settings.adopt_tls_record(cluster.state().requires_tls);
    settings.check_configured().map_err(misconfigured)?;
    // The other nodes may have named a CA that is in its grace period.
    waiting.certificates.refresh();
    let (declaring, own) = (Arc::clone(cluster), Arc::clone(settings));
    // `keep_settings_declared` retries after a failure.
    let _ = core.spawn(async move { declaring.declare_settings(&own).await }).await;
    let state = cluster.state();
    settings.adopt(&state.shared_settings);
    settings.adopt_level(state.level);
    for (name, value) in settings.configured() {
        if let Some(in_force) = settings.find(&name).filter(|in_force| *in_force != value) {
            tracing::warn!(
                "{name} is {in_force:?} for the cluster, not {value:?} as this node is configured: CONFIG SET changes it"
            );
        }
    }
    Ok(())
}

fn facts(settings: &Settings, bound: &BoundSockets) -> std::io::Result<NodeFacts> {
    Ok(NodeFacts {
        run_id: secure_hex(40)?,
        started_ms: clock::unix_ms(),
        started_boot_ns: clock::boot_ns(),
        bind: bound.addresses.iter().map(ToString::to_string).collect(),
        client_port: settings.number(setting!("port")) as u16,
        cluster_port: settings.number(setting!("cluster-port")) as u16,
    })
}

/// Logs where the node listens. Prints it to standard output, too, where the system picked a port, so that scripts can
/// read it.
fn announce(settings: &Settings, bound: &BoundSockets) {
    let [client, cluster, peer, http] = PORTS.map(|name| settings.get(name));
    let bind: Vec<String> = bound.addresses.iter().map(ToString::to_string).collect();
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        bind = bind.join(" "),
        client,
        cluster,
        peer,
        http,
        unixsocket = settings.text(setting!("unixsocket")),
        memcached = settings.text(setting!("memcached-port")).filter(|port| port != "0"),
        "larder starts"
    );
    let maxmemory = settings.live().maxmemory();
    if (1..1 << 20).contains(&maxmemory) {
        tracing::warn!(bytes = maxmemory, "maxmemory is less than a megabyte: without a unit it counts bytes");
    }
    if PORTS.iter().any(|name| settings.was_picked(*name)) {
        larder_tools::say(format_args!(
            "client port {client}, cluster port {cluster}, peer port {peer}, HTTP port {http}"
        ));
    }
}

/// The addresses of `join`: nodes that this one asks to be admitted. It may itself be among them.
fn seeds(settings: &Settings) -> Result<Vec<HostPort>, String> {
    let join = std::env::var(REJOIN).map_or_else(|_| settings.words(setting!("join")), |seed| vec![seed]);
    let parse = |seed: &String| parse_node_address(seed).ok_or_else(|| format!("join: {seed} is not HOST[:PORT]"));
    join.iter().map(parse).collect()
}

/// The cluster-wide settings that only a new cluster gets.
fn initial_settings(settings: &Settings) -> Result<Values, String> {
    let name = "maxmemory-protect";
    let value = settings.text(setting!("initial-maxmemory-protect"));
    let pair = value.filter(|_| !settings.configured().contains_key(name)).map(|value| (name.to_owned(), value));
    Ok(settings.check(pair.as_slice()).map_err(|error| format!("initial-{error}"))?.into_values())
}

/// The partitions of a cluster that this node founds. One that is to stay sharded begins so.
fn partitions_at_birth(settings: &Settings) -> u16 {
    let is_sharded =
        settings.get(setting!("keys")) == "spread" || settings.get(setting!("on-partition-loss")) == "miss";
    match is_sharded && !settings.is_given(setting!("partitions")) {
        true => SHARDED_RANGES,
        false => settings.number(setting!("partitions")) as u16,
    }
}

/// Credentials for peer links.
struct Links {
    secret: ClusterSecret,
    tls: PeerTls,
}

#[expect(clippy::too_many_arguments, reason = "the parts of a node before it is one")]
fn start_cluster(
    node: &WaitingNode,
    join: Vec<HostPort>,
    links: Links,
    advertised: &AdvertisedAddresses,
    data_dir: DataDir,
    listeners: Vec<StdListener>,
    cores: &Cores,
    redis_files: RedisFiles,
) -> impl Future<Output = Result<Arc<ClusterNode>, String>> + use<> {
    let (settings, waiting) = (&node.settings, Arc::clone(&node.waiting));
    let before_founding = Some(first_load::step(redis_files, Arc::clone(settings), Arc::clone(&waiting)));
    let partitions = partitions_at_birth(settings);
    let replicas = settings.number(setting!("replicas")) as u8;
    let limit = settings.live().maxmemory();
    let zone = settings.text(setting!("zone"));
    let compression = super::node::compression_mode(settings);
    let weight = if limit > 0 { limit } else { WEIGHT_BYTES };
    let sync = SyncMode::parse(&settings.get(setting!("appendfsync")));
    let log = (settings.get(setting!("appendonly")) == "yes").then_some(sync);
    let AdvertisedAddresses { client, cluster, peer } = advertised.clone();
    let bound: Vec<_> = listeners.iter().flat_map(StdListener::local_addr).map(|at| at.ip()).collect();
    let listening = addresses::listening(settings, &bound, !links.secret.is_empty());
    let handles = (0..cores.len()).map(|number| cores.handle(number).clone()).collect();
    let settings = Arc::clone(settings);
    let starting = cores.handle(0).spawn(async move {
        let listeners = listeners.into_iter().map(TcpListener::from_std).collect::<Result<_, _>>();
        let listeners = listeners.map_err(|error| error.to_string())?;
        let config = ClusterConfig {
            data_dir,
            client,
            cluster,
            peer,
            listening,
            join,
            partitions,
            replicas,
            weight,
            zone,
            secret: links.secret,
            initial_settings: initial_settings(&settings)?,
            before_founding,
            settings,
            tls: links.tls,
            log,
            machine_bytes: system::machine_bytes().unwrap_or(0),
            limit_bytes: limit,
            compression,
            waiting,
            cores: handles,
        };
        ClusterNode::start(config, listeners).await.map_err(|error| error.to_string())
    });
    async move { starting.await.unwrap_or_else(|error| Err(error.to_string())) }
}

/// The HTTP probe from process start: reports what the node waits for until `node` is set, then delegates to it.
struct StartingProbe {
    waiting: Arc<WaitingNode>,
    node: OnceLock<Arc<Node>>,
    dispatcher: OnceLock<Arc<Dispatcher>>,
}

impl Probe for StartingProbe {
    fn metrics(&self) -> String {
        self.node.get().map(|node| node.metrics()).unwrap_or_default()
    }

    fn overview(&self) -> BoxFuture<'static, String> {
        match self.node.get() {
            Some(node) => node.overview(),
            None => Box::pin(overview::render(Arc::clone(&self.waiting) as Arc<dyn NodePort>)),
        }
    }

    fn keys(&self) -> Option<BoxFuture<'static, String>> {
        self.node.get()?.keys()
    }

    fn cluster_page(&self, page: ClusterPage) -> Option<String> {
        self.node.get()?.cluster_page(page)
    }

    fn commands(&self, request: CommandRequest) -> BoxFuture<'static, Result<Vec<u8>, Refusal>> {
        match self.node.get().zip(self.dispatcher.get()) {
            Some((node, dispatcher)) => Box::pin(console::run(Arc::clone(node) as _, Arc::clone(dispatcher), request)),
            None => Box::pin(std::future::ready(Err(Refusal::new(503, self.waiting.waiting.reason())))),
        }
    }

    fn serves_rest(&self) -> bool {
        self.waiting.settings.get(setting!("http-rest")) == "yes"
    }

    fn spare_capacity(&self) -> SpareCapacity {
        self.node.get().filter(|_| self.serves_rest()).map(|node| rest::spare_capacity(&**node)).unwrap_or_default()
    }

    fn rest(
        &self,
        request: HttpRequest,
        connection: HttpConnection,
        handle: Arc<ConnectionHandle>,
    ) -> BoxFuture<'static, HttpResponse> {
        let origins = self.waiting.settings.words(setting!("http-rest-origins"));
        let started = self.node.get().cloned().zip(self.dispatcher.get().cloned());
        let started = started.ok_or_else(|| Refusal::new(503, self.waiting.waiting.reason()));
        let run = move |request| async move {
            let (node, dispatcher) = started?;
            if node.stop.is_closing() {
                // Clients repeat a request whose connection is closed, but not one that gets an error.
                handle.claim().close();
                return std::future::pending().await;
            }
            rest::run(node, dispatcher, connection, handle, request).await
        };
        Box::pin(async move { larder_rest::answer(request, connection, &origins, run).await })
    }

    fn ready(&self) -> Result<(), String> {
        self.node.get().ok_or_else(|| self.waiting.waiting.reason())?.ready()?;
        self.waiting.waiting.check_accepted()
    }

    fn token(&self) -> String {
        self.waiting.settings.get(setting!("http-token"))
    }

    fn is_replaced_token(&self, given: &[u8]) -> bool {
        Rotation::of(&self.waiting.settings).still_accepts(Secret::HttpToken, given)
    }

    fn admit_viewer(&self, viewer: &Viewer) -> Result<(), Refusal> {
        match self.node.get() {
            Some(node) => viewers::admit(&**node, viewer),
            None if viewer.has_token || self.waiting.knows_users.load(Ordering::Acquire) => {
                viewers::admit(&*self.waiting, viewer)
            }
            None => Err(Refusal::new(503, self.waiting.waiting.reason())),
        }
    }

    fn https(&self) -> Option<Arc<ServerConfig>> {
        self.waiting.certificates.loaded.as_ref().map(|certificates| certificates.http())
    }
}
