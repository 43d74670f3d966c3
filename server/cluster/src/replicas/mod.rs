//! The replicas of this node: their assignments, their lifecycle, and the orders that change their groups.

mod announcements;
pub(crate) mod assignment;
pub mod catch_up;
pub mod checkpoint;
pub mod cut;
pub mod manager;
pub(crate) mod order_handling;
pub mod orders;
pub mod recovery;
