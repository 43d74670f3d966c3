//! The features with which the program is built.

use std::collections::BTreeSet;
use std::process::Command;

/// Each package that a build compiles, with its features.
fn packages(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--color=never", "--prefix=none", "--format={p} [{f}]"])
        .args(selection)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.replace(" (*)", "")).collect()
}

/// One differing feature makes cargo compile that package again, and all that depend on it.
#[test]
fn the_tests_reuse_what_cargo_dev_has_compiled() {
    let dev = packages(&["--package=larder", "--features=dev", "--edges=no-dev"]);
    let tests = packages(&["--workspace"]);
    let differing: Vec<_> = dev.difference(&tests).collect();
    assert!(differing.is_empty(), "tests use more features of {differing:#?}: add them to `dev` in server/Cargo.toml");
}

#[test]
fn a_release_has_no_planted_bugs() {
    let has_bugs = |selection: &[&str]| packages(selection).iter().any(|package| package.contains("planted-bugs"));
    assert!(!has_bugs(&["--edges=no-dev"]));
    assert!(has_bugs(&["--package=cluster-tests"]));
}
