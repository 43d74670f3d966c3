//! The services that nodes offer each other over peer links, and the dispatch of their requests.

pub mod addresses;
pub(crate) mod bus;
pub mod control;
pub mod own_address;
pub mod service;
