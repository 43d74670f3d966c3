//! The package of `client/node` with PostgreSQL and `larder follow`: its tags, and an application of Next.js.

use super::{SCRIPT_LIMIT, SCRIPTS, TOOLS, Tools, run};
use cluster_tests::process::{Cluster, Follow, Postgres, leave_out};
use std::process::Command;

#[test]
fn the_node_package_and_next_js_work_with_postgres_and_its_feed() {
    check(&TOOLS);
}

pub(super) fn check(tools: &Tools) {
    let postgres = match Postgres::start() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            leave_out("PostgreSQL");
            return;
        }
        started => started.expect("PostgreSQL"),
    };
    let scripts = ["package_next.mjs", "package_node_tags.mjs"];
    if let Ok(directory) = &tools.node {
        let _ = std::fs::remove_dir_all(directory.join("next_app"));
        run(Command::new("cp").args(["-R", "next_app"]).args(scripts).arg(directory).current_dir(SCRIPTS)).expect("cp");
    }
    postgres.sql("CREATE TABLE items (id text PRIMARY KEY); CREATE PUBLICATION larder FOR TABLE items");
    let cluster = Cluster::start(1, &[]);
    let node = cluster[0].address();
    // With this lag, only an invalidation makes a key a miss.
    let follow = Follow::start(&[&postgres.url("postgres"), "--node", &node.to_string(), "--max-lag", "120s"]);
    follow.wait_log("following the publication");
    let (port, url) = (node.port().to_string(), postgres.url(&format!("postgres:{}", Postgres::PASSWORD)));
    tools.assert_scripts_pass(SCRIPT_LIMIT * 10, &scripts, &[&port, &url]);
}
