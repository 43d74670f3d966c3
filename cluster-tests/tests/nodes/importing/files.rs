//! Imports of append-only files, and of RDB files of recent versions.

use super::*;
use std::fs;

pub(super) fn import_bytes(bytes: &[u8], node: SocketAddr) -> (Option<i32>, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, bytes).unwrap();
    import(file.path().display(), node, &[])
}

#[test]
fn an_appendonlydir_is_read_by_its_manifest() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    for preamble in ["yes", "no"] {
        let flags = ["--appendonly", "yes", "--aof-timestamp-enabled", "yes", "--aof-use-rdb-preamble", preamble];
        let Ok(redis) = RedisServer::start_with(false, &flags.map(String::from)) else {
            return leave_out("redis-server");
        };
        let mut there = redis.connect().unwrap();
        (0..50).for_each(|number| write(&mut there, number));
        there.words("BGREWRITEAOF").unwrap();
        wait_until("the AOF is rewritten", TIMEOUT, || {
            let info = there.words("INFO persistence").unwrap().text();
            if info.contains("aof_rewrite_in_progress:0") { Ok(()) } else { Err(info) }
        });
        (50..100).for_each(|number| write(&mut there, number));
        let (expected, _) = wait_until("the brief keys have expired", TIMEOUT, || {
            Some(content(redis.address())).filter(|all| !all.iter().any(|key| key.contains("brief"))).ok_or("not yet")
        });
        let directory = redis.directory().join("appendonlydir");
        assert_ends(import(directory.display(), node, &[]), 0, "commands replayed: ");
        assert_eq!(content(node), expected);
        assert_ends(import(directory.display(), node, &["--replace"]), 1, "needs an empty cluster");
        here.words("FLUSHALL").unwrap();
        fs::remove_file(directory.join("appendonly.aof.2.incr.aof")).unwrap();
        assert_ends(import(directory.display(), node, &[]), 1, "appendonly.aof.2.incr.aof");
        assert_eq!(number(&mut here, "DBSIZE"), 0);
    }
}

#[test]
fn expiry_times_count_only_at_the_end_of_an_aof() {
    let cluster = Cluster::start(1, &[]);
    let mut here = cluster[0].connect().unwrap();
    let preamble = rdb(b"\xfc\x10\x27\0\0\0\0\0\0\0\x05login\x01v\xfe\x02\0\x05other\x01v");
    let commands = encoded(&[
        "PEXPIREAT login 4102444800000",
        "SET counter 1 PXAT 10000",
        "INCR counter",
        "SET kept 1 PXAT 10000",
        "INCR kept",
        "PERSIST kept",
        "HSETEX hash PXAT 10000 FIELDS 2 gone 1 kept 1",
        "HPERSIST hash FIELDS 1 kept",
    ]);
    assert_ends(import_bytes(&[preamble, commands].concat(), cluster[0].address()), 0, "expired, and left out: 1");
    assert_eq!(number(&mut here, "PEXPIRETIME login"), 4_102_444_800_000);
    assert_eq!((number(&mut here, "EXISTS counter"), number(&mut here, "HLEN hash")), (0, 1));
    assert_eq!(here.words("GET kept").unwrap().text(), "2");
}

#[test]
fn an_aof_that_is_not_whole_is_named() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    let whole = encoded(&["SET a 1", "SET b 2"]);
    assert_ends(import_bytes(&whole[..whole.len() - 3], node), 1, "truncated: the command at byte 27");
    assert_ends(import_bytes(&encoded(&["SET a 1", "MULTI", "SET b 2"]), node), 1, "has no EXEC");
    assert_ends(import_bytes(&[&whole[..], &[0; 9], &whole].concat(), node), 1, "damaged at byte 54");
    assert_ends(import_bytes(b"", node), 1, "no RDB file");
    assert_eq!(number(&mut here, "DBSIZE"), 0);
    assert_ends(import_bytes(&encoded(&["ARSET array 0 x", "SET a 1"]), node), 1, "could not be replayed: 1");
    assert_eq!(number(&mut here, "DBSIZE"), 1);
}

#[test]
fn key_metadata_and_hash_templates_are_read() {
    let cluster = Cluster::start(1, &[]);
    let mut here = cluster[0].connect().unwrap();
    let file = rdb(b"\xf2\x05\x02\x01a\x01b\
                     \x1e\x05small\x0d\x0d\0\0\0\x03\0\x05\x01\x01\x01\x02\x01\xff\
                     \xf3\x01name\x02\x07\0\x20\x05large\x05\x011\x012");
    assert_ends(import_bytes(&file, cluster[0].address()), 0, "without their metadata, which only Redis uses: 1");
    for key in ["small", "large"] {
        let values = here.words(&format!("HMGET {key} a b")).unwrap();
        assert_eq!(values.elements().iter().map(Value::text).collect::<Vec<_>>(), ["1", "2"]);
    }
}
