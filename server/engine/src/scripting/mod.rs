//! Lua scripting: <https://redis.io/docs/latest/develop/programmability/eval-intro/>
//!
//! ```text
//! EVAL, FCALL --> Scripts, Functions (texts, known to all nodes) --> Vm of this thread (crate `larder-lua`)
//!                                                    | redis.call
//!                                                  Runner --> handlers of the commands --> keyspace
//!                                                    | what writes
//!                                                  Effects --> the log entry
//! ```
//! Only one replica of a partition runs a script: the leader, or the replica of a solo partition. The other replicas
//! apply the write commands that it called, so Lua need not be deterministic (decision 0028).

pub mod busy;
mod pace;
pub mod propagation;
pub mod runner;
mod savepoint;
