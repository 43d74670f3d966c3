//! `docker build` must see every source, whatever `.dockerignore` leaves out.

#[path = "../../harness/src/process/left_out.rs"]
mod left_out;

use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Whether a pattern matches a path or a directory above it. Unlike git, Docker anchors each pattern at the root.
fn excludes(pattern: &str, path: &str) -> bool {
    assert!(!pattern.contains(['!', '?', '[', '\\']), "this test does not know the syntax of {pattern}");
    let pattern: Vec<&str> = pattern.trim_matches('/').split('/').collect();
    matches_path(&pattern, &Vec::from_iter(path.split('/')))
}

fn matches_path(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], _) => true,
        (_, []) => false,
        (["**", rest @ ..], _) => matches_path(rest, path) || matches_path(pattern, &path[1..]),
        ([first, rest @ ..], [name, below @ ..]) => matches_name(first, name) && matches_path(rest, below),
    }
}

fn matches_name(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    let Some(name) = name.strip_prefix(prefix) else { return false };
    (0..=name.len()).filter_map(|at| name.get(at..)).any(|suffix| matches_name(rest, suffix))
}

fn is_ignored(path: &str) -> bool {
    let lines = include_str!("../../../.dockerignore").lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).any(|pattern| excludes(pattern, path))
}

#[test]
fn every_tracked_file_is_in_the_build_context() {
    let files = match Command::new("git").args(["ls-files", "-z"]).current_dir(ROOT).output() {
        Ok(output) if output.status.success() => String::from_utf8(output.stdout).unwrap(),
        _ => return left_out::leave_out("this is no checkout of git"),
    };
    let ignored: Vec<&str> = files.split_terminator('\0').filter(|path| is_ignored(path)).collect();
    assert!(ignored.is_empty(), ".dockerignore drops {ignored:#?}");
}

#[test]
fn build_output_data_and_secrets_are_not() {
    for path in ["target/debug/larder", ".git/HEAD", "larder-data-6379/identity", "docker/cluster-secret"] {
        assert!(is_ignored(path), "{path}");
    }
}

#[test]
fn only_two_stars_match_at_any_depth() {
    let module = "server/tools/src/mirror/target/mod.rs";
    assert!(excludes("**/target", module) && excludes("**/target", "target/a") && excludes("s*r/*/src", module));
    assert!(!excludes("target", module) && !excludes("*/target", module) && !excludes(".git", ".gitignore"));
}
