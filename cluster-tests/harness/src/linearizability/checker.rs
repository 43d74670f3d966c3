//! The search for an order in which the operations could have taken effect.

use super::counterexample::{self, Counterexample};
use super::{Model, Operation, Outcome};
use std::collections::HashMap;

/// The search gives a key up as undecided after visiting this many configurations.
pub const CONFIGURATIONS_MAX: usize = 2_000_000;

/// The result of a check.
pub enum Verdict<M: Model> {
    /// The history has a legal order.
    Linearizable,
    /// The history has no legal order.
    Violation(Counterexample<M>),
    /// The search hit its limit.
    Undecided,
}

impl<M: Model> Verdict<M> {
    /// Whether an order was found.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

/// Whether one key's `operations`, in any order, are linearizable.
pub fn check<M: Model>(model: &M, operations: &[Operation<M::Input, M::Output>]) -> Verdict<M> {
    match Search::new(model, operations.iter()).run(CONFIGURATIONS_MAX) {
        Answer::Order => Verdict::Linearizable,
        Answer::GaveUp => Verdict::Undecided,
        Answer::NoOrder(_) => Verdict::Violation(counterexample::shrink(model, operations)),
    }
}

/// The result of a search.
pub(super) enum Answer<'a, M: Model> {
    /// There is an order.
    Order,
    /// There is none. Carries the longest partial order that was found, and the state after it.
    NoOrder(PartialOrder<'a, M>),
    /// The search visited too many configurations.
    GaveUp,
}

/// The furthest that a search got.
pub(super) struct PartialOrder<'a, M: Model> {
    pub order: Vec<&'a Operation<M::Input, M::Output>>,
    pub state: M::State,
}

/// The operations, sorted by the time at which they were sent, and which of them have been ordered so far.
pub(super) struct Search<'a, M: Model> {
    model: &'a M,
    /// Operations that must be ordered; all of them have returned.
    certain: Vec<&'a Operation<M::Input, M::Output>>,
    /// Operations that may be ordered: their outcome is unknown.
    unknown: Vec<&'a Operation<M::Input, M::Output>>,
    certain_done: Bits,
    unknown_done: Bits,
    order: Vec<Pick>,
}

/// The operation that comes next in the order.
#[derive(Clone, Copy, PartialEq)]
enum Pick {
    Certain(usize),
    Unknown(usize),
}

/// By the certain operations and the state after them: the minimal sets of unknown operations that have led there.
type Reached<S> = HashMap<((usize, Vec<u64>), S), Vec<Vec<u64>>>;

/// A configuration whose successors are being tried.
struct Frame<S> {
    /// Length of the order before this configuration's pure operations were added.
    order_start: usize,
    /// The possible next operations, each with the state after it; in reverse, because they are taken from the end.
    choices: Vec<(Pick, S)>,
}

impl<'a, M: Model> Search<'a, M> {
    pub fn new(model: &'a M, operations: impl Iterator<Item = &'a Operation<M::Input, M::Output>>) -> Self {
        let mut certain = Vec::new();
        let mut unknown = Vec::new();
        for operation in operations {
            match operation.outcome {
                Outcome::Ok(_) => certain.push(operation),
                // An operation that changes nothing and has no reply can be ignored.
                Outcome::Unknown if !model.is_pure(&operation.input, None) => unknown.push(operation),
                Outcome::Unknown | Outcome::Failed => {}
            }
        }
        certain.sort_by_key(|operation| operation.invoked_ns);
        unknown.sort_by_key(|operation| operation.invoked_ns);
        let (certain_done, unknown_done) = (Bits::new(certain.len()), Bits::new(unknown.len()));
        Self { model, certain, unknown, certain_done, unknown_done, order: Vec::new() }
    }

