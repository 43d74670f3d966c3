//! Requests that would take too much memory or time are refused before they take it.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Node, Value, run_larder, wait_until};
use std::time::Duration;

const MIB: usize = 1 << 20;
/// The container that the manual advises for `maxmemory 64mb`: a quarter and 128 MiB more.
const CONTAINER_BYTES: usize = (64 + 16 + 128) * MIB;

/// The most memory that the process has had resident; `None` where the system does not say.
fn peak_bytes(node: &Node) -> Option<usize> {
    status_bytes(node, "VmHWM:")
}

pub(crate) fn status_bytes(node: &Node, field: &str) -> Option<usize> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid()?)).ok()?;
    let kib: usize = status.split_once(field)?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

#[track_caller]
fn assert_error(reply: &Value, part: &str) {
    let shown = format!("{reply:?}");
    assert!(matches!(reply, Value::Error(text) if text.contains(part)), "{part}: {shown:.200}");
}

fn set(client: &mut Client, key: &str, bytes: usize) {
    assert_eq!(client.command(&[b"SET", key.as_bytes(), &vec![b'x'; bytes]]).unwrap().text(), "OK");
}

#[test]
fn no_value_grows_beyond_maxmemory() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[NO_COMPRESSION, "--maxmemory", "32mb"]);
        let mut client = cluster[nodes - 1].connect().unwrap();
        (0..100).for_each(|key| set(&mut client, &format!("key:{key}"), 10));
        for command in ["SETBIT long 400000000 1", "SETRANGE long 50000000 x", "BITFIELD long SET u8 400000000 1"] {
            assert_error(&client.words(command).unwrap(), "OOM");
        }
        let script = b"return redis.call('SETRANGE', KEYS[1], 50000000, 'x')";
        assert_error(&client.command(&[b"EVAL", script, b"1", b"long"]).unwrap(), "OOM");
        // OOM would say that nothing was written.
        let script = b"redis.call('SETBIT', KEYS[1], 0, 1) return redis.call('SETRANGE', KEYS[1], 50000000, 'x')";
        assert_error(
            &client.command(&[b"EVAL", script, b"1", b"short"]).unwrap(),
            "nothing was changed: the value would be longer",
        );
        assert_eq!(client.words("EXISTS short").unwrap().integer(), 0);
        assert_eq!(client.words("SETBIT short 8000000 1").unwrap().integer(), 0);
        assert_eq!(client.words("DBSIZE").unwrap().integer(), 101);
        // No replica has made the value, either.
        for peak in (0..nodes).filter_map(|node| peak_bytes(&cluster[node])) {
            assert!(peak < 100 * MIB, "{peak}");
        }
    }
}

#[test]
fn no_string_is_padded_beyond_the_limit_of_its_database() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory-databases", "0 4mb allkeys-lru"]);
    let mut client = cluster[0].connect().unwrap();
    set(&mut client, "key", 10);
    for command in ["SETBIT long 40000000 1", "SETRANGE long 5000000 x", "BITFIELD long SET u8 40000000 1"] {
        assert_error(&client.words(command).unwrap(), "OOM");
    }
    assert_eq!(client.words("SETRANGE short 1000 x").unwrap().integer(), 1001);
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 2);
}

#[test]
fn resident_memory_follows_the_limit_with_values_of_all_sizes() {
    let cluster = Cluster::start(1, &["--maxmemory", "64mb", "--save", "", NO_COMPRESSION]);
    let mut client = cluster[0].connect().unwrap();
    let Some(idle) = status_bytes(&cluster[0], "RssAnon:") else { return };
    let mut samples: Vec<usize> = (0..1000)
        .filter_map(|key| {
            // From 4 KiB to 4 MiB, in no order.
            set(&mut client, &format!("key:{key}"), (4096.0 * 1024f64.powf((f64::from(key) * 0.618).fract())) as usize);
            status_bytes(&cluster[0], "RssAnon:")
        })
        .collect();
    // A sample may include the request that was just answered.
    samples.sort_unstable();
    let p90 = samples[samples.len() * 9 / 10] - idle;
    assert!((56 * MIB..70 * MIB).contains(&p90), "{p90}");
}

