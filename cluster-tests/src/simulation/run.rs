//! One run: everything that a seed decides, from the size of the cluster to the last fault.

use super::client;
use super::cluster::Cluster;
use super::extras::Extras;
use super::faults::{self, Fault};
use super::judge::{Evidence, Judge, Violation};
use super::network::{Network, NetworkConditions, below};
use super::node::Node;
use super::runtime::{Handle, Sim, current, executor, ms, sleep};
use super::shape::Shape;
use super::statistics::Counters;
use super::swarm::{Factors, Feature, Focus};
use super::{migrations, mirror, operator, panics, search, zones};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, plant};
use larder_metadata::{MetadataCommand, Settings};
use larder_replication::partition::Role;
use openraft::AsyncRuntime;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// How often the final reads are repeated after a change of mode.
const LATE_SWITCHES_MAX: usize = 4;

/// The result of a run.
pub struct Run {
    pub violation: Option<Violation>,
    /// How often each kind of event happened.
    pub counters: Arc<Counters>,
    /// Its features, and the kinds of faults that have struck.
    pub met: Factors,
    /// The events, line by line, if a trace was requested.
    pub trace: Vec<String>,
    /// A digest of the execution: equal runs have equal digests.
    pub digest: u64,
}

/// Runs one seed; with `trace`, events are recorded.
///
/// Each run has a new thread. Otherwise it would inherit a Lua interpreter, whose instruction count decides when
/// scripts are interrupted.
pub fn simulate(seed: u64, focus: Focus<'_>, bug: Option<Bug>, trace: bool) -> Run {
    panic_hook::install();
    let run = std::thread::scope(|scope| scope.spawn(|| simulate_here(seed, focus, bug, trace)).join());
    run.unwrap_or_else(|payload| std::panic::resume_unwind(payload))
}

fn simulate_here(seed: u64, focus: Focus<'_>, bug: Option<Bug>, trace: bool) -> Run {
    plant(bug);
    let judge = Judge::new(trace);
    let counters: Arc<Counters> = Arc::default();
    let (run_judge, counted) = (Arc::clone(&judge), Arc::clone(&counters));
    let (factors, are_faults_chosen, zoned_nodes) = (focus.draw(seed), focus.faults.is_some(), focus.zoned_nodes);
    let result = catch_unwind(AssertUnwindSafe(|| {
        executor::block_on(seed, async move {
            let struck = run(seed, run_judge, counted, Shape::draw(factors, are_faults_chosen, zoned_nodes)).await;
            (current().digest(), struck)
        })
    }));
    let ((digest, struck), panic) = match result {
        Ok((end, polls)) => {
            counters.polls.add(polls);
            (end, None)
        }
        Err(_) => (Default::default(), Some(Violation { invariant: "no panic", reason: panic_hook::take(), at_ns: 0 })),
    };
    let met = factors.features().union(struck);
    Run { violation: judge.violation().or(panic), counters, met, trace: judge.take_trace(), digest }
}

