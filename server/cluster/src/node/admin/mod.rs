//! Operator actions and advice: drain, remove, check, scale, and change cluster-wide settings.

pub mod check;
pub(crate) mod colocation;
pub(crate) mod operations;
pub(crate) mod propagation;
pub mod scaling;
