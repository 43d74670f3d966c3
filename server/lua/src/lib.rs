//! The Lua runtime of Redis scripts: the sandbox, the libraries, and conversion between replies and Lua values. It
//! knows nothing of keys or nodes; a [`Host`] executes the commands that scripts call.

mod brief;
mod decode;
mod encode;
mod failure;
mod host;
pub mod library;
mod natives;
mod redis;
mod registration;
pub mod shebang;
mod stack;
mod vm;

pub use brief::{BRIEF_CHECK_INSTRUCTIONS, CHECK_INSTRUCTIONS};
pub use failure::Failure;
pub use host::{Host, LogLevel};
pub use redis::hex;
pub use registration::{FunctionInfo, is_name};
pub use vm::Inputs;
pub use vm::Vm;
