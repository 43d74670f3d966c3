//! Runs the manual's example of a move from Redis to Larder and back.

use super::{conclude, run, run_script_within};
use cluster_tests::process::{Permit, free_ports, larder_binary, leave_out};
use std::process::Command;
use std::time::Duration;

#[test]
fn no_job_and_no_write_is_lost_on_the_way_to_larder_and_back() {
    if let Err(reason) = run(Command::new("redis-server").arg("--version")) {
        return leave_out(&reason);
    }
    // The script starts its own nodes.
    let _permits = Permit::acquire(3);
    let (mut failed, mut missing) = (String::new(), String::new());
    let ports: Vec<_> = free_ports(20).iter().map(u16::to_string).collect();
    let larder = larder_binary().to_string_lossy();
    let args = ["--larder", &larder, "--ports", &ports.join(","), "--nodes", "2", "--jobs", "10"];
    let script = "../../benches/examples/migration.py";
    run_script_within(Duration::from_secs(300), script, &args, None, &mut failed, &mut missing);
    conclude(&failed, &missing);
}
