//! Runs the `sh` blocks of the tutorial, Connecting, the migration guide and `docs/operating`, as they are written.

use cluster_tests::process::{larder_binary, leave_out};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// Pages of `docs/operating` whose commands cannot run in a test, with the reason.
const NOT_HERE: [(&str, &str); 3] = [
    ("docker.md", "no Docker here; the test `docker` runs what the files say"),
    ("install.md", "builds and installs the program"),
    ("kubernetes.md", "no Kubernetes here; the test `docker` runs what the files say"),
];

/// The commands of a page, by section.
fn sections(page: &str) -> Vec<(String, String)> {
    let mut sections: Vec<(String, String)> = Vec::new();
    let (mut heading, mut is_command) = (String::new(), false);
    for line in page.lines() {
        match line.trim_start() {
            "```sh" => {
                is_command = true;
                if sections.last().is_none_or(|(last, _)| *last != heading) {
                    sections.push((heading.clone(), String::new()));
                }
            }
            fence if fence.starts_with("```") => is_command = false,
            command if is_command => sections.last_mut().unwrap().1 += &format!("{command}\n"),
            title if title.starts_with('#') => title.trim_start_matches('#').trim().clone_into(&mut heading),
            _ => {}
        }
    }
    sections
}

/// The scripts to run, named as `guide.sh` expects: one for each section by its heading, and one for the whole
/// tutorial.
fn scripts(docs: &Path) -> Vec<(String, String)> {
    let entries = std::fs::read_dir(docs.join("operating")).unwrap();
    let mut pages: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    pages.sort();
    for (name, _) in NOT_HERE {
        assert!(pages.iter().any(|page| page.ends_with(name)), "{name} no longer exists");
        pages.retain(|page| !page.ends_with(name));
    }
    pages.extend(
        ["migrating/from-redis.md", "migrating/import.md", "clients/connecting.md"].map(|page| docs.join(page)),
    );
    let mut scripts = Vec::new();
    for page in pages {
        scripts.extend(sections(&std::fs::read_to_string(page).unwrap()));
    }
    let tutorial = sections(&std::fs::read_to_string(docs.join("tutorial.md")).unwrap());
    let commands: String = tutorial.into_iter().map(|(_, commands)| commands).collect();
    scripts.push(("Tutorial".to_owned(), commands));
    scripts
}

/// Runs a program in its own network, process and mount namespaces, which end with it.
fn apart(directory: &Path, program: &[&str]) -> Output {
    let path = format!("{}:{}", directory.join("bin").display(), std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]).args(program);
    command.current_dir(directory).env("PATH", path).stdin(Stdio::null());
    command.output().unwrap_or_else(|error| panic!("unshare: {error}"))
}

/// Whether these tools are installed, and namespaces can be created.
pub(super) fn has_tools(tools: &[&str]) -> bool {
    if let Some(tool) = tools.iter().find(|tool| Command::new(tool).arg("--version").output().is_err()) {
        leave_out(tool);
        return false;
    }
    let output = apart(tempfile::tempdir().unwrap().path(), &["true"]);
    if !output.status.success() {
        leave_out(&format!("no namespaces on this machine: {}", String::from_utf8_lossy(&output.stderr)));
    }
    output.status.success()
}

/// Has a `driver` script of this directory run `commands`, whose file is its last argument.
pub(super) fn run_apart(driver: &str, arguments: &[&str], name: &str, commands: &str) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join("bin")).unwrap();
    std::os::unix::fs::symlink(larder_binary(), directory.path().join("bin/larder")).unwrap();
    let file = directory.path().join("commands");
    std::fs::write(&file, commands).unwrap();
    let driver = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/nodes").join(driver);
    let program = [&["timeout", "120", "bash", driver.to_str().unwrap()], arguments, &[file.to_str().unwrap()]];
    let output = apart(directory.path(), &program.concat());
    let said = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    assert!(output.status.success(), "{name}: {}\n{commands}\n{said}", output.status);
}

#[test]
fn the_commands_of_the_operators_guide_work() {
    let scripts = scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs"));
    if !has_tools(&["openssl", "redis-server", "redis-cli"]) {
        return;
    }
    if !Path::new("/etc/redis/redis.conf").exists() {
        return leave_out("/etc/redis/redis.conf, of Debian's package redis-server");
    }
    for (section, commands) in &scripts {
        run_apart("guide.sh", &[section], section, commands);
    }
}
