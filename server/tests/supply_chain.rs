//! Checks the licences of everything that is linked, and where `unsafe` may be used. The tests read files, cargo's own
//! metadata and git's list of files, and need no network. The rules are in `deny.toml`; cargo-deny checks more of them.

#[path = "../../cluster-tests/harness/src/process/left_out.rs"]
mod left_out;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The only files that may contain `unsafe`: see CONTRIBUTING.md, "Style".
const UNSAFE: [&str; 9] = [
    "server/keyspace/src/compression/fast_cover.rs",
    "server/keyspace/src/memory/allocator.rs",
    "server/keyspace/src/memory/area.rs",
    "server/keyspace/src/memory/prefetch.rs",
    "server/keyspace/src/memory/program.rs",
    "server/keyspace/src/memory/thread_cache.rs",
    "server/lua/src/stack.rs",
    "server/lua/src/stack/guards.rs",
    "server/lua/src/stack/tests.rs",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_path_buf()
}

/// The licences that `deny.toml` allows.
fn allowed() -> BTreeSet<String> {
    let text = std::fs::read_to_string(root().join("deny.toml")).expect("deny.toml");
    let rules: toml_edit::DocumentMut = text.parse().expect("TOML");
    let list = rules["licenses"]["allow"].as_array().expect("a list");
    list.iter().filter_map(|licence| licence.as_str().map(str::to_string)).collect()
}

/// Whether an SPDX expression can be satisfied with allowed licences. `/` is an old way to write OR.
fn is_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let expression = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let words: Vec<&str> = expression.split_whitespace().collect();
    let mut rest = &words[..];
    any_of(&mut rest, allowed) && rest.is_empty()
}

fn any_of(rest: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut found = all_of(rest, allowed);
    while let ["OR", after @ ..] = *rest {
        *rest = after;
        found |= all_of(rest, allowed);
    }
    found
}

fn all_of(rest: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    let mut found = one(rest, allowed);
    while let ["AND", after @ ..] = *rest {
        *rest = after;
        found &= one(rest, allowed);
    }
    found
}

fn one(rest: &mut &[&str], allowed: &BTreeSet<String>) -> bool {
    match *rest {
        ["(", after @ ..] => {
            *rest = after;
            let found = any_of(rest, allowed);
            *rest = rest.get(1..).unwrap_or_default();
            found
        }
        [licence, "WITH", exception, after @ ..] => {
            *rest = after;
            allowed.contains(&format!("{licence} WITH {exception}"))
        }
        [licence, after @ ..] => {
            *rest = after;
            allowed.contains(*licence)
        }
        [] => false,
    }
}

#[test]
fn expressions_are_read() {
    let allowed: BTreeSet<String> = ["MIT", "Apache-2.0", "A WITH e"].map(str::to_string).into();
    for yes in ["MIT", "GPL OR MIT", "MIT/Apache-2.0", "(GPL OR MIT) AND Apache-2.0", "A WITH e", "GPL AND X OR MIT"] {
        assert!(is_allowed(yes, &allowed), "{yes}");
    }
    for no in ["GPL", "MIT AND GPL", "(MIT OR GPL) AND GPL", "A", "MIT WITH e", "", "MIT GPL"] {
        assert!(!is_allowed(no, &allowed), "{no}");
    }
}

#[test]
fn every_dependency_has_an_allowed_licence_and_comes_from_the_registry() {
    let args =
        ["metadata", "--offline", "--locked", "--format-version", "1", "--filter-platform", "x86_64-unknown-linux-gnu"];
    let cargo = option_env!("CARGO").unwrap_or("cargo");
    let output = Command::new(cargo).args(args).current_dir(root()).output().expect("cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let allowed = allowed();
    let packages = metadata["packages"].as_array().expect("packages");
    assert!(packages.len() > 100);
    let wrong: Vec<String> = packages
        .iter()
        .filter(|package| {
            let licence = package["license"].as_str().unwrap_or_default();
            // Packages come from this workspace or from crates.io.
            let known = package["source"]
                .as_str()
                .is_none_or(|source| source.ends_with("/github.com/rust-lang/crates.io-index"));
            !known || !is_allowed(licence, &allowed)
        })
        .map(|package| {
            format!("{} {}: {} from {}", package["name"], package["version"], package["license"], package["source"])
        })
        .collect();
    assert!(wrong.is_empty(), "deny.toml does not allow\n{}", wrong.join("\n"));
}

/// What the repository contains was written for it: nothing of others is copied in, so there is one licence.
#[test]
fn everything_here_is_under_our_licence() {
    let output = Command::new("git").args(["ls-files"]).current_dir(root()).output();
    let files = match output {
        Ok(output) if output.status.success() => String::from_utf8(output.stdout).expect("names are text"),
        _ => return left_out::leave_out("this is no checkout of git"),
    };
    for file in files.lines().filter(|file| root().join(file).exists()) {
        let (folder, name) = file.rsplit_once('/').unwrap_or(("", file));
        let copied = ["vendor", "third_party", "third-party", "external"];
        assert!(!folder.split('/').any(|part| copied.contains(&part)), "{file} is a copy of others' work");
        let is_licence = ["licen", "copying", "notice"].iter().any(|word| name.to_lowercase().starts_with(word));
        let read = |file: &str| std::fs::read(root().join(file)).expect("a file");
        assert!(!is_licence || read(file) == read("LICENSE"), "{file} is another licence");
        if name == "Cargo.toml" {
            let text = std::fs::read_to_string(root().join(file)).expect("a manifest");
            let ours = ["license = \"MIT\"", "license.workspace = true"];
            assert!(ours.iter().any(|line| text.contains(line)), "{file} says no licence of ours");
        }
    }
}

#[test]
fn unsafe_stands_in_three_modules() {
    let mut found = Vec::new();
    for folder in ["protocol", "server", "client", "cluster-tests", "benches"] {
        search(&root().join(folder), &mut found);
    }
    found.sort();
    assert_eq!(found, UNSAFE);
}

/// Files below `folder` with `unsafe` outside of comments.
fn search(folder: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() {
            // Skips what builds and test runs leave behind.
            if !path.join("CACHEDIR.TAG").exists() && name != "node_modules" && !name.starts_with('.') {
                search(&path, found);
            }
        } else if name.ends_with(".rs") {
            let text = std::fs::read_to_string(&path).expect("text");
            let code = text.lines().map(|line| line.split("//").next().unwrap_or_default());
            let keyword = concat!("un", "safe");
            let forms = ["{", "fn", "impl", "extern", "trait"].map(|after| format!("{keyword} {after}"));
            let lint = format!("{keyword}_code");
            if code.into_iter().any(|line| {
                forms.iter().any(|form| line.contains(form))
                    || ((line.contains("allow(") || line.contains("expect(")) && line.contains(&lint))
            }) {
                found.push(path.strip_prefix(root()).expect("below").to_string_lossy().into_owned());
            }
        }
    }
}
