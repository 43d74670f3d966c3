//! Tests of [`larder_engine::exec::events`].

use crate::stream::xgroup::CREATE;
use crate::testing::Bench;

#[test]
fn the_first_use_of_a_consumer_creates_it() {
    let mut bench = Bench::new();
    bench.call(&CREATE, "XGROUP CREATE s g 0 MKSTREAM");
    for (line, events) in [
        ("XAUTOCLAIM s g a 0 0", "xgroup-createconsumer s"),
        ("XCLAIM s g a 0 1-1", ""),
        ("XCLAIM s g b 0 1-1", "xgroup-createconsumer s"),
        ("XAUTOCLAIM s other c 0 0", ""),
    ] {
        assert_eq!(bench.events(line), events, "{line}");
    }
}

#[test]
fn replacing_a_value_reports_overwritten() {
    let mut bench = Bench::new();
    for (line, events) in [
        ("SET a 1", "new a, set a"),
        ("MSET a 1 b 2", "overwritten a, set a, new b, set b"),
        ("SET a 2 KEEPTTL", "overwritten a, set a"),
        ("GETSET a 3", "overwritten a, set a"),
        ("INCR a", "incrby a"),
        ("APPEND a 0", "append a"),
        ("SADD s 1", "new s, sadd s"),
        ("SUNIONSTORE a s", "overwritten a, type_changed a, sunionstore a"),
        ("SUNIONSTORE a s", "overwritten a, sunionstore a"),
        ("BITOP NOT a b", "overwritten a, type_changed a, set a"),
        ("COPY b a REPLACE", "new a, overwritten a, copy_to a"),
        ("RENAME s a", "new a, overwritten a, type_changed a, rename_from s, rename_to a"),
        ("SORT s STORE a", "keymiss s, del a"),
    ] {
        assert_eq!(bench.events(line), events, "{line}");
    }
}

#[test]
fn a_hash_whose_last_field_expires_is_deleted() {
    let mut bench = Bench::new();
    bench.events("HSETEX fields PX 5 FIELDS 1 f v");
    bench.events("HSETEX whole PX 5 FIELDS 1 f v");
    bench.events("PEXPIRE whole 5");
    bench.now += 5;
    assert_eq!(bench.events("SET fields v"), "hexpired fields, del fields, new fields, set fields");
    assert_eq!(bench.events("SET whole v"), "expired whole, new whole, set whole");
}

#[test]
fn events_are_called_as_in_redis() {
    let mut bench = Bench::new();
    let mut check = |line: &str, events: &str| {
        assert_eq!(bench.events(line), events, "{line}");
    };
    check("SET k v", "new k, set k");
    check("SET k v EX 5", "overwritten k, set k, expire k");
    check("SET k v PXAT 1", "set k, expire k, expired k");
    check("SET k v PXAT 1", "set k, expire k, expired k");
    check("SET k v", "new k, set k");
    check("GETEX k PXAT 1", "del k");
    check("SET k v EX 5", "new k, set k, expire k");
    check("SET k v NX", "");
    check("INCR n", "new n, incrby n");
    check("GET x", "keymiss x");
    check("RENAME k l", "rename_from k, new l, rename_to l");
    check("GETEX l PERSIST", "persist l");
    check("DEL l x", "del l");
    check("RPUSH a 1 2", "new a, rpush a");
    check("LMOVE a b LEFT RIGHT", "new b, rpush b, lpop a");
    check("RPOPLPUSH a b", "lpush b, rpop a, del a");
    check("LMOVE b b LEFT RIGHT", "rpush b, lpop b");
    check("RENAME b a", "rename_from b, new a, rename_to a");
    check("SORT a STORE c", "new c, sortstore c");
    check("SORT x STORE c", "keymiss x, del c");
    for store in ["SUNIONSTORE c x", "ZINTERSTORE c 1 x", "ZRANGESTORE c x 0 -1"] {
        check(store, "keymiss x");
    }
    check("SADD s 1 2", "new s, sadd s");
    check("SADD s 1 2", "");
    check("SMOVE s t 1", "srem s, new t, sadd t");
    check("SPOP s 5", "spop s, del s");
    check("ZADD z INCR 1 m", "new z, zincr z");
    check("MOVE z 1", "move_from z, new z, move_to z");
    check("XADD x MAXLEN 1 1 f v", "new x, xadd x");
    check("XADD x MAXLEN 1 2 f v", "xadd x, xtrim x");
    check("HSETEX h EX 5 FIELDS 1 f v", "new h, hset h, hexpire h");
    check("HEXPIRE h 0 FIELDS 1 f", "hdel h, del h");
}

#[test]
fn events_of_hashes_name_their_fields() {
    let mut bench = Bench::new();
    for (line, events) in [
        ("HSET k a 1 bb 2 a 3", "new , hset 1:a,2:bb,1:a"),
        ("HSETNX k a 1", ""),
        ("HSETNX k c 1", "hset 1:c"),
        ("HINCRBY k a 1", "hincrby 1:a"),
        ("HINCRBYFLOAT k a 1", "hincrbyfloat 1:a"),
        ("HDEL k c x c", "hdel 1:c"),
        ("HEXPIRE k 100 FIELDS 2 a x", "hexpire 1:a"),
        ("HPERSIST k FIELDS 2 a bb", "hpersist 1:a"),
        ("HGETEX k EX 100 FIELDS 2 a x", "hexpire 1:a"),
        ("HGETEX k EX 100 FIELDS 2 a a", "hexpire 1:a,1:a"),
        ("HSETEX k EXAT 1 FIELDS 2 a 1 z 1", "hset 1:a,1:z, hdel 1:a,1:z"),
        ("HGETDEL k FIELDS 2 bb x", "hdel 2:bb, del "),
        ("HSETEX k EXAT 1 FIELDS 1 a 1", "new , hset 1:a, hdel 1:a, del "),
        ("HSETEX k PX 5 FIELDS 2 e 1 f 1", "new , hset 1:e,1:f, hexpire 1:e,1:f"),
    ] {
        assert_eq!(bench.field_events(line), events, "{line}");
    }
    bench.now += 5;
    assert_eq!(bench.field_events("HSET k g 1"), "hexpired 1:e,1:f, del , new , hset 1:g");
}