/// Returns the kinds of faults that have struck.
async fn run(seed: u64, judge: Arc<Judge>, counters: Arc<Counters>, shape: Shape) -> Factors {
    let extras = Extras::draw(seed, shape.factors);
    judge.note(|| format!("{shape:?} {extras:?}"));
    let network = Network::new(NetworkConditions::FAIR, Arc::clone(&counters), Arc::clone(&judge));
    let cluster = new_cluster(Arc::clone(&network), &shape);
    panics::reset(&cluster);
    let mirror = shape.has(Feature::Mirror).then(|| mirror::Running::start(&cluster, seed, shape.factors));
    let search = shape.has(Feature::Search).then(|| search::Running::start(&cluster, seed, &shape));
    let (formed, struck) = run_load(&cluster, &shape, extras).await;
    let mut settled = if formed { cluster.settle().await } else { Err("the cluster did not form".into()) };
    if let Some(search) = search.filter(|_| settled.is_ok()) {
        search.finish().await;
        settled = cluster.settle().await;
    }
    if let Some(mirror) = mirror.filter(|_| settled.is_ok()) {
        mirror.finish(&cluster).await;
        settled = cluster.settle().await;
    }
    let (mut at_rest, is_sound) = (cluster.metadata.latest_state(), settled.is_ok() && !judge.is_broken());
    let reads = async { if is_sound { read_all(&cluster, extras, shape.skew_ms()).await } else { Ok(0) } };
    let (mut read, mut stable) = with_stable_partitions(&cluster, reads).await;
    let line = match &read {
        Ok(_) if settled.is_ok() && !judge.is_broken() => extras.wait_in_line(&cluster).await,
        _ => Ok(()),
    };
    // The wait for decisions would take most of a run's time.
    let has_awaited_decisions = shape.has(Feature::Sharded) && seed % 16 == 15;
    for _ in 0..LATE_SWITCHES_MAX {
        cluster.until_idle(has_awaited_decisions).await;
        // Reads of several keys, the final ones too, prompt a merge. It must end like any other.
        if settled.is_ok() && cluster.metadata.latest_state().keys != at_rest.keys {
            settled = cluster.settle().await;
            cluster.until_idle(has_awaited_decisions).await;
        }
        let latest = cluster.metadata.latest_state();
        if settled.is_err() || read.is_err() || judge.is_broken() || latest.keys.map_epoch == at_rest.keys.map_epoch {
            break;
        }
        // A change of mode gives keys another leader, which may lack the latest reads.
        (at_rest, (read, stable)) = (latest, with_stable_partitions(&cluster, cluster.read_all()).await);
    }
    let (pairs, queues) = cluster.take_histories();
    let metadata = cluster.metadata.latest_state();
    // The planner may begin a migration at rest, too. Its keys are then not where the plan says.
    stable.retain(|_, _| metadata.plan == at_rest.plan);
    judge.finish(&Evidence {
        commands: &cluster.take_commands(),
        pairs: &pairs,
        transactions: &cluster.take_transactions(),
        queues: &queues,
        groups: &cluster.take_groups(),
        uses: &cluster.take_uses(),
        line: line.as_ref().err().map(String::as_str),
        metadata: &metadata,
        nodes: &network.nodes(),
        unsettled: settled.as_ref().err().or(read.as_ref().err()).map(String::as_str),
        skew_ms: shape.skew_ms(),
        evicts: shape.has(Feature::MemoryLimit),
        has_wal: shape.has_wal(),
        has_awaited_decisions,
        counters: &counters,
        last_connection: *read.as_ref().unwrap_or(&0),
        stable: &stable,
    });
    count_final_state(&cluster, &counters);
    struck
}

fn new_cluster(network: Arc<Network>, shape: &Shape) -> Arc<Cluster> {
    let replicas = if shape.has(Feature::OneReplica) { 1 } else { 3 };
    let settings = Settings { partitions: shape.partitions, replicas, hash_seed: [7; 16] };
    let create = MetadataCommand::CreateCluster { id: [9; 20], settings };
    Cluster::new(network, create, shape.level(), shape.node_settings(), shape.repair_after(), shape.persistence())
}

fn count_final_state(cluster: &Cluster, counters: &Counters) {
    let (metadata, nodes) = (cluster.metadata.latest_state(), cluster.network.nodes());
    counters.merged.add(u64::from(cluster.map_epoch() >= PartitionMapEpoch(1)));
    counters.spread.add(u64::from(cluster.map_epoch() >= PartitionMapEpoch(2)));
    counters.loss.add(metadata.partitions.iter().map(|record| u64::from(record.losses)).sum());
    counters.key_migrated.add(nodes.iter().map(|node| node.keys_migrated()).sum());
    let partitions = nodes.iter().flat_map(|node| node.member.routes.partitions().iter());
    counters.shared_read.add(partitions.map(|partition| partition.contention().shared_reads).sum());
    counters.replica_resynced.add(cluster.replicas_resynced());
    counters.virtual_ms.add(current().now_ns() / 1_000_000);
}

