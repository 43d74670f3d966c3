//! One password for the whole cluster: at the client ports, and at the peer port where there is no cluster secret.

use cluster_tests::process::{Client, Cluster, Node, NodeOptions, NodeSite, Value, View, run_larder, wait_until};
use rustix::process::Signal;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) fn connect(node: &Node) -> Client {
    Client::connect(node.address(), LIMIT).unwrap()
}

pub(super) fn log_in(node: &Node, password: &str) -> Client {
    let mut client = connect(node);
    assert_eq!(client.say(&format!("AUTH {password}")), "OK", "{}", node.name());
    client
}

fn is_closed(node: &Node) -> bool {
    connect(node).say("PING").starts_with("NOAUTH")
}

pub(super) fn restart(node: &mut Node, flags: &[&str]) {
    node.stop(LIMIT);
    node.set_flags(flags);
    node.start_again();
    node.wait_ready(LIMIT);
}

fn join(cluster: &Cluster, directory: &Path, name: &str, flags: &[&str]) -> Node {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    Node::start(name, directory, NodeOptions { join: vec![cluster[0].peer_address()], flags, ..Default::default() })
}

#[test]
fn config_set_closes_every_node_and_outlasts_restarts() {
    let mut cluster = Cluster::start(3, &[]);
    let mut admin = connect(&cluster[1]);
    assert_eq!(admin.say("SET key value"), "OK");
    // A node that is shut down meanwhile gets back in without the password.
    cluster[2].stop(LIMIT);
    assert_eq!(admin.say("CONFIG SET requirepass sesame"), "OK");
    assert!(is_closed(&cluster[0]) && is_closed(&cluster[1]));
    cluster[2].start_again();
    cluster.wait_ready();
    restart(&mut cluster[1], &[]);
    for node in 0..3 {
        assert!(is_closed(&cluster[node]), "node {node}");
        assert_eq!(log_in(&cluster[node], "sesame").say("GET key"), "value");
    }
    // A node that has never been given the password does not drop it with a permission.
    let mut admin = log_in(&cluster[0], "sesame");
    assert_eq!(admin.say("ACL SETUSER default -flushall"), "OK");
    assert!((0..3).all(|node| is_closed(&cluster[node])));
    assert_eq!(admin.command(&[b"CONFIG", b"SET", b"requirepass", b""]).unwrap().text(), "OK");
    assert!((0..3).all(|node| !is_closed(&cluster[node])));
}

#[test]
fn a_node_that_starts_with_a_password_closes_the_cluster() {
    let mut cluster = Cluster::start(2, &[]);
    assert_eq!(connect(&cluster[0]).say("ACL SETUSER default -flushall"), "OK");
    restart(&mut cluster[1], &["--requirepass", "sesame"]);
    assert!(is_closed(&cluster[1]));
    wait_until("the other node is closed", LIMIT, || is_closed(&cluster[0]).then_some(()).ok_or("it is open"));
    assert!(log_in(&cluster[0], "sesame").say("FLUSHALL").starts_with("NOPERM"));
}

#[test]
fn the_password_is_changed_and_removed_by_restarts_with_other_flags() {
    let mut cluster = Cluster::start(3, &["--requirepass", "old"]);
    for node in 0..3 {
        restart(&mut cluster[node], &["--requirepass", "new"]);
        for other in 0..3 {
            assert!(connect(&cluster[other]).say("AUTH old").starts_with("WRONGPASS"), "{node}, {other}");
            log_in(&cluster[other], "new");
        }
    }
    for node in 0..3 {
        assert!((0..3).all(|other| is_closed(&cluster[other])), "node {node} still has the password");
        restart(&mut cluster[node], &[]);
    }
    assert!((0..3).all(|node| !is_closed(&cluster[node])));
}

#[test]
fn without_a_secret_only_a_node_with_the_password_joins() {
    let cluster = Cluster::start(1, &["--requirepass", "sesame"]);
    assert_eq!(log_in(&cluster[0], "sesame").say("SET key value"), "OK");
    let directory = tempfile::tempdir().unwrap();
    for (name, flags) in [("without", &[][..]), ("wrong", &["--requirepass", "barley"])] {
        let mut node = join(&cluster, directory.path(), name, flags);
        let (status, _) = wait_until("the node ends", LIMIT, || node.try_wait().ok_or("it runs"));
        assert!(!status.success() && node.log().contains("another password (requirepass)"), "{}", node.log());
    }
    let mut node = join(&cluster, directory.path(), "right", &["--requirepass", "sesame"]);
    node.wait_ready(LIMIT);
    assert_eq!(log_in(&node, "sesame").say("GET key"), "value");
}

#[test]
fn a_default_user_with_few_rights_admits_no_node() {
    let (directory, flags) = (tempfile::tempdir().unwrap(), ["--requirepass", "sesame"]);
    let mut cluster = Cluster::start(2, &flags);
    let mut admin = log_in(&cluster[0], "sesame");
    assert_eq!([admin.say("ACL SETUSER admin on >pw ~* &* +@all"), admin.say("AUTH admin pw")], ["OK"; 2]);
    for (name, rules, flags) in [("keys", "resetkeys ~app:*", &flags[..]), ("open", "nopass ~* -@admin", &[])] {
        assert_eq!(admin.say(&format!("ACL SETUSER default {rules}")), "OK");
        let mut node = join(&cluster, directory.path(), name, flags);
        let (status, _) = wait_until("the node ends", LIMIT, || node.try_wait().ok_or("it runs"));
        assert!(!status.success() && node.log().contains("LARDER_CLUSTER_SECRET"), "{}", node.log());
    }
    restart(&mut cluster[1], &flags);
    assert_eq!(admin.say("ACL SETUSER default +@all resetpass >sesame"), "OK");
    join(&cluster, directory.path(), "all", &flags).wait_ready(LIMIT);
}

