//! The replies are those of the examples in Redis's documentation, where it has some.

use crate::generic::dump::DUMP;
use crate::generic::restore::RESTORE;
use crate::testing::Bench;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::spec::table;
use larder_keyspace::collections::limits::Limits;
use larder_protocol::ProtocolVersion;

/// Runs lines of `command => reply`. A reply is shown without the lengths of its strings, and an error by its start.
fn expect(bench: &mut Bench, lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.split_once(" => ").unwrap();
        let reply = bench.run(command);
        let parts = reply.split_terminator('|').filter(|part| !part.starts_with('$') || *part == "$-1");
        let shown = parts.map(|part| if part == "$-1" { "nil" } else { part }).collect::<Vec<_>>().join(" ");
        assert!(shown == expected || expected.starts_with('-') && shown.starts_with(expected), "{command}: {shown}");
    }
}

#[test]
fn values_are_set_and_read() {
    let lines = r#"
        JSON.SET doc $.a 1 => -ERR new objects must be created at the root
        JSON.SET doc $ {"a":2} XX => nil
        JSON.SET doc $ {"a":2} NX => +OK
        JSON.SET doc . 1 NX => nil
        JSON.SET doc $.b 8 XX => nil
        JSON.SET doc $.b 8 => +OK
        JSON.SET doc $.b 9 NX => nil
        JSON.SET doc $.x.y 8 => nil
        JSON.SET doc $..x 8 => -ERR wrong static path
        JSON.SET doc $.a[0] 8 => -ERR array index out of range
        JSON.SET doc $ {"a" => -ERR EOF while parsing an object at line 1 column 4
        JSON.SET doc $ 1 NX XX => -ERR syntax error
        JSON.SET doc $[ 1 => -ERR invalid JSONPath at position 3
        JSON.GET doc $ => [{"a":2,"b":8}]
        EXPIRE doc 100 => :1
        JSON.SET doc $ {"a":2,"b":3,"nested":{"a":4,"b":null}} => +OK
        TTL doc => :100
        JSON.GET doc $..b => [3,null]
        JSON.GET doc ..a $..b => {"..a":[2,4],"$..b":[3,null]}
        JSON.GET doc .b nested.a .b => {".b":3,"nested.a":4}
        JSON.GET doc .a .x => -ERR Path '.x' does not exist
        JSON.GET doc $.x => []
        JSON.GET doc INDENT > NEWLINE ; SPACE _ NOESCAPE $.nested => [;>{;>>"a":_4,;>>"b":_null;>};]
        JSON.SET doc $..a [1] => +OK
        JSON.GET doc => {"a":[1],"b":3,"nested":{"a":[1],"b":null}}
        JSON.RESP doc nested => *5 +{ a *2 +[ :1 b nil
        JSON.GET none => nil
        SET string v => +OK
        JSON.GET string => -WRONGTYPE
        JSON.SET string $ 1 => -WRONGTYPE
        GET doc => -WRONGTYPE
        TYPE doc => +ReJSON-RL
        JSON.MGET doc string none $..b => *3 [3,null] nil nil
        JSON.MGET doc doc .x => *2 nil nil
        JSON.MSET doc $.b 4 new $ {} new $.c 5 => +OK
        JSON.MSET doc $.b 5 string $ 1 => -WRONGTYPE
        JSON.MSET doc $.b 5 none $.a 1 => -ERR new objects
        JSON.MSET doc $.b 5 new => -ERR wrong number
        JSON.MGET doc new $['b','c'] => *2 [4] [5]
        JSON.SET floats $ [0.1,1,3.14159] FPHA fp16 => +OK
        JSON.GET floats => [0.1,1.0,3.14]
        JSON.SET floats $ [1] FPHA fp8 => -ERR invalid FPHA type"#;
    expect(&mut Bench::new(), lines);
}

#[test]
fn values_are_merged_cleared_and_deleted() {
    let lines = r#"
        JSON.MERGE doc $ {"f1":{"a":1},"f2":{"a":2}} => +OK
        JSON.MERGE doc $ {"f1":null,"f2":{"a":3,"b":4},"f3":[2,4,6]} => +OK
        JSON.GET doc => {"f2":{"a":3,"b":4},"f3":[2,4,6]}
        JSON.MERGE doc $.f2.a null => +OK
        JSON.MERGE doc $.f4 8.5 => +OK
        JSON.MERGE doc $.no.f4 8 => nil
        JSON.CLEAR doc $.* => :3
        JSON.CLEAR doc $.* => :0
        JSON.GET doc => {"f2":{},"f3":[],"f4":0}
        JSON.CLEAR none => -ERR could not perform
        JSON.SET doc $ {"a":{"a":1},"nested":{"a":2,"b":[0,1,2,3]}} => +OK
        JSON.DEL doc $..a => :2
        JSON.DEL doc $..b[0,2,0] => :2
        JSON.DEL doc .x => :0
        JSON.GET doc => {"nested":{"b":[1,3]}}
        JSON.FORGET doc nested => :1
        EXISTS doc => :0
        JSON.DEL doc => :0
        JSON.SET doc $ null => +OK
        JSON.DEL doc $ => :1
        EXISTS doc => :0"#;
    expect(&mut Bench::new(), lines);
}

#[test]
fn writes_leave_the_data_of_redis_from_the_fourth_level_on() {
    // The document, the command, the result, and the result of version 0.3.
    let lines = r#"
        {"a":1,"b":2} | MERGE d $.a null | {"a":null,"b":2} | {"b":2}
        {"n":{"n":{}}} | MERGE d $..n {"s":1} | {"n":{"n":{"s":1},"s":1}} | {"n":{"n":{},"s":1}}
        {"n":{"n":{}}} | MERGE d $..n {"n":null} | {"n":{}} | {"n":{}}
        {"n":{"n":{"x":1}}} | MERGE d $..n {"n":2} | {"n":{"n":{"n":2}}} | {"n":{"n":2}}
        [{"n":{"n":1}},{"n":2}] | MERGE d $..n null | [{"n":null},{"n":null}] | [{},{}]
        [9223372036854775808] | NUMINCRBY d $[0] 1 | [9223372036854775809] | [9.223372036854776e18]
        [9223372036854775807] | NUMMULTBY d $[0] 2 | [18446744073709551614] | [9223372036854775807]
        [2] | NUMPOWBY d $[0] 63 | [9223372036854775808] | [2]
        [-1] | NUMINCRBY d $[0] 9223372036854775808 | [9223372036854775807] | [9.223372036854776e18]
        [18446744073709551615] | NUMINCRBY d $[0] 1 | [18446744073709551615] | [1.8446744073709552e19]
        9223372036854775808 | NUMINCRBY d $ 1 | 9.223372036854776e18 | 9.223372036854776e18
        [[1,2],[3,4]] | DEL d $[?@[*]==2] | [[3,4]] | [[1,2],[3,4]]
        [1,2] | MSET d $[?@==1] 2 d $[?@==2] 1 | [2,1] | [1,1]
        [[1],[2]] | MSET d $[0] 0 d $[*][0] 3 | [0,[3]] | [0,[3]]
        1 | SET d $ 2 FORMAT JSON | 2 | 1
        [1,2] | ARRPOP d FORMAT EXPAND $ | [1] | [1,2]
        {"format":[1,2]} | ARRPOP d format 0 | {"format":[2]} | {"format":[2]}"#;
    for line in lines.lines().skip(1) {
        let columns: Vec<_> = line.trim().split(" | ").collect();
        for (level, expected) in [(FeatureLevel::NEWEST, columns[2]), (FeatureLevel::THIRD, columns[3])] {
            let mut bench = Bench::at_level(level);
            bench.version = ProtocolVersion::Resp3;
            bench.run(&format!("JSON.SET d $ {}", columns[0]));
            bench.run(&format!("JSON.{}", columns[1]));
            assert_eq!(bench.run("JSON.GET d"), format!("${}|{expected}|", expected.len()), "level {level}: {line}");
        }
    }
    // Version 0.3 could not decode such an entry.
    assert!(!super::set::MERGE.arity_at(|| FeatureLevel::THIRD).allows(6));
}

#[test]
fn formats_are_those_of_redis() {
    let mut bench = Bench::new();
    let lines = r#"
        JSON.SET doc $ {"a":[1,2.5,"s",null,{"b":true}]} FORMAT STRING NX => +OK
        JSON.MERGE doc $ {"format":7} FORMAT JSON => +OK
        JSON.MERGE doc $ 1 NX => -ERR syntax error
        JSON.MERGE doc $ 1 FORMAT => -ERR wrong number of arguments for 'json.merge'
        JSON.SET doc $ 1 FORMAT EXPAND => -ERR wrong format
        JSON.SET doc $ 1 FORMAT BSON => -ERR invalid BSON
        JSON.GET doc FORMAT STRING $ => -ERR FORMAT argument is not supported on RESP2
        JSON.ARRPOP doc FORMAT EXPAND $.a => -ERR FORMAT argument is not supported on RESP2
        JSON.GET doc $.a[0] FORMAT EXPAND => [1]
        JSON.GET doc format a[0] => {"format":7,"a[0]":1}"#;
    expect(&mut bench, lines);
    bench.call_args(
        &super::set::SET,
        &[b"JSON.SET", b"bson", b"$", b"\x0c\0\0\0\x10a\0\x07\0\0\0\0", b"FORMAT", b"BSON"],
    );
    bench.version = ProtocolVersion::Resp3;
    let lines = r#"
        JSON.GET bson format expand => *1 *1 :7
        JSON.GET doc FORMAT EXPAND .a .x => *2 *1 *5 :1 ,2.5 s _ %1 b #t *0
        JSON.GET doc $.a[*] FORMAT EXPAND1 SPACE > => *1 *5 :1 ,2.5 "s" _ {"b":>true}
        JSON.GET doc FORMAT STRING $.a[0] => [1]
        JSON.GET doc FORMAT STRINGS => -ERR wrong reply format
        JSON.GET doc FORMAT XML $ => -ERR wrong reply format
        JSON.GET none FORMAT EXPAND => _
        JSON.ARRPOP doc FORMAT STRING $.a => -ERR wrong reply format
        JSON.ARRPOP doc FORMAT EXPAND .a => -Legacy paths are supported only with FORMAT STRINGS
        JSON.ARRPOP doc FORMAT EXPAND $.* => *2 %1 b #t _
        JSON.ARRPOP doc FORMAT EXPAND1 $.a 2 => *1 "s"
        JSON.ARRPOP doc FORMAT STRINGS .a 0 => 1"#;
    expect(&mut bench, lines);
}

#[test]
fn long_filters_and_searches_are_offloaded() {
    let mut bench = Bench::new();
    bench.run(&format!("JSON.SET doc $ [{}]", ["0"; 1000].join(",")));
    let long = format!("$[?{}]", ["@==1"; 100].join("||"));
    for (path, is_offloaded) in [("$[?@==1]", false), (&long, true), ("$[?@=~'a']", true)] {
        let cost = super::cost::of_path(&bench.keyspace, b"doc", path.as_bytes(), 0);
        assert_eq!(cost > OFFLOAD_COST, is_offloaded, "{path}");
    }
}

#[test]
fn scalars_are_changed_and_described() {
    let mut bench = Bench::new();
    let lines = r#"
        JSON.SET doc . {"a":"é","b":[{"a":2},{"a":5.5},{"a":true}],"max":9223372036854775807} => +OK
        JSON.NUMINCRBY doc $.a 2 => [null]
        JSON.NUMINCRBY doc $..a 2 => [null,4,7.5,null]
        JSON.NUMMULTBY doc ..a 2 => 15.0
        JSON.NUMPOWBY doc b[0].a 2 => 64
        JSON.NUMINCRBY doc .a 1 => -ERR Path '.a' does not exist or does not contains a number
        JSON.NUMINCRBY doc $..* 1 => -ERR numeric overflow
        JSON.NUMMULTBY doc $..a 1e308 => -ERR result is not a number
        JSON.NUMINCRBY doc $..a "1" => -ERR bad input number
        JSON.NUMINCRBY none $ 1 => -ERR could not perform this operation on a key that doesn't exist
        JSON.TOGGLE doc $..a => *4 nil nil nil :0
        JSON.TOGGLE doc b[2].a => true
        JSON.STRAPPEND doc $..a "\n" => *4 :3 nil nil nil
        JSON.STRAPPEND doc .a 1 => -WRONGTYPE wrong type of path value - expected string but found integer
        JSON.STRAPPEND doc "x" => -ERR Path '.' does not exist or not a string
        JSON.GET doc $..a => ["é\n",64,15.0,true]
        JSON.TYPE doc $..a => *4 string integer number boolean
        JSON.TYPE doc => object
        JSON.TYPE doc x => nil
        JSON.TYPE none $ => nil
        JSON.STRLEN doc a => :3
        JSON.STRLEN doc b => -WRONGTYPE wrong type of path value - expected string but found array
        JSON.STRLEN none => nil
        JSON.STRLEN none $ => -ERR could not perform
        JSON.OBJLEN doc => :3
        JSON.OBJLEN doc x => nil
        JSON.OBJKEYS doc $.b[0:2] => *2 *1 a *1 a
        JSON.OBJKEYS doc $.a => *1 nil
        JSON.OBJKEYS doc a => -ERR Path 'a' does not exist or not an object"#;
    expect(&mut bench, lines);
    bench.version = ProtocolVersion::Resp3;
    let lines = "
        JSON.NUMINCRBY doc ..a 1 => *4 _ :65 ,16 _
        JSON.TYPE doc $.a => *1 *1 string
        JSON.TYPE none => *1 _";
    expect(&mut bench, lines);
}

#[test]
fn arrays_are_changed_and_searched() {
    let lines = r#"
        JSON.SET doc $ {"a":[1],"n":{"a":[[2],{"x":1,"y":2}]},"m":{"a":3}} => +OK
        JSON.ARRAPPEND doc $..a 3 "4" => *3 :3 :4 nil
        JSON.ARRINSERT doc $..a 4 0 => -ERR index out of bounds
        JSON.ARRINSERT doc ..a -1 1.0 => :5
        JSON.GET doc $..a => [[1,3,1.0,"4"],[[2],{"x":1,"y":2},3,1.0,"4"],3]
        JSON.ARRINDEX doc $..a 1.0 => *3 :2 :3 nil
        JSON.ARRINDEX doc n.a {"y":2,"x":1} => :1
        JSON.ARRINDEX doc a 3 2 => :-1
        JSON.ARRINDEX doc a "4" -2 -1 => :-1
        JSON.ARRINDEX doc a "4" 99 0 => :3
        JSON.ARRLEN doc $..a => *3 :4 :5 nil
        JSON.ARRLEN doc m => -ERR Path 'm' does not exist or not an array
        JSON.ARRPOP doc $.n..* 0 => *9 [2] 2 nil nil nil nil nil nil nil
        JSON.ARRPOP doc a 99 => "4"
        JSON.ARRTRIM doc $..a 1 -2 => *3 :1 :2 nil
        JSON.GET doc $..a => [[3],[3,1.0],3]
        JSON.ARRTRIM doc a 1 9 => :0
        JSON.ARRTRIM doc a 0 0 => :0
        JSON.ARRPOP doc a => nil
        JSON.ARRPOP doc => -ERR Path '.' does not exist or not an array"#;
    expect(&mut Bench::new(), lines);
}

#[test]
fn limits_refuse_a_change_and_keep_the_document() {
    let (mut bench, nested) = (Bench::new(), |depth: usize| "[".repeat(depth) + &"]".repeat(depth));
    bench.keyspace.set_limits(Limits { memory_bytes: 1 << 20, ..Limits::DEFAULT });
    let (wide, long) = (["0"; 1000].join(","), "x".repeat(2000));
    let lines = format!(
        r#"JSON.SET doc $ [{wide}] => +OK
        JSON.SET doc $[*] "{long}" => -OOM
        JSON.SET doc $[0] {} => -ERR recursion limit exceeded
        JSON.ARRAPPEND doc $ {} => -ERR recursion limit exceeded
        JSON.GET doc INDENT {long} => -ERR the reply is longer
        JSON.GET doc => [{wide}]
        JSON.ARRAPPEND doc . {} => :1001"#,
        nested(128),
        nested(128),
        nested(127),
    );
    expect(&mut bench, &lines);
}

#[test]
fn changes_are_notified() {
    let mut bench = Bench::new();
    for (line, events) in [
        ("JSON.SET k $ [1,2]", "new k, json.set k"),
        ("JSON.NUMINCRBY k $[*] 1", "json.numincrby k"),
        ("JSON.TOGGLE k $[*]", ""),
        ("JSON.FORGET k $[0]", "json.del k"),
        ("JSON.DEL k", "json.del k"),
    ] {
        assert_eq!(bench.events(line), events, "{line}");
    }
}

#[test]
fn a_document_takes_at_most_one_and_a_half_times_its_text() {
    let usage = table::named().iter().find(|(name, _)| name == "memory|usage").unwrap().1;
    let record = |at| format!(r#"{{"id":{at},"name":"user{at}","tags":["a","b"]}}"#);
    let shapes: [(&str, &dyn Fn(usize) -> String); 4] = [
        ("[]", &|at| (at % 10).to_string()),
        ("[]", &record),
        ("{}", &|at| format!(r#""k{at}":{at}"#)),
        ("{}", &|at| format!(r#""k{at}":[{}]"#, vec![record(at); at % 60].join(","))),
    ];
    for (brackets, member) in shapes {
        for count in [300, 3000, 20_000] {
            let (mut bench, members) = (Bench::new(), (0..count).map(member).collect::<Vec<_>>());
            let text = [&brackets[..1], &members.join(","), &brackets[1..]].concat();
            bench.run(&format!("JSON.SET whole $ {text}"));
            bench.run(&format!("JSON.SET grown $ {brackets}"));
            for member in &members {
                bench.run(&match member.split_once(':').filter(|_| brackets == "{}") {
                    Some((key, value)) => format!("JSON.SET grown $[{key}] {value}"),
                    None => format!("JSON.ARRAPPEND grown $ {member}"),
                });
            }
            for key in ["whole", "grown"] {
                let usage = bench.call(usage, &format!("MEMORY USAGE {key}"));
                let usage: usize = usage.trim_matches([':', '|']).parse().unwrap();
                assert!(2 * usage <= 3 * text.len(), "{key}, {count} of {}: {usage} for {}", members[1], text.len());
                assert_eq!(bench.run(&format!("JSON.GET {key}")), format!("${}|{text}|", text.len()));
            }
        }
    }
}

#[test]
fn payloads_have_the_format_of_the_module() {
    let mut bench = Bench::new();
    bench.run(r#"JSON.SET doc $ {"a":1}"#);
    let reply = bench.raw(&DUMP, &[b"DUMP", b"doc"]);
    let payload = &reply[5..reply.len() - 2];
    // The type, the id of ReJSON-RL in version 3, a string, and the end.
    assert_eq!(&payload[..payload.len() - 10], b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x07{\"a\":1}\x00");
    assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"copy", b"0", payload]), "+OK|");
    assert_eq!(bench.run("JSON.GET copy a"), "$1|1|");
    let refusal = Bench::at_level(FeatureLevel::SECOND).call_args(&RESTORE, &[b"RESTORE", b"copy", b"0", payload]);
    assert!(refusal.starts_with("-ERR Bad data format"), "{refusal}");
}
