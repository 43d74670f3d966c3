//! What a mirror does at its target: claims, fencing, refusals and failovers.

use bytes::Bytes;
use cluster_tests::process::{Client, Cluster, RedisServer, Value, leave_out, wait_until};
use larder_client::Options;
use larder_tools::endpoint::markers::MARKER_KEY;
use larder_tools::endpoint::model::{Error, Identity, Item, Key, Read, Scope, Store};
use larder_tools::endpoint::origin::Origin;
use larder_tools::endpoint::server::Server;
use larder_tools::endpoint::{Cursor, Endpoint};
use larder_tools::mirror::sink::{Contact, Sink, Written};
use larder_tools::mirror::target::{Claim, MirrorTarget};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a call while its error is transient.
macro_rules! settled {
    ($call:expr) => {{
        let begun = Instant::now();
        loop {
            match $call.await {
                Err(Error::Transient(reason)) => assert!(begun.elapsed() < TIMEOUT, "{reason}"),
                result => break result,
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }};
}

fn redis() -> Option<RedisServer> {
    RedisServer::start(false).inspect_err(|_| leave_out("redis-server is not installed")).ok()
}

fn ask(address: SocketAddr, words: &str) -> Value {
    Client::connect(address, TIMEOUT).unwrap().words(words).unwrap()
}

async fn connect(address: SocketAddr) -> Endpoint {
    let server = Server::new(address.to_string().parse().unwrap(), Options::default(), None);
    settled!(Endpoint::connect(Origin { server: server.clone(), master_name: None })).unwrap()
}

fn plain() -> Claim {
    Claim {
        source: Identity { id: "a".into(), losses: 0 },
        source_started_ms: None,
        scope: Scope::default(),
        is_protected_only: false,
        replace: false,
        accept_loss: false,
    }
}

async fn claim(address: SocketAddr, claim: Claim) -> Result<MirrorTarget, Error> {
    MirrorTarget::claim(connect(address).await, claim).await
}

fn key(name: &str) -> Key {
    Key::new(0, name.as_bytes())
}

/// A payload without a checksum, which the target adds.
fn item(body: &[u8]) -> Option<Item> {
    Some(Item { payload: [body, &[10], &[0; 9]].concat().into(), ..Item::default() })
}

fn string(name: &str, text: &str) -> (Key, Option<Item>) {
    (key(name), item(&[&[0, text.len() as u8], text.as_bytes()].concat()))
}

fn large_list() -> (Key, Option<Item>) {
    (key("list"), item(&[&[1, 0x80][..], &30_000u32.to_be_bytes(), &[50; 51].repeat(30_000)].concat()))
}

async fn set(target: &mut MirrorTarget, name: &str, text: &str) -> Result<Written, Error> {
    settled!(target.write(&[string(name, text)])).map(|mut results| results.remove(0))
}

#[track_caller]
fn assert_fatal<T>(result: Result<T, Error>, expected: &str) {
    let error = result.err();
    assert!(matches!(&error, Some(Error::Fatal(reason)) if reason.contains(expected)), "{error:?}");
}

/// A proxy that withholds a request with the word `delayed`, and hands it over with its connection to the server.
fn proxy(server: SocketAddr) -> (SocketAddr, mpsc::UnboundedReceiver<(TcpStream, Vec<u8>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, withheld)) = (listener.local_addr().unwrap(), mpsc::unbounded_channel());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let (mut server, sender) = (TcpStream::connect(server).unwrap(), sender.clone());
            let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Both)
            });
            std::thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(count @ 1..) = client.read(&mut buffer) {
                    if buffer[..count].windows(7).any(|word| word == b"delayed") {
                        return sender.send((server, buffer[..count].to_vec())).unwrap();
                    }
                    let _ = server.write_all(&buffer[..count]);
                }
            });
        }
    });
    (address, withheld)
}