#[test]
fn passwords_leave_the_process_list_and_stay_in_force() {
    let hidden = |pid: u32, shown: &str| {
        wait_until("the password is masked", LIMIT, || {
            let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap().replace('\0', " ");
            (line.contains(shown) && !line.contains("sesame")).then_some(()).ok_or(line)
        })
    };
    let one = Cluster::start(1, &["--requirepass", "sesame", "--user", "app", "on", ">sesame2"]);
    hidden(one[0].pid().unwrap(), "--requirepass *** --user app on ***");
    assert_eq!(connect(&one[0]).say("AUTH app sesame2"), "OK");
    let mut watch = std::process::Command::new(cluster_tests::process::larder_binary());
    watch.args(["status", "--watch", "--json", "-u", &format!("redis://:sesame@{}", one[0].address())]);
    let mut watch = watch.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut status = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(watch.stdout.as_mut().unwrap()), &mut status).unwrap();
    hidden(watch.id(), "redis://***@");
    watch.kill().and_then(|()| watch.wait()).unwrap();
    assert!(status.contains("\"nodes\""), "{status}");
}

#[test]
fn status_names_the_nodes_at_which_a_renamed_command_is_open() {
    let mut cluster = Cluster::start(2, &[]);
    let flags = ["--rename-command", "FLUSHALL", "sesame"];
    restart(&mut cluster[0], &flags);
    let status = cluster[1].wait_for(View::Status, &format!("at {}: clients can call FLUSHALL,", cluster[1].address()));
    assert!(!status.contains("sesame") && !cluster[1].say("LARDER STATUS JSON").contains("sesame"));
    restart(&mut cluster[1], &flags);
    cluster[0].wait_view(View::Status, "the nodes agree", |status| !status.contains("FLUSHALL"));
}

#[test]
fn revocation_is_not_acknowledged_while_a_node_is_unreachable() {
    let cluster = Cluster::start(3, &[]);
    let mut admin = connect(&cluster[0]);
    assert_eq!(admin.say("ACL SETUSER gone on >secret ~* +@all"), "OK");
    cluster[2].signal(Signal::STOP);
    assert_eq!(admin.say("ACL SETUSER new on >secret"), "OK", "a node that lacks a new user is safe");
    for command in ["ACL DELUSER gone", "ACL DELUSER gone", "CONFIG SET requirepass sesame"] {
        let reply = admin.say(command);
        assert!(reply.starts_with("UNCERTAIN") && reply.contains(&cluster[2].address().to_string()), "{reply}");
    }
    assert!(connect(&cluster[1]).say("AUTH gone secret").starts_with("WRONGPASS"));
    cluster[2].signal(Signal::CONT);
    wait_until("the repetition is confirmed", LIMIT, || match admin.words("ACL DELUSER gone").unwrap() {
        Value::Error(text) => Err(text),
        _ => Ok(()),
    });
    assert!(connect(&cluster[2]).say("AUTH gone secret").starts_with("WRONGPASS") && is_closed(&cluster[2]));
}

#[test]
fn a_further_user_writes_about_as_much_as_the_first() {
    let cluster = Cluster::start(1, &[]);
    let mut admin = connect(&cluster[0]);
    let written = || -> u64 {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", cluster[0].pid().unwrap())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
    };
    let costs: Vec<u64> = (0..4)
        .map(|round| {
            let before = written();
            for user in 0..50 {
                let command = format!("ACL SETUSER u{round}:{user} on >secret ~{}", "k".repeat(500));
                assert_eq!(admin.say(&command), "OK");
            }
            written() - before
        })
        .collect();
    assert!(costs[3] < 2 * costs[0], "{costs:?}");
}

#[test]
fn logs_and_status_warn_of_a_short_secret_and_show_text_as_text() {
    let launcher = ["env", "LARDER_CLUSTER_SECRET=short"].map(str::to_owned).to_vec();
    let cluster = Cluster::start_at(vec![NodeSite { launcher, ..NodeSite::default() }], &["--zone", "a\u{1b}[2J\nb"]);
    let script = b"redis.log(redis.LOG_WARNING, 'one\\r\\nERROR forged \\27[2J')";
    connect(&cluster[0]).command(&[b"EVAL", script, b"0"]).unwrap();
    let log = cluster[0].log();
    assert!(log.contains("the cluster secret is shorter than 16 bytes"), "{log}");
    assert!(log.contains(r"one\r\nERROR forged") && !log.contains(['\u{1b}', '\r']), "{log}");
    let status = run_larder(&["status", "--node", &cluster[0].address().to_string()]).unwrap();
    let status = String::from_utf8(status.stdout).unwrap();
    assert!(status.contains(r"a\u001b[2J\nb"), "{status}");
}

#[test]
fn a_rewritten_file_does_not_bring_a_replaced_password_back() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("larder.toml");
    std::fs::write(&file, "requirepass = \"first\"\n").unwrap();
    let flags = ["--config", file.to_str().unwrap()];
    let mut cluster = Cluster::start(1, &flags);
    let mut admin = log_in(&cluster[0], "first");
    for command in ["CONFIG SET requirepass second", "CONFIG REWRITE", "CONFIG SET requirepass third"] {
        assert_eq!(admin.say(command), "OK");
    }
    restart(&mut cluster[0], &flags);
    assert!(connect(&cluster[0]).say("AUTH second").starts_with("WRONGPASS"));
    log_in(&cluster[0], "third");
    std::fs::write(&file, "requirepass = \"fourth\"\n").unwrap();
    restart(&mut cluster[0], &flags);
    log_in(&cluster[0], "fourth");
}
