//! Cluster-wide settings: CONFIG SET at any node, restarts with the same and with edited flags, and what status says.

use cluster_tests::process::{Cluster, View, run_larder, wait_until};
use larder_config::{Change, SETTINGS};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Each cluster-wide setting with a value other than its default. Where commands can show that the leader goes by it:
/// these commands, and a part of the last reply.
const TABLE: &[(&str, &str, &[&str], &str)] = &[
    ("stop-writes-on-bgsave-error", "yes", &[], ""),
    ("repair-after", "301", &[], ""),
    ("min-replicas-to-write", "1", &[], ""),
    ("min-replicas-max-lag", "77", &[], ""),
    ("move-rate", "1073741824", &[], ""),
    ("follower-reads", "no", &[], ""),
    ("read-lease-max-latency", "7", &[], ""),
    ("affinity-learning", "no", &[], ""),
    ("split-after", "3000", &[], ""),
    ("client-maint-notifications", "yes", &[], ""),
    ("maxmemory-policy", "allkeys-lfu", &["SET k 1", "OBJECT FREQ k"], "Integer(5)"),
    ("maxmemory-protect", "@rq k*", &["SET k 1", "OBJECT PROTECTION k"], "k*"),
    ("maxmemory-databases", "3 0 noeviction", &["SELECT 3", "INFO memory"], "maxmemory_policy:noeviction"),
    ("lfu-log-factor", "0", &["SET k 1", "GET k", "GET k", "GET k", "OBJECT FREQ k"], "Integer(8)"),
    ("lfu-decay-time", "0", &[], ""),
    ("busy-reply-threshold", "6000", &[], ""),
    ("pipeline-order", "strict", &[], ""),
    ("timeout", "3600", &[], ""),
    ("proto-max-bulk-len", "1048576", &["SETRANGE k 1048576 x"], "exceeds maximum allowed size"),
    ("client-query-buffer-limit", "2097152", &[], ""),
    ("client-output-buffer-limit", "normal 0 0 0 slave 268435456 67108864 60 pubsub 1048576 0 0", &[], ""),
    ("tracking-table-max-keys", "77", &[], ""),
    ("search-error-texts", "redis-stack", &["FT.SEARCH missing *"], "missing: no such index"),
    ("acllog-max-len", "7", &[], ""),
    ("acl-pubsub-default", "allchannels", &["ACL DELUSER u", "ACL SETUSER u", "ACL GETUSER u"], "&*"),
    ("sentinel-master-names", "shop jobs", &[], ""),
    ("sentinel-replica-role", "slave", &[], ""),
    ("notify-keyspace-events", "sE", &[], ""),
    ("notify-keyspace-stream", "events", &["DEL events", "SADD k a", "XRANGE events - +"], "sadd"),
    ("notify-keyspace-stream-max-len", "77", &[], ""),
    ("slowlog-log-slower-than", "0", &["SLOWLOG RESET", "SET k slow", "SLOWLOG GET"], "slow"),
    ("slowlog-max-len", "77", &[], ""),
    ("slowlog-entry-max-argc", "77", &[], ""),
    ("slowlog-entry-max-string-len", "77", &[], ""),
    ("commandlog-request-larger-than", "1", &["SET k long", "COMMANDLOG GET 9 LARGE-REQUEST"], "long"),
    ("commandlog-large-request-max-len", "77", &[], ""),
    ("commandlog-reply-larger-than", "1", &["LRANGE k 0 1", "COMMANDLOG GET 9 LARGE-REPLY"], "LRANGE"),
    ("commandlog-large-reply-max-len", "77", &[], ""),
    ("latency-monitor-threshold", "77", &[], ""),
    ("key-prefix-delimiter", "/", &[], ""),
    ("hash-max-listpack-entries", "1", &["HSET k a 1 b 2", "OBJECT ENCODING k"], "hashtable"),
    ("hash-max-listpack-value", "2", &["HSET k a 123", "OBJECT ENCODING k"], "hashtable"),
    ("list-max-listpack-size", "1", &["RPUSH k a b", "OBJECT ENCODING k"], "quicklist"),
    ("set-max-intset-entries", "1", &["SADD k 1 2", "OBJECT ENCODING k"], "listpack"),
    ("set-max-listpack-entries", "2", &["SADD k a b c", "OBJECT ENCODING k"], "hashtable"),
    ("set-max-listpack-value", "2", &["SADD k abc", "OBJECT ENCODING k"], "hashtable"),
    ("zset-max-listpack-entries", "1", &["ZADD k 1 a 2 b", "OBJECT ENCODING k"], "skiplist"),
    ("zset-max-listpack-value", "2", &["ZADD k 1 abc", "OBJECT ENCODING k"], "skiplist"),
    ("stream-node-max-bytes", "4000", &[], ""),
    ("stream-node-max-entries", "1", &["XADD k * a 1", "XADD k * a 1", "XTRIM k MAXLEN ~ 1"], "Integer(1)"),
    ("hll-sparse-max-bytes", "1", &["PFADD k a", "STRLEN k"], "Integer(12304)"),
];

fn set(cluster: &Cluster, node: usize, name: &str, value: &str) {
    let reply = cluster[node].connect().unwrap().command(&[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]);
    assert_eq!(reply.unwrap().text(), "OK", "{name}");
}

fn get(cluster: &Cluster, node: usize, name: &str) -> String {
    cluster[node].connect().unwrap().words(&format!("CONFIG GET {name}")).unwrap().elements()[1].text()
}

fn everywhere(cluster: &Cluster, name: &str) -> Vec<String> {
    (0..cluster.len()).map(|node| get(cluster, node, name)).collect()
}

