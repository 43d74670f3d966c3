//! The sequential model of a group of keys. A history that is linearizable under it is strictly serializable.

use crate::linearizability::Model;

/// How many keys a group has.
pub const KEYS: usize = 4;

/// The position of a key in its group.
pub type Key = usize;

/// A group of strings, or of lists. A string is modelled as a list of one value.
pub struct Group;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupInput {
    /// SET or MSET.
    Set(Vec<(Key, u64)>),
    /// MSETNX.
    SetIfAbsent(Vec<(Key, u64)>),
    /// GET or MGET.
    Get(Vec<Key>),
    Delete(Vec<Key>),
    Exists(Vec<Key>),
    /// KEYS with a pattern that matches the whole group.
    List,
    Rename(Key, Key),
    /// COPY with REPLACE.
    Copy(Key, Key),
    /// RPUSH.
    Push(Key, u64),
    /// BLPOP.
    Pop(Vec<Key>),
    /// LMOVE or BLMOVE, from the head of one list to the tail of another.
    Move(Key, Key),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupOutput {
    Done,
    Count(usize),
    Values(Vec<Option<u64>>),
    /// An element, and the list that it was taken from.
    Taken(Key, u64),
    /// The source is absent. For a blocking command: all its sources were, at some time during the wait.
    Absent,
}

impl Model for Group {
    type State = [Vec<u64>; KEYS];
    type Input = GroupInput;
    type Output = GroupOutput;

    fn initial(&self) -> Self::State {
        Self::State::default()
    }

    fn step(&self, state: &Self::State, input: &GroupInput) -> (Self::State, GroupOutput) {
        let exists = |key: &Key| !state[*key].is_empty();
        let count = |keys: &[Key]| GroupOutput::Count(keys.iter().copied().filter(exists).count());
        let mut after = state.clone();
        let output = match input {
            GroupInput::SetIfAbsent(pairs) if pairs.iter().any(|(key, _)| exists(key)) => GroupOutput::Count(0),
            GroupInput::Set(pairs) | GroupInput::SetIfAbsent(pairs) => {
                pairs.iter().for_each(|(key, value)| after[*key] = vec![*value]);
                if matches!(input, GroupInput::Set(_)) { GroupOutput::Done } else { GroupOutput::Count(1) }
            }
            GroupInput::Get(keys) => GroupOutput::Values(keys.iter().map(|key| state[*key].first().copied()).collect()),
            GroupInput::Delete(keys) => {
                keys.iter().for_each(|key| after[*key].clear());
                count(keys)
            }
            GroupInput::Exists(keys) => count(keys),
            GroupInput::List => GroupOutput::Count((0..KEYS).filter(exists).count()),
            GroupInput::Rename(from, _) | GroupInput::Move(from, _) if !exists(from) => GroupOutput::Absent,
            GroupInput::Rename(from, to) => {
                after[*to] = std::mem::take(&mut after[*from]);
                GroupOutput::Done
            }
            GroupInput::Copy(from, to) => {
                if exists(from) {
                    after[*to].clone_from(&state[*from]);
                }
                count(&[*from])
            }
            GroupInput::Push(key, element) => {
                after[*key].push(*element);
                GroupOutput::Count(after[*key].len())
            }
            GroupInput::Pop(keys) => match keys.iter().copied().find(exists) {
                Some(key) => GroupOutput::Taken(key, after[key].remove(0)),
                None => GroupOutput::Absent,
            },
            GroupInput::Move(from, to) => {
                let element = after[*from].remove(0);
                after[*to].push(element);
                GroupOutput::Taken(*from, element)
            }
        };
        (after, output)
    }

    fn is_pure(&self, input: &GroupInput, output: Option<&GroupOutput>) -> bool {
        matches!(input, GroupInput::Get(_) | GroupInput::Exists(_) | GroupInput::List)
            || matches!(output, Some(GroupOutput::Absent | GroupOutput::Count(0)))
    }
}

#[cfg(test)]
mod tests {
    use super::GroupInput::{Delete, Get, Move, Pop, Push, Set};
    use super::GroupOutput::{Absent, Count, Done, Taken, Values};
    use super::*;
    use crate::linearizability::{Operation, Outcome, check};

    /// Whether operations that ran one after the other have an order. `None` is an unknown outcome.
    fn is_right(operations: &[(GroupInput, Option<GroupOutput>)]) -> bool {
        let operation = |(at, (input, output)): (u32, &(GroupInput, Option<GroupOutput>))| Operation {
            client: at,
            input: input.clone(),
            outcome: output.clone().map_or(Outcome::Unknown, Outcome::Ok),
            invoked_ns: 10 * u64::from(at),
            returned_ns: 10 * u64::from(at) + 5,
        };
        check(&Group, &(0..).zip(operations).map(operation).collect::<Vec<_>>()).is_linearizable()
    }

    #[test]
    fn half_of_a_write_is_found() {
        let set = |output| (Set(vec![(0, 1), (1, 2)]), output);
        let get = |values: [Option<u64>; 2]| (Get(vec![0, 1]), Some(Values(values.into())));
        assert!(is_right(&[set(None), get([None, None]), get([Some(1), Some(2)])]));
        assert!(!is_right(&[set(None), get([Some(1), None])]));
        assert!(!is_right(&[set(Some(Done)), (Delete(vec![0, 1]), Some(Count(1)))]));
    }

    #[test]
    fn an_element_that_a_move_loses_or_doubles_is_found() {
        let after_move = |pops: [GroupOutput; 2]| {
            let [first, second] = pops.map(|output| (Pop(vec![0, 1]), Some(output)));
            is_right(&[(Push(0, 7), Some(Count(1))), (Move(0, 1), None), first, second])
        };
        assert!(after_move([Taken(0, 7), Absent]) && after_move([Taken(1, 7), Absent]));
        assert!(!after_move([Absent, Absent]), "lost");
        assert!(!after_move([Taken(0, 7), Taken(1, 7)]), "doubled");
    }
}
