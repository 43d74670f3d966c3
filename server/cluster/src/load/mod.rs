//! Splits and merges by load.
//!
//! ```text
//! lock hold times, CPU --Meter--> load --diagnose (profile)--> cause --node stats--> hot_spots --> Balancer, status
//! ```

mod balancer;
mod diagnosis;
mod meter;
#[cfg(test)]
mod tests;

pub use balancer::{Action, Balancer, Facts, hot_spots};
pub use meter::Meter;
use std::time::Duration;

/// The interval of measurements and of decisions.
pub const ROUND: Duration = Duration::from_secs(2);
