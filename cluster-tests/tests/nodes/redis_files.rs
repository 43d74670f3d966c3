//! Files and command lines that were written for redis-server. Nodes that listen on all addresses run in a network
//! namespace.

use cluster_tests::process::{Client, Cluster, Network, NodeSite, Value, larder_binary, run_larder, wait_until};
use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);
const PEER_PORT: u16 = 16_379;
const HTTP_PORT: u16 = 8379;

/// The text of a reply or an error, or the debug form of any other reply.
fn ask(client: &mut Client, command: &str) -> String {
    match client.words(command).unwrap() {
        Value::Error(text) => text,
        reply @ (Value::Simple(_) | Value::Bulk(_)) => reply.text(),
        reply => format!("{reply:?}"),
    }
}

/// A machine with a `redis.conf`, which is also the standard input of its node. The test is on another machine.
struct Machine {
    site: NodeSite,
    directory: TempDir,
    node: Option<Child>,
}

impl Machine {
    fn new(network: &Network, file: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("redis.conf"), file).unwrap();
        Self { site: network.places().remove(0), directory, node: None }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.site.launcher[0]);
        command.args(&self.site.launcher[1..]).arg(larder_binary()).args(line.split(' '));
        command.current_dir(&self.directory).env_remove("LARDER_CLUSTER_SECRET");
        command.stdin(File::open(self.directory.path().join("redis.conf")).unwrap());
        command
    }

    /// Starts the node, in place of one that runs, and returns its log once it is ready.
    fn start(&mut self, line: &str) -> String {
        self.kill();
        let path = self.directory.path().join("log");
        self.node = Some(self.command(line).stderr(File::create(&path).unwrap()).spawn().unwrap());
        let ready = || {
            let log = fs::read_to_string(&path).unwrap();
            if log.contains("ready to accept connections") { Ok(log) } else { Err(log) }
        };
        wait_until("the node is ready", LIMIT, ready).0
    }

    fn kill(&mut self) {
        if let Some(mut node) = self.node.take() {
            let _ = node.kill().and_then(|()| node.wait());
        }
    }

    fn is_open(&self, port: u16) -> bool {
        TcpStream::connect((self.site.host, port)).is_ok()
    }

    fn connect(&self) -> Client {
        Client::connect(SocketAddr::from((self.site.host, 6379)), LIMIT).unwrap()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

#[test]
fn without_bind_a_new_node_serves_other_machines_once_it_has_a_password() {
    let Some(network) = Network::or_leave_out(1) else { return };
    let mut machine = Machine::new(&network, "maxmemory 100mb\n");
    machine.start("redis.conf");
    assert!(matches!(machine.connect().read().unwrap(), Value::Error(text) if text.starts_with("DENIED")));
    assert!(!machine.is_open(HTTP_PORT) && !machine.is_open(PEER_PORT));

    machine.start("redis-server --requirepass -Xy7 --save -");
    let mut client = machine.connect();
    assert!(ask(&mut client, "GET k").starts_with("NOAUTH"));
    assert_eq!([ask(&mut client, "AUTH -Xy7"), ask(&mut client, "SET k v")], ["OK", "OK"]);
    assert!(ask(&mut client, "INFO memory").contains("maxmemory:104857600\r\n"));
    assert!(machine.is_open(HTTP_PORT) && !machine.is_open(PEER_PORT));
}

#[test]
fn an_existing_node_keeps_loopback_and_the_peer_port_opens_with_a_secret() {
    let Some(network) = Network::or_leave_out(1) else { return };
    let mut machine = Machine::new(&network, "requirepass pw\n");
    machine.start("serve");
    assert!(machine.start("serve redis.conf").contains("listens on loopback addresses only"));
    assert!(!machine.is_open(6379));

    machine.start("redis.conf --bind localhost --bind 0.0.0.0");
    let mut client = machine.connect();
    assert_eq!([ask(&mut client, "AUTH pw"), ask(&mut client, "SET k v")], ["OK", "OK"]);
    assert!(!machine.is_open(PEER_PORT));
    assert!(ask(&mut client, "CLUSTER MEET 127.0.0.1 6380").contains("cluster secret"));

    fs::write(machine.directory.path().join("secret"), "a secret of many bytes").unwrap();
    machine.start("serve redis.conf --bind 0.0.0.0 --cluster-secret-file secret");
    assert!(machine.is_open(PEER_PORT));

    // A member of a cluster cannot do without its peer port.
    let mut second = Machine::new(&network, "requirepass pw\nport 6380\nbind 0.0.0.0\n");
    let refuses = |machine: &Machine, line| {
        let output = machine.command(line).output().unwrap();
        output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("without a cluster secret")
    };
    assert!(refuses(&second, "redis.conf --join 127.0.0.1:16379"));
    let secret = machine.directory.path().join("secret");
    second.start(&format!("redis.conf --join 127.0.0.1:16379 --cluster-secret-file {}", secret.display()));
    machine.kill();
    assert!(refuses(&machine, "serve redis.conf --bind 0.0.0.0"));
}

#[test]
fn a_node_without_a_client_port_keeps_its_http_port_protected() {
    let Some(network) = Network::or_leave_out(1) else { return };
    let mut machine = Machine::new(&network, "bind 0.0.0.0\nport 0\nunixsocket s\nhttp-port 8379\n");
    machine.start("redis.conf");
    assert!(!machine.is_open(HTTP_PORT));
    machine.start("redis.conf --http-token sesame");
    assert!(machine.is_open(HTTP_PORT));
}

#[test]
fn nodes_without_a_secret_join_by_the_password_in_the_line_of_default() {
    let cluster =
        Cluster::start_with_password(vec![NodeSite::default(); 2], &["--user default on >pw ~* &* +@all"], "pw");
    let mut client = cluster[1].connect_to_cluster_port().unwrap();
    assert!(ask(&mut client, "GET k").starts_with("NOAUTH"));
    assert_eq!(ask(&mut client, "AUTH pw"), "OK");
    assert!(ask(&mut client, "CLUSTER INFO").contains("cluster_known_nodes:2"));
}

#[test]
fn a_flag_without_its_value_does_not_swallow_the_password() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    for flag in ["--logfile", "--masterauth", "--bind"] {
        let line = ["serve", "--port", "0", "--dir", data.to_str().unwrap(), flag, "--requirepass", "sesame"];
        let output = run_larder(&line).unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains(flag) && !error.contains("sesame"), "{output:?}");
    }
}

