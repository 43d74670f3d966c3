//! Keyspace notifications and client-side caching invalidations for changes on other nodes.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Value, wait_until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 40;

#[test]
fn keyspace_notifications_arrive_once_on_every_node() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    // The setting is changed at one node, and a node that joins later learns it.
    assert_eq!(client.words("CONFIG SET notify-keyspace-events Egx").unwrap().text(), "OK");
    let late = cluster.add();
    cluster.wait_ready();
    wait_until("the new node knows which events to publish", LIMIT, || {
        let setting = cluster[late].connect().unwrap().words("CONFIG GET notify-keyspace-events").unwrap();
        if setting.elements()[1].text() == "gxE" { Ok(()) } else { Err(format!("{setting:?}")) }
    });
    let mut subscribers: Vec<Client> = (0..=late)
        .map(|node| {
            let mut client = Client::connect(cluster[node].address(), LIMIT).unwrap();
            client.words("PSUBSCRIBE __keyevent@0__:*").unwrap();
            client
        })
        .collect();
    for number in 0..KEYS {
        let mut client = cluster[number % 3].connect().unwrap();
        client.words(&format!("SET key{number} 1 PX 50")).unwrap();
    }
    for (node, subscriber) in subscribers.iter_mut().enumerate() {
        let mut heard: Vec<String> = (0..2 * KEYS)
            .map(|_| {
                let message = subscriber.read().unwrap();
                let [.., channel, key] = message.elements() else { panic!("{message:?}") };
                format!("{} {}", channel.text().rsplit(':').next().unwrap(), key.text())
            })
            .collect();
        heard.sort();
        let mut expected: Vec<String> =
            (0..KEYS).flat_map(|number| [format!("expire key{number}"), format!("expired key{number}")]).collect();
        expected.sort();
        assert_eq!(heard, expected, "node {node}");
    }
}

/// A single node expires and evicts keys without log entries.
#[test]
fn a_single_node_notifies_of_expiry_and_eviction() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--notify-keyspace-events", "Exe"]);
    let (mut client, mut subscriber) = (cluster[0].connect().unwrap(), cluster[0].connect().unwrap());
    subscriber.words("PSUBSCRIBE __keyevent@0__:*").unwrap();
    let event = |message: Value| message.elements()[2].text();
    let (mut keeper, _) = wait_until("the key is read while it is alive", LIMIT, || {
        let mut keeper = CachingClient::connect(&cluster, 0);
        client.words("SET key 1 PX 100").unwrap();
        let reply = keeper.reads.words("GET key").unwrap();
        keeper.kept = (reply != Value::Bulk(None)).then(|| reply.text());
        assert_eq!(event(subscriber.read().unwrap()), "__keyevent@0__:expired");
        if keeper.kept.is_some() { Ok(keeper) } else { Err("too late") }
    });
    assert_eq!(keeper.value(), "1");
    keeper.hear();
    assert_eq!(keeper.kept, None);
    let info = client.words("INFO memory").unwrap().text();
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse::<u64>().ok()).unwrap();
    client.words(&format!("CONFIG SET maxmemory {} maxmemory-policy allkeys-lru", used + 500_000)).unwrap();
    let value = "v".repeat(1000);
    (0..2000).for_each(|number| drop(client.words(&format!("SET filler{number} {value}")).unwrap()));
    assert_eq!(event(subscriber.read().unwrap()), "__keyevent@0__:evicted");
}

/// A client with a client-side cache.
struct CachingClient {
    reads: Client,
    hears: Client,
    kept: Option<String>,
}

impl CachingClient {
    fn connect(cluster: &Cluster, node: usize) -> Self {
        let mut hears = Client::connect(cluster[node].address(), LIMIT).unwrap();
        let id = hears.words("CLIENT ID").unwrap().integer();
        hears.words("SUBSCRIBE __redis__:invalidate").unwrap();
        let mut reads = cluster[node].connect().unwrap();
        assert_eq!(reads.words(&format!("CLIENT TRACKING ON REDIRECT {id}")).unwrap().text(), "OK");
        Self { reads, hears, kept: None }
    }

    /// Returns the cached value, fetching it on a miss.
    fn value(&mut self) -> String {
        if self.kept.is_none() {
            let (value, _) = wait_until("a leader answers", LIMIT, || match self.reads.words("GET key").unwrap() {
                Value::Bulk(Some(value)) => Ok(String::from_utf8_lossy(&value).into_owned()),
                other => Err(format!("{other:?}")),
            });
            self.kept = Some(value);
        }
        self.kept.clone().unwrap()
    }

    /// Waits for an invalidation and drops the value. Fails if none arrives.
    fn hear(&mut self) {
        let message = self.hears.read().expect("an invalidation arrives");
        let is_concerned = match &message.elements()[2] {
            Value::Array(Some(keys)) => keys.iter().any(|key| key.text() == "key"),
            _ => true,
        };
        if is_concerned {
            self.kept = None;
        }
    }
}

