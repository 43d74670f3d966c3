//! Commands for streams.

use larder_engine::CommandSpec;

mod ids;
mod read_options;
mod shapes;
mod trim_options;
pub mod xack;
pub mod xadd;
pub mod xautoclaim;
pub mod xcfgset;
pub mod xclaim;
pub mod xdelex;
pub mod xgroup;
pub mod xinfo;
pub mod xnack;
pub mod xpending;
pub mod xrange;
pub mod xread;
pub mod xreadgroup;
pub mod xsetid;
pub mod xtrim;

/// The family's commands. Ids 384 to 447 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &xack::XACK,
    &xdelex::XACKDEL,
    &xadd::XADD,
    &xautoclaim::XAUTOCLAIM,
    &xcfgset::XCFGSET,
    &xclaim::XCLAIM,
    &xtrim::XDEL,
    &xdelex::XDELEX,
    &xgroup::XGROUP,
    &xcfgset::XIDMPRECORD,
    &xinfo::XINFO,
    &xrange::XLEN,
    &xnack::XNACK,
    &xpending::XPENDING,
    &xrange::XRANGE,
    &xread::XREAD,
    &xreadgroup::XREADGROUP,
    &xrange::XREVRANGE,
    &xsetid::XSETID,
    &xtrim::XTRIM,
];
