//! The Django backend of `client/python`, with PostgreSQL and `larder follow`.

use super::{SCRIPT_LIMIT, TOOLS, Tools};
use cluster_tests::process::{Cluster, Follow, Postgres, leave_out};

#[test]
fn the_django_backend_works_with_postgres_and_its_feed() {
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
    postgres.sql(include_str!("../../../compat/package_django/schema.sql"));
    let cluster = Cluster::start(1, &[]);
    let (url, node) = (postgres.url("postgres"), cluster[0].address());
    // With this lag, only an invalidation makes a key a miss.
    let follow = Follow::start(&[&url, "--node", &node.to_string(), "--max-lag", "120s"]);
    follow.wait_log("following the publication");
    let port = node.port().to_string();
    let args = [url.as_str(), Postgres::PASSWORD, port.as_str()];
    tools.assert_scripts_pass(SCRIPT_LIMIT * 3, &["package_django/main.py"], &args);
}
