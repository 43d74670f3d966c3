//! Checks the version of the redis-server with which tests compare. (The suite `wire` includes this file, too.)

use larder_engine::scripts::vm::REDIS_VERSION;
use std::process::Command;

/// What a test leaves out without it.
pub const REFERENCE: &str = "redis-server in the version that Larder reports";

/// `None` unless the redis-server in `PATH` has the major and minor version that Larder reports.
pub fn check() -> Option<()> {
    let (series, _) = REDIS_VERSION.rsplit_once('.')?;
    let output = Command::new("redis-server").arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).contains(&format!(" v={series}.")).then_some(())
}
