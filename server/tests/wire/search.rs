//! Searches across partitions, in both modes: transactions, scripts, permissions, cursors and FT.DROPINDEX.

use crate::harness::{Node, Wire, until};

const FIRST: &str = "ft.search i * nocontent sortby n limit 0 2";
const CALL_FIRST: &str = "redis.call('ft.search', 'i', '*', 'nocontent', 'sortby', 'n', 'limit', 0, 2)";

/// Runs a test in each mode, on an index of the documents `d:1` to `d:40`.
fn in_both_modes(test: fn(&Node, &mut Wire)) {
    for node in [Node::spread(&[]), Node::alone(&[])] {
        let mut wire = node.connect();
        (1..=40).for_each(|n| assert_eq!(wire.say(&format!("hset d:{n} n {n} t word")), "2"));
        assert_eq!(wire.say("ft.create i prefix 1 d: schema n numeric t text"), "OK");
        // A node that may do so now changes to single-partition mode.
        assert_eq!(wire.say("sunion a b"), "[]");
        test(&node, &mut wire);
    }
}

#[track_caller]
fn assert_has(reply: &str, part: &str) {
    assert!(reply.contains(part), "{reply}");
}

#[test]
fn a_search_covers_all_partitions_and_sees_its_pipeline() {
    in_both_modes(|node, wire| {
        wire.ask(
            b"hset d:0 n 0\r\nft.search i * sortby n limit 0 1\r\ndel d:0\r\nft.search i word limit 0 0\r\n",
            b":1\r\n*3\r\n:41\r\n$3\r\nd:0\r\n*2\r\n$1\r\nn\r\n$1\r\n0\r\n:1\r\n*1\r\n:40\r\n",
        );
        assert_eq!(node.connect_cluster().say(FIRST), "[40 d:1 d:2]");
        assert_has(&wire.say("ft.info i"), "num_docs 40 ");
        assert_has(&wire.say("ft.search other *"), "no such index");
        assert_eq!(node.dispatcher.stats.keyspace_hits.get(), 0);
    });
}

#[test]
fn a_missing_index_is_reported_in_the_words_of_each_library() {
    let node = Node::alone(&[]);
    let mut wire = node.connect();
    for phrase in ["Unknown index name: no such index 'x'", "Unknown Index name", "not found"] {
        assert_has(&wire.say("ft.dropindex x"), phrase);
    }
    assert_eq!(wire.say("config set search-error-texts redis-stack"), "OK");
    let replies = b"-Unknown Index name\r\n-Unknown index name\r\n-x: no such index\r\n";
    wire.ask(b"ft.dropindex x\r\nft.info x\r\nft.search x *\r\n", replies);
}

#[test]
fn transactions_and_scripts_search_their_own_writes() {
    in_both_modes(|_, wire| {
        let reply = wire.exec(&[FIRST, "del d:1", "hset d:0 n 0", FIRST, "rename d:2 d:x", FIRST, "del d:0"]);
        assert_eq!(reply, "[[40 d:1 d:2] 1 1 [40 d:0 d:2] OK [40 d:0 d:x] 1]");
        assert_eq!(wire.eval(&format!("redis.call('del', KEYS[1]) return {CALL_FIRST}"), &["d:x"]), "[38 d:3 d:4]");
        assert_eq!(wire.exec(&["ft.search i word nocontent limit 0 1"]), "[[38 d:10]]");
        assert_has(&wire.exec(&["del d:3", "ft.info i"]), "num_docs 37 ");
        assert_eq!(wire.say("ft.alter i schema add g tag"), "OK");
        assert_eq!(wire.exec(&["hset d:5 g y,x", "ft.tagvals i g"]), "[1 [x y]]");
        assert_has(&wire.exec(&["ft.aggregate i * withcursor"]), "not allowed in a transaction");
        let reply = wire.exec(&["move d:4 1", "swapdb 0 1", FIRST, "swapdb 0 1", FIRST]);
        assert_eq!(reply, "[1 OK [1 d:4] OK [36 d:5 d:6]]");
    });
}

#[test]
fn a_user_needs_all_keys_under_the_prefixes() {
    in_both_modes(|node, wire| {
        for (keys, expected) in [("~d:1*", "NOPERM"), ("%R~d:*", "[40 d:1 d:2]")] {
            assert_eq!(wire.say(&format!("acl setuser u reset on >p +@all {keys}")), "OK");
            let mut user = node.connect();
            assert_eq!(user.say("auth u p"), "OK");
            assert_has(&user.say(FIRST), expected);
            assert_has(&user.exec(&[FIRST]), expected);
            assert_has(&user.exec(&["ping", "exists d:1", FIRST]), expected);
            assert_has(&user.eval(&format!("return {CALL_FIRST}"), &[]), expected);
            assert_has(&user.say("ft.dropindex i dd"), "NOPERM");
        }
    });
}

#[test]
fn cursors_belong_to_an_index_and_a_user_and_are_limited() {
    const OPEN: &str = "ft.aggregate i * load 1 @n sortby 1 @n max 4 withcursor count 1";
    let id_of = |reply: String| reply.trim_end_matches(']').rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    let node = Node::spread(&[]);
    let (mut wire, mut other) = (node.connect(), node.connect());
    (1..=4).for_each(|n| assert_eq!(wire.say(&format!("hset d:{n} n {n}")), "1"));
    for command in ["ft.create i schema n numeric", "ft.create j schema n numeric", "acl setuser u on >p +@all ~*"] {
        assert_eq!(wire.say(command), "OK");
    }
    let id = id_of(wire.say(OPEN));
    assert_has(&other.say(&format!("ft.cursor read i {id}")), &format!("[n 2]] {id}]"));
    assert_has(&wire.say(&format!("ft.cursor read j {id}")), "Cursor not found");
    assert_eq!(other.say("auth u p"), "OK");
    assert_has(&other.say(&format!("ft.cursor del i {id}")), "Cursor not found");
    assert_has(&wire.say(&format!("ft.cursor read i {id} count 9")), "[n 3] [n 4]] 0]");
    assert_has(&wire.say(&format!("ft.cursor read i {id}")), "Cursor not found");

    let ids: Vec<_> = (0..128).map(|_| id_of(wire.say(OPEN))).collect();
    assert_has(&wire.say(OPEN), "Too many cursors");
    assert_eq!(wire.say(&format!("ft.cursor del i {}", ids[0])), "OK");
    assert_ne!(id_of(wire.say(&format!("{OPEN} maxidle 1"))), 0);
    until("the idle cursor is closed", || !wire.say(OPEN).starts_with('-'));
}

#[test]
fn dd_deletes_exactly_the_indexed_documents() {
    in_both_modes(|_, wire| {
        assert_eq!(wire.exec(&["set d:string 1", "hset d:malformed n x", "hset outside n 1"]), "[OK 1 1]");
        // One partition needs several pages.
        assert_eq!(wire.eval("for n = 1, 2000 do redis.call('hset', 'd:{x}' .. n, 'n', n) end", &["x"]), "nil");
        for command in ["ft.create kept schema n numeric", "ft.dropindex kept", "ft.dropindex i dd"] {
            assert_eq!(wire.say(command), "OK");
        }
        assert_eq!(wire.exec(&["dbsize", "exists d:string d:malformed outside"]), "[3 3]");
        assert_has(&wire.say("ft.dropindex i"), "no such index");
    });
}
