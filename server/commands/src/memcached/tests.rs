//! What the MC commands share with other commands. `cluster-tests` compares the rest with memcached.

use crate::testing::Bench;
use larder_base::feature_level::FeatureLevel;
use larder_base::limits::HELD_EXPIRY_MS;

/// The fields of an item: flags, CAS token, value, TTL, size, idle time and state.
fn item(bench: &mut Bench, line: &str) -> Vec<String> {
    bench.now += 1;
    let reply = bench.run(line);
    let fields = reply.split_terminator('|').skip(1).filter(|part| !part.starts_with('$'));
    fields.map(|field| field.trim_start_matches(':').to_owned()).collect()
}

fn token(bench: &mut Bench) -> String {
    item(bench, "MC.GET k WITHCAS").remove(1)
}

#[test]
fn every_change_of_the_value_changes_the_token() {
    let (mut bench, mut seen) = (Bench::new(), Vec::new());
    for (line, flags) in [
        ("MC.SET k 1 7 0", "7"),
        ("MC.SET k 1 7 0", "7"),
        ("INCR k", "7"),
        ("APPEND k 0", "7"),
        ("MC.INCR k 0", "7"),
        ("SET k 1", "0"),
        ("MC.SET k 1 4294967295 0", "4294967295"),
    ] {
        bench.run(line);
        let (token, before) = (token(&mut bench), seen.last().cloned().unwrap_or("1".to_owned()));
        assert!(!seen.contains(&token), "{line}");
        assert_eq!(bench.run(&format!("MC.SET k v 0 0 CAS {before}")), "+EXISTS|");
        assert_eq!(item(&mut bench, "MC.TOUCH k 100")[..2], [flags, &token]);
        seen.push(token);
    }
    let token = token(&mut bench);
    bench.expect(&[(&format!("MC.SET k v 0 0 CAS {token}"), ":0|"), ("GET k", "$1|v|"), ("TTL k", ":-1|")]);
}

#[test]
fn expiry_times_follow_the_rule_of_30_days() {
    let mut bench = Bench::new();
    let absolute = format!("MC.SET k v 0 {}", bench.now / 1000 + 77);
    for (line, ttl) in
        [("MC.SET k v 0 2592000", 2_592_000), (&absolute, 77), ("MC.SET k v 0 2592001", -2), ("MC.SET k v 0 -1", -2)]
    {
        bench.expect(&[("SET k v", "+OK|"), (line, ":0|"), ("TTL k", &format!(":{ttl}|"))]);
    }
}

#[test]
fn a_key_of_another_type_is_a_miss_that_can_be_replaced() {
    Bench::new().expect(&[
        ("RPUSH k a", ":1|"),
        ("MC.GET k", "$-1|"),
        ("MC.TOUCH k 1", "$-1|"),
        ("MC.LOOKUP k LEASE 30", "$-1|"),
        ("MC.SET k v 0 0 ADD", "+NOT_STORED|"),
        ("MC.SET k v 0 0 APPEND", "+NOT_STORED|"),
        ("MC.INCR k 1 INITIAL 0 0", "+NON_NUMERIC|"),
        ("TTL k", ":-1|"),
        ("MC.SET k v 0 0", ":0|"),
        ("MC.SET k vv 0 0 APPEND MAXLEN 2", "+TOO_LARGE|"),
    ]);
}

#[test]
fn leases_and_stale_values_are_those_of_cache_get() {
    let mut bench = Bench::new();
    bench.expect(&[("MC.LOOKUP_RO k LEASE 30", "+CLAIM|")]);
    let won = item(&mut bench, "MC.LOOKUP k LEASE 30");
    assert_eq!(won[2..], ["", "30", "0", "0", "W"]);
    assert_eq!(item(&mut bench, "MC.LOOKUP_RO k LEASE 30")[6], "Z");
    bench.expect(&[
        ("CACHE.GET k LEASE 1000", "*3|$4|miss|$-1|$-1|"),
        ("DEL k", ":0|"),
        (&format!("MC.SET k old 0 0 CAS {}", won[1]), "+NOT_FOUND|"),
        ("MC.SET k one 5 0", ":0|"),
        ("MC.DEL k STALE TTL 20", "+OK|"),
        ("MC.GET k", "$-1|"),
        ("CACHE.GET_RO k", "*3|$5|stale|$3|one|$-1|"),
    ]);
    bench.keyspace.remove_expired(b"k", bench.now);
    let voided = item(&mut bench, "MC.LOOKUP k");
    assert_eq!([0, 2, 3, 6].map(|at| &voided[at]), ["5", "one", "20", "XW"]);
    bench.expect(&[("MC.DEL k STALE", "+OK|"), (&format!("MC.SET k old 0 0 CAS {}", voided[1]), "+EXISTS|")]);
    let won = item(&mut bench, "MC.LOOKUP k");
    assert_eq!(item(&mut bench, "MC.LOOKUP_RO k")[6], "ZX");
    bench.expect(&[(&format!("MC.SET k two 0 10 CAS {}", won[1]), ":0|"), ("GET k", "$3|two|")]);
    let states = ["REFRESH 5", "REFRESH 30", "", "REFRESH 30 TTL 20"]
        .map(|more| item(&mut bench, format!("MC.LOOKUP k {more}").trim()).remove(6));
    assert_eq!(states, ["", "W", "Z", "Z"]);
    bench.expect(&[("MC.SET k v 0 0", ":0|"), ("MC.DEL k STALE", "+OK|")]);
    assert_eq!(item(&mut bench, "MC.LOOKUP k")[3], "-1");
    assert!(!HELD_EXPIRY_MS.contains(&bench.keyspace.stale_end(b"k").unwrap()));
}

