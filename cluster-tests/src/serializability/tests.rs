//! Right and wrong histories, and a comparison with a check that tries every order.

use super::{Step, Transaction, TransactionOutcome, check};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Reads `a 0-1 x+1 y=1,2; b 2-3 x+3@2 ?`: a client, its two instants, what it appends (with the length that was
/// answered) and what it reads. `!` stands for a refusal, `?` for an unknown outcome.
fn history(text: &str) -> Vec<Transaction> {
    text.split(';').map(|line| transaction(line.trim())).collect()
}

fn transaction(line: &str) -> Transaction {
    let mut words = line.split(' ');
    let client = u32::from(words.next().unwrap().as_bytes()[0] - b'a');
    let (invoked, returned) = words.next().unwrap().split_once('-').unwrap();
    let (mut steps, mut outcome) = (Vec::new(), TransactionOutcome::Done);
    for word in words {
        if let Some((key, element)) = word.split_once('+') {
            let (element, length) = element.split_once('@').map_or((element, None), |(one, at)| (one, at.parse().ok()));
            steps.push(Step::Append { key: key.into(), element: element.parse().unwrap(), length });
        } else if let Some((key, list)) = word.split_once('=') {
            let list = list.split(',').filter(|element| !element.is_empty()).map(|element| element.parse().unwrap());
            steps.push(Step::Read { key: key.into(), list: Some(list.collect()) });
        } else {
            outcome = if word == "!" { TransactionOutcome::Refused } else { TransactionOutcome::Unknown };
        }
    }
    let ns = |text: &str| text.parse::<u64>().unwrap();
    Transaction {
        client,
        steps,
        outcome,
        invoked_ns: ns(invoked),
        returned_ns: ns(returned),
        follows: 0,
        is_ordered: false,
    }
}

#[test]
fn right_histories_pass() {
    for text in [
        "a 0-1 x+1 y+2; b 2-3 x=1 y=2",
        "a 0-9 x+1; b 0-9 x+2; c 10-11 x=2,1",
        "a 0-9 x+1 y+2; b 1-2 x= y=; c 3-4 x=1 y=2",
        "a 0-1 x+1@1 x=1 x+2@2; b 2-3 x=1,2",
        "a 0-1 x+1 ?; b 2-3 x=; c 4-5 x=1; d 6-7 x=1",
        "a 0-1 x+1 y+2 ?; b 2-3 x= y=",
        "a 0-1 x+1 !; b 2-3 x=",
        // Both orders of two clients that saw nothing of each other.
        "a 0-9 x= y+1; b 0-9 x+2 y=1; c 10-11 x=2 y=1",
    ] {
        check(&history(text)).unwrap_or_else(|reason| panic!("{text}: {reason}"));
    }
}

#[test]
fn a_write_must_not_overtake_the_earlier_ones_of_its_pipeline() {
    let mut all = history("a 0-9 x+1; a 0-9 y+2; b 1-2 x= y=2; c 10-11 x=1 y=2");
    check(&all).unwrap();
    all[1].follows = 1;
    assert!(check(&all).unwrap_err().contains("in the same pipeline"));
}

#[test]
fn in_an_ordered_pipeline_nothing_overtakes_a_read_and_no_write_an_uncertain_one() {
    for text in [
        "a 0-9 x=1; a 0-9 y=; b 1-2 y+2; b 3-4 x+1; c 10-11 x=1 y=2",
        "a 0-9 x+1 ?; a 0-9 y+2; b 1-2 x= y=2; c 10-11 x=1 y=2",
    ] {
        let mut all = history(text);
        all[1].follows = 1;
        check(&all).unwrap();
        all[1].is_ordered = true;
        assert!(check(&all).unwrap_err().contains("in the same pipeline"), "{text}");
    }
}

#[test]
fn wrong_histories_are_found() {
    for (what, text) in [
        ("a lost append", "a 0-1 x+1; b 2-3 x="),
        ("a lost append, whose place is known", "a 0-1 x+1@1; b 2-3 x+2@1; c 4-5 x=2"),
        ("an old state", "a 0-1 x+1; b 2-3 x=1; c 4-5 x="),
        ("two orders", "a 0-9 x+1; b 0-9 x+2; c 0-9 x=1,2; d 0-9 x=2,1"),
        ("an element twice", "a 0-1 x+1; b 2-3 x=1,1"),
        ("an element that was never appended", "a 0-1 x=7"),
        ("an element of another list", "a 0-1 x+1; b 2-3 y=1"),
        ("a refused append", "a 0-1 x+1 !; b 2-3 x=1"),
        ("half of a transaction", "a 0-9 x+1 y+2; b 0-9 x=1 y=; c 10-11 x=1 y=2"),
        ("half of a transaction of unknown outcome", "a 0-1 x+1 y+2 ?; b 2-3 x=1 y="),
        ("a write between two steps", "a 0-9 x= x=1; b 0-9 x+1"),
        ("write skew: neither saw the other", "a 0-9 x= y+1; b 0-9 y= x+2; c 10-11 x=2 y=1"),
        (
            "a long fork: two readers saw two writers in different orders",
            "a 0-9 x+1; b 0-9 y+2; c 0-9 x=1 y=; d 0-9 x= y=2; e 10-11 x=1 y=2",
        ),
        (
            "a cycle of three, each of which saw the one before",
            "a 0-9 x+1 z=3; b 0-9 x=1 y+2; c 0-9 y=2 z+3; d 10-11 x=1 y=2 z=3",
        ),
        ("an order against time", "a 0-1 x+1; b 2-3 y+2; c 0-9 x= y=2; d 10-11 x=1 y=2"),
    ] {
        assert!(check(&history(text)).is_err(), "{what}");
    }
}

#[test]
fn the_shortest_cycle_is_reported() {
    let mut text = String::from("a 0-9 x= y+1; b 0-9 y= x+2; c 10-11 x=2 y=1");
    (20..200).step_by(2).for_each(|at| text += &format!("; d {at}-{} z+{at}", at + 1));
    let reason = check(&history(&text)).unwrap_err();
    assert_eq!(reason.matches("client").count(), 2, "{reason}");
    assert!(reason.contains("whose element of x it did not find"), "{reason}");
}

/// Whether the transactions have an order, by trying all of them.
fn has_order(left: &mut Vec<&Transaction>, lists: &BTreeMap<String, Vec<u64>>) -> bool {
    if left.is_empty() {
        return true;
    }
    (0..left.len()).any(|at| {
        let next = left.remove(at);
        let is_first = left.iter().all(|other| other.returned_ns >= next.invoked_ns);
        let mut after = lists.clone();
        let fits = is_first
            && next.steps.iter().all(|step| match step {
                Step::Append { key, element, .. } => {
                    after.entry(key.clone()).or_default().push(*element);
                    true
                }
                Step::Read { key, list } => list.as_deref() == Some(after.get(key).map_or(&[][..], |list| list)),
            });
        let found = fits && has_order(left, &after);
        left.insert(at, next);
        found
    })
}

/// Transactions of a store that sometimes answers a read with an older state of a list. At the end everything is read.
fn observed() -> impl Strategy<Value = Vec<Transaction>> {
    let step = (0..3usize, any::<bool>(), 0..6usize);
    let transaction = (prop::collection::vec(step, 1..4), 0..12u64, 1..8u64);
    prop::collection::vec(transaction, 1..6).prop_map(|plans| {
        const KEYS: [&str; 3] = ["x", "y", "z"];
        let (mut lists, mut history, mut element) = ([const { Vec::<u64>::new() }; 3], Vec::new(), 0);
        for (client, (steps, invoked_ns, takes)) in (0..).zip(plans) {
            let steps = steps.into_iter().map(|(list, appends, age)| {
                let key = KEYS[list].to_owned();
                if appends {
                    element += 1;
                    lists[list].push(element);
                    Step::Append { key, element, length: None }
                } else {
                    // Most reads are right.
                    let seen = lists[list].len().saturating_sub(age.saturating_sub(4));
                    Step::Read { key, list: Some(lists[list][..seen].to_vec()) }
                }
            });
            let steps = steps.collect();
            history.push(Transaction {
                follows: 0,
                is_ordered: false,
                client,
                steps,
                outcome: TransactionOutcome::Done,
                invoked_ns,
                returned_ns: invoked_ns + takes,
            });
        }
        let read = |(key, list): (&str, Vec<u64>)| Step::Read { key: key.to_owned(), list: Some(list) };
        let steps = KEYS.into_iter().zip(lists).map(read).collect();
        history.push(Transaction {
            follows: 0,
            is_ordered: false,
            client: 99,
            steps,
            outcome: TransactionOutcome::Done,
            invoked_ns: 100,
            returned_ns: 101,
        });
        history
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]
    #[test]
    fn it_agrees_with_a_check_of_every_order(history in observed()) {
        let expected = has_order(&mut history.iter().collect(), &BTreeMap::new());
        prop_assert_eq!(check(&history).is_ok(), expected, "{:?}", check(&history));
    }
}
