//! Commands that are sent without waiting for replies, transactions among them.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, RedisServer, Value, leave_out, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);

/// Sends all commands at once. Returns each reply as text, an array as `*` and its elements.
fn ask(client: &mut Client, commands: &[String]) -> Vec<Vec<String>> {
    for command in commands {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        client.queue(&words);
    }
    client.flush().unwrap();
    let line = |value: &Value| match value {
        // Texts of errors differ in length.
        Value::Error(error) => error.chars().take(20).collect(),
        Value::Integer(number) => number.to_string(),
        Value::Bulk(Some(_)) | Value::Simple(_) => value.text(),
        other => format!("{other:?}"),
    };
    let reply = |value: Value| match &value {
        Value::Array(Some(elements)) => std::iter::once("*".to_owned()).chain(elements.iter().map(line)).collect(),
        value => vec![line(value)],
    };
    commands.iter().map(|_| reply(client.read().unwrap())).collect()
}

fn command(random: &mut StdRng) -> String {
    let key = ["a", "b", "c", "d"][random.random_range(0..4)];
    let number = random.random_range(0..9);
    match random.random_range(0..14) {
        0 => format!("SET {key} {number}"),
        1 | 2 => format!("INCR {key}"),
        3 | 4 => format!("GET {key}"),
        5 => format!("DEL {key}"),
        6 => format!("LPUSH l{key} {number}"),
        7 => format!("LLEN l{key}"),
        8 => format!("LPUSH {key} {number}"),
        9 => format!("MGET {key} a"),
        10 => format!("SELECT {}", number % 2),
        11 => "PING".into(),
        12 => "GET".into(),
        _ => format!("EXISTS {key} b"),
    }
}

fn pipeline(random: &mut StdRng) -> Vec<String> {
    let mut commands = Vec::new();
    for _ in 0..random.random_range(1..30) {
        if random.random_bool(0.6) {
            commands.push(command(random));
            continue;
        }
        if random.random_bool(0.1) {
            commands.push("WATCH a".into());
        }
        commands.push("MULTI".into());
        commands.extend((0..random.random_range(0..5)).map(|_| command(random)));
        commands.push(if random.random_bool(0.95) { "EXEC" } else { "DISCARD" }.into());
    }
    commands
}

/// Mostly writes that each need a round of their own, on keys of all partitions.
fn writes(random: &mut StdRng) -> Vec<String> {
    let write = |random: &mut StdRng| {
        let [key, other, number] = [(); 3].map(|()| random.random_range(0..40));
        match random.random_range(0..14) {
            0..=2 => vec![format!("RPUSH l{key} {number}")],
            3 => vec![format!("LPUSH l{key} {number}"), format!("LTRIM l{key} 0 2"), format!("LLEN l{key}")],
            4 => vec![format!("LPOP l{key}")],
            5 => vec![format!("ZADD z{key} {number} {other}"), format!("ZCARD z{key}")],
            6 | 7 => vec![format!("MSET s{key} {number} s{other} x")],
            8 => vec![format!("DEL s{key} l{other} z{number}")],
            9 => vec![format!("INCR s{key}")],
            10 => vec![format!("SADD s{key} {number}")],
            11 => vec![format!("SET s{key} {number} GET")],
            12 => vec![format!("RPOPLPUSH l{key} l{other}")],
            _ if number % 4 == 0 => vec![command(random)],
            _ => vec![format!("MSET s{key} {number} s{other}")],
        }
    };
    let mut commands = Vec::new();
    for _ in 0..random.random_range(1..60) {
        let is_transaction = random.random_bool(0.2);
        commands.extend(is_transaction.then(|| "MULTI".into()));
        (0..if is_transaction { 3 } else { 1 }).for_each(|_| commands.extend(write(random)));
        commands.extend(is_transaction.then(|| "EXEC".into()));
    }
    commands
}

fn assert_answered_as_by_redis(flags: &[&str], turns: usize, pipeline: fn(&mut StdRng) -> Vec<String>) {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server is not installed") };
    let mut redis = redis.connect().unwrap();
    let cluster = Cluster::start(3, flags);
    let mut clients: Vec<Client> = (0..3).map(|node| cluster[node].connect().unwrap()).collect();
    let seed = rand::random();
    let mut random = StdRng::seed_from_u64(seed);
    for turn in 0..turns {
        let commands = pipeline(&mut random);
        // Each client has its own database, so all begin with the same one.
        let commands: Vec<String> = std::iter::once("SELECT 0".into()).chain(commands).collect();
        let expected = ask(&mut redis, &commands);
        let answers = ask(&mut clients[turn % 3], &commands);
        for ((command, expected), answer) in commands.iter().zip(&expected).zip(&answers) {
            assert_eq!(answer, expected, "{command} in turn {turn}, seed {seed}: {commands:?}");
        }
    }
}

