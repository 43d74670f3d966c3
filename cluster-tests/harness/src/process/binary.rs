//! Finds the `larder` program under test.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// The variable in which cargo names the program that it built for the tests of `cluster-tests`.
const BUILT_WITH_TESTS: &str = "CARGO_BIN_EXE_larder-under-test";

/// The path of the `larder` program: `LARDER_BIN` if that is set, else the program that was built with the tests of
/// `cluster-tests`. Tools, which have neither, let cargo build it from this workspace in their own profile, once a run.
///
/// # Panics
/// If it does not build.
pub fn larder_binary() -> &'static Path {
    static BINARY: LazyLock<PathBuf> = LazyLock::new(|| {
        let named = ["LARDER_BIN", BUILT_WITH_TESTS].into_iter().find_map(std::env::var_os);
        named.map_or_else(|| build().unwrap_or_else(|error| panic!("cannot build larder: {error}")), PathBuf::from)
    });
    &BINARY
}

/// Builds the program and asks cargo for its path, so that target directories and profiles need no guessing. It builds
/// the package `larder` alone, as users do: a build of the workspace would enable the planted bugs.
fn build() -> io::Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let profile = if cfg!(debug_assertions) { "test" } else { "release" };
    let output = Command::new(cargo)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .args(["build", "--package=larder", "--bin", "larder", "--message-format", "json", "--profile", profile])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("cargo build: {}", output.status)));
    }
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|message| message["target"]["name"] == "larder")
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .ok_or_else(|| io::Error::other("cargo named no executable"))
}