#[test]
fn users_renames_and_the_zone_of_a_file_apply_at_every_node() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("redis.conf");
    let rest = "rename-command FLUSHALL \"\"\nrename-command DEBUG \"\"\nrename-command CONFIG c0nf\n\
                rename-command INCR bump\navailability-zone east\n";
    fs::write(&file, format!("user app on \">a\" ~app:* +@all -flushall\nuser old on >o\n{rest}")).unwrap();
    let mut cluster = Cluster::start(2, &["--config", file.to_str().unwrap()]);
    for node in 0..2 {
        let mut client = cluster[node].connect().unwrap();
        for (command, part) in [
            ("FLUSHALL", "unknown command"),
            ("CONFIG GET zone", "unknown command"),
            ("C0NF GET availability-zone", "east"),
            ("c0nf help", "CONFIG <subcommand>"),
            ("EVAL return(redis.call('flushall')) 0", "Unknown Redis command"),
            ("EVAL return(redis.call('incr','n')) 0", "Unknown Redis command"),
            ("EVAL return(redis.call('bump','n')) 0", "Integer"),
            ("bump n", "Integer"),
            ("COMMAND INFO flushall config", "[Bulk(None), Bulk(None)]"),
            ("COMMAND LIST FILTERBY PATTERN flushal?", "[]"),
            ("ACL DRYRUN app bump other", "'other' key"),
            ("MULTI", "OK"),
            ("FLUSHALL", "unknown command"),
            ("EXEC", "EXECABORT"),
            ("INFO server", "availability_zone:east\r\n"),
            ("HELLO 2", "availability_zone"),
            ("AUTH app a", "OK"),
            ("GET other", "NOPERM"),
        ] {
            let reply = ask(&mut client, command);
            assert!(reply.contains(part), "{command}: {reply}");
        }
    }
    let mut aware = cluster[0].connect_to_cluster_port().unwrap();
    assert!(ask(&mut aware, "CLUSTER SHARDS").contains("availability-zone"));
    let (node, backup) = (cluster[0].address().to_string(), directory.path().join("backup"));
    let output = run_larder(&["backup", backup.to_str().unwrap(), "--node", &node]).unwrap();
    assert!(output.status.success(), "a backup needs no CONFIG: {output:?}");

    fs::write(&file, format!("user app on >b ~app:* +@all\n{rest}")).unwrap();
    cluster[1].stop(LIMIT);
    cluster[1].start_again();
    cluster.wait_ready();
    let mut client = cluster[0].connect().unwrap();
    wait_until("the edit is in force at the other node", LIMIT, || match ask(&mut client, "AUTH app b") {
        reply if reply == "OK" => Ok(()),
        reply => Err(reply),
    });
    assert!(["AUTH app a", "AUTH old o"].iter().all(|login| ask(&mut client, login).starts_with("WRONGPASS")));
}

#[test]
fn wrong_users_and_renames_are_refused_before_the_node_has_files() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    for (flag, reason) in [("--user a on +gte", "user a: +gte: Unknown"), ("--rename-command gte x", "no command gte")]
    {
        let output = run_larder(&["serve", flag, "--port", "0", "--dir", data.to_str().unwrap()]).unwrap();
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason) && !data.exists(), "{output:?}");
    }
}

#[test]
fn writes_need_the_replicas_that_min_replicas_to_write_names() {
    let mut cluster = Cluster::start(1, &["--partitions", "3"]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!([ask(&mut client, "SET kept 1"), ask(&mut client, "RPUSH list a")], ["OK", "Integer(1)"]);
    assert_eq!(ask(&mut client, "CONFIG SET min-replicas-to-write 2 min-replicas-max-lag 2"), "OK");
    let all_writes_get = |client: &mut Client, expected: &str| {
        wait_until(expected, LIMIT, || {
            let mut replies = (0..20).map(|key| ask(client, &format!("SET key:{key} v")));
            replies.find(|reply| !reply.starts_with(expected)).map_or(Ok(()), Err)
        });
        assert_eq!(ask(client, "GET kept"), "1");
    };
    all_writes_get(&mut client, "NOREPLICAS");
    let (second, third) = (cluster.add(), cluster.add());
    cluster.wait_ready();
    all_writes_get(&mut client, "OK");

    cluster[third].kill();
    for node in [0, second] {
        let mut client = cluster[node].connect().unwrap();
        all_writes_get(&mut client, "NOREPLICAS");
        assert_eq!([ask(&mut client, "MULTI"), ask(&mut client, "DEL kept")], ["OK", "QUEUED"]);
        assert!(ask(&mut client, "EXEC").contains("NOREPLICAS"));
        assert!(ask(&mut client, "BLPOP list 0").starts_with("NOREPLICAS"));
    }
    assert_eq!(ask(&mut client, "CONFIG SET min-replicas-to-write 1"), "OK");
    all_writes_get(&mut client, "OK");
}
