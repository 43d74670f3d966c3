//! Commands whose handlers panic (decision 0049).
//!
//! A fault gives a [`Poison`] to some of the clients' next writes. It is part of the written value, so it reaches every
//! process that executes the command: a coordinator, a leader, its followers, and a node that replays its WAL.
//!
//! A write that is acknowledged must keep its effect. One that fails by its panic may delete its key.

use super::client::{Command, KeyKind};
use super::cluster::Cluster;
use super::extras::ask_words;
use super::faults::{Fault, crash, crash_one, record_fault};
use super::invariants::holder_of;
use super::network::{below, chance};
use super::node::Node;
use super::operator;
use super::runtime::{ENV, Pid, current, ms, sleep, spawn_on};
use crate::linearizability::{Outcome, StringInput};
use futures::future::{join, select};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::panics::injection::{self, Stage};
use larder_base::panics::{self, Applying, LogCommand, LogEntry};
use larder_protocol::Args;
use larder_replication::partition::{Partition, Role};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::replace;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The commands that a poison acts on. Others may carry the value too, as when its key migrates.
const WRITES: &[&str] = &["set", "setnx", "append", "json.set", "json.merge", "json.strappend", "mc.set"];
const POISON_TIMEOUT_MS: u64 = 500;

/// Which replicas of the key's partition panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victims {
    Leader,
    Follower,
    /// All followers. One of them then takes over from the sound leader.
    Followers,
    All,
    /// One replica, but only once its node has restarted.
    Replay,
}

#[derive(Debug)]
struct Poison {
    stage: Stage,
    victims: Victims,
    /// The nodes that the victims were on when the command was sent.
    nodes: Vec<(NodeNo, Pid)>,
}

