//! RedisVL, LangChain, LangGraph, LiteLLM, Redis OM, and the search commands of redis-py and node-redis.
//! See `search/main.py`. Its packages are installed apart, in `target/compat/search`, so no other test waits for them.

use super::{SCRIPT_LIMIT, SCRIPTS, conclude, output_of, packages_directory, python, run, run_script};
use cluster_tests::process::{Cluster, Value, leave_out, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;

/// uv needs a third of pip's time for these packages, but does not know an index that is configured for pip.
fn install() -> Result<PathBuf, String> {
    let (venv, packages) = (packages_directory().join("search"), ["--no-deps", "-r", "search/requirements.txt"]);
    let program = python(Path::new("python3"), &venv, &["uv==0.13.8"])?;
    let uv = ["-m", "uv", "pip", "install", "--quiet", "--no-cache"];
    match run(Command::new(&program).args(uv).args(packages).current_dir(SCRIPTS)) {
        Ok(()) => Ok(program),
        Err(_) => python(Path::new("python3"), &venv, &[&["--no-compile"], &packages[..]].concat()),
    }
}

#[test]
fn search_libraries_work_with_five_nodes_of_which_one_is_killed() {
    let python = match install() {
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
    conclude(&failed, &missing);
}