#[test]
fn a_value_is_fetched_from_its_first_read_until_it_changes() {
    for value in ["v".to_owned(), "v".repeat(20_000)] {
        let mut bench = Bench::new();
        for (line, fetched) in [
            ("MC.SET k $ 0 0", "0"),
            ("GET k", "0"),
            ("MC.GET k", "1"),
            ("EXPIRE k 100", "1"),
            ("EXPIRE k 200", "1"),
            ("PEXPIREAT k 9000000000000000000", "1"),
            ("PERSIST k", "1"),
            ("MC.SET k $ 0 0 ADD", "1"),
            ("MC.SET k $ 0 0", "0"),
            ("MC.TOUCH k 100", "1"),
            ("APPEND k $", "0"),
            ("SET k $", "0"),
            ("MC.LOOKUP_RO k", "1"),
            ("SETRANGE k 0 w", "0"),
            ("MC.LOOKUP k TTL 100", "1"),
            ("MC.DEL k STALE", "1"),
            ("MC.SET k $ 0 0 CAS 1 STALE", "0"),
        ] {
            assert!(!bench.run(&line.replace('$', &value)).starts_with('-'), "{line}");
            assert_eq!(item(&mut bench, "MC.LOOKUP_RO k WITHFETCHED NOTOUCH")[7], fetched, "{line}");
        }
    }
    let mut bench = Bench::at_level(FeatureLevel::THIRD);
    bench.expect(&[("MC.SET k v 0 0", ":0|"), ("MC.LOOKUP k WITHFETCHED", "-ERR syntax error|")]);
    bench.now += 5000;
    assert_eq!(
        ["NOTOUCH", "NOVALUE", "NOVALUE"].map(|more| item(&mut bench, &format!("MC.LOOKUP_RO k {more}")).remove(5)),
        ["5", "5", "0"]
    );
}

#[test]
fn a_late_value_leaves_the_key_leased() {
    for (level, state) in [(FeatureLevel::THIRD, "XW"), (FeatureLevel::NEWEST, "ZX")] {
        let mut bench = Bench::at_level(level);
        bench.expect(&[("MC.SET k v 0 0", ":0|"), ("MC.DEL k STALE", "+OK|")]);
        let won = item(&mut bench, "MC.LOOKUP k");
        bench.now += 20_000;
        bench.expect(&[
            ("MC.SET k late 0 0 CAS 1 STALE", ":0|"),
            (&format!("MC.SET k v 0 0 CAS {}", won[1]), "+EXISTS|"),
        ]);
        assert_eq!(item(&mut bench, "MC.LOOKUP k")[2..], ["late", "-1", "4", "0", state]);
        bench.now += 10_000;
        assert_ne!(item(&mut bench, "MC.LOOKUP k")[6], state, "the first lease has ended");
    }
}

#[test]
fn the_lower_half_of_a_token_stands_for_it() {
    for (level, reply) in [(FeatureLevel::THIRD, "+EXISTS|"), (FeatureLevel::NEWEST, ":0|")] {
        let mut bench = Bench::at_level(level);
        // That of a lease, and then that of a value.
        for value in ["one", "two"] {
            let token: u64 = item(&mut bench, "MC.LOOKUP k LEASE 30 WITHCAS")[1].parse().unwrap();
            let [wrong, short] =
                [token ^ 1 << 40, token % (1 << 32)].map(|it| format!("MC.SET k {value} 0 0 CAS {it}"));
            bench.expect(&[(&wrong, "+EXISTS|"), (&short, reply), (&short, "+EXISTS|")]);
        }
    }
}