fn restart(cluster: &mut Cluster, node: usize, flags: &[&str]) {
    cluster[node].stop(LIMIT);
    cluster[node].set_flags(flags);
    cluster[node].start_again();
    cluster.wait_ready();
}

fn wait_for_status(cluster: &Cluster, line: &str) {
    wait_until("status names the nodes that disagree", LIMIT, || {
        let output = run_larder(&["status", "--node", &cluster[0].address().to_string()]).unwrap();
        let shown = String::from_utf8_lossy(&output.stdout).into_owned();
        if shown.contains(line) { Ok(()) } else { Err(format!("no `{line}` in {shown}")) }
    });
}

fn assert_in_force(cluster: &Cluster, when: &str) {
    for (name, value, commands, expected) in TABLE {
        assert_eq!(everywhere(cluster, name), [*value; 3], "{name} {when}");
        let mut client = cluster[cluster.foremost_leader()].connect().unwrap();
        client.words("DEL k").unwrap();
        let mut replies = commands.iter().map(|command| client.words(command).unwrap()).collect::<Vec<_>>();
        let last = replies.pop().map(|reply| format!("{reply:?}")).unwrap_or_default();
        assert!(last.contains(expected), "{name} {when}: {last}");
    }
}

#[test]
fn every_setting_that_is_set_at_a_follower_is_in_force_at_the_leader_also_after_restarts() {
    let cluster_wide = SETTINGS.iter().filter(|setting| setting.change == Change::Shared).map(|setting| setting.name);
    // It needs a cluster of another shape: see `one_replica`.
    let cluster_wide = cluster_wide.filter(|name| *name != "on-partition-loss");
    assert_eq!(cluster_wide.collect::<Vec<_>>(), TABLE.iter().map(|row| row.0).collect::<Vec<_>>());
    let flags = ["--keys", "together", "--maxmemory-policy", "allkeys-lru", "--notify-keyspace-events", ""];
    let mut cluster = Cluster::start(3, &flags);
    assert_eq!(cluster[0].connect().unwrap().words("SUNION a b").unwrap().elements().len(), 0);
    let follower = (cluster.foremost_leader() + 1) % 3;
    for (name, value, ..) in TABLE {
        set(&cluster, follower, name, value);
    }
    assert_in_force(&cluster, "after CONFIG SET");
    for node in 0..3 {
        restart(&mut cluster, node, &flags);
        assert_in_force(&cluster, &format!("after a restart of node {node}"));
    }
}

#[test]
fn an_edited_flag_acts_as_config_set_and_status_names_the_other_nodes() {
    let mut cluster = Cluster::start(3, &["--timeout", "100"]);
    let mut early = cluster[2].connect().unwrap();
    assert_eq!(early.words("SELECT 0").unwrap().text(), "OK");
    restart(&mut cluster, 1, &["--timeout", "200", "--databases", "20", "--maxmemory", "1gb"]);
    assert_eq!(everywhere(&cluster, "timeout"), ["200"; 3]);
    for command in ["MULTI", "SELECT 19", "SET key 19", "EXEC"] {
        early.words(command).unwrap();
    }
    assert_eq!(early.words("GET key").unwrap().text(), "19", "an open connection has the new databases");
    assert_eq!(early.words("MOVE key 18").unwrap().integer(), 1);
    let [first, second, third] = [0, 1, 2].map(|node| cluster[node].address());
    wait_for_status(&cluster, "timeout is \"200\" for the cluster; the file or flags say \"100\" at ");
    wait_for_status(&cluster, &format!("maxmemory differs: 1.0 GiB at {second}; no limit at "));
    wait_until("a node without a limit admits that keys are evicted", LIMIT, || {
        let policies = everywhere(&cluster, "maxmemory-policy");
        if policies == ["cache-lru"; 3] { Ok(()) } else { Err(format!("{policies:?} at {first}, {third}")) }
    });
    restart(&mut cluster, 2, &["--timeout", "100"]);
    let late = cluster.add();
    cluster.wait_ready();
    assert_eq!(everywhere(&cluster, "timeout"), ["200"; 4], "neither an old flag nor a new node changes it");
    cluster[late].wait_for(View::Log, "timeout is \"200\" for the cluster, not \"100\"");
}

#[test]
fn without_a_majority_neither_kind_of_setting_changes() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("CONFIG SET maxclients 50 timeout 500").unwrap().text(), "OK");
    assert_eq!(everywhere(&cluster, "timeout"), ["500"; 3]);
    assert_eq!(everywhere(&cluster, "maxclients").iter().filter(|value| *value == "50").count(), 1);
    (1..3).for_each(|node| cluster[node].kill());
    let refusal = format!("{:?}", client.words("CONFIG SET maxclients 60 timeout 600").unwrap());
    assert!(refusal.contains("UNCERTAIN the settings may or may not"), "{refusal}");
    assert_eq!([get(&cluster, 0, "maxclients"), get(&cluster, 0, "timeout")], ["50", "500"]);
    assert_eq!(client.words("CONFIG SET maxclients 70").unwrap().text(), "OK");
}

#[test]
fn a_command_above_the_query_buffer_limit_is_refused() {
    let cluster = Cluster::start(1, &["--client-query-buffer-limit", "1mb"]);
    let set = |bytes| cluster[0].connect().unwrap().command(&[b"SET", b"key", &vec![b'x'; bytes]]);
    assert_eq!(set(1_000_000).unwrap().text(), "OK");
    assert!(set(1_100_000).ok().is_none_or(|reply| reply.shown().contains("too big")));
    assert_eq!(cluster[0].say("STRLEN key"), "1000000");
}
