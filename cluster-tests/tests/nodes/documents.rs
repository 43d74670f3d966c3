//! JSON documents and Bloom filters on real nodes.

use cluster_tests::process::{Cluster, Node, run_larder};

/// Four nodes keep the keys spread, so the commands on several keys are distributed transactions.
#[test]
fn they_work_across_partitions_and_survive_a_kill_and_a_backup() {
    let mut cluster = Cluster::start(4, &[]);
    let records: Vec<_> = (0..20_000).map(|at| format!(r#""u{at}":{{"n":{at}}}"#)).collect();
    let script = "redis.call('json.numincrby',KEYS[1],'u7.n',1);return(redis.call('bf.add',KEYS[2],'script'))";
    let mut client = cluster[1].connect().unwrap();
    for (command, expected) in [
        (&format!("JSON.SET large $ {{{}}}", records.join(","))[..], "OK"),
        (r#"JSON.MSET a $ {"u7":{"n":1}} b $ [] large $.u8.n 0"#, "OK"),
        ("JSON.MGET a none large b $.u7.n", "[1] nil [7] []"),
        ("BF.INSERT seen CAPACITY 2 ITEMS x y z", "1 1 1"),
        (&format!("EVAL {script} 2 large seen"), "1"),
        ("EVAL return(redis.call('json.mget',KEYS[1],KEYS[2],'u7.n')) 2 a large", "1 8"),
        ("MULTI", "OK"),
        ("JSON.ARRAPPEND b $ 1 2", "QUEUED"),
        ("JSON.DEL large $.u9", "QUEUED"),
        ("BF.ADD seen multi", "QUEUED"),
        ("JSON.MGET b large $[1]", "QUEUED"),
        ("EXEC", "2 1 1 [2] []"),
        ("JSON.ARRAPPEND b $ 3", "3"),
        // The replicas must apply this effect in RESP3, too.
        ("EVAL redis.setresp(3);return(redis.call('json.arrpop',KEYS[1],'FORMAT','EXPAND','$')) 1 b", "3"),
        ("RENAME large renamed", "OK"),
        ("COPY seen copied", "1"),
    ] {
        assert_eq!(client.words(command).unwrap().shown(), expected, "{}", &command[..command.len().min(80)]);
    }
    let check = |node: &Node| {
        node.wait_reply("JSON.GET renamed $['u7','u8','u9','u19999'].n", "[8,0,19999]");
        node.wait_reply("JSON.GET b", "[1,2]");
        node.wait_reply("BF.MEXISTS copied x z script multi other", "1 1 1 1 0");
    };
    let leader = cluster.foremost_leader();
    cluster[leader].kill();
    check(&cluster[(leader + 1) % 4]);
    cluster[leader].start_again();
    cluster.wait_ready();
    check(&cluster[leader]);

    let directory = tempfile::tempdir().unwrap();
    let (file, node) = (directory.path().join("dump.rdb"), cluster[0].address().to_string());
    for (write, read) in [("backup", "restore"), ("export", "import")] {
        let run = |command| {
            let output = run_larder(&[command, file.to_str().unwrap(), "--node", &node]).unwrap();
            assert!(output.status.success(), "{output:?}");
            assert_eq!(String::from_utf8_lossy(&output.stderr).contains("Bloom module"), command == "export");
        };
        run(write);
        cluster[0].wait_reply("FLUSHALL", "OK");
        run(read);
        check(&cluster[2]);
        std::fs::remove_file(&file).unwrap();
    }
}