#[test]
fn a_full_node_stays_within_the_advised_container() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "64mb", "--save", ""]);
    let mut client = cluster[0].connect().unwrap();
    (0..700).for_each(|key| set(&mut client, &format!("filler:{key}"), 100_000));
    let value = vec![b'x'; MIB];
    let refused = |client: &mut Client, command: &[&[u8]], part: &str| {
        assert_error(&client.command(command).unwrap(), part);
        let peak = peak_bytes(&cluster[0]).unwrap_or(0);
        assert!(peak < CONTAINER_BYTES, "{} MiB after {}", peak / MIB, command[0].escape_ascii());
        assert_eq!(client.words("PING").unwrap().text(), "PONG");
    };
    let repeated = |head: &[&'static [u8]], word: &'static [u8], times| [head, &vec![word; times]].concat();

    let keys: Vec<String> = (0..8).map(|key| format!("spread:{key}")).collect();
    keys.iter().for_each(|key| set(&mut client, key, MIB));
    let spread = keys.iter().cycle().take(8 * 35).map(String::as_bytes);
    refused(&mut client, &[&b"MGET"[..]].into_iter().chain(spread).collect::<Vec<_>>(), "reply is longer");

    set(&mut client, "{a}v", MIB);
    refused(&mut client, &repeated(&[b"MGET"], b"{a}v", 1100), "reply is longer");
    client.command(&repeated(&[b"RPUSH", b"{a}list"], b"v", 1100)).unwrap();
    let sort: [&[u8]; 9] = [b"SORT", b"{a}list", b"BY", b"{a}*", b"ALPHA", b"GET", b"{a}*", b"STORE", b"{a}sorted"];
    refused(&mut client, &sort, "OOM");
    refused(&mut client, &sort[..7], "reply is longer");
    refused(&mut client, &[&[&b"RPUSH"[..], b"{a}list"][..], &vec![&value[..]; 250]].concat(), "OOM");

    set(&mut client, "{a}v", MIB);
    for (script, error) in [
        ("local t = {} for i = 1, 500 do t[i] = ARGV[1] end return redis.call('EXISTS', unpack(t))", "arguments"),
        ("local t = {} for i = 1, 500 do t[i] = KEYS[1] end return #redis.call('MGET', unpack(t))", "reply is longer"),
        (
            "local t = {} for i = 1, 500 do t[i] = 0 end \
             for i = 1, 500 do redis.call('SETRANGE', KEYS[1], 0, i) t[i] = redis.call('GET', KEYS[1]) end",
            "not enough memory",
        ),
        ("for i = 1, 500 do redis.call('SET', KEYS[1] .. i, ARGV[1]) end", "the script has written more"),
    ] {
        refused(&mut client, &[b"EVAL", script.as_bytes(), b"1", b"{a}v", &value], error);
    }

    for last in ["STRLEN {a}v", "APPEND {a}v x"] {
        set(&mut client, "{a}v", MIB);
        client.words("MULTI").unwrap();
        (0..1100).for_each(|_| assert_eq!(client.words("GET {a}v").unwrap().text(), "QUEUED"));
        client.words(last).unwrap();
        if last.starts_with("APPEND") {
            refused(&mut client, &[b"EXEC"], "EXECABORT Transaction discarded because of: the reply is longer");
            assert_eq!(client.words("STRLEN {a}v").unwrap().integer() as usize, MIB);
            continue;
        }
        let Value::Array(Some(replies)) = client.words("EXEC").unwrap() else { panic!("EXEC answers an array") };
        assert_eq!(replies[0].text().len(), MIB);
        assert_error(&replies[1099], "reply is longer");
        assert!(replies[1100].integer() as usize >= MIB);
    }

    client.words("MULTI").unwrap();
    let queued = (0..250).map(|_| client.command(&[b"SET", b"{a}v", &value]).unwrap()).last().unwrap();
    assert_error(&queued, "OOM");
    refused(&mut client, &[b"EXEC"], "EXECABORT");
}

#[test]
fn what_was_stored_can_be_read() {
    // Unread replies count as memory, so the value could be evicted for its own reply.
    let cluster =
        Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "100mb", "--maxmemory-policy", "noeviction", "--save", ""]);
    let mut client = cluster[0].connect().unwrap();
    // More than a request may take besides one value.
    set(&mut client, "long", 70 * MIB);
    let commands: [&[&[u8]]; 3] = [&[b"GET", b"long"], &[b"GET", b"long"], &[b"STRLEN", b"long"]];
    commands.iter().for_each(|command| client.queue(command));
    client.flush().unwrap();
    (0..2).for_each(|_| assert_eq!(client.read().unwrap().text().len(), 70 * MIB));
    assert_eq!(client.read().unwrap().integer() as usize, 70 * MIB);
}

