//! The packages in `client/python` and `client/node`, with the oldest versions that they declare.
//!
//! `compat/oldest` locks the libraries. Python and Node.js come from conda-forge, so these tests need micromamba.

use super::{
    SCRIPTS, Tools, check_cache_packages, node, package_django, package_node, packages_directory, python_with_package,
};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

const PYTHON: &str = "python=3.10";
/// The oldest Node.js on which Next.js 16 runs.
const NODE: &str = "nodejs=20.9";

static OLDEST: LazyLock<Tools> = LazyLock::new(|| {
    let target = packages_directory().join("oldest");
    let programs = install_interpreters();
    let unused = Err("only Python and Node.js are tested in their oldest versions".to_owned());
    Tools {
        python: programs.clone().and_then(|programs| {
            python_with_package(&programs.join("python3"), &target.join("venv"), "oldest/requirements.txt")
        }),
        node: programs.clone().and_then(|_| node(&target.join("node"), &Path::new(SCRIPTS).join("oldest"))),
        node_program: programs.unwrap_or_default().join("node"),
        shell: unused.clone(),
        php: unused.clone(),
        ruby: unused,
    }
});

/// Returns the directory of the programs.
fn install_interpreters() -> Result<PathBuf, String> {
    let mut command = Command::new(Path::new(SCRIPTS).join("../../.ci/conda-tools"));
    let output = command.args([PYTHON, NODE]).output().map_err(|error| format!("conda-tools: {error}"))?;
    if !output.status.success() {
        return Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().into())
}

#[test]
fn the_cache_packages_work_with_the_oldest_clients() {
    check_cache_packages(&OLDEST);
}

#[test]
fn the_django_backend_works_with_the_oldest_django() {
    package_django::check(&OLDEST);
}

#[test]
fn the_node_package_works_with_the_oldest_next_js() {
    package_node::check(&OLDEST);
}
