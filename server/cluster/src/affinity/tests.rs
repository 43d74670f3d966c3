//! The learner, on recorded traces of job queues and on workloads that could mislead it.
//!
//! A trace has the commands of 50 jobs on redis-server, with ids shortened. A line is a command, an `exec` or an
//! `eval`, with the keys that it used: behind `+` if by a command for collections, and otherwise behind `=`. The
//! libraries were BullMQ 6.9, Celery 5.7, Dramatiq 2.2, RQ 3.1 and Sidekiq 6.4.

use super::*;

const TRACES: [(&str, &str); 5] = [
    ("bullmq", include_str!("traces/bullmq.txt")),
    ("celery", include_str!("traces/celery.txt")),
    ("dramatiq", include_str!("traces/dramatiq.txt")),
    ("rq", include_str!("traces/rq.txt")),
    ("sidekiq", include_str!("traces/sidekiq.txt")),
];

struct Cluster {
    learner: Learner,
    affinity: Affinity,
    facts: Facts,
    last_id: usize,
}

impl Cluster {
    fn new() -> Self {
        let facts = Facts { node_bytes: 1 << 30, ..Facts::default() };
        Self { learner: Learner::default(), affinity: Affinity::default(), facts, last_id: 0 }
    }

    fn group(&self, key: &str) -> Option<&str> {
        find_rule(&self.affinity.rules, key.as_bytes()).map(|(_, rule)| &*rule.group)
    }

    fn patterns(&self) -> Vec<String> {
        self.affinity.rules.iter().map(|(pattern, _)| pattern.to_string()).collect()
    }

    fn samples(&self, lines: &[impl AsRef<str>]) -> Samples {
        let mut samples: Samples = Samples::default();
        for line in lines.iter().map(AsRef::as_ref) {
            let words = || line.split(' ').skip(1);
            let keys = words().map(|word| (word[1..].into(), word.starts_with('+'))).collect();
            let operation = Operation { weight: 1, is_script: line.starts_with("eval"), keys };
            let places = BTreeSet::from_iter(words().map(|word| self.group(&word[1..]).ok_or(&word[1..])));
            if operation.keys.len() > 1 && (operation.is_script || line.contains(" +")) {
                match places.len() {
                    1 => samples.grouped.extend(places.iter().flatten().map(|_| operation.clone())),
                    _ => samples.distributed.push(operation.clone()),
                }
            }
            samples.commands.push(operation);
        }
        samples
    }

    fn observe(&mut self, lines: &[impl AsRef<str>]) {
        let samples = self.samples(lines);
        let mut next = self.affinity.clone();
        self.learner.observe(samples, &mut next, &self.facts);
        self.affinity = self.facts.admit(&self.affinity, next);
    }

    /// Runs the lines ten times in each round, with a new id for `#` each time.
    fn run(&mut self, rounds: usize, lines: &[&str]) {
        for _ in 0..rounds {
            self.last_id += 10;
            let with_id = |id: usize| lines.iter().map(move |line| line.replace('#', &id.to_string()));
            self.observe(&(self.last_id..self.last_id + 10).flat_map(with_id).collect::<Vec<_>>());
        }
    }
}

#[test]
fn the_start_of_a_trace_makes_its_rest_local_and_takes_no_cache_key() {
    for (name, trace) in TRACES {
        let (mut cluster, lines) = (Cluster::new(), trace.lines().collect::<Vec<_>>());
        let (start, rest) = lines.split_at(lines.len() * 2 / 3);
        for round in start.chunks(start.len() / 6) {
            cluster.observe(round);
            cluster.run(1, &["exec =:1:page:# =:1:menu:#", "get =:1:page:#"]);
        }
        let (Samples { distributed, grouped, .. }, patterns) = (cluster.samples(rest), cluster.patterns());
        assert!(
            grouped.len() > 10 * distributed.len() && patterns.len() <= 14,
            "{name}: {patterns:?}, {}",
            distributed.len()
        );
        assert_eq!([":1:page:1", "celery-task-meta-1"].map(|key| cluster.group(key)), [None; 2], "{name}");
    }
}

