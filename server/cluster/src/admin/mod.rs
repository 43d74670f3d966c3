//! Operator actions and advice: drain, remove, rebalance, scale, and change cluster-wide settings.

pub mod check;
pub(crate) mod colocation;
pub(crate) mod operations;
pub mod planning;
pub(crate) mod propagation;
pub mod rebalancing;
pub mod scaling;
pub(crate) mod users;
