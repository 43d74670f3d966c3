//! Distributed transactions on five nodes: under failures, contention, a drain and eviction.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Value, run_larder, wait_until};
use rustix::process::Signal;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// They all begin at zero, so their sum is always zero.
const ACCOUNTS: usize = 12;
/// Declares only one of its keys.
const TRANSFER: &str = "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) - 1) \
                        redis.call('INCR', ARGV[1]) return redis.call('INCR', ARGV[2])";

/// A way to move 1 between two accounts, or to check all of them.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Multi,
    Watch,
    Script,
    Audit,
}

const WAYS: [Way; 4] = [Way::Multi, Way::Watch, Way::Script, Way::Audit];

/// Sends a command. An error reply is an error.
fn call(client: &mut Client, words: &[&str]) -> io::Result<Value> {
    match client.command(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>())? {
        Value::Error(error) => Err(io::Error::other(format!("{}: {error}", words[0]))),
        reply => Ok(reply),
    }
}

/// Returns whether it has committed.
fn exec(client: &mut Client, commands: &[&[&str]]) -> io::Result<bool> {
    call(client, &["MULTI"])?;
    commands.iter().try_for_each(|command| call(client, command).map(drop))?;
    let reply = call(client, &["EXEC"])?;
    assert!(!reply.elements().iter().any(|reply| matches!(reply, Value::Error(_))), "{reply:?}");
    Ok(reply != Value::Array(None))
}

fn number(value: &Value) -> i64 {
    value.text().parse().unwrap_or(0)
}

fn audit(client: &mut Client) -> io::Result<()> {
    let accounts: Vec<String> = (0..ACCOUNTS).map(|account| format!("account{account}")).collect();
    let reply = call(client, &["MGET"].into_iter().chain(accounts.iter().map(String::as_str)).collect::<Vec<_>>())?;
    assert_eq!(reply.elements().iter().map(number).sum::<i64>(), 0, "torn: {reply:?}");
    Ok(())
}

/// Each transfer also increments `counter`. Returns false if a watched key has changed.
fn work(client: &mut Client, way: Way, [from, to, counter]: [&str; 3]) -> io::Result<bool> {
    match way {
        Way::Multi => exec(client, &[&["DECR", from], &["INCR", to], &["INCR", counter]]),
        Way::Watch => {
            call(client, &["WATCH", from, to])?;
            let balances = call(client, &["MGET", from, to])?;
            let [less, more] = [(0, -1), (1, 1)].map(|(at, by)| (number(&balances.elements()[at]) + by).to_string());
            exec(client, &[&["SET", from, &less], &["SET", to, &more], &["INCR", counter]])
        }
        Way::Script => call(client, &["EVAL", TRANSFER, "1", from, to, counter]).map(|_| true),
        Way::Audit => audit(client).map(|()| true),
    }
}

/// A client that works until it is stopped, or until its first error.
struct Worker {
    address: SocketAddr,
    way: Way,
    done: Arc<AtomicI64>,
    thread: JoinHandle<io::Result<()>>,
}

#[derive(Default)]
struct Bank {
    workers: Vec<Worker>,
    stop: Arc<AtomicBool>,
    /// The nodes whose clients may see errors.
    failed: Vec<SocketAddr>,
}

impl Bank {
    /// Starts a client for each way at each node. With `is_hot`, every transfer is from the first account.
    fn open(addresses: &[SocketAddr], ways: &[Way], is_hot: bool) -> Self {
        let mut bank = Self::default();
        for (&address, &way) in addresses.iter().flat_map(|address| ways.iter().map(move |way| (address, way))) {
            let (name, done) = (bank.workers.len(), Arc::new(AtomicI64::new(0)));
            let (stop, count) = (Arc::clone(&bank.stop), Arc::clone(&done));
            let thread = thread::spawn(move || {
                let mut client = Client::connect(address, LIMIT)?;
                for round in (name..).take_while(|_| !stop.load(Relaxed)) {
                    let from = if is_hot { 0 } else { round * 5 % ACCOUNTS };
                    let to = (from + 1 + round % (ACCOUNTS - 1)) % ACCOUNTS;
                    let keys = [format!("account{from}"), format!("account{to}"), format!("counter{name}")];
                    count.fetch_add(work(&mut client, way, keys.each_ref().map(String::as_str))?.into(), Relaxed);
                }
                Ok(())
            });
            bank.workers.push(Worker { address, way, done, thread });
        }
        bank
    }

    /// Waits until every client of a healthy node has succeeded `count` more times, or has failed. WATCH may lose to
    /// the others for ever.
    fn progress(&self, count: i64) {
        let healthy = self.workers.iter().filter(|it| it.way != Way::Watch && !self.failed.contains(&it.address));
        for (worker, goal) in healthy.map(|it| (it, it.done.load(Relaxed) + count)).collect::<Vec<_>>() {
            wait_until(&format!("{:?} at {}", worker.way, worker.address), LIMIT, || match worker.done.load(Relaxed) {
                done if done >= goal || worker.thread.is_finished() => Ok(()),
                done => Err(format!("{done} of {goal}")),
            });
        }
    }

