//! A strict serializability checker: could the transactions have run one after the other, each between its request and
//! its reply?
//!
//! The search in [`linearizability`](crate::linearizability) looks at one key, or one pair, at a time. Transactions on
//! any keys need another way, that of Elle (Kingsbury and Alvaro, "Elle: inferring isolation anomalies from
//! experimental observations", 2020): clients append unique elements to lists and read whole lists. So a read reveals
//! the order in which the list was written, and each transaction has a position in that order ([`places`]). These
//! positions and the times of requests and replies give the dependency graph. A cycle proves that there is no order
//! ([`cycles`]).
//!
//! The check is exact if every list is read once everything else is done.

mod cycles;
mod places;
#[cfg(test)]
mod tests;

use std::fmt;

/// A step of a transaction, with its reply if that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Appends an element, which no other step appends. The reply is the length of the list.
    Append { key: String, element: u64, length: Option<usize> },
    /// Reads a whole list.
    Read { key: String, list: Option<Vec<u64>> },
}

impl Step {
    pub fn key(&self) -> &str {
        match self {
            Self::Append { key, .. } | Self::Read { key, .. } => key,
        }
    }
}

/// What a client knows of the effect of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// It took effect between its two instants.
    Done,
    /// It certainly had no effect.
    Refused,
    /// It may take effect at any time after it was sent, or never.
    Unknown,
}

#[derive(Debug, Clone)]
pub struct Transaction {
    pub client: u32,
    pub steps: Vec<Step>,
    pub outcome: TransactionOutcome,
    /// Monotonic time just before it was sent.
    pub invoked_ns: u64,
    /// Monotonic time just after its reply was read; meaningless if that is unknown.
    pub returned_ns: u64,
    /// How many of the transactions before it in the history were sent in its pipeline, if it must follow their writes.
    pub follows: usize,
    /// Whether it must also follow their reads and, if it writes, those of their writes whose outcome is unknown.
    pub is_ordered: bool,
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} [", self.client)?;
        for (at, step) in self.steps.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            match step {
                Step::Append { key, element, length } => {
                    write!(f, "{comma}{key} + {element}")?;
                    length.iter().try_for_each(|length| write!(f, " -> {length}"))?;
                }
                Step::Read { key, list: None } => write!(f, "{comma}{key}?")?,
                Step::Read { key, list: Some(list) } => {
                    let last = list.last().map_or(String::new(), |last| format!(" up to {last}"));
                    write!(f, "{comma}{key} has {}{last}", list.len())?;
                }
            }
        }
        write!(f, "] {:?}, {:.6} to {:.6}", self.outcome, self.invoked_ns as f64 / 1e9, self.returned_ns as f64 / 1e9)
    }
}

/// Checks a history.
///
/// # Errors
/// Why it has no order, with the transactions that prove it.
pub fn check(history: &[Transaction]) -> Result<(), String> {
    let places = places::find(history)?;
    cycles::find(history, &places)
}
