//! Hot and big keys (LARDER TOP), and per-slot stats (CLUSTER SLOT-STATS).

use cluster_tests::process::{Client, Cluster, wait_until};
use serde_json::Value;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn top(client: &mut Client) -> Value {
    serde_json::from_str(&client.words("LARDER TOP JSON").unwrap().text()).unwrap()
}

/// Waits until the sizes of `keys` keys are known.
pub fn until_counted(client: &mut Client, keys: u64) -> Value {
    let (top, _) = wait_until("all keys are counted", LIMIT, || {
        let top = top(client);
        let counted: u64 = top["prefixes"].as_array().unwrap().iter().map(|row| row["keys"].as_u64().unwrap()).sum();
        if counted == keys { Ok(top) } else { Err(format!("{counted} of {keys}")) }
    });
    top
}

#[test]
fn any_node_shows_the_keys_that_matter_in_all() {
    let cluster = Cluster::start(3, &[]);
    let mut clients: Vec<Client> = (0..3).map(|node| cluster[node].connect().unwrap()).collect();
    for number in 0..300 {
        clients[number % 3].words(&format!("SET user:{number} 1")).unwrap();
        clients[0].words("GET user:0").unwrap();
        clients[1].words(&format!("GET gone:{}", number % 30)).unwrap();
    }
    clients[2].command(&[b"SETRANGE", b"big:\x1b\xff", b"99999", b"x"]).unwrap();
    clients[0].words("RPUSH list a b c").unwrap();
    for client in &mut clients {
        let top = until_counted(client, 302);
        assert_eq!((&top["hot"][0]["key"], &top["big"][0]["key"]), (&"user:0".into(), &"big:\\x1b\\xff".into()));
        assert!(top["big"][0]["bytes"].as_u64().unwrap() >= 100_000);
        let row = |name: &str| top["prefixes"].as_array().unwrap().iter().find(|row| row["prefix"] == name).unwrap();
        let stats = |name: &str| ["keys", "hits", "misses"].map(|stat| row(name)[stat].as_u64().unwrap());
        // Lookups are estimates.
        let ([users, hits, no_misses], [gone, no_hits, misses]) = (stats("user"), stats("gone"));
        assert_eq!((users, no_misses, gone, no_hits, stats("")), (300, 0, 0, 0, [1, 0, 0]));
        assert!((200..400).contains(&hits) && (200..400).contains(&misses), "{top}");
    }
    clients[0].words("ACL SETUSER app on >pw ~user:* +@all").unwrap();
    clients[1].words("AUTH app pw").unwrap();
    let limited = top(&mut clients[1]).to_string();
    assert!(limited.contains("user:0") && !limited.contains("big:") && !limited.contains("gone"), "{limited}");
}

#[test]
fn slots_have_what_is_in_them() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    for number in 0..500 {
        client.words(&format!("SET {{{}}}{number} value", number % 50)).unwrap();
    }
    let mut all = 0;
    for node in 0..3 {
        let ports = cluster[node].ports();
        let mut client = Client::connect((cluster[node].address().ip(), ports.cluster).into(), LIMIT).unwrap();
        let reply = client.words("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 100").unwrap();
        let mut before = i64::MAX;
        for entry in reply.elements() {
            let [slot, stats] = entry.elements() else { panic!("{entry:?}") };
            let (slot, stats) = (slot.integer(), stats.elements());
            let [keys, bytes] = [stats[1].integer(), stats[3].integer()];
            assert!(keys <= before && (bytes > 10 * keys || keys == 0), "{reply:?}");
            assert_eq!(client.words(&format!("CLUSTER COUNTKEYSINSLOT {slot}")).unwrap().integer(), keys);
            (all, before) = (all + keys, keys);
        }
    }
    assert_eq!(all, 500);
}