    /// Checks that each transfer took effect once, and that no key is locked.
    fn close(self, client: &mut Client) {
        self.stop.store(true, Relaxed);
        for (name, Worker { address, way, done, thread }) in self.workers.into_iter().enumerate() {
            let result = thread.join().expect("it saw nothing wrong");
            assert!(result.is_ok() || self.failed.contains(&address), "{way:?} at {address}: {result:?}");
            let counted = number(&call(client, &["GET", &format!("counter{name}")]).unwrap());
            let sure = if way == Way::Audit { 0 } else { done.load(Relaxed) };
            let possible = sure..=sure + i64::from(result.is_err());
            assert!(possible.contains(&counted), "{way:?} at {address}: {counted}, not {possible:?}");
        }
        audit(client).unwrap();
        // This locks every partition.
        assert!(exec(client, &[&["DBSIZE"], &["FLUSHALL"]]).unwrap());
    }
}

fn five_nodes(flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(5, flags);
    wait_until("every node leads a partition", LIMIT, || {
        let ranges = cluster.slots(0).unwrap();
        let leads =
            |node: usize| ranges.iter().any(|range| range.ports.first() == Some(&cluster[node].ports().cluster));
        if (0..5).all(leads) { Ok(()) } else { Err(format!("{ranges:?}")) }
    });
    cluster
}

#[test]
fn transfers_survive_a_killed_node_and_a_paused_one() {
    let mut cluster = five_nodes(&[]);
    let mut bank = Bank::open(&cluster.addresses(), &WAYS, false);
    bank.progress(10);
    bank.failed.push(cluster[1].address());
    cluster[1].kill();
    bank.progress(10);
    cluster[1].start_again();
    cluster.wait_ready();
    wait_until("every partition can lose a replica again", LIMIT, || {
        let status = cluster[0].connect().unwrap().words("LARDER STATUS").unwrap().text();
        if status.starts_with("healthy: 5 of 5") { Ok(()) } else { Err(status) }
    });
    bank.failed.push(cluster[3].address());
    cluster[3].signal(Signal::STOP);
    bank.progress(10);
    cluster[3].signal(Signal::CONT);
    bank.progress(10);
    bank.close(&mut cluster[0].connect().unwrap());
}

#[test]
fn a_key_in_every_transaction_starves_no_client() {
    let cluster = five_nodes(&[]);
    let bank = Bank::open(&cluster.addresses(), &[Way::Multi, Way::Multi, Way::Script, Way::Audit], true);
    bank.progress(30);
    bank.close(&mut cluster[0].connect().unwrap());
}

/// Followers apply a write after it is acknowledged, so some of these scripts first run on a stale value.
#[test]
fn a_script_sees_the_writes_just_before_it_at_every_node() {
    let cluster = five_nodes(&[]);
    let mut clients: Vec<Client> = (0..5).map(|node| cluster[node].connect().unwrap()).collect();
    for round in 0..200 {
        let ([one, other], value) = (["one", "other"].map(|name| format!("{name}{}", round % 23)), round.to_string());
        for key in [&one, &other].into_iter().filter(|_| round % 4 != 0) {
            call(&mut clients[round % 3], &["SET", key, &value]).unwrap();
        }
        let before = call(&mut clients[0], &["MGET", &one, &other]).unwrap();
        // Each script is new, so that none backs off. On values that never existed together, it would never end.
        let script = format!(
            "while redis.call('GET', KEYS[1]) ~= redis.call('GET', KEYS[2]) do end \
             return {{redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}} --{round}"
        );
        let expected = before.elements().iter().map(|value| Value::Integer(number(value) + 1));
        let reply = call(&mut clients[round % 5], &["EVAL", &script, "2", &one, &other]).unwrap();
        assert_eq!(reply, Value::Array(Some(expected.collect())), "round {round}");
    }
}

#[test]
fn pipelined_reads_of_several_partitions_share_their_round_trips() {
    let cluster = five_nodes(&[]);
    let mut client = cluster[1].connect().unwrap();
    call(&mut client, &["ACL", "SETUSER", "reader", "on", "nopass", "~key*", "+@all"]).unwrap();
    call(&mut client, &["AUTH", "reader", "any"]).unwrap();
    let keys: Vec<String> = (0..320).map(|number| format!("key{number}")).collect();
    let peer_writes = || {
        let page = cluster[1].http("/metrics").unwrap().1;
        page.lines().find_map(|line| line.strip_prefix("larder_peer_writes_total ")?.parse::<f64>().ok()).unwrap()
    };
    let mut round = 0;
    wait_until("32 MGETs take fewer socket writes than round trips", LIMIT, || {
        round += 1;
        let (value, before) = (round.to_string(), peer_writes());
        let words = |name: &'static str, keys: &'_ [String]| [&[name.to_owned()], keys].concat();
        let mut commands =
            vec![words("MSET", &Vec::from_iter(keys.iter().flat_map(|key| [key.clone(), value.clone()])))];
        commands.retain(|_| round % 2 == 1);
        commands.extend(keys.chunks(10).map(|keys| words("MGET", keys)));
        commands.extend([words("EXISTS", &keys[..9]), words("STRLEN", &keys[..1]), words("GET", &["secret".into()])]);
        commands.iter().for_each(|words| client.queue(&Vec::from_iter(words.iter().map(String::as_bytes))));
        client.flush().unwrap();
        let replies: Vec<Value> = commands.iter().map(|_| client.read().unwrap()).collect();
        let [mgets @ .., exists, length, refused] = &replies[round % 2..] else { panic!("{replies:?}") };
        let stored = (round - 1 + round % 2).to_string();
        assert!(mgets.iter().flat_map(Value::elements).map(Value::text).eq(vec![stored.clone(); 320]), "{mgets:?}");
        assert_eq!([exists, length], [&Value::Integer(9), &Value::Integer(stored.len() as i64)]);
        assert!(matches!(refused, Value::Error(error) if error.starts_with("NOPERM")), "{refused:?}");
        Some(peer_writes() - before).filter(|writes| *writes >= 32.0).map_or(Ok(()), |writes| Err(writes.to_string()))
    });
}

