//! Tests of [`larder_engine::spec::reading`].

use crate::testing::Bench;
use larder_engine::spec::table;
use larder_protocol::Args;

/// With the same arguments, both commands reply alike and leave the keyspace unchanged.
#[test]
fn what_only_reads_is_answered_alike() {
    for (line, reads) in [
        ("SORT l", true),
        ("SORT l BY nosort GET # LIMIT 0 2 DESC ALPHA", true),
        ("SORT l LIMIT 0", true),
        ("SORT g", true),
        ("SORT l STORE", false),
        ("SORT l LIMIT 0 2 store d", false),
        ("SORT l BY STORE", false),
        ("GEORADIUS g 15 37 200 km WITHDIST COUNT 1 ANY", true),
        ("GEORADIUS g 15 37 200 km FOO", true),
        ("GEORADIUS g 15 37 200 parsec", true),
        ("GEORADIUS g 15 37 200 km STOREDIST d", false),
        ("GEORADIUSBYMEMBER g Palermo 200 km WITHCOORD", true),
        ("GEORADIUSBYMEMBER g store 200 km", true),
        ("GEORADIUSBYMEMBER g Palermo 200 km COUNT 1 STORE d", false),
        ("BITFIELD s GET u8 0 OVERFLOW SAT GET i5 3", true),
        ("BITFIELD s", true),
        ("BITFIELD s GET u8", true),
        ("BITFIELD l GET u8 0", true),
        ("BITFIELD s GET u8 0 set u8 0 1", false),
        ("GETEX s", true),
        ("GETEX l", true),
        ("GETEX none", true),
        ("GETEX s PERSIST", false),
    ] {
        let mut bench = Bench::new();
        bench.run("RPUSH l 3 1 2");
        bench.run("SET s hello");
        bench.run("GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania");
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let name = line.split(' ').next().unwrap_or_default().to_ascii_lowercase();
        let command = table::all().find(|spec| spec.name == name).expect("a command");
        let reading = command.reads.expect("a command that may only read");
        let (mut buffer, mut ranges) = (Vec::new(), Vec::new());
        for word in &words {
            ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
            buffer.extend_from_slice(word);
        }
        assert_eq!(reading.is_certain(Args::new(&buffer, &ranges)), reads, "{line}");
        if reads {
            let digest = bench.keyspace.digest();
            assert_eq!(bench.raw(command, &words), bench.raw(reading.by, &words), "{line}");
            assert_eq!(bench.keyspace.digest(), digest, "{line}");
        }
    }
}
