//! Sequential models of a key.

use bytes::Bytes;
use std::fmt::Debug;
use std::hash::Hash;

/// A sequential specification: one key, one operation at a time.
pub trait Model {
    /// The key's state.
    type State: Clone + Eq + Hash + Debug;
    /// An operation.
    type Input: Clone + PartialEq + Debug;
    /// Its reply.
    type Output: Clone + Eq + Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after `input` was executed in `state`, and the reply.
    fn step(&self, state: &Self::State, input: &Self::Input) -> (Self::State, Self::Output);

    /// Whether `input`, if its reply is `output`, leaves every state unchanged. `None` stands for any reply.
    ///
    /// The search orders such an operation as soon as it fits, without branching. Leaving it out never makes a correct
    /// history wrong.
    fn is_pure(&self, input: &Self::Input, output: Option<&Self::Output>) -> bool;

    /// The state that `input` writes regardless of the state before, if the model can tell. If every operation of a
    /// history is such a blind write or a read, a write can be left out together with all reads of its value, which
    /// keeps counterexamples short.
    fn blind(&self, _input: &Self::Input) -> Option<Self::State> {
        None
    }

    /// The state that a read saw, given its reply `output`; `None` if `input` is not a read.
    fn seen(&self, _input: &Self::Input, _output: &Self::Output) -> Option<Self::State> {
        None
    }

    /// The state in which `input` was executed, if its reply `output` reveals it.
    fn before(&self, input: &Self::Input, output: &Self::Output) -> Option<Self::State> {
        self.seen(input, output)
    }

    /// The order in which the state grows, if `writes` never shrink it. The search then drops every state that has
    /// outgrown the one [before](Model::before) a remaining operation.
    fn growth(&self, _writes: &[&Self::Input]) -> Option<Reaches<Self::State>> {
        None
    }
}

/// Whether the first state can grow into the second.
pub type Reaches<S> = fn(&S, &S) -> bool;

/// A string key of Redis.
#[derive(Clone, Copy, Debug, Default)]
pub struct StringKey;

/// Commands on a [`StringKey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringInput {
    /// GET
    Get,
    /// SET
    Set(Bytes),
    /// SET NX
    SetIfAbsent(Bytes),
    /// DEL
    Delete,
    /// APPEND
    Append(Bytes),
    /// INCRBY
    Increment(i64),
}

/// Replies of a [`StringKey`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringOutput {
    /// A value, or null.
    Value(Option<Bytes>),
    /// OK
    Done,
    /// The key existed already, so it was not set.
    Refused,
    /// An integer.
    Integer(i64),
    /// `value is not an integer or out of range`
    NotInteger,
}

/// The integer that a string key holds; a missing key counts as 0.
fn number_in(state: &Option<Bytes>) -> Option<i64> {
    state.as_ref().map_or(Some(0), |value| std::str::from_utf8(value).ok()?.parse().ok())
}

impl Model for StringKey {
    type State = Option<Bytes>;
    type Input = StringInput;
    type Output = StringOutput;

    fn initial(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, input: &StringInput) -> (Self::State, StringOutput) {
        match input {
            StringInput::Get => (state.clone(), StringOutput::Value(state.clone())),
            StringInput::Set(value) => (Some(value.clone()), StringOutput::Done),
            StringInput::SetIfAbsent(_) if state.is_some() => (state.clone(), StringOutput::Refused),
            StringInput::SetIfAbsent(value) => (Some(value.clone()), StringOutput::Done),
            StringInput::Delete => (None, StringOutput::Integer(i64::from(state.is_some()))),
            StringInput::Append(tail) => {
                let value = [state.as_deref().unwrap_or_default(), tail].concat();
                let length = value.len() as i64;
                (Some(value.into()), StringOutput::Integer(length))
            }
            StringInput::Increment(by) => match number_in(state).and_then(|number| number.checked_add(*by)) {
                Some(sum) => (Some(sum.to_string().into()), StringOutput::Integer(sum)),
                None => (state.clone(), StringOutput::NotInteger),
            },
        }
    }

    fn is_pure(&self, input: &StringInput, output: Option<&StringOutput>) -> bool {
        matches!(
            (input, output),
            (StringInput::Get, _)
                | (StringInput::SetIfAbsent(_), Some(StringOutput::Refused))
                | (StringInput::Delete, Some(StringOutput::Integer(0)))
                | (StringInput::Increment(_), Some(StringOutput::NotInteger))
        )
    }

    fn before(&self, input: &StringInput, output: &StringOutput) -> Option<Self::State> {
        match (input, output) {
            (StringInput::Increment(by), StringOutput::Integer(sum)) => {
                Some(Some(sum.checked_sub(*by)?.to_string().into()))
            }
            _ => self.seen(input, output),
        }
    }

    fn growth(&self, writes: &[&StringInput]) -> Option<Reaches<Self::State>> {
        if writes.iter().all(|input| matches!(input, StringInput::Append(_))) {
            Some(|state, later| {
                state.as_ref().is_none_or(|value| later.as_ref().is_some_and(|later| later.starts_with(value)))
            })
        } else if writes.iter().all(|input| matches!(input, StringInput::Increment(0..))) {
            Some(|state, later| number_in(state) <= number_in(later))
        } else {
            None
        }
    }

    fn blind(&self, input: &StringInput) -> Option<Self::State> {
        if let StringInput::Set(value) = input { Some(Some(value.clone())) } else { None }
    }

    fn seen(&self, _input: &StringInput, output: &StringOutput) -> Option<Self::State> {
        if let StringOutput::Value(value) = output { Some(value.clone()) } else { None }
    }
}

/// A counter that starts at zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter;

/// Commands on a [`Counter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterInput {
    /// GET, absent as 0.
    Read,
    /// INCRBY
    Add(i64),
}

impl Model for Counter {
    type State = i64;
    type Input = CounterInput;
    type Output = i64;

    fn initial(&self) -> i64 {
        0
    }

    fn step(&self, state: &i64, input: &CounterInput) -> (i64, i64) {
        let after = match input {
            CounterInput::Read => *state,
            CounterInput::Add(by) => state.wrapping_add(*by),
        };
        (after, after)
    }

    fn is_pure(&self, input: &CounterInput, _output: Option<&i64>) -> bool {
        matches!(input, CounterInput::Read)
    }
}
