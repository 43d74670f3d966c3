//! Tests of the checker: with correct and with wrong histories, and against a checker that tries every order.

mod fixtures;
mod lost;
mod right;
mod search;
mod wrong;
