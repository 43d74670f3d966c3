//! The REST API on the HTTP port.

mod load;
mod subscriptions;

use cluster_tests::process::{Client, Cluster, Node, Value, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const ANN: &str = "Authorization: Bearer ann:sesame";
const OK: &str = r#"200 {"result":"OK"}"#;

fn run_all(client: &mut Client, commands: &[&str]) {
    for command in commands {
        let reply = client.words(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
}

/// Sends a request as it is, apart from its first line's version and `Host`.
fn send_raw(node: &Node, route: &str, rest: &str) -> TcpStream {
    let mut stream = TcpStream::connect((node.address().ip(), node.ports().http)).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(format!("{route} HTTP/1.1\r\nHost: localhost\r\n{rest}").as_bytes()).unwrap();
    stream
}

fn send(node: &Node, route: &str, headers: &[&str], body: &str) -> TcpStream {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    send_raw(node, route, &format!("{headers}Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
}

/// The head of a response, and its status and body joined by a space.
fn receive(mut stream: TcpStream) -> (String, String) {
    let mut response = String::new();
    // A node that leaves a body unread resets the connection after its response.
    let read = stream.read_to_string(&mut response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{read:?}: {response}"));
    (head.to_owned(), format!("{} {body}", &head[9..12]))
}

#[track_caller]
fn expect(node: &Node, route: &str, headers: &[&str], body: &str, begins: &str) -> String {
    let (head, response) = receive(send(node, route, headers, body));
    assert!(response.starts_with(begins), "{route} {headers:?}: {response}");
    head
}

/// Waits until PING with `ANN` gets this status at all nodes.
fn until_status(cluster: &Cluster, status: &str) {
    for node in 0..cluster.len() {
        wait_until("the node knows the user", LIMIT, || {
            match receive(send(&cluster[node], "GET /ping", &[ANN], "")).1 {
                response if response.starts_with(status) => Ok(()),
                response => Err(response),
            }
        });
    }
}

fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, &["--http-rest=yes", "--loglevel=debug"]);
    let mut client = cluster[0].connect().unwrap();
    run_all(&mut client, &["ACL SETUSER ann on >sesame ~* &* +@all"]);
    until_status(&cluster, "200");
    (cluster, client)
}

#[test]
fn commands_run_at_any_node_until_their_user_changes() {
    let (cluster, mut client) = start(3);
    let node = &cluster[(cluster.foremost_leader() + 1) % 3];
    let post = |path: &str, body, begins| expect(node, &format!("POST {path}"), &[ANN], body, begins);
    post("/", r#"["SET","a",1.50]"#, OK);
    post("/set/b%2F?EX=1000&NX", "é\n", OK);
    assert!(client.words("TTL b/").unwrap().integer() > 0);
    expect(node, "GET /mget/a/b%2F/c?_token=YW5uOnNlc2FtZQ==", &[], "", r#"200 {"result":["1.50","é\n",null]}"#);
    expect(node, "GET /get/a", &[ANN, "Upstash-Encoding: base64"], "", r#"200 {"result":"MS41MA=="}"#);
    expect(node, "GET /get/a", &[ANN, "Upstash-Response-Format: resp2"], "", "200 $4\r\n1.50\r\n");
    post("/incr/a", "", r#"400 {"error":"ERR value is not an integer"#);
    let (commands, error) =
        (r#"[["INCR","n"],["INCR","a"],["INCR","m"]]"#, "ERR value is not an integer or out of range");
    let replies =
        [1, 2].map(|count| format!(r#"200 [{{"result":{count}}},{{"error":"{error}"}},{{"result":{count}}}]"#));
    post("/pipeline", commands, &replies[0]);
    post("/multi-exec", commands, &replies[1]);
    post("/multi-exec", r#"[["INCR","n"],["GET"]]"#, r#"400 {"error":"EXECABORT"#);
    let script = r##"["EVAL","#!lua flags=allow-key-locking\nreturn redis.call('incr',KEYS[1])",1,"n"]"##;
    post("/", script, r#"200 {"result":3}"#);
    // More commands than one batch has.
    let counted: Vec<_> = (1..=3000).map(|count| format!(r#"{{"result":{count}}}"#)).collect();
    let many = format!("[{}]", vec![r#"["INCR","many"]"#; 3000].join(","));
    expect(node, "POST /pipeline", &[ANN], &many, &format!("200 [{}]", counted.join(",")));

    for (change, status) in [("off", "401"), ("on", "200"), ("resetpass >other", "401"), (">sesame", "200")] {
        run_all(&mut client, &[&format!("ACL SETUSER ann {change}")]);
        until_status(&cluster, status);
    }
    run_all(&mut client, &["ACL DELUSER ann"]);
    until_status(&cluster, "401");
}

#[test]
fn a_request_needs_a_password_and_keeps_to_its_permissions() {
    let (cluster, mut client) = start(1);
    let node = &cluster[0];
    run_all(&mut client, &["CONFIG SET http-commands yes http-token scraper", "ACL SETUSER open on nopass ~* +@all"]);
    expect(node, "GET /incr/n", &[], "", r#"401 {"error":"NOAUTH"#);
    for token in ["default:", "default:hidden", "open:hidden", "ann:hidden", "hidden:hidden", "hidden", "scraper", ""] {
        expect(node, &format!("GET /incr/n?_token={token}"), &[], "", r#"401 {"error":"WRONGPASS"#);
    }
    expect(node, "GET /incr/n", &[ANN, "X-Forwarded-For: 192.0.2.1"], "", r#"403 {"error":"DENIED protected mode"#);
    run_all(&mut client, &["ACL SETUSER ann resetkeys ~mine -multi"]);
    expect(node, "GET /incr/n", &[ANN], "", r#"400 {"error":"NOPERM"#);
    expect(node, "POST /multi-exec", &[ANN], r#"[["INCR","mine"]]"#, r#"400 {"error":"NOPERM"#);
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 0);
    let denials = format!("{:?}", client.words("ACL LOG 100").unwrap());
    assert!(["auth", "open", "(unknown)"].iter().all(|word| denials.contains(word)), "{denials}");
    for text in [denials, node.log()] {
        assert!(!text.contains("hidden") && !text.contains("sesame"), "{text}");
    }

    // The port's own pages are as they were, and the token opens none of them.
    for (route, status) in [("GET /", "200"), ("OPTIONS /", "200"), ("GET /metrics", "401"), ("POST /commands", "401")]
    {
        expect(node, route, &[ANN], "", status);
    }
    expect(node, "GET /status.json", &["Authorization: Bearer scraper"], "", "200");
    run_all(&mut client, &["CONFIG SET requirepass main"]);
    expect(node, "GET /set/n/1?_token=default:main", &[], "", OK);
    run_all(&mut client, &["CONFIG SET http-rest no"]);
    expect(node, "POST /", &[ANN], r#"["PING"]"#, "405");
    expect(node, "GET /ping", &[ANN], "", "401 this page requires");
}

#[test]
fn only_pages_of_listed_origins_may_call() {
    let (cluster, mut client) = start(1);
    let (node, page) = (&cluster[0], "Origin: https://app.example");
    let preflight = [page, "Access-Control-Request-Method: POST", "Access-Control-Request-Headers: authorization"];
    assert!(!expect(node, "OPTIONS /", &preflight, "", "403").contains("access-control"));
    expect(node, "GET /incr/n", &[ANN, page], "", "403");
    run_all(&mut client, &["CONFIG SET http-rest-origins https://app.example"]);
    for sign in ["Origin: https://other.example", "Origin: null", "Sec-Fetch-Site: cross-site", "User-Agent: Mozilla/5"]
    {
        for method in ["GET", "POST"] {
            let head = expect(node, &format!("{method} /incr/n?_token=ann:sesame"), &[sign], "", "403");
            assert!(!head.contains("access-control"), "{head}");
        }
    }
    let allowed = "access-control-allow-origin: https://app.example";
    let head = expect(node, "OPTIONS /", &preflight, "", "204");
    assert!(head.contains(allowed) && head.contains("access-control-allow-headers: authorization"), "{head}");
    expect(node, "OPTIONS /incr/n", &[ANN, page], "", "204");
    assert!(expect(node, "GET /incr/n", &[page], "", "401").contains(allowed));
    assert!(expect(node, "GET /incr/n", &[ANN, page], "", r#"200 {"result":1}"#).contains(allowed));
    expect(node, "GET /status.json", &[page], "", "403");
}

#[test]
fn a_refused_request_runs_nothing_and_none_leaves_state() {
    let (cluster, mut client) = start(1);
    let node = &cluster[0];
    for command in [r#""SELECT",1"#, r#""MULTI""#, r#""SUBSCRIBE","c""#, r#""WATCH","n""#, r#""HELLO",3"#] {
        for route in ["POST /pipeline", "POST /multi-exec"] {
            let response = receive(send(node, route, &[ANN], &format!(r#"[["INCR","n"],[{command}]]"#))).1;
            assert!(response.starts_with("400") && response.contains("not available over HTTP"), "{response}");
        }
    }
    expect(node, "POST /pipeline", &[ANN], r#"[["INCR","n"],[["GET"]]]"#, r#"400 {"error":"ERR expected a string"#);
    expect(node, "POST /pipeline", &[ANN], &format!("[{}[1]]", r#"["INCR","n"],"#.repeat(10_000)), "413");
    expect(node, "DELETE /incr/n", &[ANN], "", "405");
    run_all(&mut client, &["CONFIG SET proto-max-bulk-len 1048576"]);
    expect(node, "POST /set/n", &[ANN], &"x".repeat(1_048_577), "400");
    // Neither response waits for the body.
    for (token, length, status) in [("ann:sesame", 10_485_761, "413"), ("ann:wrong", 1000, "401")] {
        let rest = format!("Authorization: Bearer {token}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        assert!(receive(send_raw(node, "POST /set/n", &rest)).1.starts_with(status));
    }
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 0);

    let second = "GET /ping HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let both = receive(send_raw(node, "GET /ping", &format!("{ANN}\r\n\r\n{second}"))).1;
    assert!(both.starts_with(r#"200 {"result":"PONG"}HTTP/1.1 401"#), "the login ends with its request: {both}");
}

#[test]
fn a_crowded_port_keeps_no_connection_alive() {
    let (cluster, mut client) = start(1);
    run_all(&mut client, &["CONFIG SET maxclients 20"]);
    wait_until("a response closes its connection", LIMIT, || {
        let _idle: Vec<_> = (0..150).map(|_| send_raw(&cluster[0], "GET /ping", "")).collect();
        let mut response = String::new();
        let mut stream = send_raw(&cluster[0], "GET /ping", &format!("{ANN}\r\n\r\n"));
        stream.set_read_timeout(Some(LIMIT / 6)).unwrap();
        let _ = stream.read_to_string(&mut response);
        if response.contains("connection: close") && response.contains("PONG") { Ok(()) } else { Err(response) }
    });
}

#[test]
fn a_blocked_request_is_cancelled_when_its_client_has_gone() {
    let (cluster, mut client) = start(1);
    let until_blocked = |client: &mut Client, count: usize| {
        wait_until("so many clients are blocked", LIMIT, || match client.words("CLIENT LIST").unwrap().text() {
            list if list.matches("user=ann").count() == count && list.matches("flags=b").count() == count => Ok(()),
            list => Err(list),
        });
    };
    until_blocked(&mut client, 0);
    let waiting = send(&cluster[0], "GET /blpop/jobs/0", &[ANN], "");
    until_blocked(&mut client, 1);
    run_all(&mut client, &["RPUSH jobs one"]);
    assert_eq!(receive(waiting).1, r#"200 {"result":["jobs","one"]}"#);
    for (route, body) in [("GET /blpop/jobs/0", ""), ("POST /pipeline", r#"[["BLPOP","jobs",0],["SET","later",1]]"#)] {
        until_blocked(&mut client, 0);
        let waiting = send(&cluster[0], route, &[ANN], body);
        until_blocked(&mut client, 1);
        drop(waiting);
    }
    until_blocked(&mut client, 0);
    run_all(&mut client, &["RPUSH jobs two"]);
    assert_eq!(["LLEN jobs", "EXISTS later"].map(|command| client.words(command).unwrap().integer()), [1, 0]);
}

fn until_counted(client: &mut Client, command: &str, text: &str, count: usize) {
    wait_until(text, LIMIT, || {
        let reply = client.words(command).unwrap().text();
        (reply.matches(text).count() == count).then_some(()).ok_or(reply)
    });
}

#[test]
fn a_token_that_is_revoked_while_its_body_arrives_runs_nothing() {
    let (cluster, mut client) = start(1);
    let body = r#"["SET","k","v"]"#;
    let head = format!("{ANN}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    let mut stream = send_raw(&cluster[0], "POST /", &head);
    until_counted(&mut client, "CLIENT LIST", "user=ann", 1);
    run_all(&mut client, &["ACL SETUSER ann off"]);
    stream.write_all(body.as_bytes()).unwrap();
    assert!(receive(stream).1.starts_with("401"));
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 0);
}

#[test]
fn blocked_requests_leave_room_for_health_checks_and_a_stop_skips_no_reply() {
    let (mut cluster, mut client) = start(1);
    until_counted(&mut client, "CLIENT LIST", "user=ann", 0);
    let _blocked: Vec<_> = (0..160).map(|_| send(&cluster[0], "GET /blpop/k/0", &[ANN], "")).collect();
    let mut pipelined = cluster[0].connect().unwrap();
    pipelined.queue(&[b"BLPOP", b"k", b"0"]);
    pipelined.queue(&[b"SET", b"later", b"v"]);
    pipelined.flush().unwrap();
    until_counted(&mut client, "CLIENT LIST", "flags=b", 161);
    expect(&cluster[0], "GET /ping", &[ANN], "", "200");
    run_all(&mut client, &["CONFIG SET maxclients 162"]);
    expect(&cluster[0], "GET /ping", &[ANN], "", r#"503 {"error":"ERR max number of clients"#);
    expect(&cluster[0], "GET /healthz", &[], "", "200");
    cluster[0].stop(LIMIT);
    assert!(pipelined.read().is_err());
}

#[test]
fn typed_scans_and_read_only_calls_work_at_each_of_five_nodes() {
    let (cluster, mut client) = start(5);
    run_all(&mut client, &["MSET a 1 b 2", "HSET withtype f v"]);
    let library = "#!lua name=lib\\nredis.register_function('call', function(keys, args) return redis.call(args[1], unpack(keys)) end)";
    expect(&cluster[0], "POST /", &[ANN], &format!(r#"["FUNCTION","LOAD","{library}"]"#), "200");
    let scan = r#"["scan",0,"match","withtype","withtype","count",10000]"#;
    let page = r#"{"result":["0",["withtype","hash"]]}"#;
    for node in (0..5).map(|at| &cluster[at]) {
        expect(node, "GET /fcall_ro/call/1/a/get", &[ANN], "", r#"200 {"result":"1"}"#);
        expect(node, "GET /fcall_ro/call/2/a/b/mget", &[ANN], "", r#"200 {"result":["1","2"]}"#);
        for route in ["GET /fcall_ro/call/1/a/del", "GET /fcall_ro/call/2/a/b/del"] {
            expect(node, route, &[ANN], "", r#"400 {"error":"ERR Write commands are not allowed"#);
        }
        for route in ["POST /pipeline", "POST /multi-exec"] {
            let body =
                format!(r#"[{scan},["del","withtype"],["hset","withtype",1,1],["fcall_ro","call",1,"b","get"]]"#);
            let replies = format!(r#"200 [{page},{{"result":1}},{{"result":1}},{{"result":"2"}}]"#);
            expect(node, route, &[ANN], &body, &replies);
        }
    }
    for command in ["FCALL_RO call 1 a get", "SCAN 0 WITHTYPE"] {
        assert!(matches!(client.words(command).unwrap(), Value::Error(_)), "the client port is as in Redis");
    }
    expect(&cluster[0], "GET /scan/x/withtype", &[ANN], "", r#"400 {"error":"ERR invalid cursor"#);
    run_all(&mut client, &["ACL SETUSER ann -type -fcall_ro"]);
    for body in [scan, r#"["fcall_ro","call",1,"a","get"]"#] {
        expect(&cluster[0], "POST /", &[ANN], body, r#"400 {"error":"NOPERM"#);
    }
}
