//! The search is compared with one that tries every order, and run on histories that were generated from a real order.

use super::fixtures::{StringOperation, history};
use crate::linearizability::checker::{Answer, Search};
use crate::linearizability::{Model, Operation, Outcome, StringInput, StringKey, StringOutput, Verdict, check};
use bytes::Bytes;
use proptest::prelude::*;

/// Whether some order of the remaining operations explains them; tries all orders.
fn brute_force(state: &Option<Bytes>, rest: &mut Vec<StringOperation>) -> bool {
    if rest.iter().all(|operation| operation.outcome == Outcome::Unknown) {
        return true;
    }
    let first_return = rest
        .iter()
        .filter(|operation| operation.outcome != Outcome::Unknown)
        .map(|operation| operation.returned_ns)
        .min()
        .unwrap_or(u64::MAX);
    for index in 0..rest.len() {
        if rest[index].invoked_ns > first_return {
            continue;
        }
        let operation = rest.remove(index);
        let (next, output) = StringKey.step(state, &operation.input);
        let fits = operation.outcome == Outcome::Unknown || operation.outcome == Outcome::Ok(output);
        let found = fits && brute_force(&next, rest);
        rest.insert(index, operation);
        if found {
            return true;
        }
    }
    false
}

fn any_operation() -> impl Strategy<Value = StringOperation> {
    let value = || prop_oneof![Just("1"), Just("x"), Just("1x")].prop_map(|text| Bytes::from_static(text.as_bytes()));
    let input = prop_oneof![
        4 => Just(StringInput::Get),
        2 => value().prop_map(StringInput::Set),
        1 => value().prop_map(StringInput::SetIfAbsent),
        1 => Just(StringInput::Delete),
        1 => value().prop_map(StringInput::Append),
        1 => Just(StringInput::Increment(1)),
    ];
    (input, 0u32..3, 0u64..12, 0u64..6, 0u8..8, prop::option::of(value()), 0i64..4).prop_map(
        |(input, client, invoked_ns, lasts, luck, seen, number)| {
            let output = match input {
                StringInput::Get => StringOutput::Value(seen),
                StringInput::Set(_) => StringOutput::Done,
                StringInput::SetIfAbsent(_) if number % 2 == 0 => StringOutput::Done,
                StringInput::SetIfAbsent(_) => StringOutput::Refused,
                StringInput::Delete => StringOutput::Integer(number % 2),
                StringInput::Increment(_) if number == 0 => StringOutput::NotInteger,
                StringInput::Append(_) | StringInput::Increment(_) => StringOutput::Integer(number),
            };
            let outcome = match luck {
                0 => Outcome::Unknown,
                1 => Outcome::Failed,
                _ => Outcome::Ok(output),
            };
            Operation { client, input, outcome, invoked_ns, returned_ns: invoked_ns + lasts }
        },
    )
}

/// A read or an increment of a small counter.
fn counter_operation() -> impl Strategy<Value = StringOperation> {
    (any_operation(), 0i64..4, 0i64..5).prop_map(|(operation, by, number)| {
        let (input, output) = match by {
            3 => (StringInput::Get, StringOutput::Value((number > 0).then(|| (number - 1).to_string().into()))),
            _ => (StringInput::Increment(by), StringOutput::Integer(number)),
        };
        let outcome = if operation.client == 0 { Outcome::Unknown } else { Outcome::Ok(output) };
        Operation { input, outcome, ..operation }
    })
}

/// Upper bound of operations whose outcome is unknown. At worst the search is exponential in their number; a crash
/// leaves few on one key.
const UNKNOWN_MAX: usize = 8;

/// Generates a history from a real order: each operation takes effect at an instant, and its reply follows from this.
fn made_from_an_order(seeds: Vec<(StringOperation, u64, u64)>) -> Vec<StringOperation> {
    let mut operations = seeds;
    operations.sort_by_key(|(operation, at, _)| operation.invoked_ns * 5 + at);
    let mut state = None;
    let mut history = Vec::new();
    let mut unknown = 0;
    for (at, (mut operation, _, lag)) in operations.into_iter().enumerate() {
        let at = 100 * (at as u64 + 1);
        (operation.invoked_ns, operation.returned_ns) = (at - lag % 100, at + lag / 2);
        if operation.outcome == Outcome::Unknown {
            unknown += 1;
            if unknown > UNKNOWN_MAX {
                operation.outcome = Outcome::Failed;
            }
        }
        match operation.outcome {
            Outcome::Failed => {}
            Outcome::Unknown if lag % 3 == 0 => {}
            Outcome::Unknown => state = StringKey.step(&state, &operation.input).0,
            Outcome::Ok(_) => {
                let (next, output) = StringKey.step(&state, &operation.input);
                (state, operation.outcome) = (next, Outcome::Ok(output));
            }
        }
        history.push(operation);
    }
    history
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn agrees_with_trying_every_order(operations in prop::collection::vec(any_operation(), 0..7)) {
        let mut rest: Vec<_> = operations.iter().filter(|o| o.outcome != Outcome::Failed).cloned().collect();
        let expected = brute_force(&None, &mut rest);
        prop_assert_eq!(check(&StringKey, &operations).is_linearizable(), expected);
    }

    #[test]
    fn agrees_with_trying_every_order_of_a_counter(operations in prop::collection::vec(counter_operation(), 0..6)) {
        let expected = brute_force(&None, &mut operations.clone());
        prop_assert_eq!(check(&StringKey, &operations).is_linearizable(), expected);
    }

    #[test]
    fn counterexamples_prove_the_whole_wrong(operations in prop::collection::vec(any_operation(), 2..7)) {
        if let Verdict::Violation(counterexample) = check(&StringKey, &operations) {
            let mut rest = counterexample.operations;
            rest.retain(|operation| operation.outcome != Outcome::Failed);
            prop_assert!(!brute_force(&None, &mut rest));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    #[test]
    fn accepts_what_a_real_order_produced(
        seeds in prop::collection::vec((any_operation(), 0u64..5, 0u64..400), 0..150),
    ) {
        prop_assert!(check(&StringKey, &made_from_an_order(seeds)).is_linearizable());
    }

    #[test]
    fn finds_one_impossible_answer_in_many(
        seeds in prop::collection::vec((any_operation(), 0u64..5, 0u64..400), 40..100),
        which in any::<prop::sample::Index>(),
    ) {
        let mut operations = made_from_an_order(seeds);
        let reads: Vec<usize> = (0..operations.len())
            .filter(|&index| operations[index].input == StringInput::Get)
            .filter(|&index| matches!(operations[index].outcome, Outcome::Ok(_)))
            .collect();
        prop_assume!(!reads.is_empty());
        let read = reads[which.index(reads.len())];
        operations[read].outcome = Outcome::Ok(StringOutput::Value(Some(Bytes::from_static(b"nobody's"))));
        prop_assert!(matches!(check(&StringKey, &operations), Verdict::Violation(_)));
    }
}

#[test]
fn a_counter_is_decided_after_an_outage_has_left_many_increments_unknown() {
    let unknown: String = (30..75).map(|by| format!("a 1-2 incrby {by} -> ?;")).collect();
    let search = |sum: i64| {
        let operations = history(&format!("{unknown} b 3-4 incrby 5 -> {sum}; b 5-6 get -> {sum}"));
        match Search::new(&StringKey, operations.iter()).run(10_000) {
            Answer::Order => Some(true),
            Answer::NoOrder(_) => Some(false),
            Answer::GaveUp => None,
        }
    };
    assert_eq!([112, 34].map(search), [Some(true), Some(false)]);
}
