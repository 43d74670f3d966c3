//! A cluster: its machines, the network between them, the metadata group, and the histories that clients record.

mod settling;

use super::caches::CacheHit;
use super::client::{Command, PORT, Scripts, exchange};
use super::disk::{Disk, Persistence};
use super::groups::{GroupInput, GroupOutput};
use super::judge::{Event, Scene};
use super::metadata::MetadataGroup;
use super::network::{Network, NetworkConditions, below};
use super::node::{self, Connection, Identity, Node, NodeSettings};
use super::pubsub::Chat;
use super::runtime::{ENV, MachineClock, Pid, current, ms, sleep, spawn_on};
use crate::linearizability::{
    History, Operation, Outcome, PairInput, PairOutput, QueueInput, QueueOutput, StringInput,
};
use crate::serializability::{Transaction, TransactionOutcome};
use larder_base::clock::SkewCorrection;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeName, NodeNo};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_base::topology::NodeState;
use larder_metadata::MetadataCommand;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A machine and the contents of its disk.
#[derive(Debug)]
struct Machine {
    identity: Identity,
    /// Present if the run uses persistence.
    disk: Option<Arc<Disk>>,
    /// As it was when the machine was added, or last went down.
    clock: MachineClock,
    pid: Option<Pid>,
    /// It has left the cluster, or will never be started again.
    gone: bool,
}

pub struct Cluster {
    pub network: Arc<Network>,
    pub metadata: Arc<MetadataGroup>,
    settings: NodeSettings,
    persistence: Option<Persistence>,
    machines: Mutex<Vec<Machine>>,
    commands: Mutex<Vec<Command>>,
    pairs: Mutex<History<PairInput, PairOutput>>,
    transactions: Mutex<Vec<Transaction>>,
    queues: Mutex<History<QueueInput, QueueOutput>>,
    groups: Mutex<History<GroupInput, GroupOutput>>,
    uses: Mutex<Vec<CacheHit>>,
    pub(super) chat: Mutex<Chat>,
    connections: AtomicU64,
    disks: AtomicU64,
    over: AtomicBool,
    /// How many nodes are asking for the stop permit, or restarting with it.
    pub stops: AtomicU64,
    /// Whether a scenario waits for a merge, which cannot end while an operator keeps reversing it.
    pub(super) awaits_merge: AtomicBool,
}

/// Peer ports are numbered from here; each new address takes the next one.
pub(super) const PORTS: u16 = 16_000;

impl Cluster {
    /// A cluster without machines, whose metadata group has just been created. Without `persistence`, nodes have no
    /// disks.
    pub fn new(
        network: Arc<Network>,
        create: MetadataCommand,
        level: FeatureLevel,
        settings: NodeSettings,
        repair_after: u64,
        persistence: Option<Persistence>,
    ) -> Arc<Self> {
        let metadata = MetadataGroup::new(&network, create, level, repair_after);
        spawn_on(ENV, Arc::clone(&metadata).run());
        let cluster = Arc::new(Self {
            network,
            metadata,
            settings,
            persistence,
            machines: Mutex::default(),
            commands: Mutex::default(),
            pairs: Mutex::default(),
            transactions: Mutex::default(),
            queues: Mutex::default(),
            groups: Mutex::default(),
            uses: Mutex::default(),
            chat: Mutex::default(),
            connections: AtomicU64::new(0),
            disks: AtomicU64::new(0),
            over: AtomicBool::new(false),
            stops: AtomicU64::new(0),
            awaits_merge: AtomicBool::new(false),
        });
        let watched = Arc::clone(&cluster);
        spawn_on(ENV, async move {
            loop {
                // Only a large cluster has zones, and its inspection takes long.
                sleep(ms(if settings.zones > 0 { 100 } else { 5 })).await;
                watched.inspect();
            }
        });
        cluster
    }

    /// The feature level with which the run began.
    pub fn initial_level(&self) -> FeatureLevel {
        self.settings.level
    }

    /// Adds a machine with an empty disk and starts it.
    pub fn add_machine(self: &Arc<Self>, clock: MachineClock) -> usize {
        let index = {
            let mut machines = self.machines.lock();
            let (identity, disk) = (self.new_identity(None), self.new_disk());
            machines.push(Machine { identity, disk, clock, pid: None, gone: false });
            machines.len() - 1
        };
        self.boot(index);
        index
    }

