//! Strings.

use larder_engine::CommandSpec;

pub mod append;
mod comparison;
pub mod delex;
pub mod digest;
pub(crate) mod expiry;
pub mod get;
pub mod getdel;
pub mod getex;
pub mod getrange;
pub mod getset;
pub mod incr;
pub mod incrbyfloat;
pub mod increx;
pub mod lcs;
pub mod mget;
pub mod mset;
pub mod msetex;
pub mod set;
pub mod setex;
pub mod setnx;
pub mod setrange;
pub mod strlen;
pub mod throttle;

/// The family's commands. Ids 1 to 63 are reserved for them, except 28 to 39, which belong to the CACHE
/// commands, and 40 to 55, which belong to bitmaps and HyperLogLogs.
pub static COMMANDS: &[&CommandSpec] = &[
    &append::APPEND,
    &throttle::CL_THROTTLE,
    &incr::DECR,
    &incr::DECRBY,
    &delex::DELEX,
    &delex::DELIFEQ,
    &digest::DIGEST,
    &get::GET,
    &getdel::GETDEL,
    &getex::GETEX,
    &getrange::GETRANGE,
    &getset::GETSET,
    &incr::INCR,
    &incr::INCRBY,
    &incrbyfloat::INCRBYFLOAT,
    &increx::INCREX,
    &lcs::LCS,
    &mget::MGET,
    &mset::MSET,
    &msetex::MSETEX,
    &mset::MSETNX,
    &setex::PSETEX,
    &set::SET,
    &setex::SETEX,
    &setnx::SETNX,
    &setrange::SETRANGE,
    &strlen::STRLEN,
    &getrange::SUBSTR,
];
