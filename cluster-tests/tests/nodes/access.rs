//! Users on several nodes.

mod files;
mod passwords;

use cluster_tests::process::{Client, Cluster, Value, run_larder, wait_until};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// The text of an error; empty for any other reply.
fn error(reply: &Value) -> &str {
    if let Value::Error(text) = reply { text } else { "" }
}

fn log_in(cluster: &Cluster, node: usize) -> Client {
    let mut client = Client::connect(cluster[node].address(), LIMIT).unwrap();
    assert_eq!(client.words("AUTH app pw").unwrap().text(), "OK", "node {node}");
    client
}

#[test]
fn users_are_the_same_on_every_node_and_stay() {
    let mut cluster = Cluster::start(3, &[]);
    let mut admin = cluster[0].connect().unwrap();
    for round in 0..20 {
        let rules = format!("ACL SETUSER app reset on >pw ~app:* ~round{round} +@all -@admin");
        assert_eq!(admin.words(&rules).unwrap().text(), "OK");
        for node in 0..3 {
            let mut client = log_in(&cluster, node);
            assert_eq!(client.words(&format!("SET round{round} 1")).unwrap().text(), "OK");
            let refused = client.words(&format!("GET round{}", round + 1)).unwrap();
            assert_eq!(error(&refused), "NOPERM No permissions to access a key", "node {node}");
        }
    }
    // Scripts run where their keys are led, which is not where the client is.
    for node in 0..3 {
        let mut client = log_in(&cluster, node);
        let mut eval = |script: &[u8]| client.command(&[b"EVAL", script, b"1", b"app:a"]).unwrap();
        assert_eq!(eval(b"redis.call('set', KEYS[1], 5) return redis.call('get', 'app:a')").text(), "5");
        let refused = eval(b"return redis.call('get', 'other')");
        let expected = "ACL failure in script: No permissions to access a key";
        assert!(error(&refused).contains(expected), "node {node}: {refused:?}");
    }
    let logged = admin.words("ACL LOG 100").unwrap().elements().len();
    assert!(logged > 20, "{logged}: the refusals of all nodes are in one log");

    let address = cluster[1].address().to_string();
    let status =
        |user: &str, password| run_larder(&["status", "--node", &address, "--user", user, "--password", password]);
    wait_until("all is well", LIMIT, || match status("default", "").unwrap() {
        output if output.status.success() => Ok(()),
        output => Err(format!("{output:?}")),
    });
    let refused = String::from_utf8(status("app", "pw").unwrap().stderr).unwrap();
    assert!(refused.contains("User app has no permissions to run the 'larder|status' command"), "{refused}");

    cluster[0].kill();
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
    let mut clients: Vec<Client> = (0..3).map(|node| log_in(&cluster, node)).collect();
    assert_eq!(cluster[2].connect().unwrap().words("ACL DELUSER app").unwrap().integer(), 1);
    for (node, client) in clients.iter_mut().enumerate() {
        wait_until("the user's connections are closed", LIMIT, || match client.words("GET app:a") {
            Err(_) => Ok(()),
            Ok(reply) => Err(format!("node {node}: {reply:?}")),
        });
    }
}

#[test]
fn a_new_cluster_begins_with_an_acl_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("users.acl");
    std::fs::write(&file, "\u{feff}user default on nopass ~* &* +@all\r\n\r\nuser app on >pw ~app:* +@all\r\n")
        .unwrap();
    let mut cluster = Cluster::start(1, &["--aclfile", file.to_str().unwrap()]);
    assert!(error(&log_in(&cluster, 0).words("GET b").unwrap()).starts_with("NOPERM"));
    // From then on the cluster's users count.
    assert_eq!(cluster[0].connect().unwrap().words("ACL SETUSER app ~b").unwrap().text(), "OK");
    cluster[0].kill();
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
    assert_eq!(error(&log_in(&cluster, 0).words("GET b").unwrap()), "");
}