#[test]
fn transactions_among_other_commands_are_answered_as_by_redis() {
    assert_answered_as_by_redis(&[], 300, pipeline);
}

#[test]
fn writes_that_share_their_rounds_are_answered_as_by_redis() {
    assert_answered_as_by_redis(&["--keys", "spread"], 100, writes);
}

/// The entries of all logs, as far as any replica has applied them.
fn log_entries(cluster: &Cluster) -> u64 {
    let mut applied = BTreeMap::new();
    for page in (0..cluster.len()).map(|node| cluster[node].http("/metrics").unwrap().1) {
        for line in page.lines().filter_map(|line| line.strip_prefix("larder_partition_applied_index{")) {
            let (partition, index) = line.split_once(' ').unwrap();
            let highest: &mut u64 = applied.entry(partition.to_owned()).or_default();
            *highest = index.parse::<u64>().unwrap().max(*highest);
        }
    }
    applied.values().sum()
}

#[test]
fn writes_on_many_partitions_take_few_log_entries() {
    let cluster = Cluster::start(4, &["--affinity-learning", "no"]);
    let mut client = cluster[3].connect().unwrap();
    let each = |lines: &[&str]| -> Vec<String> {
        (0..600).flat_map(|at| lines.iter().map(move |line| line.replace('#', &at.to_string()))).collect()
    };
    let members = Vec::from_iter((0..5_000).map(|at| format!("member{at}"))).join(" ");
    ask(&mut client, &[format!("SADD large {members}"), "SADD small member1".into()]);
    // One by one, each of the 600 passes would take at least one entry.
    let cases = [
        (each(&["SET string# a"]), 200),
        (each(&["GET a#", "SET b# a"]), 300),
        (each(&["RPUSH list# a", "EXPIRE list# 1000"]), 200),
        (each(&["SADD set# a", "SCARD set#"]), 200),
        (each(&["SET job# a", "SADD queue #"]), 200),
        (each(&["MSET a# 1 b# 2", "DEL a# c#"]), 200),
        (each(&["MULTI", "INCR a#", "HSET hash# field 1", "EXEC"]), 300),
        (vec!["SINTERSTORE both large small".into()], 10),
        (vec!["EVAL for\ti=1,600\tdo\tredis.call('incr','n'..i)\tend 0".into()], 150),
    ];
    for (commands, entries_max) in cases {
        // Rebalancing and elections add entries, too.
        wait_until(&commands[..4.min(commands.len())].join(", "), LIMIT, || {
            let before = log_entries(&cluster);
            let replies = ask(&mut client, &commands);
            assert!(replies.iter().flatten().all(|reply| !reply.starts_with("ERR")), "{replies:?}");
            let entries = log_entries(&cluster).saturating_sub(before);
            if (1..=entries_max).contains(&entries) { Ok(()) } else { Err(format!("{entries} entries")) }
        });
    }
}

#[test]
fn a_blocked_client_gets_an_element_that_its_pipeline_trims_later() {
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    let [mut producer, mut worker] = [0, 1].map(|node| cluster[node].connect().unwrap());
    ask(&mut producer, &vec!["SET warm 1".to_owned(); 500]);
    worker.queue(&[b"BRPOP", b"queue3", b"0"]);
    worker.flush().unwrap();
    wait_until("the worker is blocked", LIMIT, || match producer.words("CLIENT LIST").unwrap().text() {
        list if list.contains("flags=b") => Ok(()),
        list => Err(list),
    });
    // The reply to this write follows the worker's wait at the leader.
    ask(&mut cluster[1].connect().unwrap(), &["LPOP queue3".into()]);
    let push = |at: usize| [format!("LPUSH queue{} job{}", at % 8, at / 8), format!("LTRIM queue{} 0 0", at % 8)];
    ask(&mut producer, &Vec::from_iter((0..16).flat_map(push)));
    assert_eq!(worker.read().unwrap().elements()[1].text(), "job0");
}

