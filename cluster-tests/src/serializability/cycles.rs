//! Finds cycles in the dependency graph of transactions.

use super::places::Lists;
use super::{Step, Transaction, TransactionOutcome};
use std::collections::{BTreeMap, VecDeque};

/// Why one transaction must have come before another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency<'a> {
    /// Write-read: the second one saw the first one's append to this list.
    Found(&'a str),
    /// Read-write: the first one did not see the second one's append.
    Missed(&'a str),
    /// Real time: the first one returned before the second one was sent.
    Earlier,
    /// The first one is a write, earlier in the same pipeline.
    Pipelined,
}

type Edges<'a> = Vec<BTreeMap<usize, Dependency<'a>>>;

/// Fails with the shortest cycle that is found.
pub(super) fn find(history: &[Transaction], lists: &Lists<'_>) -> Result<(), String> {
    let mut edges: Edges<'_> = vec![BTreeMap::new(); history.len()];
    let mut add = |from: usize, to: usize, why| {
        if from != to {
            edges[from].entry(to).or_insert(why);
        }
    };
    let mut happened: Vec<bool> = history.iter().map(|one| one.outcome == TransactionOutcome::Done).collect();
    for (key, list) in lists {
        for (number, span) in &list.spans {
            happened[*number] = true;
            let (before, next) =
                (list.writers.range(..=span.before).next_back(), list.writers.range(span.after + 1..).next());
            before.into_iter().for_each(|(_, writer)| add(*writer, *number, Dependency::Found(key)));
            next.into_iter().for_each(|(_, writer)| add(*number, *writer, Dependency::Missed(key)));
        }
        let last = list.writers.range(..=list.read).next_back();
        for late in &list.behind {
            happened[*late] = true;
            last.into_iter().for_each(|(_, writer)| add(*writer, *late, Dependency::Missed(key)));
            let readers = list.spans.iter().filter(|(_, span)| span.after == list.read);
            readers.for_each(|(reader, _)| add(*reader, *late, Dependency::Missed(key)));
        }
    }
    earlier(history, &happened, &mut add);
    for (number, transaction) in history.iter().enumerate().filter(|(number, _)| happened[*number]) {
        let writes = |one: &Transaction| one.steps.iter().any(|step| matches!(step, Step::Append { .. }));
        let precedes = |before: &usize| match &history[*before] {
            earlier if earlier.outcome == TransactionOutcome::Done => transaction.is_ordered || writes(earlier),
            earlier => transaction.is_ordered && happened[*before] && writes(earlier) && writes(transaction),
        };
        let pipeline = number - transaction.follows..number;
        pipeline.filter(precedes).for_each(|before| add(before, number, Dependency::Pipelined));
    }
    let Some(cycle) = shortest(&edges) else { return Ok(()) };
    let mut text = String::from("transactions that have no order:");
    for (at, number) in cycle.iter().enumerate() {
        let next = cycle[(at + 1) % cycle.len()];
        let why = match edges[*number][&next] {
            Dependency::Found(key) => format!("was before the next one, which found what it left in {key}"),
            Dependency::Missed(key) => format!("was before the next one, whose element of {key} it did not find"),
            Dependency::Earlier => "was answered before the next one was sent".to_owned(),
            Dependency::Pipelined => "was sent before the next one, in the same pipeline".to_owned(),
        };
        text += &format!("\n  {}\n    {why}", history[*number]);
    }
    Err(text)
}

/// Adds the real-time edges, except those implied by transitivity.
fn earlier<'a>(history: &[Transaction], happened: &[bool], add: &mut impl FnMut(usize, usize, Dependency<'a>)) {
    let all = || history.iter().enumerate().filter(|(number, _)| happened[*number]);
    for (number, transaction) in all() {
        let before = || {
            all().filter(|(_, one)| one.outcome == TransactionOutcome::Done && one.returned_ns < transaction.invoked_ns)
        };
        // A transaction that returned before one of these was sent is already ordered through it.
        let latest = before().map(|(_, one)| one.invoked_ns).max().unwrap_or(0);
        before()
            .filter(|(_, one)| one.returned_ns >= latest)
            .for_each(|(one, _)| add(one, number, Dependency::Earlier));
    }
}

/// The shortest cycle through any transaction that is part of one.
fn shortest(edges: &Edges<'_>) -> Option<Vec<usize>> {
    // A transaction without incoming edges is not part of a cycle.
    let mut incoming = vec![0usize; edges.len()];
    edges.iter().flat_map(BTreeMap::keys).for_each(|to| incoming[*to] += 1);
    let mut free: Vec<usize> = (0..edges.len()).filter(|number| incoming[*number] == 0).collect();
    while let Some(number) = free.pop() {
        for to in edges[number].keys() {
            incoming[*to] -= 1;
            free.extend((incoming[*to] == 0).then_some(*to));
        }
    }
    let left = (0..edges.len()).filter(|number| incoming[*number] > 0);
    left.filter_map(|start| cycle_through(start, edges)).min_by_key(Vec::len)
}

fn cycle_through(start: usize, edges: &Edges<'_>) -> Option<Vec<usize>> {
    let mut came_from: BTreeMap<usize, usize> = BTreeMap::new();
    let mut next = VecDeque::from([start]);
    while let Some(number) = next.pop_front() {
        for to in edges[number].keys() {
            if *to == start {
                let mut cycle = vec![number];
                while let Some(before) = came_from.get(cycle.last()?) {
                    cycle.push(*before);
                }
                cycle.reverse();
                return Some(cycle);
            }
            if !came_from.contains_key(to) {
                came_from.insert(*to, number);
                next.push_back(*to);
            }
        }
    }
    None
}