    /// Starts a machine that is off, unless it is gone.
    pub fn boot(self: &Arc<Self>, index: usize) {
        let (pid, identity, disk) = {
            let mut machines = self.machines.lock();
            let others_are_ahead =
                machines.iter().enumerate().any(|(other, it)| other != index && !it.gone && it.clock.is_far_ahead());
            let machine = &mut machines[index];
            if machine.pid.is_some() || machine.gone {
                return;
            }
            // The node takes the next incarnation number. A real one fsyncs it before it does anything else.
            {
                let mut last = machine.identity.numbers.lock();
                if !(planted(Bug::RestartReusesId) && last.0 > 0) {
                    last.0 += 1;
                }
            }
            // Two nodes that restart with clocks far ahead cannot tell that from the time that they were down.
            if others_are_ahead {
                machine.clock.correct();
            }
            let mut clock = machine.clock;
            clock.judgement = SkewCorrection::default();
            clock.resume(current().now_ns());
            let pid = current().new_process(clock);
            machine.pid = Some(pid);
            (pid, machine.identity.clone(), machine.disk.clone())
        };
        let first = index == 0 && self.metadata.latest_state().nodes.is_empty();
        if let Some(no) = identity.no.or(first.then_some(NodeNo(1)))
            && (self.is_outdated_disk(no, &identity) || !self.network.starts(no, pid, identity.port))
        {
            self.network.judge.note(|| format!("the machine has a clone of the disk of node {no}"));
            self.machines.lock()[index].gone = true;
            return;
        }
        let cluster = Arc::clone(self);
        spawn_on(pid, async move {
            let (network, metadata) = (Arc::clone(&cluster.network), Arc::clone(&cluster.metadata));
            // Only the first node creates the cluster; the others wait until it exists.
            while !first && metadata.latest_state().nodes.is_empty() {
                sleep(ms(1)).await;
            }
            match node::start(network, metadata, identity, cluster.settings, disk).await {
                Some(node) => cluster.has_joined(index, &node),
                None => cluster.machines.lock()[index].gone = true,
            }
        });
    }

    fn has_joined(&self, index: usize, node: &Node) {
        let state = node.member.metadata.state();
        let identity = &mut self.machines.lock()[index].identity;
        identity.no = Some(node.member.me.node);
        identity.cluster = state.cluster.as_ref().map(|cluster| cluster.id);
        let is_resuming = state.nodes.get(&node.member.me.node).is_some_and(|record| record.resuming);
        self.network.counters.resumed.add(is_resuming.into());
        self.network.judge.on_event(&Event::Back(node.member.me.node));
    }

    /// Kills the process of a machine: its memory is lost, its disk is kept.
    pub fn kill(&self, index: usize) {
        let (pid, no) = {
            let mut machines = self.machines.lock();
            let machine = &mut machines[index];
            let Some(pid) = machine.pid.take() else { return };
            machine.clock = current().clock_of(pid, |clock, _| *clock);
            (pid, machine.identity.no)
        };
        let node = no.and_then(|no| self.network.detach(no, pid));
        current().kill(pid);
        if let Some((disk, no)) = self.disk(index).zip(no) {
            disk.note_end(no, node.as_deref(), &self.network.judge);
        }
        // Dropped only now, outside of its own process: this frees everything that the node held.
        drop(node);
    }

    /// Whether the metadata group already knows this start of the node or a later one: then the disk is an outdated
    /// clone. A real node learns this from the other nodes.
    fn is_outdated_disk(&self, no: NodeNo, identity: &Identity) -> bool {
        let state = self.metadata.latest_state();
        let known = state.nodes.get(&no).map(|node| node.incarnation);
        known.is_some_and(|known| *identity.numbers.lock() <= known) && !planted(Bug::RestartReusesId)
    }

    /// The identity of an empty disk, at a new address unless a port is given.
    fn new_identity(&self, port: Option<u16>) -> Identity {
        let number = self.disks.fetch_add(1, Ordering::Relaxed) as u16 + 1;
        let mut name = [0; 20];
        name[..2].copy_from_slice(&number.to_be_bytes());
        let port = port.unwrap_or(PORTS + number);
        Identity { name: NodeName(name), port, numbers: Arc::default(), cluster: None, no: None }
    }

    fn new_disk(&self) -> Option<Arc<Disk>> {
        self.persistence.map(|persistence| Arc::new(Disk::new(persistence, self.settings.loses_markers)))
    }

    pub fn disk(&self, index: usize) -> Option<Arc<Disk>> {
        self.machines.lock()[index].disk.clone()
    }

    /// Gives a machine that is off an empty disk.
    pub fn lose_disk(&self, index: usize) {
        self.machines.lock()[index].disk = self.new_disk();
        let port = self.machines.lock()[index].identity.port;
        self.machines.lock()[index].identity = self.new_identity(Some(port));
    }

