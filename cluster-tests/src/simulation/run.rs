//! One run: everything that a seed decides, from the size of the cluster to the last fault.

use super::client::{self, KINDS, KeyKind, Load, Scripts};
use super::cluster::Cluster;
use super::disk::Persistence;
use super::extras::{Extras, Stream};
use super::faults::{self, DISK_FAULTS, FAULTS, Fault, OUTAGES, Plan, RESTART_FAULTS};
use super::judge::{Evidence, Judge, Violation};
use super::network::{Network, NetworkConditions, below, chance};
use super::node::NodeSettings;
use super::runtime::{Handle, MachineClock, Sim, current, executor, ms, sleep};
use super::statistics::Counters;
use super::{absences, operator};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::EvictionPolicy;
use larder_metadata::{MetadataCommand, Settings};
use larder_replication::partition::Role;
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// Memory limit of each node in runs that have one: a fixed part, and a part for each partition, whose log needs it.
const MEMORY_BYTES: (usize, usize) = (120_000, 80_000);
/// How far wall clocks may be off without a jump, either way.
const SKEW_MS: u64 = 400;

/// The most machines of a run with spread keys.
const MACHINES_MAX: usize = 7;

/// The result of a run.
pub struct Run {
    pub violation: Option<Violation>,
    /// How often each kind of event happened.
    pub counters: Arc<Counters>,
    /// The events, line by line, if a trace was requested.
    pub trace: Vec<String>,
    /// A digest of the execution: equal runs have equal digests.
    pub digest: u64,
}

