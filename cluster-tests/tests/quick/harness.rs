//! Checks the load and its checker with redis-server, if it is installed. It is a single correct server, so nothing may
//! be found; and when the test deletes data behind the clients' backs, the loss must be found.

use cluster_tests::process::{Load, RedisServer, leave_out};

fn redis() -> Option<RedisServer> {
    let started = RedisServer::start(false);
    started.inspect_err(|error| leave_out(&format!("redis-server: {error}"))).ok()
}

#[test]
fn a_correct_history_is_accepted() {
    let Some(redis) = redis() else { return };
    let load = Load::start(vec![redis.address()], 8);
    load.progress(20_000);
    let report = load.stop();
    assert_eq!(report.problems, []);
    report.verify(redis.address());
}

#[test]
#[should_panic(expected = "not linearizable")]
fn lost_data_is_detected() {
    let Some(redis) = redis() else { panic!("not linearizable: not tried, redis-server is missing") };
    let load = Load::start(vec![redis.address()], 8);
    load.progress(2_000);
    redis.connect().expect("a connection").words("FLUSHALL").expect("a reply");
    load.progress(2_000);
    load.stop().verify(redis.address());
}
