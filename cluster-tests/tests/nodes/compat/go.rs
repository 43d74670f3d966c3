//! Debian's Go clients, redigo and redisc, through planned changes of the cluster.

use super::{SCRIPT_LIMIT, SCRIPTS, output_of, run};
use cluster_tests::process::{Cluster, leave_out, run_larder, wait_until};
use std::path::Path;
use std::process::Command;

#[test]
fn redisc_has_no_error_in_a_rolling_restart_a_join_and_a_drain() {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("redigo");
    let mut build = Command::new("go");
    build.args(["build", "-o"]).arg(&program).arg(Path::new(SCRIPTS).join("redigo.go"));
    if let Err(reason) = run(build.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")])) {
        return leave_out(&format!("golang-go and golang-github-mna-redisc-dev: {reason}"));
    }
    let mut cluster = Cluster::start(3, &[]);
    let mut command = Command::new(program);
    command.arg(cluster[0].address().to_string());
    command.args((0..3).map(|node| format!("127.0.0.1:{}", cluster[node].ports().cluster)));
    let client = std::thread::spawn(move || output_of(&mut command, 10 * SCRIPT_LIMIT));
    let await_round = |cluster: &Cluster| {
        let rounds = || cluster[0].connect().unwrap().call("INCRBY rounds 0").integer();
        let wanted = rounds() + 2;
        wait_until("the client goes on", SCRIPT_LIMIT, || {
            (rounds() >= wanted || client.is_finished()).then_some(()).ok_or("no")
        });
    };
    for node in 0..3 {
        await_round(&cluster);
        cluster[node].stop(SCRIPT_LIMIT);
        cluster[node].start_again();
        cluster.wait_ready();
    }
    cluster.add();
    cluster.wait_ready();
    cluster.wait_balanced();
    let [at, drained] = [0, 1].map(|node| cluster[node].address().to_string());
    assert!(run_larder(&["drain", &drained, "--node", &at]).unwrap().status.success());
    cluster[1].stop(SCRIPT_LIMIT);
    await_round(&cluster);
    cluster[0].connect().unwrap().call("SET stop 1");
    client.join().unwrap().unwrap_or_else(|output| panic!("{output}"));
}