#[test]
fn queues_get_separate_groups_until_they_are_used_together() {
    let mut cluster = Cluster::new();
    cluster.run(3, &["eval =bull:a:wait =bull:a:#", "eval =bull:b:wait =bull:b:#"]);
    assert_eq!(
        ["bull:a:0", "bull:b:0", "bull:c:0"].map(|key| cluster.group(key)),
        [Some("bull:a"), Some("bull:b"), None]
    );
    cluster.observe(&["eval =bull:a:wait =bull:b:wait"]);
    assert_ne!(cluster.group("bull:a:0"), cluster.group("bull:b:0"));
    cluster.run(3, &["eval =bull:a:# =bull:b:wait"]);
    assert_eq!(cluster.group("bull:a:0"), cluster.group("bull:b:0"));
}

#[test]
fn bursts_tenants_and_hot_strings_teach_nothing() {
    let mut cluster = Cluster::new();
    cluster.observe(&["lmove +a +b"; 100]);
    cluster.run(30, &["eval =tenant:#:queue =tenant:#:job", "exec =counter +user:#"]);
    assert_eq!(cluster.patterns(), [""; 0]);
}

#[test]
fn a_cache_that_was_only_being_filled_loses_its_rule_for_good() {
    let (mut cluster, mut lines) = (Cluster::new(), vec!["exec +tags =cache:#"]);
    cluster.run(3, &lines);
    assert_eq!(cluster.patterns(), ["tags", "cache:*"]);
    lines.extend(["get =cache:#"; 10]);
    cluster.run(30, &lines);
    for _ in 0..30 {
        cluster.run(1, &lines);
        assert_eq!(cluster.patterns(), [""; 0]);
    }
}

#[test]
fn a_large_cache_is_dropped_but_a_backlog_of_its_size_stays_even_when_idle() {
    let (mut cluster, lines) = (Cluster::new(), ["exec +tags =cache:#", "exec +job:queue +job:#"]);
    cluster.run(3, &lines);
    cluster.facts.rule_bytes = [&b"cache:"[..], b"job:"].map(|prefix| (Pattern::prefix(prefix), 100 << 20)).into();
    cluster.run(10, &lines);
    cluster.run(IDLE_ROUNDS as usize + 1, &[]);
    assert_eq!(cluster.patterns(), ["job:*"]);
    cluster.facts.rule_bytes.clear();
    cluster.run(1, &[]);
    assert_eq!(cluster.patterns(), [""; 0]);
}

#[test]
fn workers_that_come_and_go_share_a_rule() {
    let mut cluster = Cluster::new();
    (0..20).for_each(|worker| cluster.run(3, &[&format!("lmove +queue +acks.{worker}.default")]));
    assert_eq!(cluster.patterns(), ["queue", "acks.*"]);
}

#[test]
fn a_workload_that_keeps_changing_neither_runs_out_of_rules_nor_displaces_an_operators() {
    let mut cluster = Cluster::new();
    cluster.affinity.insert(Pattern::name(b"mine"), Rule { group: "mine".into(), evidence: None });
    for number in 0..150 {
        cluster.run(3, &[&format!("lmove +from{number} +to{number}")]);
        assert!(cluster.group(&format!("to{number}")).is_some(), "{number}");
    }
    assert_eq!((cluster.group("mine"), cluster.group("to0")), (Some("mine"), None));
}

#[test]
fn a_large_prefix_is_learned_only_after_it_has_shrunk_and_dropped_if_it_fills_a_node() {
    let (mut cluster, lines, users) = (Cluster::new(), ["exec +board +user:#"], Pattern::prefix(b"user:"));
    cluster.facts.rule_bytes.insert(users.clone(), 300 << 20);
    for _ in 0..10 {
        cluster.run(1, &lines);
        assert_eq!(cluster.patterns(), [""; 0]);
    }
    cluster.facts.rule_bytes.insert(users.clone(), 200 << 20);
    cluster.facts.now += POSTPONEMENT.as_millis() as u64;
    cluster.run(1, &lines);
    assert_eq!(cluster.patterns(), ["board", "user:*"]);
    cluster.facts.stalled.insert(users);
    cluster.run(5, &lines);
    assert_eq!(cluster.patterns(), [""; 0]);
}