#[test]
fn transactions_on_several_slots_share_log_entries_in_single_partition_mode() {
    let cluster = Cluster::start(3, &["--keys", "together"]);
    let mut client = cluster[1].connect().unwrap();
    let transaction = |at| ["MULTI".into(), format!("INCR a{at}"), format!("INCR b{at}"), "EXEC".into()];
    let commands = Vec::from_iter((0..600).flat_map(transaction));
    wait_until("600 transactions take few entries", LIMIT, || {
        let before = log_entries(&cluster);
        let replies = ask(&mut client, &commands);
        assert!(replies.iter().skip(3).step_by(4).all(|reply| *reply == replies[3] && reply.len() == 3), "{replies:?}");
        let entries = log_entries(&cluster).saturating_sub(before);
        let is_together = client.words("LARDER STATUS JSON").unwrap().text().contains(r#""together":true"#);
        if is_together && (1..=60).contains(&entries) { Ok(()) } else { Err(format!("{entries} entries")) }
    });
}

/// The replies of transactions that share their rounds exceed the limit of one request, but those of each do not.
#[test]
fn pipelined_transactions_each_have_the_limit_of_a_request() {
    let cluster = Cluster::start(3, &[NO_COMPRESSION, "--maxmemory", "32mb", "--keys", "spread"]);
    let mut client = Client::connect(cluster[0].address(), LIMIT).unwrap();
    let value = vec![b'x'; 1 << 20];
    assert_eq!(client.command(&[b"SET", b"long", &value]).unwrap().text(), "OK");
    ask(&mut client, &vec!["SET short 1".to_owned(); 2_000]);
    let transaction = |at| ["MULTI".into(), "GET long".into(), format!("INCR counter{at}"), "EXEC".into()];
    for reply in ask(&mut client, &Vec::from_iter((0..50).flat_map(transaction))).iter().skip(3).step_by(4) {
        assert_eq!((reply[1].len(), &reply[2][..]), (value.len(), "1"));
    }
}

/// A transaction that exceeds another node's memory budget is refused, without affecting the reads and transactions
/// around it.
#[test]
fn a_transaction_without_memory_takes_no_others_along() {
    let cluster = Cluster::start(3, &["--maxmemory-policy", "noeviction"]);
    cluster[1].connect().unwrap().words("SET {t}k v").unwrap();
    cluster[0].connect().unwrap().words("CONFIG SET maxmemory 1").unwrap();
    let commands = [
        "GET {t}k",
        "MULTI",
        "GET {t}k",
        "EXEC",
        "MULTI",
        "SET {t}k w",
        "EXEC",
        "MULTI",
        "DEL {t}x",
        "EXEC",
        "GET {t}k",
    ];
    let commands = commands.map(str::to_owned);
    for node in 1..3 {
        let mut client = cluster[node].connect().unwrap();
        wait_until("a replica without memory holds up writes", LIMIT, || match client.words("SET {t}k v") {
            Ok(Value::Error(error)) if error.starts_with("OOM") => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let answers = ask(&mut client, &commands);
        let answer = |at: usize| answers[at].join(" ");
        assert_eq!([answer(0), answer(3), answer(9), answer(10)], ["v", "* v", "* 0", "v"], "{answers:?}");
        assert!(answer(6).starts_with("EXECABORT"), "{answers:?}");
    }
}

/// After many short replies, a node forwards many commands at once. Their replies together exceed the limit of one
/// request.
#[test]
fn long_replies_behind_short_ones_arrive_at_every_node() {
    const SHORT: usize = 3000;
    const LONG: usize = 60;
    let cluster = Cluster::start(3, &[NO_COMPRESSION, "--maxmemory", "32mb"]);
    let value = vec![b'x'; 1 << 20];
    assert_eq!(cluster[0].connect().unwrap().command(&[b"SET", b"{t}long", &value]).unwrap().text(), "OK");
    for node in 0..3 {
        let mut client = Client::connect(cluster[node].address(), LIMIT).unwrap();
        (0..SHORT).for_each(|_| client.queue(&[b"GET", b"{t}none"]));
        client.queue(&[b"SET", b"{t}written", b"1"]);
        (0..LONG).for_each(|_| client.queue(&[b"GET", b"{t}long"]));
        client.flush().unwrap();
        let replies = (0..SHORT + 1 + LONG).map(|_| client.read().unwrap());
        assert_eq!(replies.filter(|reply| reply.text().len() == value.len()).count(), LONG, "node {node}");
    }
}

/// Stores large jobs, each followed in the pipeline by the command that `announce` gives. Another client finds every
/// job as soon as `learn` has told it of that job.
fn assert_stored_before_announced([producer, worker]: &mut [Client; 2], name: &str, announce: &str, learn: &str) {
    let body = vec![b'x'; 60_000];
    for number in 0..40 {
        let (job, fill) = (format!("{name}:job{number}"), |line: &str| line.replace('#', &format!("{name}{number}")));
        producer.queue(&[b"HSET", job.as_bytes(), b"body", &body]);
        let announcement = fill(announce);
        producer.queue(&announcement.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        producer.flush().unwrap();
        let begun = Instant::now();
        // No pause between the attempts: the job would arrive meanwhile.
        while worker.words(&fill(learn)).unwrap().integer() == 0 {
            assert!(begun.elapsed() < LIMIT, "{announcement} has no effect");
        }
        assert_eq!(worker.words(&format!("EXISTS {job}")).unwrap().integer(), 1, "{announcement}");
        assert!([(); 2].map(|()| producer.read().unwrap()).iter().all(|reply| reply.integer() == 1));
    }
}

#[test]
fn a_job_is_stored_before_it_is_announced() {
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    let mut clients = [0, 1].map(|node| cluster[node].connect().unwrap());
    assert_stored_before_announced(&mut clients, "list", "LPUSH # 1", "LLEN #");
    assert_stored_before_announced(&mut clients, "sorted", "ZADD # 1 a", "ZCARD #");
    assert_stored_before_announced(&mut clients, "script", "EVAL return(redis.call('INCR',KEYS[1])) 1 #", "EXISTS #");
    assert_stored_before_announced(&mut clients, "string", "INCR #", "EXISTS #");
    assert_eq!(cluster[0].connect().unwrap().words("CONFIG SET pipeline-order queues").unwrap().text(), "OK");
    assert_stored_before_announced(&mut clients, "queue", "LPUSH # 1", "LLEN #");
    for line in ["CONFIG SET pipeline-order per-key", "CLIENT PIPELINE-ORDER STRICT"] {
        assert_eq!(clients[0].words(line).unwrap().text(), "OK");
    }
    assert_stored_before_announced(&mut clients, "own", "INCR #", "EXISTS #");
}

/// One client raises counters in their order, and another reads them in the opposite one. On one Redis, no counter that
/// is read later can be lower.
#[test]
fn pipelined_reads_and_writes_keep_their_order_on_five_nodes() {
    let cluster = Cluster::start(5, &["--affinity-learning", "no"]);
    for (count, raise, read) in [(2, "INCR #", "GET #"), (16, "INCR #", "GET #"), (8, "HINCRBY # n 1", "HVALS #")] {
        let keys = Vec::from_iter((0..count).map(|at| format!("counter:{count}:{at}")));
        let writes = Vec::from_iter(keys.iter().map(|key| raise.replace('#', key)));
        let reads = Vec::from_iter(keys.iter().rev().map(|key| read.replace('#', key)));
        let mut writer = cluster[0].connect().unwrap();
        ask(&mut writer, &writes);
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| (0..200).for_each(|_| _ = ask(&mut writer, &writes)));
            let mut readers = [1, 3, 4].map(|node| cluster[node].connect().unwrap());
            while !writing.is_finished() {
                for reader in &mut readers {
                    let values = ask(reader, &reads).into_iter().map(|reply| reply.last().unwrap().parse().unwrap());
                    let values: Vec<u64> = values.collect();
                    assert!(values.is_sorted(), "{reads:?}: {values:?}");
                }
            }
        });
    }
}

#[test]
fn a_pipeline_of_reads_takes_few_requests_between_nodes() {
    let cluster = Cluster::start(5, &[]);
    let mut client = cluster[4].connect().unwrap();
    ask(&mut client, &Vec::from_iter((0..300).map(|at| format!("HSET user:{at} name {at}"))));
    let reads = Vec::from_iter((0..300).map(|at| format!("HVALS user:{at}")));
    let batched = || {
        let page = cluster[4].http("/metrics").unwrap().1;
        page.lines().find_map(|line| line.strip_prefix("larder_distributed_reads_total ")?.parse::<u64>().ok()).unwrap()
    };
    wait_until("the reads are batched", LIMIT, || {
        let before = batched();
        for (at, reply) in ask(&mut client, &reads).iter().enumerate() {
            assert_eq!(reply.last(), Some(&at.to_string()));
        }
        if batched() - before > 250 { Ok(()) } else { Err(format!("{} of them", batched() - before)) }
    });
}
