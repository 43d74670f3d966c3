//! Many requests at once, and their memory.

use super::{ANN, OK, expect, receive, run_all, send, send_raw, start, until_counted};
use cluster_tests::process::Cluster;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::Write;

#[test]
fn thousands_of_requests_wait_for_the_end_of_a_pause() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    // The other tests need descriptors, too.
    let count = limit.maximum.map_or(5000, |descriptors| (descriptors / 2).min(5000));
    let (cluster, mut client) = start(1);
    run_all(&mut client, &["CLIENT PAUSE 600000 WRITE"]);
    let waiting: Vec<_> = (0..count).map(|_| send(&cluster[0], "GET /incr/n", &[ANN], "")).collect();
    until_counted(&mut client, "INFO clients", &format!("blocked_clients:{count}\r"), 1);
    expect(&cluster[0], "GET /readyz", &[], "", "200");
    expect(&cluster[0], "GET /get/n", &[ANN], "", r#"200 {"result":null}"#);
    run_all(&mut client, &["CLIENT UNPAUSE"]);
    for stream in waiting {
        assert_eq!(&receive(stream).1[..3], "200");
    }
    assert_eq!(client.words("GET n").unwrap().text(), count.to_string());
}

#[test]
fn long_bodies_queue_for_memory_and_short_ones_pass_them() {
    let (cluster, mut client) = start(1);
    let node = &cluster[0];
    run_all(&mut client, &["CONFIG SET maxmemory 64mb"]);
    let head = format!("{ANN}\r\nConnection: close\r\n");
    let mut first = send_raw(node, "POST /set/k", &format!("{head}Content-Length: {}\r\n\r\n", 10 << 20));
    // More than the sockets' buffers take, so the node is reading it.
    first.write_all(&vec![b'a'; (10 << 20) - 1]).unwrap();
    let chunked =
        |text: &str| format!("{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{text}\r\n0\r\n\r\n", text.len());
    let second = send_raw(node, "POST /append/k", &chunked(&"b".repeat(20_000)));
    until_counted(&mut client, "CLIENT LIST", "user=ann", 2);
    assert_eq!(receive(send_raw(node, "POST /set/short", &chunked("v"))).1, OK);
    first.write_all(b"a").unwrap();
    assert_eq!(receive(first).1, OK);
    assert_eq!(receive(second).1, format!(r#"200 {{"result":{}}}"#, (10 << 20) + 20_000));
}

#[test]
fn unread_responses_count_against_the_limits_of_clients() {
    let cluster = Cluster::start(1, &["--http-rest=yes", "--maxmemory=200mb"]);
    let mut client = cluster[0].connect().unwrap();
    let (node, length) = (&cluster[0], 20_000_000);
    run_all(&mut client, &[&format!("SETRANGE k {} x", length - 1), "ACL SETUSER ann on >sesame ~* +@all"]);
    let get = || send(node, "GET /get/k", &[ANN, "Upstash-Response-Format: resp2"], "");
    // Three exceed the limit of 57 MiB, and one more may overdraw it.
    let unread: Vec<_> =
        (0..4).map(|_| get()).inspect(|stream| assert_eq!(stream.peek(&mut [0]).unwrap(), 1)).collect();
    let queued = get();
    expect(node, "GET /healthz", &[], "", "200");
    assert_eq!(receive(queued).1.len(), 4 + length + 13);
    assert!(!client.words("INFO stats").unwrap().text().contains("evicted_clients:0"), "it has waited for that");
    until_counted(&mut client, "CLIENT LIST", "user=ann", 0);
    assert!(unread.into_iter().all(|stream| receive(stream).1.len() < length));

    expect(node, "GET /config/set/client-output-buffer-limit/normal%201mb%200%200", &[ANN], "", OK);
    let replies = r#"200 [{"result":1},{"error":"ERR the command has run"#;
    expect(node, "POST /pipeline", &[ANN], r#"[["INCR","n"],["GETRANGE","k",0,2000000]]"#, replies);

    // The reply to a write may have the only copy of the data.
    let (take, value) = (r#"[["GETRANGE","v",0,-1],["DEL","v"]]"#, "v".repeat(2_000_000));
    for (path, body) in [("POST /multi-exec", take), ("POST /pipeline", r#"[["GETDEL","v"]]"#)] {
        client.command(&[b"SET", b"v", value.as_bytes()]).unwrap();
        expect(node, path, &[ANN], body, &format!(r#"200 [{{"result":"{value}"}}"#));
    }
}