/// Starts the machines and clients, injects the faults, and undoes them. Returns whether the cluster has formed,
/// and the kinds of faults that have struck.
async fn run_load(cluster: &Arc<Cluster>, shape: &Shape, extras: Extras) -> (bool, Factors) {
    // The clients start while the nodes join, so they experience the joins.
    for _ in 0..shape.machines {
        cluster.add_machine(shape.clock());
        sleep(ms(below(200))).await;
    }
    if shape.has(Feature::Sharded) && !shape.factors.has_any(&[Fault::Resize]) {
        operator::keep_spread(cluster).await;
    }
    if shape.has(Feature::OneReplica) {
        operator::tolerate_loss(cluster).await;
    }
    let mut clients: Vec<Handle<()>> =
        (0..shape.load.clients).map(|_| Sim::spawn(client::run(Arc::clone(cluster), shape.load))).collect();
    clients.extend(extras.start(cluster));
    let formed = cluster.until_up(shape.machines).await;
    // The other runs have migrations of their own.
    if shape.has(Feature::Migrations) && shape.zones == 0 && !shape.factors.has_any(&[Fault::Resize]) {
        clients.extend(migrations::start(cluster).await);
    } else if shape.factors.has_any(&[Fault::FinishUpgrade]) {
        clients.push(Sim::spawn(migrations::list_keys(Arc::clone(cluster))));
    }
    cluster.network.set_conditions(shape.plan.conditions);
    if shape.zones > 0 {
        zones::run(cluster).await;
    }
    let struck = faults::run(cluster, &shape.plan).await;
    let fills_memory = shape.factors.has_any(&[Fault::FullMemory]);
    sleep(ms(if fills_memory { operator::FULL_MS } else { shape.load_ms })).await;
    cluster.mend();
    cluster.end_load();
    for client in clients {
        let _ = client.await;
    }
    // A restart from an older state may have brought the values back.
    if fills_memory && !operator::free_memory(cluster).await {
        // Partitions may be down until then.
        cluster.remove_the_lost().await;
        operator::free_memory(cluster).await;
    }
    (formed, struck)
}

/// Reads everything that clients left. Returns the number of the connection that read the keys, which it does last.
async fn read_all(cluster: &Cluster, extras: Extras, skew_ms: u64) -> Result<u64, String> {
    extras.finish(cluster).await?;
    if skew_ms > 0 {
        // The LRU order of reads at several nodes is only as exact as their clocks.
        for node in cluster.network.nodes() {
            node.member.replicas.follower_reads().set(false, ms(0));
        }
        sleep(ms(100)).await;
    }
    cluster.read_all().await
}

/// Also returns the partitions that have kept their leader during the reads.
async fn with_stable_partitions<T>(cluster: &Cluster, reads: impl Future<Output = T>) -> (T, Leaders) {
    let (mut before, result) = (leaders(&cluster.network.nodes()), reads.await);
    // Messages on their way to followers arrive meanwhile.
    sleep(ms(300)).await;
    let after = leaders(&cluster.network.nodes());
    before.retain(|id, leader| after.get(id) == Some(leader));
    (result, before)
}

/// The leader of each partition, and its term.
pub type Leaders = BTreeMap<PartitionId, (NodeNo, u64)>;

pub fn leaders(nodes: &[Arc<Node>]) -> Leaders {
    let mut leaders = BTreeMap::new();
    for node in nodes {
        for partition in node.member.routes.partitions().iter() {
            if matches!(partition.lock().role, Role::Leader | Role::Solo) {
                let term = node.member.replicas.group(partition.id()).map_or(0, |group| group.term());
                leaders.insert(partition.id(), (node.member.me.node, term));
            }
        }
    }
    leaders
}

/// Catches the message and location of a run's panic instead of printing it.
mod panic_hook {
    use super::{executor, panics};
    use larder_base::panics::injection::Injected;
    use std::cell::RefCell;
    use std::sync::Once;

    thread_local! {
        static LAST: RefCell<String> = const { RefCell::new(String::new()) };
    }

    /// From now on, panics of runs are recorded.
    pub fn install() {
        static ONCE: Once = Once::new();
        ONCE.call_once(|| {
            let otherwise = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |info| match executor::is_running() {
                true if info.payload().is::<Injected>() => panics::on_panic(info.location().map_or("", |at| at.file())),
                true => LAST.with(|last| *last.borrow_mut() = info.to_string().replace('\n', " ")),
                false => otherwise(info),
            }));
        });
    }

    /// The last panic of this thread.
    pub fn take() -> String {
        LAST.with(RefCell::take)
    }
}