    /// Gives a machine that is off another address.
    pub fn move_away(&self, index: usize) {
        self.machines.lock()[index].identity.port = self.new_identity(None).port;
    }

    /// Adds a machine, which is off, with a clone of the disk of another machine that is off.
    pub fn copy_disk(&self, index: usize) -> usize {
        let port = self.new_identity(None).port;
        let mut machines = self.machines.lock();
        let Machine { identity, clock, .. } = &machines[index];
        // Whichever starts first is the node from then on.
        let disk = machines[index].disk.as_ref().map(|disk| Arc::new(disk.copy()));
        let numbers = Arc::new(Mutex::new(*identity.numbers.lock()));
        let replica = Machine {
            identity: Identity { port, numbers, ..identity.clone() },
            disk,
            clock: *clock,
            pid: None,
            gone: false,
        };
        machines.push(replica);
        machines.len() - 1
    }

    /// Kills the process of a machine that will never be started again.
    pub fn retire(&self, index: usize) {
        self.kill(index);
        self.machines.lock()[index].gone = true;
    }

    /// Machines that run and have joined, each with its node number.
    pub fn running(&self) -> Vec<(usize, NodeNo)> {
        let machines = self.machines.lock();
        let running = machines.iter().enumerate().filter(|(_, machine)| machine.pid.is_some() && !machine.gone);
        running.filter_map(|(index, machine)| Some((index, machine.identity.no?))).collect()
    }

    /// Machines that are off and may come back.
    pub fn off(&self) -> Vec<usize> {
        let machines = self.machines.lock();
        (0..machines.len()).filter(|index| machines[*index].pid.is_none() && !machines[*index].gone).collect()
    }

    /// Whether all commands of a pipeline keep their order by default.
    pub fn orders_pipelines(&self) -> bool {
        self.settings.level >= FeatureLevel::CONNECTION_ORDER
    }

    pub fn machine_count(&self) -> usize {
        self.machines.lock().len()
    }

    pub fn pid(&self, index: usize) -> Option<Pid> {
        self.machines.lock()[index].pid
    }

    /// The node of a machine, once it serves.
    pub fn node(&self, index: usize) -> Option<Arc<Node>> {
        let no = self.machines.lock()[index].identity.no?;
        self.network.node(no)
    }

    /// A connection to some node.
    pub fn connect(&self) -> Option<Connection> {
        self.connect_by(below)
    }

    /// A connection to the node that `choose` picks, given the number of nodes.
    pub fn connect_by(&self, choose: impl FnOnce(u64) -> u64) -> Option<Connection> {
        let nodes = self.network.nodes();
        let node = nodes.get(choose(nodes.len() as u64) as usize)?;
        Some(node.connect(PORT))
    }

    pub fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records commands and their outcomes.
    pub fn record(&self, commands: Vec<Command>) {
        self.commands.lock().extend(commands);
    }

    /// Records a transaction and its outcome.
    pub fn record_pair(&self, pair: &str, operation: Operation<PairInput, PairOutput>) {
        self.network.judge.note(|| format!("client {pair} {operation:?}"));
        if matches!(operation.outcome, Outcome::Ok(_)) {
            self.network.counters.transaction.add(1);
        }
        self.pairs.lock().push(pair, operation);
    }

    /// Records a transaction on lists.
    pub fn record_transaction(&self, transaction: Transaction) {
        self.network.judge.note(|| transaction.to_string());
        if transaction.outcome == TransactionOutcome::Done && transaction.steps.len() > 1 {
            self.network.counters.list_transaction.add(1);
        }
        self.transactions.lock().push(transaction);
    }

    /// Records a command on a queue and its outcome.
    pub fn record_queue(&self, key: &str, operation: Operation<QueueInput, QueueOutput>) {
        self.network.judge.note(|| format!("client {key} {operation:?}"));
        match operation.outcome {
            Outcome::Ok(QueueOutput::Popped(Some(_))) => self.network.counters.pop.add(1),
            Outcome::Unknown => self.network.counters.queue_unknown.add(1),
            _ => {}
        }
        self.queues.lock().push(key, operation);
    }

    /// Records a command on a group of keys and its outcome.
    pub fn record_group(&self, group: &str, operation: Operation<GroupInput, GroupOutput>) {
        self.network.judge.note(|| format!("client {group} {operation:?}"));
        match operation.outcome {
            Outcome::Ok(_) => self.network.counters.group_answered.add(1),
            Outcome::Failed => self.network.counters.group_refused.add(1),
            Outcome::Unknown => self.network.counters.group_unknown.add(1),
        }
        self.groups.lock().push(group, operation);
    }

    /// The recorded commands on groups of keys.
    pub fn take_groups(&self) -> History<GroupInput, GroupOutput> {
        std::mem::take(&mut *self.groups.lock())
    }