/// The state of this thread's run.
#[derive(Default)]
struct State {
    cluster: Weak<Cluster>,
    waiting: Vec<(Stage, Victims)>,
    /// A value has `!` and its poison's position.
    given: Vec<Poison>,
    /// The commands at which the processes of each node have ended: its `panics.json`.
    ended: BTreeMap<NodeNo, Vec<LogCommand>>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

/// Must be called at the start of each run.
pub fn reset(cluster: &Arc<Cluster>) {
    STATE.set(State { cluster: Arc::downgrade(cluster), ..State::default() });
    injection::set_injector(stage_of);
}

/// Poisons some of the next writes, and waits for them to be sent.
pub async fn inject(cluster: &Cluster, fault: Fault) {
    // A sole replica cannot be repaired from another one.
    let is_replicated = !cluster.metadata.latest_state().tolerates_loss();
    // Accidental panics must not overlap so that no replica is sound. A resync is durable only after a checkpoint.
    if STATE.with_borrow(|state| !state.given.is_empty()) && !cluster.until_logged().await {
        return;
    }
    let draw = |at| {
        let stage = [Stage::Before, Stage::Edit, Stage::After, Stage::After][below(4) as usize];
        let any = [Victims::All, Victims::Leader, Victims::Follower]
            [below(if is_replicated && at == 0 { 3 } else { 1 }) as usize];
        match fault {
            Fault::FatalPanic => (Stage::Store, any),
            Fault::FollowersPanic => (stage, Victims::Followers),
            Fault::ReplayPanic => (stage, Victims::Replay),
            _ => (stage, any),
        }
    };
    let waiting = (0..if fault == Fault::Panic { 1 + below(3) } else { 1 }).map(draw).collect();
    STATE.with_borrow_mut(|state| state.waiting = waiting);
    for _ in 0..100 {
        if STATE.with_borrow(|state| !state.waiting.is_empty()) {
            sleep(ms(10)).await;
        }
    }
    STATE.with_borrow_mut(|state| state.waiting.clear());
}

/// Merges and splits the keys while writes panic without a pause: at all replicas, or at all but one, which may crash
/// as soon as it has applied the merge or split. These writes are in no history.
pub async fn during_merge(cluster: &Arc<Cluster>) {
    if STATE.with_borrow(|state| !state.given.is_empty()) && !cluster.until_logged().await {
        return;
    }
    let homes = cluster.metadata.latest_state().partitions[0].target.clone();
    let home = homes[below(homes.len() as u64) as usize];
    let sound = (homes.len() >= 3 && chance(850)).then_some(home);
    let nodes = cluster.network.nodes().into_iter().map(|node| (node.member.me.node, node.pid));
    let nodes = nodes.filter(|(no, _)| Some(*no) != sound).collect();
    let value = STATE.with_borrow_mut(|state| {
        let victims = if sound.is_some() { Victims::Followers } else { Victims::All };
        state.given.push(Poison { stage: Stage::Before, victims, nodes });
        format!("!{}!", state.given.len() - 1)
    });
    record_fault(cluster, format!("an operator merges the keys while writes panic, except at node {sound:?}"));
    let crashing = sound.filter(|_| chance(700));
    let disturb = join(send_poison(cluster, &value), crash_beside_quarantined(cluster, crashing));
    select(pin!(operator::order_merge_and_split(Arc::clone(cluster))), pin!(disturb)).await;
}

/// Writes the value again and again, whenever a merge or split is in progress.
async fn send_poison(cluster: &Cluster, value: &str) {
    let is_under_way = || cluster.metadata.latest_state().keys.under_way;
    loop {
        sleep(ms(1)).await;
        let mut open = is_under_way().then(|| cluster.connect()).flatten();
        while let Some(connection) = open.as_mut().filter(|_| is_under_way()) {
            let set = vec!["SET".into(), format!("poisoned{}", below(8)), value.into()];
            if ask_words(cluster, connection, &[set], POISON_TIMEOUT_MS).await.0.is_none() {
                open = None;
            }
            sleep(ms(below(2))).await;
        }
    }
}

/// Crashes a node just after it has applied a merge or split, while two other nodes have quarantined replicas.
async fn crash_beside_quarantined(cluster: &Arc<Cluster>, no: Option<NodeNo>) {
    let Some(no) = no else { return };
    let epoch =
        || cluster.network.node(no).map(|node| node.member.routes.partitions().by_id(PartitionId(0)).map_epoch());
    let is_quarantined = |it: &Arc<Partition>| it.lock().panic_mark().is_some();
    let has_quarantined = |node: &Arc<Node>| node.member.routes.partitions().iter().any(is_quarantined);
    let mut known = epoch();
    while replace(&mut known, epoch()) == known
        || cluster.network.nodes().into_iter().filter(has_quarantined).count() < 2
    {
        sleep(Duration::from_micros(if cluster.metadata.latest_state().keys.under_way { 100 } else { 1_000 })).await;
    }
    if let Some((index, _)) = cluster.running().into_iter().find(|(_, other)| *other == no) {
        crash_one(cluster, index, no);
    }
}

/// Gives a write the next poison, if one is waiting.
pub fn poison(cluster: &Arc<Cluster>, command: &mut Command) {
    use KeyKind::{Json, Memcached, Mixed, Register};
    let (StringInput::Set(value) | StringInput::SetIfAbsent(value) | StringInput::Append(value)) = &mut command.input
    else {
        return;
    };
    // The checks of other kinds of keys expect no deletions.
    let is_deletable = matches!(KeyKind::of(&command.key), Mixed | Register | Json | Memcached);
    let Some((stage, victims)) = STATE.with_borrow_mut(|state| state.waiting.pop_if(|_| is_deletable)) else { return };
    let nodes = choose_nodes(cluster, &command.key, victims);
    let poison = Poison { stage, victims, nodes };
    record_fault(cluster, format!("command {}.{} gets {poison:?}", command.connection, command.number));
    if let Some((no, _)) = poison.nodes.first() {
        spawn_on(ENV, follow_up(Arc::clone(cluster), victims, *no, command.key.clone()));
    }
    STATE.with_borrow_mut(|state| {
        *value = [format!("!{}!", state.given.len()).as_bytes(), value].concat().into();
        state.given.push(poison);
    });
}

fn choose_nodes(cluster: &Cluster, key: &str, victims: Victims) -> Vec<(NodeNo, Pid)> {
    let id = holder_of(key, &cluster.metadata.latest_state());
    let wants_leader = victims == Victims::Leader || victims == Victims::Replay && chance(300);
    let mut nodes = cluster.network.nodes();
    nodes.retain(|node| {
        let leads = node.member.replicas.group(id).map(|group| group.partition().role() == Role::Leader);
        leads == Some(wants_leader)
    });
    if victims != Victims::Followers && !nodes.is_empty() {
        nodes = vec![nodes.swap_remove(below(nodes.len() as u64) as usize)];
    }
    nodes.iter().map(|node| (node.member.me.node, node.pid)).collect()
}

/// Provokes the situation that the poison is for.
async fn follow_up(cluster: Arc<Cluster>, victims: Victims, no: NodeNo, key: String) {
    sleep(ms(20 + below(300))).await;
    let Some((index, _)) = cluster.running().into_iter().find(|(_, other)| *other == no) else { return };
    if victims == Victims::Replay && !cluster.load_is_over() {
        crash(&cluster, index, no, ms(below(500)));
    } else if victims == Victims::Followers {
        let (id, nodes) = (holder_of(&key, &cluster.metadata.latest_state()), cluster.network.nodes());
        let Some(successor) = cluster.node(index).map(|node| node.member.replicas.replica(id)) else { return };
        for node in nodes {
            if let Some(group) = node.member.replicas.group(id).filter(|group| group.leads()) {
                spawn_on(node.pid, async move { _ = group.transfer(successor).await });
            }
        }
    }
}

fn number_of(value: &[u8]) -> Option<usize> {
    std::str::from_utf8(value.split(|byte| *byte == b'!').nth(1)?).ok()?.parse().ok()
}

/// The current process's cluster, machine and node.
fn current_node() -> Option<(Arc<Cluster>, usize, NodeNo)> {
    let cluster = STATE.with_borrow(|state| state.cluster.upgrade())?;
    let is_current = |(index, _): &(usize, NodeNo)| cluster.pid(*index) == Some(current().process());
    let (index, no) = cluster.running().into_iter().find(is_current)?;
    Some((cluster, index, no))
}

fn stage_of(name: &str, args: Args<'_>) -> Option<Stage> {
    if STATE.with_borrow(|state| state.given.is_empty()) || !WRITES.contains(&name) {
        return None;
    }
    let (number, (cluster, _, no)) = (args.iter().find_map(number_of)?, current_node()?);
    STATE.with_borrow(|state| {
        let Poison { stage, victims, nodes } = &state.given[number];
        let pid = nodes.iter().find(|(other, _)| *other == no).map(|(_, pid)| *pid);
        let counters = &cluster.network.counters;
        let counter = match victims {
            Victims::All => &counters.panic_everywhere,
            Victims::Replay if pid? == current().process() => return None,
            Victims::Replay => &counters.panic_in_replay,
            Victims::Leader => pid.map(|_| &counters.panic_at_leader)?,
            Victims::Follower | Victims::Followers => pid.map(|_| &counters.panic_at_follower)?,
        };
        counter.add(1);
        Some(*stage)
    })
}

/// Whether a command has a poison, so that it may fail by a panic.
pub fn is_poisoned(command: &Command) -> bool {
    poison_of(command).is_some()
}

fn poison_of(command: &Command) -> Option<usize> {
    match &command.input {
        StringInput::Set(value) | StringInput::SetIfAbsent(value) | StringInput::Append(value) => number_of(value),
        _ => None,
    }
}

/// The deletion that a command's panic may have caused.
pub fn possible_deletion(command: &Command) -> Option<Command> {
    let stage = STATE.with_borrow(|state| Some(state.given[poison_of(command)?].stage))?;
    let may_delete = matches!(stage, Stage::Edit | Stage::After) && !matches!(command.outcome, Outcome::Ok(_));
    may_delete.then(|| Command { input: StringInput::Delete, outcome: Outcome::Unknown, ..command.clone() })
}

/// What a node's panic hook does with an injected panic from this source file.
pub fn on_panic(file: &str) {
    let Some((cluster, index, no)) = current_node() else { return };
    if panics::contain(larder_keyspace::containment::origin_of(file)) {
        return;
    }
    STATE.with_borrow_mut(|state| state.ended.entry(no).or_default().extend(Applying::command()));
    cluster.network.counters.panic_fatal.add(1);
    current().after_unwinding(Box::new(move || crash(&cluster, index, no, ms(below(300)))));
}

/// The commands of an entry that have ended the current node twice.
pub fn fatal_commands(entry: LogEntry) -> Vec<u64> {
    if STATE.with_borrow(|state| state.ended.is_empty()) {
        return Vec::new();
    }
    let ended = current_node().and_then(|(.., no)| STATE.with_borrow(|state| state.ended.get(&no).cloned()));
    panics::commands_to_skip(&ended.unwrap_or_default(), entry)
}
