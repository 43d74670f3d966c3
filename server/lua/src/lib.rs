//! Lua as Redis's scripts know it: the sandbox, the libraries, and the way between replies and Lua's values. It knows nothing of
//! keys or nodes; a [`Host`] carries out the commands that scripts call.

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

pub use failure::Failure;
pub use host::{Host, LogLevel};
pub use redis::hex;
pub use registration::{Registered, is_name};
pub use vm::Vm;