    /// Searches depth first, visiting at most `limit` configurations.
    pub fn run(mut self, limit: usize) -> Answer<'a, M> {
        let (mut reached, mut visited) = (Reached::new(), 0);
        let mut stack: Vec<Frame<M::State>> = Vec::new();
        let mut best: Option<(Vec<Pick>, M::State)> = None;
        let mut state = self.model.initial();
        let inputs = self.certain.iter().chain(&self.unknown).map(|operation| &operation.input);
        let growth = self.model.growth(&Vec::from_iter(inputs.filter(|input| !self.model.is_pure(input, None))));
        loop {
            let order_start = self.order.len();
            self.take_pure(&state);
            if self.certain_done.first_clear == self.certain.len() {
                return Answer::Order;
            }
            if best.as_ref().is_none_or(|(order, _)| order.len() < self.order.len()) {
                best = Some((self.order.clone(), state.clone()));
            }
            visited += 1;
            if visited > limit {
                return Answer::GaveUp;
            }
            let mut choices = self.choices(&state);
            if let Some(reaches) = growth {
                let ahead = self.states_ahead();
                choices.retain(|(pick, next)| ahead.iter().all(|(other, later)| other == pick || reaches(next, later)));
            }
            choices.retain(|(pick, next)| self.is_new(*pick, next, &mut reached));
            stack.push(Frame { order_start, choices });
            // Backtracks to the nearest configuration that has an untried successor.
            loop {
                let Some(frame) = stack.last_mut() else {
                    let (order, state) = best.unwrap_or((Vec::new(), self.model.initial()));
                    let order = order.into_iter().map(|pick| self.operation(pick)).collect();
                    return Answer::NoOrder(PartialOrder { order, state });
                };
                if let Some((pick, next)) = frame.choices.pop() {
                    self.mark(pick);
                    state = next;
                    break;
                }
                let start = frame.order_start;
                stack.pop();
                self.unmark_from(start);
                // Also undoes the choice that led here, which the frame below made.
                if !stack.is_empty() {
                    self.unmark_from(start - 1);
                }
            }
        }
    }

    /// The states in which unordered operations were executed, as far as their replies reveal them: those of the
    /// operations that may come next, and the earliest of all.
    fn states_ahead(&self) -> Vec<(Pick, M::State)> {
        let before = |index: usize| match &self.certain[index].outcome {
            Outcome::Ok(output) => Some((Pick::Certain(index), self.model.before(&self.certain[index].input, output)?)),
            Outcome::Unknown | Outcome::Failed => None,
        };
        let unordered = (self.certain_done.first_clear..self.certain.len()).filter(|at| !self.certain_done.get(*at));
        self.minimal().0.into_iter().filter_map(before).chain(unordered.filter_map(before).take(1)).collect()
    }

    /// Records the configuration after `pick`, unless it was reached before, with the same or a subset of its unknown
    /// operations. Those need never be ordered, so the earlier configuration has all the successors of this one.
    fn is_new(&mut self, pick: Pick, next: &M::State, reached: &mut Reached<M::State>) -> bool {
        self.mark(pick);
        let (sets, used) =
            (reached.entry((self.certain_done.key(), next.clone())).or_default(), &self.unknown_done.words);
        let is_subset =
            |small: &[u64], large: &[u64]| small.iter().zip(large).all(|(small, large)| small & !large == 0);
        let is_new = !sets.iter().any(|set| is_subset(set, used));
        if is_new {
            sets.retain(|set| !is_subset(used, set));
            sets.push(used.clone());
        }
        self.unmark_from(self.order.len() - 1);
        is_new
    }

    fn operation(&self, pick: Pick) -> &'a Operation<M::Input, M::Output> {
        match pick {
            Pick::Certain(index) => self.certain[index],
            Pick::Unknown(index) => self.unknown[index],
        }
    }

    fn mark(&mut self, pick: Pick) {
        match pick {
            Pick::Certain(index) => self.certain_done.set(index),
            Pick::Unknown(index) => self.unknown_done.set(index),
        }
        self.order.push(pick);
    }

    fn unmark_from(&mut self, length: usize) {
        for pick in self.order.drain(length..) {
            match pick {
                Pick::Certain(index) => self.certain_done.clear(index),
                Pick::Unknown(index) => self.unknown_done.clear(index),
            }
        }
    }

    /// Certain operations that may come next, because no other unordered one precedes them, and the earliest return
    /// among these.
    fn minimal(&self) -> (Vec<usize>, u64) {
        let mut minimal = Vec::new();
        let mut first_return = u64::MAX;
        for index in self.certain_done.first_clear..self.certain.len() {
            let operation = self.certain[index];
            if operation.invoked_ns > first_return {
                break;
            }
            if !self.certain_done.get(index) {
                first_return = first_return.min(operation.returned_ns);
                minimal.push(index);
            }
        }
        minimal.retain(|&index| self.certain[index].invoked_ns <= first_return);
        (minimal, first_return)
    }

    /// Adds every pure operation that fits `state` to the order at once: no later place could be better.
    fn take_pure(&mut self, state: &M::State) {
        loop {
            let length = self.order.len();
            for index in self.minimal().0 {
                let operation = self.certain[index];
                let Outcome::Ok(output) = &operation.outcome else { continue };
                if self.model.is_pure(&operation.input, Some(output))
                    && self.model.step(state, &operation.input).1 == *output
                {
                    self.mark(Pick::Certain(index));
                }
            }
            if self.order.len() == length {
                return;
            }
        }
    }

    /// Whether an earlier unknown operation with the same input is still unordered. Only the earliest of such twins is
    /// tried, because exchanging them changes nothing.
    fn has_earlier_twin(&self, index: usize) -> bool {
        let twin = |other: usize| self.unknown[other].input == self.unknown[index].input;
        (self.unknown_done.first_clear..index).any(|other| !self.unknown_done.get(other) && twin(other))
    }

    /// The possible next operations: certain ones first, by the time at which they were sent, then unknown ones that
    /// change the state.
    fn choices(&self, state: &M::State) -> Vec<(Pick, M::State)> {
        let (minimal, first_return) = self.minimal();
        let certain = minimal.into_iter().filter_map(|index| {
            let operation = self.certain[index];
            let (next, output) = self.model.step(state, &operation.input);
            (operation.outcome == Outcome::Ok(output)).then_some((Pick::Certain(index), next))
        });
        let unknown = (self.unknown_done.first_clear..self.unknown.len())
            .take_while(|&index| self.unknown[index].invoked_ns <= first_return)
            .filter(|&index| !self.unknown_done.get(index) && !self.has_earlier_twin(index))
            .filter_map(|index| {
                let (next, _) = self.model.step(state, &self.unknown[index].input);
                (next != *state).then_some((Pick::Unknown(index), next))
            });
        let mut choices: Vec<_> = certain.chain(unknown).collect();
        choices.reverse();
        choices
    }
}

/// A set of small numbers that knows the smallest one missing from it.
struct Bits {
    words: Vec<u64>,
    length: usize,
    first_clear: usize,
}

impl Bits {
    fn new(length: usize) -> Self {
        Self { words: vec![0; length.div_ceil(64)], length, first_clear: 0 }
    }

    fn get(&self, index: usize) -> bool {
        self.words[index / 64] >> (index % 64) & 1 == 1
    }

    fn set(&mut self, index: usize) {
        self.words[index / 64] |= 1 << (index % 64);
        while self.first_clear < self.length && self.get(self.first_clear) {
            self.first_clear += 1;
        }
    }

    fn clear(&mut self, index: usize) {
        self.words[index / 64] &= !(1 << (index % 64));
        self.first_clear = self.first_clear.min(index);
    }

    /// The set as a short key: the full words at its beginning are replaced by their number.
    fn key(&self) -> (usize, Vec<u64>) {
        let start = self.first_clear / 64;
        let end = self.words.iter().rposition(|word| *word != 0).map_or(start, |last| last + 1);
        (start, self.words[start..end.max(start)].to_vec())
    }
}