async fn check_fencing(server: SocketAddr) {
    let (address, mut withheld) = proxy(server);
    let (mut target, old) = (claim(address, plain()).await.unwrap(), [string("k", "delayed")]);
    let (mut connection, request) = tokio::select! {
        held = withheld.recv() => held.unwrap(),
        result = target.write(&old) => panic!("{result:?}"),
    };
    assert_eq!(set(&mut target, "k", "newer").await, Ok(Written::Done));
    let peer = format!(" addr={} ", connection.local_addr().unwrap());
    let _ = connection.write_all(&[&request[..], b"QUIT\r\n"].concat());
    wait_until("the old connection ends", TIMEOUT, || {
        if ask(server, "CLIENT LIST").text().contains(&peer) { Err("it is open") } else { Ok(()) }
    });
    assert_eq!(ask(server, "GET k").text(), "newer");

    let mut successor = claim(server, plain()).await.unwrap();
    assert_eq!(set(&mut successor, "k", "newest").await, Ok(Written::Done));
    assert_fatal(set(&mut target, "k", "former").await, "another mirror");
    assert_eq!(ask(server, "GET k").text(), "newest");
}

#[tokio::test]
async fn redis_ignores_delayed_writes_and_former_mirrors() {
    let Some(server) = redis() else { return };
    check_fencing(server.address()).await;
    let cluster = RedisServer::start(true).unwrap();
    check_fencing(cluster.address()).await;
}

#[tokio::test]
async fn larder_ignores_them_too_and_may_lose_the_node_in_use() {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = cluster.addresses();
    ask(addresses[0], "LARDER KEYS SPREAD");
    check_fencing(addresses[0]).await;
    let mut target = claim(addresses[0], plain()).await.unwrap();
    cluster[0].kill();
    assert_eq!(set(&mut target, "k", "after").await, Ok(Written::Done));
    assert_eq!(ask(addresses[1], "GET k").text(), "after");
}

#[tokio::test]
async fn nothing_is_overwritten_unasked() {
    let Some(server) = redis() else { return };
    let at = server.address();
    ask(at, "SET theirs 1");
    assert_fatal(claim(at, plain()).await, "--replace");
    assert_eq!(ask(at, "DBSIZE").integer(), 1);
    let narrow = Claim { scope: Scope { database: None, prefix: "*".into() }, ..plain() };
    claim(at, narrow).await.unwrap().release(true).await.unwrap();
    assert_fatal(claim(at, plain()).await, "--replace");
    claim(at, Claim { replace: true, ..plain() }).await.unwrap().release(true).await.unwrap();
    for source in [Identity { id: "b".into(), losses: 0 }, Identity { id: "a".into(), losses: 1 }] {
        assert_fatal(claim(at, Claim { source, replace: true, ..plain() }).await, "--accept-loss");
    }
    let mut target = claim(at, plain()).await.unwrap();
    tokio::select! {
        second = claim(at, plain()) => assert_fatal(second, "another mirror"),
        () = async { while target.keep_alive(Contact::default()).await.is_ok() {} } => panic!("the lease was lost"),
    }
    ask(at, "FLUSHALL");
    assert!(matches!(set(&mut target, "k", "1").await, Err(Error::Reset(_))));
    assert_eq!(set(&mut target, "k", "1").await, Ok(Written::Done));
    ask(at, &format!("DEL {MARKER_KEY}"));
    assert_fatal(set(&mut target, "k", "2").await, "promoted");
    assert_eq!(ask(at, "GET k").text(), "1");
}

#[tokio::test]
async fn an_absent_source_ends_the_claim_unless_the_counters_show_no_other_write() {
    let away = |seconds| Contact { absence: Duration::from_secs(seconds), ..Contact::default() };
    let larder = Cluster::start(3, &[]);
    let Some(redis) = redis() else { return };
    let sharded = RedisServer::start(true).unwrap();
    let servers = [[redis.address(); 2], [sharded.address(); 2], [larder[0].address(), larder[1].address()]];
    for [at, other] in servers {
        let mut target = claim(at, plain()).await.unwrap();
        settled!(target.write(&[string("a", "1"), (key("b"), None)])).unwrap();
        settled!(target.keep_alive(away(60))).unwrap();
        target.release(true).await.unwrap();
        let mut target = claim(at, plain()).await.unwrap();
        ask(other, "SET theirs 1");
        assert_fatal(settled!(target.keep_alive(away(2))), "larder promote");
        target.release(true).await.unwrap();
        ask(other, "CONFIG RESETSTAT");
        assert_fatal(claim(at, plain()).await, "larder promote");

        let mut target = claim(at, Claim { replace: true, ..plain() }).await.unwrap();
        ask(at, "CONFIG RESETSTAT");
        settled!(target.keep_alive(away(9))).unwrap();
        assert_fatal(settled!(target.keep_alive(away(10))), "may have written");
    }
}

