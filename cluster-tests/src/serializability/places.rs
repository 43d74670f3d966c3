//! Infers the position of each transaction in the write order of each list.

use super::{Step, Transaction, TransactionOutcome};
use std::collections::{BTreeMap, HashMap};

/// What a transaction did to a list: it found `before` elements and left `after`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    pub before: usize,
    pub after: usize,
}

/// What is known of one list.
#[derive(Debug, Default)]
pub(super) struct List {
    /// The transaction that appended the element at each position, counted from 1.
    pub writers: BTreeMap<usize, usize>,
    /// The length of the longest list that was read.
    pub read: usize,
    /// The transactions with a known position.
    pub spans: Vec<(usize, Span)>,
    /// Transactions with an append that was never read, and so must follow all elements that were read.
    pub behind: Vec<usize>,
}

/// All lists. Transactions are numbered as in the history.
pub(super) type Lists<'a> = BTreeMap<&'a str, List>;

/// Infers the positions. Fails if a single list already shows an anomaly.
pub(super) fn find(history: &[Transaction]) -> Result<Lists<'_>, String> {
    let mut appended: HashMap<u64, (usize, &str)> = HashMap::new();
    let mut longest: BTreeMap<&str, (&[u64], usize)> = BTreeMap::new();
    for (number, transaction) in history.iter().enumerate() {
        for step in &transaction.steps {
            longest.entry(step.key()).or_insert((&[], number));
            if let Step::Append { key, element, .. } = step {
                assert!(appended.insert(*element, (number, key)).is_none(), "{element} is appended twice");
            }
        }
    }
    for (number, transaction) in done(history) {
        for step in &transaction.steps {
            let Step::Read { key, list: Some(list) } = step else { continue };
            let (known, by) = longest.get_mut(key.as_str()).expect("every key is there");
            let (short, long) = if list.len() < known.len() { (&list[..], *known) } else { (*known, &list[..]) };
            if !long.starts_with(short) {
                return Err(format!("{key} was written in two orders:\n  {}\n  {transaction}", history[*by]));
            }
            if list.len() > known.len() {
                (*known, *by) = (list, number);
            }
        }
    }
    let mut lists = Lists::new();
    // Whether a transaction certainly took effect.
    let mut happened: Vec<bool> = history.iter().map(|one| one.outcome == TransactionOutcome::Done).collect();
    let mut place_of: HashMap<u64, usize> = HashMap::new();
    for (key, (elements, by)) in &longest {
        let list = lists.entry(key).or_default();
        list.read = elements.len();
        for (place, element) in (1..).zip(*elements) {
            let reader = &history[*by];
            let Some((writer, _)) = appended.get(element).filter(|(_, wanted)| wanted == key) else {
                return Err(format!("{key} has {element}, which no transaction appended to it:\n  {reader}"));
            };
            if history[*writer].outcome == TransactionOutcome::Refused {
                return Err(format!("a refused transaction took effect:\n  {}\n  {reader}", history[*writer]));
            }
            if place_of.insert(*element, place).is_some() {
                return Err(format!("{key} has {element} twice:\n  {reader}"));
            }
            happened[*writer] = true;
            list.writers.insert(place, *writer);
        }
    }
    for (number, transaction) in history.iter().enumerate().filter(|(number, _)| happened[*number]) {
        for (key, span) in spans(transaction, &place_of)? {
            let list = lists.get_mut(key).expect("every key is there");
            let Some((span, places)) = span else {
                list.behind.push(number);
                continue;
            };
            list.spans.push((number, span));
            for place in places {
                let writer = *list.writers.entry(place).or_insert(number);
                if writer != number || place <= list.read && !is_writer_of(place, transaction, key, &place_of) {
                    return Err(format!("two elements at one place of {key}:\n  {}\n  {transaction}", history[writer]));
                }
            }
        }
    }
    Ok(lists)
}

fn done(history: &[Transaction]) -> impl Iterator<Item = (usize, &Transaction)> {
    history.iter().enumerate().filter(|(_, transaction)| transaction.outcome == TransactionOutcome::Done)
}

/// Whether the element that was read at a position is one that the transaction has appended.
fn is_writer_of(place: usize, transaction: &Transaction, key: &str, place_of: &HashMap<u64, usize>) -> bool {
    transaction.steps.iter().any(|step| match step {
        Step::Append { key: other, element, .. } => other == key && place_of.get(element) == Some(&place),
        Step::Read { .. } => false,
    })
}

/// A span, and the positions of the elements that were appended.
type SpanAndPositions = (Span, Vec<usize>);

/// The span of a transaction in each of its lists; `None` if its position is unknown. Fails if another transaction
/// interleaved with its steps.
fn spans<'a>(
    transaction: &'a Transaction,
    place_of: &HashMap<u64, usize>,
) -> Result<BTreeMap<&'a str, Option<SpanAndPositions>>, String> {
    let mut spans: BTreeMap<&str, Option<SpanAndPositions>> = BTreeMap::new();
    for step in &transaction.steps {
        let known = spans.entry(step.key()).or_default();
        let now = known.as_ref().map(|(span, _)| span.after);
        let (before, after) = match step {
            Step::Read { list: None, .. } => continue,
            Step::Read { list: Some(list), .. } => (list.len(), list.len()),
            Step::Append { element, length, .. } => {
                let place = length.or_else(|| place_of.get(element).copied()).or(now.map(|now| now + 1));
                let Some(place) = place else { continue };
                (place.saturating_sub(1), place)
            }
        };
        if now.is_some_and(|now| now != before) {
            return Err(format!("another transaction interleaved with the steps on {}:\n  {transaction}", step.key()));
        }
        let (span, places) = known.get_or_insert((Span { before, after }, Vec::new()));
        span.after = after;
        places.extend((after > before).then_some(after));
    }
    // A read-only transaction with unknown replies has no position and needs none.
    spans.retain(|key, span| {
        let appends = |step: &Step| matches!(step, Step::Append { key: other, .. } if other == key);
        span.is_some() || transaction.steps.iter().any(appends)
    });
    Ok(spans)
}
