//! The regular expressions that the evaluation of one path has compiled.

use super::budget::Budget;
use crate::{Dialect, Error};
use regex_lite::{Regex, RegexBuilder};
use std::collections::{BTreeMap, VecDeque};

/// Classes of the size of a compiled regular expression, which bounds the time for each byte that it searches.
const PATTERN_BYTES: [usize; 5] = [1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10];
const PATTERN_BYTES_PER_STEP: usize = 256;
pub(super) const STEPS_PER_BYTE_MAX: usize = PATTERN_BYTES[PATTERN_BYTES.len() - 1] / PATTERN_BYTES_PER_STEP;
/// Compiling costs as much as searching so many bytes.
pub(super) const COMPILED_AS_BYTES: usize = 32;
/// So many are kept whatever their size.
const KEPT_MIN: usize = 8;

struct Pattern {
    /// An invalid one matches nothing.
    regex: Option<Regex>,
    steps_per_byte: usize,
    memory_bytes: usize,
}

impl Pattern {
    fn new(text: &str) -> Result<Self, Error> {
        let compile = |bytes| match RegexBuilder::new(text).size_limit(bytes).build() {
            Ok(regex) => Some(Self {
                steps_per_byte: bytes / PATTERN_BYTES_PER_STEP,
                // A search keeps the positions of all groups for each state.
                memory_bytes: bytes * (1 + regex.captures_len()),
                regex: Some(regex),
            }),
            Err(error) if error.to_string().contains("size limit") => None,
            Err(_) => Some(Self { regex: None, steps_per_byte: 1, memory_bytes: bytes }),
        };
        PATTERN_BYTES.into_iter().filter(|bytes| text.len() <= *bytes).find_map(compile).ok_or(Error::TooComplex)
    }

    fn is_match(&self, string: &str, budget: &mut Budget) -> Result<bool, Error> {
        budget.spend_on_search((1 + string.len()) * self.steps_per_byte)?;
        Ok(self.regex.as_ref().is_some_and(|regex| regex.is_match(string)))
    }
}

#[derive(Default)]
pub(super) struct Patterns {
    by_text: BTreeMap<String, Pattern>,
    oldest_first: VecDeque<String>,
    memory_bytes: usize,
    memory_bytes_max: usize,
}

impl Patterns {
    pub fn new(dialect: Dialect) -> Self {
        Self { memory_bytes_max: if dialect.budgets_by_path() { 32 << 20 } else { 0 }, ..Self::default() }
    }

    pub fn is_match(&mut self, string: &str, text: &str, budget: &mut Budget) -> Result<bool, Error> {
        if let Some(known) = self.by_text.get(text) {
            return known.is_match(string, budget);
        }
        let new = Pattern::new(text)?;
        budget.spend_on_search(text.len() + COMPILED_AS_BYTES * new.steps_per_byte)?;
        self.memory_bytes += new.memory_bytes;
        while self.by_text.len() >= KEPT_MIN
            && self.memory_bytes > self.memory_bytes_max
            && let Some(oldest) = self.oldest_first.pop_front().and_then(|text| self.by_text.remove(&text))
        {
            self.memory_bytes -= oldest.memory_bytes;
        }
        self.oldest_first.push_back(text.into());
        self.by_text.entry(text.into()).or_insert(new).is_match(string, budget)
    }
}