/// What happens to the clusters of runs.
#[derive(Debug, Clone, Copy)]
pub enum Kind<'a> {
    /// Short faults, of a few kinds in each run. If kinds are named, only these are used, and more often.
    Short(&'a [Fault]),
    /// The same faults on three to seven nodes whose keys stay spread, with clients of distributed transactions.
    Spread(&'a [Fault]),
    /// Nodes that are away for a long time while others come and go.
    Long,
    /// This many nodes in five zones, one of which fails and comes back.
    Zones(usize),
}

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Shape {
    /// Machines at the beginning.
    pub machines: usize,
    pub partitions: u16,
    /// Whether memory has a limit.
    pub limited: bool,
    /// Whether the wall clocks are off.
    pub skewed: bool,
    pub load: Load,
    /// For how long the clients go on after the last fault, in milliseconds.
    pub load_ms: u64,
    /// The faults. A long history uses only the plan's `conditions`.
    pub plan: Plan,
    /// Whether it is a long history.
    pub long: bool,
    /// Whether keys stay spread unless an operator merges them.
    pub spread: bool,
    /// See [`Fault::Migrations`].
    pub migrates: bool,
    /// The number of zones, if the run is about the loss of one.
    pub zones: u16,
    /// See [`Fault::OneReplica`].
    pub tolerates_loss: bool,
    /// See [`Fault::Leases`].
    pub has_leases: bool,
}

impl Shape {
    /// Drawn by the seed. Each run has only a few of all kinds of faults, so that in some runs many of one kind come
    /// together.
    fn draw(focus: &[Fault]) -> Self {
        let plenty = chance(300);
        let drawn = FAULTS.into_iter().filter(|_| chance(if plenty { 500 } else { 200 })).collect();
        let mut kinds: Vec<Fault> = if focus.is_empty() { drawn } else { focus.to_vec() };
        if kinds.is_empty() {
            kinds.push(FAULTS[below(FAULTS.len() as u64) as usize]);
        }
        let conditions = match below(3) {
            0 => NetworkConditions::FAIR,
            1 => NetworkConditions { delay_us_max: 3_000, late_permille: 5, lost_permille: 5, doubled_permille: 5 },
            _ => NetworkConditions { delay_us_max: 1_000, late_permille: 20, lost_permille: 0, doubled_permille: 30 },
        };
        // A single node writes its WAL without a Raft group.
        let is_alone = focus == [Fault::PowerCut] && chance(300);
        let machines = if is_alone { 1 } else { 3 + below(2) as usize };
        let limited = chance(250);
        let mut used = KINDS.map(|_| chance(600));
        used[below(KINDS.len() as u64) as usize] = true;
        used[KINDS.len() - 1] |= limited;
        let load = Load {
            scripts: Scripts::AnyKeys,
            clients: 2 + below(4) as u32,
            keys: 1 + below(4),
            pipeline_max: 1 + below(5),
            pause_ms_max: 10 + below(60),
            kinds: used,
        };
        let count = match focus {
            [] => 2 + below(5) as u32,
            // Each takes seconds.
            [Fault::BadDisk | Fault::Rollback] => 3,
            _ => 8,
        };
        // A restart takes a second or two, and clients have to get writes in between.
        let pause_ms_max =
            if focus.iter().any(|kind| RESTART_FAULTS.contains(kind)) && chance(600) { 3000 } else { 900 };
        let plan = Plan { kinds, count, pause_ms_max, machines_max: machines + 2, conditions };
        let skewed = plan.kinds.iter().any(|kind| matches!(kind, Fault::ClockJump | Fault::ClockDrift)) || chance(200);
        Self {
            machines,
            partitions: 1 + below(3) as u16,
            limited,
            skewed,
            load,
            load_ms: 1_500,
            plan,
            long: false,
            spread: false,
            migrates: false,
            zones: 0,
            tolerates_loss: false,
            has_leases: false,
        }
    }

    /// The parameters of a run with spread keys. Clients of single keys leave most of its time to the others.
    fn draw_spread(focus: &[Fault]) -> Self {
        let mut shape = Self { spread: true, machines: 3 + below(5) as usize, ..Self::draw(focus) };
        if focus.contains(&Fault::FullMemory) {
            // With more nodes, a full one could not take the replicas that it is to get.
            (shape.limited, shape.machines, shape.plan.count) = (true, 3, focus.len() as u32);
        }
        shape.partitions = 2 + below(3) as u16;
        shape.plan.machines_max = MACHINES_MAX.min(shape.machines + 2);
        shape.plan.kinds.extend((focus.is_empty() && chance(250)).then_some(Fault::Merge));
        shape.load = Load { clients: 2, keys: 2 + below(2), ..shape.load };
        if shape.has(&OUTAGES) {
            // The outage is the only fault.
            (shape.limited, shape.partitions, shape.load_ms) = (false, 4 + below(5) as u16, 0);
            (shape.plan.count, shape.plan.conditions, shape.load.clients) = (1, NetworkConditions::FAIR, 0);
        }
        shape
    }

    /// The parameters of a long history. It has fewer clients, correct clocks and a more reliable network: short runs
    /// cover those.
    fn draw_long() -> Self {
        let conditions = match below(3) {
            0 => NetworkConditions { delay_us_max: 3_000, late_permille: 5, lost_permille: 5, doubled_permille: 5 },
            _ => NetworkConditions::FAIR,
        };
        let load = Load {
            scripts: Scripts::AnyKeys,
            clients: 3,
            keys: 1 + below(3),
            pipeline_max: 1 + below(3),
            pause_ms_max: 150,
            kinds: KINDS.map(|kind| matches!(kind, KeyKind::Register | KeyKind::Log | KeyKind::Counter)),
        };
        let machines = if chance(700) { 3 } else { 4 };
        let plan = Plan { kinds: Vec::new(), count: 0, pause_ms_max: 0, machines_max: machines, conditions };
        let partitions = 3 + below(2) as u16;
        Self {
            machines,
            partitions,
            limited: false,
            skewed: false,
            load,
            load_ms: 300,
            plan,
            long: true,
            spread: false,
            migrates: false,
            zones: 0,
            tolerates_loss: false,
            has_leases: false,
        }
    }

    fn with_one_replica(mut self) -> Self {
        self.load = Load { keys: 12, kinds: KINDS.map(|kind| kind == KeyKind::Register), ..self.load };
        self.plan.pause_ms_max = 3000;
        Self { tolerates_loss: true, spread: true, limited: false, partitions: 4, ..self }
    }

    fn node_settings(&self, seed: u64, extras: Extras) -> NodeSettings {
        let partitions = usize::from(self.partitions) + if self.migrates { 12 } else { 0 };
        NodeSettings {
            memory_bytes: if self.limited { MEMORY_BYTES.0 + MEMORY_BYTES.1 * partitions } else { 0 },
            policy: if self.limited { EvictionPolicy::VolatileLru } else { EvictionPolicy::NoEviction },
            sends_invalidations: extras.has_caches(),
            migrates: self.migrates,
            zones: self.zones,
            compresses: seed % 4 == 3,
        }
    }

    fn jumps(&self) -> bool {
        self.plan.kinds.contains(&Fault::ClockJump)
    }

    /// Whether the run may have a fault of one of these kinds.
    fn has(&self, kinds: &[Fault]) -> bool {
        self.plan.kinds.iter().any(|kind| kinds.contains(kind))
    }

    fn draw_extras(&self, seed: u64) -> Extras {
        if self.long || self.has(&OUTAGES) || self.tolerates_loss {
            return Extras::none(seed);
        }
        let mut extras = Extras::draw(seed, self.limited, self.jumps());
        if self.has(&[Fault::SuddenPowerCut, Fault::BadDisk]) || self.has(&RESTART_FAULTS) {
            // Such runs are long, and have so many commands of unknown outcome that the check of a queue takes minutes.
            extras.queues = 0;
        }
        if self.spread { extras.with_spread_keys() } else { extras }
    }

    fn draw_persistence(&self, seed: u64) -> Option<Persistence> {
        let modes = [Persistence::Checkpoints, Persistence::Log, Persistence::SyncedLog];
        match self.has(&RESTART_FAULTS) {
            true => Some(modes[Stream::new(seed, 5 << 8).below(3) as usize]),
            false if self.has(&[Fault::PlannedOutage, Fault::TotalOutage]) => Some(Persistence::Checkpoints),
            false => self.has(&DISK_FAULTS).then_some(Persistence::Log),
        }
    }

    /// Whether the WAL survives all faults of the run, so that none excuses a lost write.
    fn has_wal(&self, persistence: Option<Persistence>) -> bool {
        !self.has(&[Fault::LoseDisk])
            && !self.tolerates_loss
            && (persistence == Some(Persistence::SyncedLog)
                || persistence == Some(Persistence::Log) && !self.has(&[Fault::Reboot]))
    }

    /// By how much the clocks of two nodes may differ.
    fn skew_ms(&self) -> u64 {
        match (self.skewed, self.jumps()) {
            (false, _) => 0,
            // Twice what each clock may be off, plus drift, plus how far a node follows a clock that jumps ahead.
            (true, false) => 2 * SKEW_MS + 300,
            (true, true) => 2 * SKEW_MS + 1300,
        }
    }

    fn clock(&self) -> MachineClock {
        let mut clock = MachineClock::default();
        if self.skewed {
            clock.wall_offset_ms = below(2 * SKEW_MS) as i64 - SKEW_MS as i64;
        }
        clock
    }
}

/// Runs one seed; with `trace`, events are recorded.
pub fn simulate(seed: u64, kind: Kind<'_>, trace: bool) -> Run {
    panics::install_hook();
    let judge = Judge::new(trace);
    let counters: Arc<Counters> = Arc::default();
    let (run_judge, counted) = (Arc::clone(&judge), Arc::clone(&counters));
    let result = catch_unwind(AssertUnwindSafe(|| {
        // The parameters are drawn inside of the run, from its own seed.
        let (draw, mut focus): (fn(&[Fault]) -> Shape, _) = match kind {
            Kind::Short(focus) => (Shape::draw, focus.to_vec()),
            Kind::Spread(focus) => (Shape::draw_spread, focus.to_vec()),
            Kind::Long | Kind::Zones(_) => (|_| Shape::draw_long(), Vec::new()),
        };
        let migrates = focus.extract_if(.., |kind| *kind == Fault::Migrations).count() > 0;
        let tolerates_loss = focus.extract_if(.., |kind| *kind == Fault::OneReplica).count() > 0;
        let has_leases = focus.extract_if(.., |kind| *kind == Fault::Leases).count() > 0;
        let zoned = if let Kind::Zones(machines) = kind { Some(machines) } else { None };
        executor::block_on(seed, async move {
            let shape = match zoned {
                Some(machines) => {
                    Shape { machines, partitions: 12, zones: 5, spread: true, migrates: true, ..draw(&focus) }
                }
                _ if tolerates_loss => draw(&focus).with_one_replica(),
                _ => Shape { migrates, ..draw(&focus) },
            };
            run(seed, run_judge, counted, Shape { has_leases, ..shape }).await;
            current().digest()
        })
    }));
    let (digest, panic) = match result {
        Ok((digest, polls)) => {
            counters.polls.add(polls);
            (digest, None)
        }
        Err(_) => (0, Some(Violation { invariant: "no panic", reason: panics::take(), at_ns: 0 })),
    };
    Run { violation: judge.violation().or(panic), counters, trace: judge.take_trace(), digest }
}

async fn run(seed: u64, judge: Arc<Judge>, counters: Arc<Counters>, shape: Shape) {
    let level = FeatureLevel::NEWEST;
    let extras = shape.draw_extras(seed).with_leases(shape.has_leases);
    judge.note(|| format!("{shape:?} {extras:?}"));
    let network = Network::new(NetworkConditions::FAIR, Arc::clone(&counters), Arc::clone(&judge));
    let replicas = if shape.tolerates_loss { 1 } else { 3 };
    let settings = Settings { partitions: shape.partitions, replicas, hash_seed: [7; 16] };
    let node_settings = shape.node_settings(seed, extras);
    let create = MetadataCommand::CreateCluster { id: [9; 20], settings };
    let repair_after = if shape.zones > 0 { 5 } else { repair_after(seed, shape.long) };
    judge.note(|| format!("repair-after is {repair_after}"));
    let persistence = shape.draw_persistence(seed);
    judge.note(|| format!("persistence: {persistence:?}"));
    let cluster = Cluster::new(Arc::clone(&network), (create, level), node_settings, repair_after, persistence);
    let formed = run_load(&cluster, &shape, extras).await;
    let settled = if formed { cluster.settle().await } else { Err("the cluster did not form".into()) };
    let before = leaders(&cluster);
    let read = match &settled {
        Ok(()) if !judge.is_broken() => read_all(&cluster, extras, shape.skew_ms()).await,
        _ => Ok(0),
    };
    // Messages on their way to followers arrive meanwhile.
    sleep(ms(300)).await;
    let after = leaders(&cluster);
    let stable: BTreeSet<PartitionId> =
        before.iter().filter(|(id, leader)| after.get(id) == Some(leader)).map(|(id, _)| *id).collect();
    let line = match &read {
        Ok(_) if settled.is_ok() && !judge.is_broken() => extras.wait_in_line(&cluster).await,
        _ => Ok(()),
    };
    // The wait for decisions would take most of a run's time.
    let has_awaited_decisions = shape.spread && seed % 16 == 15;
    cluster.until_transactions_end(has_awaited_decisions).await;
    cluster.until_nothing_is_proposed().await;
    let commands = cluster.take_commands();
    let (pairs, queues) = cluster.take_histories();
    let transactions = cluster.take_transactions();
    let metadata = cluster.metadata.latest_state();
    let nodes = network.nodes();
    judge.finish(&Evidence {
        commands: &commands,
        pairs: &pairs,
        transactions: &transactions,
        queues: &queues,
        groups: &cluster.take_groups(),
        uses: &cluster.take_uses(),
        line: line.as_ref().err().map(String::as_str),
        metadata: &metadata,
        nodes: &nodes,
        unsettled: settled.as_ref().err().or(read.as_ref().err()).map(String::as_str),
        skew_ms: shape.skew_ms(),
        evicts: shape.limited,
        has_wal: shape.has_wal(persistence),
        has_awaited_decisions,
        counters: &counters,
        last_connection: *read.as_ref().unwrap_or(&0),
        stable: &stable,
    });
    counters.merged.add(u64::from(cluster.map_epoch() >= PartitionMapEpoch(1)));
    counters.spread.add(u64::from(cluster.map_epoch() >= PartitionMapEpoch(2)));
    counters.loss.add(metadata.partitions.iter().map(|record| u64::from(record.losses)).sum());
    counters.key_migrated.add(nodes.iter().map(|node| node.keys_migrated()).sum());
    counters.replica_resynced.add(cluster.replicas_resynced());
    counters.virtual_ms.add(current().now_ns() / 1_000_000);
}

/// Starts the machines and clients, injects the faults, and undoes them. Returns whether the cluster has formed.
async fn run_load(cluster: &Arc<Cluster>, shape: &Shape, extras: Extras) -> bool {
    // The clients start while the nodes join, so they experience the joins.
    for _ in 0..shape.machines {
        cluster.add_machine(shape.clock());
        sleep(ms(below(200))).await;
    }
    if shape.spread {
        operator::keep_spread(cluster).await;
    }
    if shape.tolerates_loss {
        operator::tolerate_loss(cluster).await;
    }
    let mut clients: Vec<Handle<()>> =
        (0..shape.load.clients).map(|_| Sim::spawn(client::run(Arc::clone(cluster), shape.load))).collect();
    clients.extend(extras.start(cluster));
    let formed = cluster.until_up(shape.machines).await;
    if shape.migrates && shape.zones == 0 {
        clients.extend(super::migrations::start(cluster).await);
    }
    cluster.network.set_conditions(shape.plan.conditions);
    if shape.zones > 0 {
        super::zones::run(cluster).await;
    } else if shape.long {
        absences::run(Arc::clone(cluster)).await;
    } else {
        faults::run(Arc::clone(cluster), shape.plan.clone()).await;
    }
    sleep(ms(shape.load_ms)).await;
    cluster.mend();
    cluster.end_load();
    for client in clients {
        let _ = client.await;
    }
    formed
}

/// After how many seconds the replicas of a node are rebuilt on others. In some runs that is so soon that it happens
/// during a fault. It is drawn from a random stream of its own.
fn repair_after(seed: u64, long: bool) -> u64 {
    if Stream::new(seed, 4 << 8).below(if long { 2 } else { 3 }) == 0 { 1 } else { 300 }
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

/// The leader of each partition, and its term.
fn leaders(cluster: &Cluster) -> BTreeMap<PartitionId, (NodeNo, u64)> {
    let mut leaders = BTreeMap::new();
    for node in cluster.network.nodes() {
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
mod panics {
    use super::executor;
    use std::cell::RefCell;
    use std::sync::Once;

    thread_local! {
        static LAST: RefCell<String> = const { RefCell::new(String::new()) };
    }

    /// From now on, panics of runs are recorded.
    pub fn install_hook() {
        static ONCE: Once = Once::new();
        ONCE.call_once(|| {
            let otherwise = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |info| match executor::is_running() {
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