#[test]
fn a_long_reply_is_held_once() {
    let cluster = Cluster::start(1, &["--save", ""]);
    let mut client = cluster[0].connect().unwrap();
    set(&mut client, "a", MIB);
    let before = peak_bytes(&cluster[0]).unwrap_or(0);
    let reply = client.words(&format!("MGET{}", " a".repeat(130))).unwrap();
    assert!(matches!(reply, Value::Array(Some(values)) if values.len() == 130));
    let taken = peak_bytes(&cluster[0]).unwrap_or(0).saturating_sub(before);
    assert!(taken < 180 * MIB, "{} MiB", taken / MIB);
}

#[test]
fn fields_get_a_ttl_at_full_memory() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory-policy", "noeviction"]);
    let mut client = cluster[0].connect().unwrap();
    client.words("HSET hash field 1").unwrap();
    set(&mut client, "filler", 12 * MIB);
    assert_eq!(client.words("CONFIG SET maxmemory 6mb").unwrap().text(), "OK");
    assert_error(&client.words("HSET hash other 1").unwrap(), "OOM");
    for command in ["HEXPIRE hash 1000", "HPEXPIRE hash 900000", "HEXPIREAT hash 9000000000"] {
        let reply = client.words(&format!("{command} FIELDS 1 field")).unwrap();
        assert!(matches!(&reply, Value::Array(Some(codes)) if codes[0].integer() == 1), "{reply:?}");
    }
}

#[test]
fn a_step_of_scan_keeps_its_limit() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    client.words(&(0..25_000).fold("MSET".to_owned(), |line, key| line + &format!(" {key} 1"))).unwrap();
    let (mut cursor, mut steps) = ("0".to_owned(), Vec::new());
    while steps.is_empty() || cursor != "0" {
        let reply = client.words(&format!("SCAN {cursor} COUNT 1000000")).unwrap();
        let Value::Array(Some(reply)) = reply else { panic!("{reply:?}") };
        let Value::Array(Some(keys)) = &reply[1] else { panic!("{reply:?}") };
        steps.push(keys.len());
        cursor = reply[0].text();
    }
    assert_eq!(steps, [10_000, 10_000, 5000]);
}

/// Each command takes about a second. If each key were compared with all before it, it would take minutes.
#[test]
fn very_many_keys_are_waited_for_and_watched() {
    let cluster = Cluster::start(1, &[]);
    let mut client = Client::connect(cluster[0].address(), Duration::from_secs(40)).unwrap();
    let keys: String = (0..300_000).map(|key| format!(" {{q}}{key}")).collect();
    assert!(matches!(client.words(&format!("BLPOP{keys} 0.01")).unwrap(), Value::Array(None)));
    assert_eq!(client.words(&format!("WATCH{keys}")).unwrap().text(), "OK");
    set(&mut client, "{q}299999", 1);
    client.words("MULTI").unwrap();
    assert!(matches!(client.words("EXEC").unwrap(), Value::Array(None)));
}

#[test]
fn a_node_knows_from_its_start_that_keys_are_together() {
    let mut cluster = Cluster::start(3, &[]);
    assert_eq!(cluster[0].connect().unwrap().words("LARDER KEYS TOGETHER").unwrap().text(), "OK");
    for _ in 0..3 {
        cluster[2].kill();
        cluster[2].start_again();
        // The first status in which it has a place in the cluster.
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        let status = loop {
            assert!(std::time::Instant::now() < deadline, "the node does not come back");
            let status = cluster[2].connect().and_then(|mut client| client.words("LARDER STATUS VERBOSE"));
            match status.map(|status| status.text()) {
                Ok(status) if status.contains("\nepoch ") && !status.contains("level 0") => break status,
                _ => std::thread::yield_now(),
            }
        };
        assert!(status.contains(", keys together"), "{status}");
        cluster.wait_ready();
    }
}

#[test]
fn the_removal_that_status_advises_is_accepted() {
    let mut cluster = Cluster::start(3, &[]);
    (1..3).for_each(|node| cluster[node].kill());
    let mut client = cluster[0].connect().unwrap();
    let mut advice = String::new();
    wait_until("status advises to remove by force", Duration::from_secs(60), || {
        let status = client.words("LARDER STATUS VERBOSE").unwrap().text();
        let found = status.split('`').find(|part| part.starts_with("larder remove --force-quorum"));
        found.map(|line| line.clone_into(&mut advice)).ok_or_else(|| status.clone())
    });
    let output = run_larder(&advice.split(' ').skip(1).collect::<Vec<_>>()).unwrap();
    assert!(output.status.success(), "{advice}: {}", String::from_utf8_lossy(&output.stderr));
}
