//! The commit protocol of distributed transactions.

pub mod attempt;
pub mod outbox;
pub mod recovery;
