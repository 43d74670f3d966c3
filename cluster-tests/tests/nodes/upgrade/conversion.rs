//! Finishing the upgrade turns either mode of version 0.5 into one partition.

use super::transfers::Transfers;
use super::{CHECKPOINTS, LIMIT, LOG, at_fifth_level, check_replicas, contents, fill, restart_all, upgrade_at};
use cluster_tests::process::{Cluster, NO_COMPRESSION, NO_MERGES_BY_LOAD, Value, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;

const CONVERTED: &str = "the partitions have been converted";

fn store(cluster: &Cluster, count: usize, repeats: usize) {
    let mut client = cluster[0].connect().unwrap();
    for first in (0..count).step_by(1000) {
        for number in first..first + 1000 {
            let value = format!(r#"{{"id":{number},"name":"customer {number}","state":"active"}},"#).repeat(repeats);
            client.queue(&[b"SET", format!("cached:{number}").as_bytes(), value.as_bytes(), b"EX", b"3600"]);
        }
        client.flush().unwrap();
        (0..1000).for_each(|_| assert_eq!(client.read().unwrap().text(), "OK"));
    }
}

fn switch(cluster: &Cluster) {
    ["TOGETHER", "AUTO"].iter().for_each(|word| cluster[0].wait_reply(&format!("LARDER KEYS {word}"), "OK"));
}

fn until(cluster: &Cluster, what: &str, holds: impl Fn(&Json) -> bool) {
    wait_until(what, LIMIT, || Some(cluster[0].status()).filter(&holds).ok_or_else(|| cluster[0].status()));
}

fn has_one_partition(status: &Json) -> bool {
    let ranges = status["partitions"].as_array().unwrap().iter().filter(|it| it["first_slot"] != 16384).count();
    ranges == 1 && status["together"] == true && status["migration_percent"].is_null()
}

fn until_converted(cluster: &Cluster) {
    wait_until(CONVERTED, LIMIT, || {
        (0..3).any(|node| cluster[node].log().contains(CONVERTED)).then_some(()).ok_or("no")
    });
}

fn size(cluster: &Cluster) -> i64 {
    cluster[1].ask("DBSIZE").integer()
}

#[test]
fn a_full_cache_is_converted_under_load_in_either_mode() {
    for (is_switched, compression, repeats) in
        [(true, NO_COMPRESSION, 2), (true, "--compression=auto", 10), (false, NO_COMPRESSION, 2)]
    {
        let flags = [compression, NO_MERGES_BY_LOAD, "--maxmemory=32mb", "--maxmemory-policy=volatile-lru"];
        let Some(mut cluster) = at_fifth_level(3, &[LOG, &flags].concat()) else { return };
        cluster[0].wait_reply("LARDER KEYS SPREAD", "OK");
        fill(&mut cluster[0].connect().unwrap());
        store(&cluster, 400_000, repeats);
        if is_switched {
            switch(&cluster);
        }
        let (before, keys) = (contents(&mut cluster[0].connect().unwrap()), size(&cluster));
        assert!(keys < 390_000, "the cache is full");
        let mut worker = cluster[1].connect().unwrap();
        worker.queue(&[b"BLPOP", b"jobs", b"0"]);
        worker.flush().unwrap();
        let transfers = Transfers::start(cluster.addresses());
        transfers.progress();

        assert!(upgrade_at(&cluster[0], &["--finish"]).0);
        if is_switched {
            wait_until("the masters list their keys meanwhile", LIMIT, || {
                let list = |node: usize| cluster[node].connect_to_cluster_port().unwrap().call("KEYS big*");
                let found: usize = (0..3).map(|node| list(node).elements().len()).sum();
                if found == 3 { Ok(()) } else { Err(found) }
            });
            until_converted(&cluster);
        } else {
            assert_eq!(cluster[0].say("LARDER KEYS AUTO"), "OK");
        }
        until(&cluster, "one partition", has_one_partition);
        transfers.progress();
        transfers.verify(&mut cluster[2].connect().unwrap());
        assert!(size(&cluster) > keys / 100 * 90, "{} of {keys} keys are left", size(&cluster));
        assert_eq!(cluster[2].say("RPUSH jobs one"), "1");
        assert_eq!(worker.read().unwrap().elements()[1].text(), "one");
        check_replicas(&cluster);
        restart_all(&mut cluster, Signal::KILL, None);
        assert_eq!(contents(&mut cluster[2].connect().unwrap()), before, "switched: {is_switched}");
    }
}

#[test]
fn a_conversion_outlasts_crashes() {
    for mode in [LOG, CHECKPOINTS] {
        let Some(mut cluster) = at_fifth_level(3, mode) else { return };
        fill(&mut cluster[0].connect().unwrap());
        store(&cluster, 300_000, 2);
        switch(&cluster);
        let (before, keys) = (contents(&mut cluster[0].connect().unwrap()), size(&cluster));
        // This writes the checkpoints.
        restart_all(&mut cluster, Signal::TERM, None);
        assert!(upgrade_at(&cluster[0], &["--finish"]).0);
        for (percent, signal) in
            [(1, None), (25, Some(Signal::TERM)), (50, Some(Signal::KILL)), (100, Some(Signal::KILL))]
        {
            let has_come = |status: &Json| status["migration_percent"].as_u64() >= Some(percent);
            until(&cluster, "the next stage", |status| has_come(status) || has_one_partition(status));
            if let Some(signal) = signal {
                restart_all(&mut cluster, signal, None);
            } else {
                let leader = cluster.foremost_leader();
                cluster[leader].kill();
                cluster[leader].start_again();
                cluster.wait_ready();
            }
            assert_eq!(size(&cluster), keys, "{mode:?}, at {percent} %");
        }
        until(&cluster, "one partition", has_one_partition);
        check_replicas(&cluster);
        assert_eq!((contents(&mut cluster[2].connect().unwrap()), size(&cluster)), (before, keys), "{mode:?}");
    }
}

#[test]
fn the_event_stream_misses_no_write_during_a_conversion() {
    for nodes in [1, 3] {
        let Some(mut cluster) = at_fifth_level(nodes, &["--save", ""]) else { return };
        store(&cluster, 50_000, 2);
        let settings = "notify-keyspace-events A notify-keyspace-stream events notify-keyspace-stream-max-len 1000000";
        cluster[0].wait_reply(&format!("CONFIG SET {settings}"), "OK");
        assert!(upgrade_at(&cluster[0], &["--finish"]).0);
        let (mut client, mut writes) = (cluster[nodes - 1].connect().unwrap(), 0);
        wait_until(CONVERTED, LIMIT, || {
            let is_over = (0..nodes).any(|node| cluster[node].log().contains(CONVERTED));
            (0..200).for_each(|number| assert_eq!(client.call(&format!("SET key:{number} 1")).text(), "OK"));
            writes += 200;
            is_over.then_some(()).ok_or("not yet")
        });
        assert_eq!(client.call("XLEN events"), Value::Integer(writes));
        // Without files, the partitions begin as at the cluster's birth.
        restart_all(&mut cluster, Signal::KILL, None);
        assert_eq!([cluster[0].say("SET key 1"), cluster[0].say("XLEN events")], ["OK", "1"]);
    }
}