    /// Records a hit in a client-side cache.
    pub fn record_use(&self, hit: CacheHit) {
        self.network.judge.note(|| format!("client {hit}"));
        self.network.counters.cache_hits.add(1);
        self.uses.lock().push(hit);
    }

    /// The recorded hits in client-side caches.
    pub fn take_uses(&self) -> Vec<CacheHit> {
        std::mem::take(&mut *self.uses.lock())
    }

    /// The partition map epoch: how often the partitions were merged or split again.
    pub fn map_epoch(&self) -> PartitionMapEpoch {
        self.network.nodes().iter().map(|node| node.member.routes.map_epoch()).max().unwrap_or_default()
    }

    /// Number of replica resyncs on the nodes that are alive.
    pub fn replicas_resynced(&self) -> u64 {
        self.network.nodes().iter().map(|node| node.replicas_resynced()).sum()
    }

    /// The recorded transactions and commands on queues.
    pub fn take_histories(&self) -> (History<PairInput, PairOutput>, History<QueueInput, QueueOutput>) {
        (std::mem::take(&mut *self.pairs.lock()), std::mem::take(&mut *self.queues.lock()))
    }

    /// The recorded transactions on lists.
    pub fn take_transactions(&self) -> Vec<Transaction> {
        std::mem::take(&mut *self.transactions.lock())
    }

    /// The recorded commands.
    pub fn take_commands(&self) -> Vec<Command> {
        std::mem::take(&mut *self.commands.lock())
    }

    /// Whether clients must stop.
    pub fn load_is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed) || self.network.judge.is_broken()
    }

    /// Signals the clients to stop.
    pub fn end_load(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    /// Runs every few milliseconds: shows the nodes to the judge, and stops nodes that have left or were refused.
    fn inspect(&self) {
        let nodes = self.network.nodes();
        self.network.judge.inspect(&Scene { nodes: &nodes, network: &self.network });
        let latest_state = self.metadata.latest_state();
        // A node that was refused when it came back ends its process.
        let refused = |machine: &Machine| machine.gone && machine.pid.is_some();
        let refused: Vec<usize> = {
            let machines = self.machines.lock();
            (0..machines.len()).filter(|index| refused(&machines[*index])).collect()
        };
        refused.into_iter().for_each(|index| self.kill(index));
        for (index, no) in self.running() {
            let left = latest_state.nodes.get(&no).is_none_or(|node| node.state == NodeState::Left);
            let knows = || self.metadata.state(no).nodes.get(&no).is_none_or(|node| node.state == NodeState::Left);
            if left && (knows() || self.network.is_dismissed(no)) {
                self.retire(index);
                self.network.judge.note(|| format!("node {no} has left and stops"));
            }
        }
    }

    /// Undoes all faults of machines and network; small errors of the wall clocks stay.
    pub fn mend(self: &Arc<Self>) {
        self.network.heal();
        self.network.set_conditions(NetworkConditions::FAIR);
        for (index, _) in self.running() {
            let Some(pid) = self.pid(index) else { continue };
            current().set_clock(pid, |clock, now_ns| {
                clock.resume(now_ns);
                clock.correct();
            });
            while current().is_paused(pid) {
                current().resume(pid);
            }
        }
        for index in self.off() {
            self.boot(index);
        }
    }

    /// Reads every key of the run, retrying until each read succeeds, and returns the number of the connection that
    /// did.
    pub async fn read_all(&self) -> Result<u64, String> {
        let keys: BTreeSet<String> = self.commands.lock().iter().map(|command| command.key.clone()).collect();
        let id = self.next_connection();
        for (number, key) in (0..).zip(keys) {
            // Accesses at different nodes are ordered only if a round trip lies between them.
            sleep(std::time::Duration::from_millis(2)).await;
            let mut tries = 0;
            loop {
                let mut command = [Command {
                    connection: id,
                    number,
                    key: key.clone(),
                    input: StringInput::Get,
                    ttl_ms: None,
                    outcome: Outcome::Unknown,
                    invoked_ns: 0,
                    returned_ns: 0,
                }];
                if let Some(mut connection) = self.connect() {
                    exchange(self, &mut connection, &mut command, Scripts::None).await;
                }
                let [command] = command;
                if matches!(command.outcome, Outcome::Ok(_)) {
                    self.record(vec![command]);
                    break;
                }
                tries += 1;
                if tries > 20 {
                    self.network.judge.note(|| self.describe());
                    return Err(format!("{key} cannot be read at rest: {:?}", command.outcome));
                }
            }
        }
        Ok(id)
    }
}
