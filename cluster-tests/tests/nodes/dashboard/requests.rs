//! Which requests may run commands through the HTTP port.

use super::run_all;
use cluster_tests::process::{Cluster, Node, wait_until};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

const LOCAL: &str = "Host: localhost";
const RESP: &str = "Content-Type: application/x-resp";
/// What a browser sends for a page whose DNS name has come to resolve to the node.
const REBOUND: &str = "Host: rebound.example\r\nOrigin: http://rebound.example";
const FOREIGN: &str = "Origin: http://other.example";
/// `ann` with the password `secret`.
const ANN: &str = "Larder-Login: YW5u:c2VjcmV0";

const LIMIT: Duration = Duration::from_secs(60);

fn send(node: &Node, route: &str, headers: &[&str], body: &str) -> TcpStream {
    let mut stream = TcpStream::connect((node.address().ip(), node.ports().http)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let (headers, length) = (headers.join("\r\n"), body.len());
    let request =
        format!("{route} HTTP/1.1\r\n{headers}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// The status and the body of the response, joined by a space.
fn request(node: &Node, route: &str, headers: &[&str], body: &str) -> String {
    let mut response = String::new();
    send(node, route, headers, body).read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(!head.to_lowercase().contains("access-control-"), "{head}");
    format!("{} {body}", &head[9..12])
}

#[test]
fn commands_need_the_same_origin_and_a_password() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut client) = (&cluster[0], cluster[0].connect().unwrap());
    let expect = |headers: &[&str], begins: &str| {
        let response = request(node, "POST /commands", headers, "INCR n\r\n");
        assert!(response.starts_with(begins), "{headers:?}: {response}");
    };
    // A proxy on the node's machine may send just this for a client anywhere.
    expect(&["Host: 127.0.0.1", RESP], "403 DENIED a user without a password");
    run_all(&mut client, &["CONFIG SET http-commands yes"]);
    expect(&[LOCAL, RESP, "Origin: http://localhost"], "200 :1");
    expect(&[LOCAL, RESP, FOREIGN], "403 requests from other origins");
    expect(&[LOCAL, "Content-Type: text/plain"], "415");
    // No operation of the key browser takes this body for a command to run.
    for (operation, begins) in [("permitted", "200 :1"), ("count", "400"), ("edit", "400"), ("future", "400")] {
        expect(&[LOCAL, &format!("{RESP}-{operation}")], begins);
    }
    expect(&[LOCAL, RESP, "Larder-Database: x"], "400");
    expect(&[REBOUND, RESP], "403 DENIED protected mode");
    expect(&[LOCAL, RESP, "X-Forwarded-For: 192.0.2.1"], "403 DENIED protected mode");
    for route in ["OPTIONS /commands", "GET /status.json"] {
        assert!(request(node, route, &[LOCAL, FOREIGN], "").starts_with("403"), "{route}");
    }
    assert!(request(node, "GET /metrics", &[LOCAL, FOREIGN], "").starts_with("200"));

    run_all(&mut client, &["CONFIG SET protected-mode no", "ACL SETUSER ann on >secret ~n +incr"]);
    expect(&[REBOUND, RESP], "403 DENIED a user without a password");
    expect(&[REBOUND, RESP, "Larder-Login: ZGVmYXVsdA==:eA=="], "403 DENIED a user without a password");
    expect(&["Host: node", RESP, ANN], "200 :2");
    assert!(request(node, "POST /commands", &[LOCAL, RESP, ANN], "GET n\r\n").starts_with("200 -NOPERM"));
    assert!(format!("{:?}", client.words("ACL LOG").unwrap()).contains("ann"));

    run_all(&mut client, &["CONFIG SET http-token sesame"]);
    expect(&[LOCAL, RESP, ANN], "401");
    expect(&["Host: node", RESP, "Authorization: Bearer sesame"], "403 DENIED a user without a password");
    run_all(&mut client, &["CONFIG SET http-commands no"]);
    expect(&[LOCAL, RESP, ANN, "Authorization: Bearer sesame"], "403 DENIED the key browser and the console are off");
    assert_eq!(client.words("GET n").unwrap().text(), "2");
}

#[test]
fn a_command_runs_to_its_end_after_the_browser_has_gone() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    run_all(&mut client, &["ACL SETUSER ann on >secret ~* +@all", "SET moved 1"]);
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = target.local_addr().unwrap().port();
    let commands = format!("MIGRATE 127.0.0.1 {port} moved 0 60000\r\nSET later 1\r\n");
    let mut browser = send(&cluster[0], "POST /commands", &[LOCAL, RESP, ANN], &commands);
    target.set_nonblocking(true).unwrap();
    let mut migration = wait_until("MIGRATE connects", LIMIT, || target.accept()).0.0;
    browser.shutdown(Shutdown::Write).unwrap();
    let _ = browser.read_to_end(&mut Vec::new());

    // The replies to SELECT and RESTORE.
    migration.write_all(b"+OK\r\n+OK\r\n").unwrap();
    wait_until("the request's client has gone", LIMIT, || match client.words("CLIENT LIST").unwrap().text() {
        list if list.contains("user=ann") => Err(list),
        _ => Ok(()),
    });
    assert_eq!(["EXISTS moved", "EXISTS later"].map(|command| client.words(command).unwrap().integer()), [0, 0]);
}
