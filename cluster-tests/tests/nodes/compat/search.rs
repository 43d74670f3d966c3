//! RedisVL, LangChain, LangGraph, LiteLLM, Redis OM, GLIDE, the search commands of redis-py and node-redis, and the
//! manual's examples. Their packages are installed apart, so no other test waits for them.

use super::{SCRIPT_LIMIT, SCRIPTS, conclude, install_npm, output_of, packages_directory, python, run, run_script};
use cluster_tests::process::{Cluster, Permit, Value, free_ports, larder_binary, leave_out, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/examples");
const MANUAL: &str = include_str!("../../../../docs/clients/search.md");

/// uv needs a third of pip's time for these packages, but does not know an index that is configured for pip.
fn install(name: &str, packages: &[&str]) -> Result<PathBuf, String> {
    let venv = packages_directory().join(name);
    let program = python(Path::new("python3"), &venv, &["uv==0.13.8"])?;
    let uv = ["-m", "uv", "pip", "install", "--quiet", "--no-cache"];
    match run(Command::new(&program).args(uv).args(packages).current_dir(SCRIPTS)) {
        Ok(()) => Ok(program),
        Err(_) => python(Path::new("python3"), &venv, &[&["--no-compile"], packages].concat()),
    }
}

#[test]
fn search_libraries_work_with_five_nodes_of_which_one_is_killed() {
    let python = match install("search", &["--no-deps", "-r", "search/requirements.txt"]) {
        Ok(python) => python,
        Err(reason) => return leave_out(&reason),
    };
    let mut cluster = Cluster::start(5, &[]);
    let victim = cluster.foremost_leader();
    cluster[victim].kill();
    let survivors = [1, 2, 3, 4].map(|step| &cluster[(victim + step) % 5]);
    for node in survivors {
        for command in ["FT.CREATE probe SCHEMA probe TAG", "FLUSHALL"] {
            wait_until("the metadata group and all partitions have leaders", SCRIPT_LIMIT, || {
                match node.connect().and_then(|mut client| client.words(command)) {
                    Ok(Value::Error(error)) if !error.contains("already exists") => Err(error),
                    reply => reply.map_err(|error| error.to_string()),
                }
            });
        }
    }
    let ports = survivors.map(|node| node.ports().client.to_string());
    let mut jobs = Command::new(python);
    jobs.arg("search/main.py").arg(ports.join(",")).current_dir(SCRIPTS);
    let mut failed = output_of(&mut jobs, SCRIPT_LIMIT * 10).err().unwrap_or_default();
    let mut missing = String::new();
    run_script("search_node.mjs", &[&ports[0]], None, &mut failed, &mut missing);
    match node_libraries() {
        Ok(mut script) => failed += &output_of(script.args(&ports), SCRIPT_LIMIT).err().unwrap_or_default(),
        Err(reason) => missing += &reason,
    }
    conclude(&failed, &missing);
}

/// These need node-redis 4, so they cannot share the other scripts' packages.
fn node_libraries() -> Result<Command, String> {
    let (directory, sources) = (packages_directory().join("search-node"), Path::new(SCRIPTS).join("search"));
    install_npm(&directory, &sources)?;
    std::fs::copy(sources.join("libraries.mjs"), directory.join("libraries.mjs")).map_err(|error| error.to_string())?;
    let mut script = Command::new("node");
    script.arg("libraries.mjs").current_dir(directory);
    Ok(script)
}

/// The text between two markers.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).and_then(|(_, rest)| rest.split_once(end)).unwrap_or_else(|| panic!("no {start}")).0
}

#[test]
fn the_examples_run_with_their_pinned_packages() {
    let (section, pins) =
        (between(MANUAL, "## A semantic cache", "## Agent memory"), format!("{EXAMPLES}/requirements.txt"));
    let locked = std::fs::read_to_string(&pins).unwrap();
    for pin in between(section, "pip install ", "\n").split(' ') {
        assert!(locked.lines().any(|line| line == pin), "{pin} is not in {pins}");
    }
    let python = match install("examples", &["-r", &pins]) {
        Ok(python) => python,
        Err(reason) => return leave_out(&reason),
    };
    let cluster = Cluster::start(1, &[]);
    let program = between(section, "```python\n", "```").replace("127.0.0.1:6379", &cluster[0].address().to_string());
    let output = Command::new(&python).args(["-c", &program]).output().unwrap();
    let [printed, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert_eq!(printed, between(section, "```text\n", "```"), "{errors}");
    drop(cluster);

    // The script starts its own nodes.
    let _permits = Permit::acquire(5);
    let ports = Vec::from_iter(free_ports(25).iter().map(u16::to_string)).join(",");
    let mut example = Command::new(python);
    example.args(["-B", &format!("{EXAMPLES}/semantic_cache.py"), "--turns", "20", "--ports", &ports, "--larder"]);
    run(example.arg(larder_binary())).unwrap();
}
