//! The services that nodes offer each other over peer links, and the dispatch of their requests.

pub(crate) mod bus;
pub mod control;
pub(crate) mod dispatcher;
pub mod service;
