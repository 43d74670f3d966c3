//! The exit code is 0 if everything has arrived, and only then.

use super::*;
use cluster_tests::process::NO_COMPRESSION;

#[test]
fn evicted_keys_are_a_failure_although_they_have_a_ttl() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "12mb"]);
    let (mut there, value) = (redis.connect().unwrap(), "v".repeat(10_000));
    (0..2000).for_each(|number| drop(there.words(&format!("SET key:{number} {value} EX 86400")).unwrap()));
    let node = cluster[0].address();
    assert_ends(import(format!("redis://{}", redis.address()), node, &[]), 1, "maxmemory is too small");
    let following =
        ImportProcess::start_as("incomplete: keys that were evicted", redis.address(), node, &["--replace"]);
    assert_ends(following.switch_over(), 1, "maxmemory is too small");
}

#[test]
fn ttls_and_functions_that_cannot_be_read_are_a_failure() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (cluster[0].address(), format!("redis://reader:secret@{}", redis.address()));
    let mut there = redis.connect().unwrap();
    there.words("SET login v EX 3600").unwrap();
    there.words("ACL SETUSER reader on >secret ~* +@all -pttl -pexpiretime -function").unwrap();
    assert_ends(import(&url, node, &[]), 1, "TTLs cannot be read");
    there.words("ACL SETUSER reader +pttl").unwrap();
    let imported = import(&url, node, &[]);
    assert!(imported.1.contains("users of the source that are not imported: reader."), "{imported:?}");
    assert_ends(imported, 0, "keys imported: 1;");
    assert!(number(&mut cluster[0].connect().unwrap(), "TTL login") > 0);
    let library = b"#!lua name=one\nredis.register_function('one', function() return 1 end)";
    there.command(&[b"FUNCTION", b"LOAD", library]).unwrap();
    assert_ends(import(&url, node, &["--replace"]), 1, "functions cannot be read");
}

#[test]
fn a_count_that_the_source_has_cached_is_no_difference() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let mut there = redis.connect().unwrap();
    let following = ImportProcess::start(redis.address(), cluster[0].address(), &[]);
    there.words("PFADD visitors a b c").unwrap();
    assert_eq!(number(&mut there, "PFCOUNT visitors"), 3);
    assert_ends(following.switch_over(), 0, "");
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "PFCOUNT visitors"), 3);
}

#[test]
fn an_export_fails_if_it_would_leave_out_functions() {
    let cluster = Cluster::start(1, &[]);
    let (mut here, directory) = (cluster[0].connect().unwrap(), tempfile::tempdir().unwrap());
    assert_eq!(here.say("ACL SETUSER reader on >secret ~* +@all -function"), "OK");
    let file = directory.path().join("dump.rdb").display().to_string();
    let export = || larder(cluster[0].address(), &["export", &file, "--user", "reader", "--password", "secret"]);
    assert_ends(export(), 0, "keys written");
    let library = b"#!lua name=one\nredis.register_function('one', function() return 1 end)";
    assert_eq!(here.command(&[b"FUNCTION", b"LOAD", library]).unwrap().text(), "one");
    assert_ends(export(), 1, "FUNCTION LIST");
}