#[tokio::test]
async fn a_shared_target_is_given_up_once_a_selected_key_has_changed_there() {
    let Some(server) = redis() else { return };
    let narrow = Claim { scope: Scope { database: None, prefix: "a".into() }, ..plain() };
    let mut target = claim(server.address(), narrow.clone()).await.unwrap();
    ask(server.address(), "SET theirs 1");
    settled!(target.keep_alive(Contact::default())).unwrap();
    let changed = Contact { has_unexplained_change: true, ..Contact::default() };
    assert_fatal(settled!(target.keep_alive(changed)), "have written");
    target.release(true).await.unwrap();
    assert_fatal(claim(server.address(), narrow).await, "larder promote");
}

#[tokio::test]
async fn keys_that_do_not_fit_hold_up_no_others() {
    let Some(server) = redis() else { return };
    let at = server.address();
    ask(at, "MSET gone 1 unknown 1");
    ask(at, "CONFIG SET maxmemory 1 proto-max-bulk-len 1mb");
    let mut target = claim(at, Claim { replace: true, ..plain() }).await.unwrap();
    let results = settled!(target.write(&[string("k", "1"), (key("gone"), None)])).unwrap();
    assert!(matches!(results[..], [Written::Deferred(_), Written::Done]), "{results:?}");
    ask(at, "CONFIG SET maxmemory 0");
    let items = [(key("unknown"), item(b"\x63")), (Key::new(99, b"k"), item(b"\0\0")), large_list()];
    let results = settled!(target.write(&items)).unwrap();
    assert!(matches!(results[..], [Written::Refused(_), Written::Refused(_), Written::Done]), "{results:?}");
    target.release(false).await.unwrap();
    assert_eq!(["DBSIZE", "LLEN list", "TTL list"].map(|words| ask(at, words).integer()), [1, 30_000, -1]);
}

#[tokio::test]
async fn a_large_value_is_refused_if_the_target_lacks_a_command_for_its_parts() {
    let flags = ["--proto-max-bulk-len", "1mb", "--rename-command", "RPUSH", "OTHER"].map(String::from);
    let Ok(server) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server is not installed") };
    let mut target = claim(server.address(), plain()).await.unwrap();
    let results = settled!(target.write(&[large_list(), string("k", "1")])).unwrap();
    assert!(matches!(results[..], [Written::Refused(_), Written::Done]), "{results:?}");
}

#[tokio::test]
async fn a_key_that_migrates_is_neither_missed_nor_absent() {
    let Ok(nodes) = RedisServer::cluster_with(2, &[]) else { return leave_out("redis-server is not installed") };
    let [from, to] = [0, 1].map(|node| nodes[node].address());
    let [from_id, to_id] = [from, to].map(|node| ask(node, "CLUSTER MYID").text());
    ask(from, "SET b 1");
    ask(to, "SET a 1");
    let (mut endpoint, mut cursor, all) = (connect(from).await, Cursor::default(), Scope::default());
    assert_eq!(endpoint.scan(&all, &mut cursor).await, Ok((vec![key("a")], true)));
    ask(to, &format!("CLUSTER SETSLOT 3300 IMPORTING {from_id}"));
    ask(from, &format!("CLUSTER SETSLOT 3300 MIGRATING {to_id}"));
    ask(from, &format!("MIGRATE 127.0.0.1 {} b 0 60000", to.port()));
    assert_eq!(endpoint.read(&[key("b")]).await, Ok(vec![Read::Deferred]));
    for node in [to, from] {
        ask(node, &format!("CLUSTER SETSLOT 3300 NODE {to_id}"));
    }
    let mut names: Vec<Bytes> = Vec::new();
    while let (keys, true) = settled!(endpoint.scan(&all, &mut cursor)).unwrap() {
        names.extend(keys.into_iter().map(|key| key.name));
    }
    assert!(names.contains(&"b".into()), "{names:?}");
    assert!(matches!(endpoint.read(&[key("b")]).await.unwrap()[..], [Read::Present(_)]));
}
