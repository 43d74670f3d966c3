//! Which clients are accepted, which are disconnected, and how a node stops.

use super::harness::{Node, array, until};
use larder_base::ids::NodeNo;
use larder_engine::client::PortKind;
use larder_engine::node::NodePort;
use larder_replication::partition::Role;
use std::time::Duration;

#[test]
fn maxclients_holds() {
    let node = Node::start(&[("maxclients", "2")]);
    let (mut a, mut b) = (node.connect(), node.connect());
    a.ask(b"get a\r\n", b"$-1\r\n");
    b.ask(b"get a\r\n", b"$-1\r\n");
    assert_eq!(node.connect().rest(), b"-ERR max number of clients reached\r\n");
    drop(a);
    until("a place is free", || node.node.clients().len() == 1);
    node.connect().ask(b"get a\r\n", b"$-1\r\n");
    assert_eq!(node.node.stats().connections_rejected.get(), 1);
}

/// A proxy is not the client: its address must not decide admission, or identify the client in CLIENT LIST.
#[test]
fn a_proxy_says_whose_connection_it_passes_on() {
    let node = Node::start(&[("proxy-protocol-from", "127.0.0.0/8"), ("requirepass", "sesame")]);
    let mut client = node.connect();
    client.send(b"PROXY TCP4 10.9.8.7 10.0.0.1 4321 6379\r\nauth sesame\r\n");
    assert_eq!(client.line(), "+OK");
    client.send(b"client info\r\n");
    assert!(client.line().starts_with('$') && client.line().contains(" addr=10.9.8.7:4321 "));
    let mut stranger = node.connect();
    stranger.send(b"auth sesame\r\nget a\r\n");
    assert_eq!(stranger.rest(), b"");
}

/// All connections for clients are taken: operators still get through, and clients learn the reason.
#[test]
fn operators_have_room_beyond_maxclients() {
    let node = Node::start(&[("maxclients", "1"), ("requirepass", "sesame")]);
    let mut client = node.connect();
    client.ask(b"auth sesame\r\n", b"+OK\r\n");
    let mut operator = node.connect();
    operator.ask(b"larder status\r\n", b"-NOAUTH Authentication required.\r\n");
    operator.ask(b"auth sesame\r\n", b"+OK\r\n");
    operator.send(b"larder status\r\n");
    assert!(operator.line().starts_with('$'));
    for one_too_many in
        [&b"get a\r\n"[..], b"ping\r\n", b"multi\r\n", b"auth sesame\r\nset a 1\r\n", b"config get *\r\n"]
    {
        let mut client = node.connect();
        client.send(one_too_many);
        let answer = client.rest();
        assert!(answer.ends_with(b"-ERR max number of clients reached\r\n"), "{}", answer.escape_ascii());
    }
    client.ask(b"get a\r\n", b"$-1\r\n");
    // Even if very many connections are too many, none of them keeps its place for long.
    let crowd: Vec<_> = (0..100).map(|_| node.connect()).collect();
    until("an operator gets through", || {
        let mut operator = node.connect();
        // If the connection was refused, its socket is closed already.
        let _ = std::io::Write::write_all(&mut operator.socket, b"auth sesame\r\n");
        let mut answer = [0; 5];
        std::io::Read::read_exact(&mut operator.socket, &mut answer).is_ok() && &answer == b"+OK\r\n"
    });
    drop(crowd);
}

#[test]
fn replies_over_the_output_limit_close() {
    let node = Node::start(&[("client-output-buffer-limit", "normal 100000 0 0")]);
    let mut wire = node.connect();
    wire.ask(&array(&[b"SET", b"k", &vec![b'x'; 60_000]]), b"+OK\r\n");
    wire.send(b"GET k\r\nGET k\r\n");
    assert_eq!(wire.rest(), b"");
    assert_eq!(node.node.stats().output_limit_disconnections.get(), 1);
}

#[test]
fn an_idle_client_times_out() {
    let node = Node::start(&[("timeout", "1")]);
    let mut wire = node.connect();
    wire.ask(b"get a\r\n", b"$-1\r\n");
    assert_eq!(wire.rest(), b"");
}

#[test]
fn killing_interrupts_a_read() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    wire.ask(b"get a\r\n", b"$-1\r\n");
    wire.send(b"*2\r\n$3\r\nGET");
    node.node.clients().list()[0].kill();
    assert_eq!(wire.rest(), b"");
}

#[test]
fn a_stop_answers_what_has_begun() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    wire.ask(b"set a 1\r\n", b"+OK\r\n");
    node.block_on(node.server.stop(Duration::from_secs(10)));
    assert_eq!(wire.rest(), b"");
    assert!(std::net::TcpStream::connect(node.address(PortKind::Client)).is_err(), "nobody is let in any more");
}

