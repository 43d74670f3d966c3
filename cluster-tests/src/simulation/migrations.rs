//! Clients of a run with migrations: one changes affinity rules, one splits and merges, and three list all keys.

use super::cluster::Cluster;
use super::extras::{Words, ask_words};
use super::network::{below, chance};
use super::runtime::{Handle, Sim, ms, sleep};
use crate::process::Value;
use larder_base::layout::Pattern;
use larder_cluster::placement::layout::{merge, next_plan, split};
use larder_engine::node::load::Cause;
use larder_metadata::{Affinity, MetadataCommand, Rule};
use larder_protocol::SLOTS;
use openraft::AsyncRuntime;
use std::collections::BTreeSet;
use std::sync::Arc;

const REPLY_TIMEOUT_MS: u64 = 20_000;
const LISTED: &str = "KEYS and SCAN miss no key that migrates";

/// Starts the clients, and lets the first migration begin.
pub(super) async fn start(cluster: &Arc<Cluster>) -> [Handle<()>; 3] {
    // Learning needs seconds in which the operator leaves the rules alone.
    let permille = [0, 400, 400, 400, 400, 400, 900, 900][below(8) as usize];
    let clients = [
        Sim::spawn(change_rules(Arc::clone(cluster), permille)),
        Sim::spawn(list_keys(Arc::clone(cluster))),
        Sim::spawn(vary_load(Arc::clone(cluster))),
    ];
    sleep(ms(below(1000) + if permille == 0 { 7500 } else { 500 })).await;
    clients
}

async fn change_rules(cluster: Arc<Cluster>, permille: u32) {
    while !cluster.load_is_over() {
        let state = cluster.metadata.latest_state();
        let learned = state.affinity.rules.iter().filter(|(_, rule)| rule.evidence.is_some());
        cluster.network.counters.rule_learned.add(learned.count() as u64);
        if permille == 0 && state.plan.as_ref().is_none_or(|plan| plan.groups.is_empty() || !plan.is_reached) {
            sleep(ms(1500)).await;
            continue;
        }
        set_rules(&cluster, permille).await;
        let is_planned = cluster.metadata.latest_state().plan.as_ref().is_some_and(|plan| !plan.groups.is_empty());
        sleep(ms(below(1000) + if is_planned && chance(800) { 0 } else { 1500 })).await;
    }
}

/// Replaces the rules. Each takes the keys that begin with one character, of which `permille` get one.
pub(super) async fn set_rules(cluster: &Cluster, permille: u32) {
    let version = cluster.metadata.latest_state().affinity.version + 1;
    let (mut affinity, groups) = (Affinity { version, ..Affinity::default() }, 1 + below(2));
    for first in (b'0'..=b'z').filter(|_| chance(permille)) {
        affinity.insert(Pattern::prefix(&[first]), Rule { group: below(groups).to_string(), evidence: None });
    }
    let _ = cluster.metadata.propose(None, MetadataCommand::SetAffinity(affinity)).await;
    // The planner would wait for a second without changes, and so miss most faults.
    let state = cluster.metadata.latest_state();
    if let Some(plan) = next_plan(&state, false)
        .filter(|plan| permille > 0 && plan.layout.partitions().all(|id| state.partition(id).is_some()))
    {
        let _ = cluster.metadata.propose(None, MetadataCommand::PlanLayout(plan)).await;
    }
}

/// Acts as a load balancer that waits for nothing. The real one would find no load in virtual time.
async fn vary_load(cluster: Arc<Cluster>) {
    let (counters, is_active) = (&cluster.network.counters, chance(500));
    while is_active && !cluster.load_is_over() {
        sleep(ms(500 + below(1500))).await;
        let (state, slot) = (cluster.metadata.latest_state(), below(SLOTS.into()) as u16);
        let Some(plan) = &state.plan else { continue };
        let (next, counter) = match (plan.load_splits.first(), plan.groups.first_key_value()) {
            (Some((id, _)), _) if plan.load_splits.len() > 1 || chance(500) => {
                (merge(&state, *id), &counters.load_merge)
            }
            (_, Some((group, id))) if chance(300) => {
                (split(&state, *id, &Cause::Groups(vec![group.clone()])), &counters.load_split)
            }
            _ => (split(&state, plan.layout.slots.partition_of(slot), &Cause::Slots(slot)), &counters.load_split),
        };
        if let Some(next) = next {
            counter.add(cluster.metadata.propose(None, MetadataCommand::PlanLayout(next)).await.is_ok().into());
        }
    }
}

/// Sends a command on a new connection. `None` unless it has succeeded.
async fn ask(cluster: &Cluster, words: &[&str]) -> Option<Value> {
    sleep(ms(1 + below(10))).await;
    let command: Words = words.iter().map(|word| (*word).to_owned()).collect();
    let reply = ask_words(cluster, &mut cluster.connect()?, &[command], REPLY_TIMEOUT_MS).await.0?.pop();
    reply.filter(|reply| !matches!(reply, Value::Error(_)))
}

async fn scan(cluster: &Cluster, pause_ms_max: u64) -> Option<Vec<String>> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    while !cluster.load_is_over() {
        sleep(ms(below(pause_ms_max))).await;
        let Some(reply) = ask(cluster, &["SCAN", &cursor, "MATCH", "?-listed", "COUNT", "3"]).await else { continue };
        let [next, keys] = reply.elements() else { return Some(Vec::new()) };
        found.extend(keys.elements().iter().map(Value::text));
        cursor = next.text();
        if cursor == "0" {
            return Some(found.into_iter().collect());
        }
    }
    None
}

pub(super) async fn list_keys(cluster: Arc<Cluster>) {
    let stored: Vec<String> = ('a'..='z').map(|first| format!("{first}-listed")).collect();
    let mset: Vec<&str> = ["MSET"].into_iter().chain(stored.iter().flat_map(|key| [key, ""])).collect();
    while !cluster.load_is_over() && ask(&cluster, &mset).await.is_none() {}
    // A slow scan spans whole migrations.
    futures::future::join_all([0, 30, 100].map(|pause_ms_max| keep_listing(&cluster, &stored, pause_ms_max))).await;
}

async fn keep_listing(cluster: &Cluster, stored: &[String], pause_ms_max: u64) {
    while !cluster.load_is_over() {
        sleep(ms(below(200))).await;
        let found = match pause_ms_max > 0 || chance(300) {
            true => scan(cluster, pause_ms_max).await,
            false => {
                ask(cluster, &["KEYS", "?-listed"]).await.map(|keys| keys.elements().iter().map(Value::text).collect())
            }
        };
        let has_lost = cluster.metadata.latest_state().partitions.iter().any(|record| record.losses > 0);
        if let Some(mut found) = found.filter(|_| !has_lost) {
            found.sort();
            cluster.network.counters.keys_listed.add(1);
            if found != stored {
                cluster.network.judge.report(LISTED, format!("found {found:?}"));
            }
        }
    }
}