#[test]
fn a_drain_disturbs_no_transaction() {
    let cluster = five_nodes(&[]);
    let bank = Bank::open(&cluster.addresses()[..3], &WAYS, false);
    bank.progress(10);
    let [drained, asked] = [4, 0].map(|node| cluster[node].address().to_string());
    let output = run_larder(&["drain", &drained, "--node", &asked]).unwrap();
    assert!(output.status.success(), "{output:?}");
    bank.progress(10);
    bank.close(&mut cluster[3].connect().unwrap());
}

#[test]
fn clients_that_wait_for_several_partitions_are_served_in_order() {
    // A change of leader would reorder the queues.
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    let mut others: Vec<Client> = (0..3).map(|node| cluster[node].connect().unwrap()).collect();
    let awaited = |client: &mut Client| -> usize {
        let info = client.words("INFO clients").unwrap().text();
        info.lines().find_map(|line| line.strip_prefix("total_blocking_keys:")?.parse().ok()).expect(&info)
    };
    let mut waiting = Vec::new();
    for (node, second) in ["b", "a", "b", "b"].into_iter().enumerate() {
        // Its own key shows when it has entered the queues of the partition of a.
        let (mut client, own) = (cluster[node % 3].connect().unwrap(), format!("{{a}}{node}"));
        client.queue(&["BLPOP", "a", second, &own, "0"].map(str::as_bytes));
        client.flush().unwrap();
        wait_until("it waits", LIMIT, || match others.iter_mut().map(awaited).sum::<usize>() {
            keys if keys == node + 3 => Ok(()),
            keys => Err(keys),
        });
        waiting.push(client);
    }
    for (element, client) in waiting.iter_mut().enumerate() {
        call(&mut others[2], &["RPUSH", "a", &element.to_string()]).unwrap();
        assert_eq!(client.read().unwrap().elements()[1].text(), element.to_string());
    }
}

/// Writes about 30 MB in pairs of keys, and reads earlier pairs. Eviction may remove either key of a pair.
fn write_pairs(mut client: Client, name: usize) -> io::Result<()> {
    const SCRIPT: &str = "redis.call('SET', KEYS[1], ARGV[2]) redis.call('SET', ARGV[1], ARGV[2])";
    for round in 0..150 {
        let [left, right] = ["left", "right"].map(|side| format!("{side}{name}:{}", round % 100));
        let before = call(&mut client, &["MGET", &left, &right])?;
        let is_intact = |value: &Value| value.text().is_empty() || value.text().trim_end() == (round - 100).to_string();
        assert!(before.elements().iter().all(is_intact), "{left} or {right} has lost a write");
        let value = round.to_string() + &" ".repeat(100_000);
        match round % 3 {
            0 => drop(call(&mut client, &["MSET", &left, &value, &right, &value])?),
            1 => assert!(exec(&mut client, &[&["SET", &left, &value], &["COPY", &left, &right, "REPLACE"]])?),
            _ => drop(call(&mut client, &["EVAL", SCRIPT, "1", &left, &right, &value])?),
        }
    }
    Ok(())
}

#[test]
fn transactions_go_on_while_memory_is_full() {
    let cluster = five_nodes(&[NO_COMPRESSION, "--maxmemory", "24mb", "--maxmemory-policy", "allkeys-lru"]);
    let clients = (0..5).map(|node| (Client::connect(cluster[node].address(), LIMIT).unwrap(), node));
    let writers: Vec<_> = clients.map(|(client, name)| thread::spawn(move || write_pairs(client, name))).collect();
    writers.into_iter().for_each(|writer| writer.join().unwrap().unwrap());
    let mut client = cluster[0].connect().unwrap();
    let keys = call(&mut client, &["DBSIZE"]).unwrap().integer();
    assert!((1..1000).contains(&keys), "{keys} of 1000 keys are left");
    assert!(exec(&mut client, &[&["DBSIZE"], &["FLUSHALL"]]).unwrap());
}