/// A client that blocks, watches or subscribes is cut off when it loses the permission, whichever nodes hold the key
/// and receive the change.
#[test]
fn revoked_permissions_apply_to_active_clients_at_every_node() {
    let cluster = Cluster::start(3, &[]);
    let mut admin = cluster[0].connect().unwrap();
    assert_eq!(admin.words("ACL SETUSER app reset on >pw ~* &* +@all").unwrap().text(), "OK");
    let mut waiting: Vec<(usize, Client)> = (0..3).map(|node| (node, log_in(&cluster, node))).collect();
    let mut queueing: Vec<Client> = (0..3).map(|node| log_in(&cluster, node)).collect();
    let mut watching: Vec<Client> = (0..6).map(|node| log_in(&cluster, node % 3)).collect();
    for (node, client) in &mut waiting {
        client.queue(&[b"BLPOP", format!("secret:{node}").as_bytes(), b"0"]);
        client.flush().unwrap();
    }
    for client in &mut queueing {
        assert_eq!(client.words("MULTI").unwrap().text(), "OK");
        assert_eq!(client.words("GET secret:value").unwrap().text(), "QUEUED");
    }
    for (number, client) in watching.iter_mut().enumerate() {
        client.words(if number < 3 { "MONITOR" } else { "SUBSCRIBE secret" }).unwrap();
    }
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        wait_until("the client waits", LIMIT, || {
            let list = client.words("CLIENT LIST").unwrap();
            let waits = |line: &str| line.contains("cmd=blpop") && line.contains("flags=b");
            if list.text().lines().any(waits) { Ok(()) } else { Err(list.text()) }
        });
    }
    assert_eq!(admin.words("ACL SETUSER app resetkeys ~app:* resetchannels -monitor").unwrap().text(), "OK");
    for key in ["secret:0", "secret:1", "secret:2"] {
        assert_eq!(admin.words(&format!("RPUSH {key} value")).unwrap().integer(), 1);
    }
    assert_eq!(admin.words("SET secret:value value").unwrap().text(), "OK");
    admin.words("PUBLISH secret value").unwrap();
    for (node, client) in &mut waiting {
        let refused = client.read().unwrap();
        assert!(
            error(&refused).starts_with("NOPERM the permissions of this user have changed"),
            "node {node}: {refused:?}"
        );
        assert_eq!(admin.words(&format!("LLEN secret:{node}")).unwrap().integer(), 1, "nobody has taken it");
    }
    for (node, client) in queueing.iter_mut().enumerate() {
        let refused = client.words("EXEC").unwrap();
        assert!(error(&refused).starts_with("EXECABORT"), "node {node}: {refused:?}");
    }
    for (number, client) in watching.iter_mut().enumerate() {
        let end = loop {
            match client.read() {
                Ok(message) => assert!(!format!("{message:?}").contains("value"), "watcher {number}: {message:?}"),
                Err(error) => break error.kind(),
            }
        };
        assert!(!matches!(end, ErrorKind::WouldBlock | ErrorKind::TimedOut), "watcher {number} is still connected");
    }
}

/// An operator with write access to a node's data directory regains access without a restart.
#[test]
fn an_operator_who_is_locked_out_unlocks_the_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    let directory = cluster[1].data_dir().to_str().unwrap().to_owned();
    let unlock = |more: &[&str]| run_larder(&[&["unlock", "--data-dir", &directory], more].concat()).unwrap();
    let mut last = cluster[0].connect().unwrap();
    assert_eq!(last.words("ACL SETUSER default off").unwrap().text(), "OK");
    assert!(cluster[0].log().contains("no administrator can log in any more"), "the log says it at once");
    let refused = cluster[1].connect().unwrap().words("GET a").unwrap();
    assert!(error(&refused).starts_with("NOAUTH"), "{refused:?}");
    let status = run_larder(&["status", "--node", &cluster[2].address().to_string()]).unwrap();
    assert!(String::from_utf8_lossy(&status.stderr).contains("larder unlock"), "{status:?}");

    let unlocked = unlock(&[]);
    let output = String::from_utf8(unlocked.stdout).unwrap();
    let password = output.lines().last().unwrap_or_default();
    assert!(unlocked.status.success() && password.len() == 64, "{output}");
    assert!(cluster[1].log().contains("larder unlock"), "the log says who has got in");
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        assert_eq!(client.words(&format!("AUTH admin {password}")).unwrap().text(), "OK", "node {node}");
        assert_eq!(client.words(&format!("ACL SETUSER default on resetkeys ~node{node}")).unwrap().text(), "OK");
    }
    assert!(!Path::new(&directory).join("unlock.request").exists());
    // The same user again, with another password.
    let again = unlock(&["admin", "--json"]);
    assert!(again.status.success() && !again.stdout.windows(64).any(|bytes| bytes == password.as_bytes()));
    let refused = cluster[0].connect().unwrap().words(&format!("AUTH admin {password}")).unwrap();
    assert!(error(&refused).starts_with("WRONGPASS"), "{refused:?}");

    let wrong = unlock(&["a b"]);
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("Usernames can't contain spaces"), "{wrong:?}");
    cluster[1].kill();
    let dead = unlock(&[]);
    assert_eq!(dead.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&dead.stderr).contains("no node runs with"), "{dead:?}");
    assert!(!Path::new(&directory).join("unlock.request").exists());
}