#[test]
fn ipv6_is_served_too() {
    use larder_frontend::net::listen;
    let Ok(listener) = listen("[::1]:0".parse().unwrap(), PortKind::Client) else { return };
    assert!(listener.local_addr().unwrap().is_ipv6());
}

#[test]
fn a_stranger_must_authenticate_and_sends_little() {
    let node = Node::start(&[("requirepass", "secret")]);
    let mut wire = node.connect();
    wire.ask(b"get a\r\n", b"-NOAUTH Authentication required.\r\n");
    wire.ask(b"multi\r\n", b"-NOAUTH Authentication required.\r\n");
    wire.send(b"*11\r\n");
    assert_eq!(wire.rest(), b"-ERR Protocol error: unauthenticated multibulk length\r\n");
}

#[test]
fn the_cluster_port_sends_clients_to_the_master() {
    let node = Node::with_roles(&[], |id| if id < 6 { Role::Solo } else { Role::Follower(Some(NodeNo(2))) });
    let mut wire = node.connect_cluster();
    // a hashes to 15495, b to 3300.
    wire.ask(b"get a\r\n", b"-MOVED 15495 127.0.0.1:8002\r\n");
    wire.ask(b"set b 1\r\nget b\r\n", b"+OK\r\n$1\r\n1\r\n");
    wire.ask(b"watch a\r\n", b"-MOVED 15495 127.0.0.1:8002\r\n");
    // Commands with one name may share a lock hold.
    wire.ask(b"get b\r\nget a\r\nget b\r\n", b"$1\r\n1\r\n-MOVED 15495 127.0.0.1:8002\r\n$1\r\n1\r\n");
    wire.ask(b"eval return(7) 0\r\n", b":7\r\n");
    wire.ask(
        b"multi\r\nget a\r\nexec\r\n",
        b"+OK\r\n-MOVED 15495 127.0.0.1:8002\r\n-EXECABORT Transaction discarded because of previous errors.\r\n",
    );
}

#[test]
fn by_default_the_client_port_shows_no_slots_and_names_the_remedies() {
    let node = Node::start(&[]);
    let (mut plain, mut aware) = (node.connect(), node.connect_cluster());
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "CLUSTER INFO"] {
        let refusal = plain.say(command);
        let remedies = refusal.strip_prefix("-ERR This instance has cluster support disabled: ").unwrap();
        assert!(
            remedies.contains("cluster port 127.0.0.1:") && remedies.ends_with("cluster-discovery yes"),
            "{refusal}"
        );
    }
    assert_eq!(plain.say("CLUSTER KEYSLOT a"), aware.say("CLUSTER KEYSLOT a"));
    assert_eq!(plain.say("READONLY"), "OK");
    assert!(!plain.say("SENTINEL HELP").starts_with('-'));
    assert_eq!(plain.say("CONFIG SET cluster-discovery yes"), "OK");
    assert_eq!(plain.say("CLUSTER SLOTS"), aware.say("CLUSTER SLOTS"));
}

#[test]
fn the_client_port_can_pass_for_a_standalone_redis() {
    let node = Node::start(&[("cluster-discovery", "no")]);
    let (mut plain, mut aware) = (node.connect(), node.connect_cluster());
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER HELP", "READONLY", "ASKING"] {
        assert!(plain.say(command).starts_with("-ERR This instance has cluster support disabled"), "{command}");
        assert!(!aware.say(command).starts_with('-'), "{command}");
    }
    assert!(plain.say("SENTINEL MASTERS").starts_with("-ERR unknown command 'SENTINEL'"));
    assert!(!plain.say("LARDER HELP").starts_with('-'));
    let name = format!("node_id:{}", aware.say("CLUSTER MYID"));
    plain.send(b"INFO server\r\n");
    while plain.line() != name {}
}

#[test]
fn without_a_leader_the_cluster_is_down() {
    let node = Node::with_roles(&[], |id| if id < 6 { Role::Solo } else { Role::Follower(None) });
    let down: &[u8] = b"-CLUSTERDOWN The cluster is down\r\n";
    let mut wire = node.connect_cluster();
    wire.ask(b"set b 1\r\nget a\r\nget b\r\n", &[b"+OK\r\n", down, b"$1\r\n1\r\n"].concat());
    // Commands that wait for a leader are executed once there is one, in order.
    let mut wire = node.connect();
    wire.send(b"set a 1\r\nget b\r\nget a\r\n");
    let partition = node.routes.partition_of_slot(15495);
    std::thread::sleep(Duration::from_millis(20));
    partition.lock().role = Role::Solo;
    wire.expect(b"+OK\r\n$1\r\n1\r\n$1\r\n1\r\n");
}