#[test]
fn cached_values_are_invalidated_under_any_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let write = |cluster: &Cluster, node: usize, value: &str| {
        wait_until("a write is answered", LIMIT, || {
            match cluster[node].connect().and_then(|mut client| client.words(&format!("SET key {value}"))) {
                Ok(Value::Simple(_)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    write(&cluster, 0, "first");
    let mut keepers: Vec<CachingClient> =
        [0, 1, 2, 1, 2].into_iter().map(|node| CachingClient::connect(&cluster, node)).collect();
    for round in 0..60 {
        if round == 30 {
            // Every partition that it led gets another leader.
            cluster[0].kill();
            keepers.remove(0);
        }
        keepers.iter_mut().for_each(|keeper| drop(keeper.value()));
        let value = format!("round{round}");
        write(&cluster, if round < 30 { round % 3 } else { 1 + round % 2 }, &value);
        for keeper in &mut keepers {
            while keeper.value() != value {
                keeper.hear();
            }
        }
    }
}

/// The stream has what a disconnected client missed: every acknowledged change, in order.
#[test]
fn events_are_kept_together_with_their_changes_while_a_leader_fails() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[1].connect().unwrap();
    let set =
        "CONFIG SET notify-keyspace-events gx$ notify-keyspace-stream events notify-keyspace-stream-max-len 100000";
    assert_eq!(client.words(set).unwrap().text(), "OK");
    let mut answered = Vec::new();
    for number in 0..600 {
        if number == 300 {
            cluster[0].kill();
        }
        let node = if number < 300 { number % 3 } else { 1 + number % 2 };
        let line = format!("SET key{number} 1 PX 5");
        let written = cluster[node].connect().and_then(|mut client| client.words(&line));
        if matches!(written, Ok(Value::Simple(_))) {
            answered.push(format!("key{number}"));
        }
    }
    assert!(answered.len() > 400, "{}", answered.len());
    let entries = |client: &mut Client| -> Vec<(String, String)> {
        let reply = client.words("XRANGE events - +").unwrap();
        let fields = reply.elements().iter().map(|entry| entry.elements()[1].elements().to_vec());
        fields.map(|fields| (fields[1].text(), fields[3].text())).collect()
    };
    wait_until("all keys are gone", LIMIT, || {
        let (kept, last) = (entries(&mut client), answered.last().unwrap());
        match kept.iter().any(|(event, key)| event == "expired" && key == last) {
            true => Ok(()),
            false => Err(format!("{:?}", kept.last())),
        }
    });
    let kept = entries(&mut client);
    for event in ["set", "expire", "expired"] {
        let mut keys: Vec<&String> = kept.iter().filter(|(name, _)| name == event).map(|(_, key)| key).collect();
        let count = keys.len();
        keys.sort_unstable();
        keys.dedup();
        assert_eq!(keys.len(), count, "{event}: one for each change");
        let missing: Vec<_> = answered.iter().filter(|key| !keys.contains(key)).collect();
        assert!(missing.is_empty(), "{event}: {missing:?}");
    }
    let mut digests: Vec<String> = Vec::new();
    for node in [1, 2] {
        digests.push(format!("{:?}", entries(&mut cluster[node].connect().unwrap())));
    }
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn the_stream_is_refused_where_it_would_miss_events() {
    const SET: &str = "CONFIG SET notify-keyspace-events A notify-keyspace-stream events";
    let small = Cluster::start(3, &[]);
    assert_eq!(small[0].say(SET), "OK");
    let refusal = small[1].say("LARDER KEYS SPREAD");
    assert!(refusal.contains("notify-keyspace-stream needs single-partition mode"), "{refusal}");
    assert_eq!([small[2].say("SET a 1"), small[2].say("XLEN events")], ["OK", "1"]);
    drop(small);

    let flags = ["--partitions=12", "--notify-keyspace-events", "A", "--notify-keyspace-stream", "events"];
    let large = Cluster::start(4, &flags);
    large.wait_balanced();
    assert!(large[0].say("SET a 1").starts_with("MISCONF notify-keyspace-stream"));
    wait_until("status names the cause", LIMIT, || {
        let status = large[0].say("LARDER STATUS");
        status.contains("notify-keyspace-stream stores no events").then_some(()).ok_or(status)
    });
    assert_eq!([large[0].say("PUBLISH news x"), large[0].say("PFCOUNT a")], ["0", "0"]);
    assert_eq!(
        large[0].connect().unwrap().command(&[b"CONFIG", b"SET", b"notify-keyspace-stream", b""]).unwrap().text(),
        "OK"
    );
    assert!(large[0].say(SET).contains("larder keys together"));
    assert_eq!([large[0].say("SET a 1"), large[0].say("EXISTS events")], ["OK", "0"]);
    large[0].wait_reply("LARDER KEYS TOGETHER", "OK");
    large[0].wait_reply(SET, "OK");
    assert_eq!([large[3].say("SET b 1"), large[3].say("XLEN events")], ["OK", "1"]);
}
