//! Savepoints: after a rollback, a keyspace equals one that never ran the commands.

use crate::testing::Bench;
use bytes::BytesMut;
use larder_base::ids::DatabaseNo;
use larder_base::random::SplitMix;
use larder_engine::spec::{CommandSpec, table};
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::compaction::{Cursor, compact};
use larder_keyspace::compression::{CompressionMode, Compressor, Pressure};
use larder_keyspace::{EvictionPolicy, Extent, HashSeed, Keyspace, KeyspaceShape, SnapshotLoader, WatchToken};
use std::sync::atomic::Ordering;

/// Commands by type, separated by commas. `K` is a key that usually has that type, `A` any key, `M` a member, `V` a
/// value, `L` a long value, `N` a small number, `O` an offset, `I` a recent stream id, `G` a group, `C` a consumer,
/// `J` a JSON text.
const FAMILIES: [&str; 9] = [
    "set K L, set K V px O, append K V, append K L, setrange K O V, setbit K O 1, bitfield K incrby u8 O N, incr K, \
     getdel K, getex K px O, pfadd K M, bitop or K A A, mset K V A V",
    "hset K M V M V M V M V, hset K M V M L, hincrby K M N, hdel K M M, hpexpire K O fields 2 M M, hrandfield K 3, \
     hpersist K fields 1 M, hsetex K px O fields 1 M V, hgetdel K fields 1 M, hscan K 0 count 3",
    "rpush K V V V V V V, lpush K L M M L, lpush K M, rpop K, lpop K N, lrem K 0 M, lrem K -1 V, lset K N L, \
     lset K -N V, linsert K before M L, linsert K after M V, ltrim K N -N, lmove K K left right",
    "sadd K M M M M M M, sadd K N N N, srem K M M, spop K, spop K N, smove K K M, sunionstore K K K, sscan K 0, \
     srandmember K 3",
    "zadd K N M N M N M N M, zadd K O V, zincrby K N M, zrem K M M, zremrangebyscore K N N, zpopmin K, \
     zremrangebyrank K 1 N, zunionstore K 2 K K, zrangestore K K 1 -1, zrandmember K 3",
    "xadd K * f V, xadd K * f V g V, xadd K * f M, xadd K maxlen ~ 9 * f V, xadd K idmp C M * f V, xdel K I I, \
     xtrim K maxlen N, xtrim K minid ~ I, xtrim K maxlen N delref, xgroup create K G 0 mkstream, xack K G I I I, \
     xgroup create K G 0, xreadgroup group G C count N streams K >, xreadgroup group G C count 2 streams K >, \
     xreadgroup group G C streams K 0, xgroup delconsumer K G C, xgroup createconsumer K G C, xgroup destroy K G, \
     xgroup setid K G I, xautoclaim K G C 0 0 count 2, xclaim K G C 0 I force, xnack K G fail ids 1 I, \
     xackdel K G delref ids 1 I, xsetid K I, xcfgset K idmp-maxsize N, xinfo stream K full",
    "json.merge K $ J, json.set K M J, json.set K $ J, json.arrappend K $..l J N, json.arrinsert K l 0 J, json.del K M, \
     json.del K $..l[0], json.arrtrim K $..l 1 N, json.arrpop K $..l, json.numincrby K $..n N, json.clear K $.*, \
     json.get K",
    "bf.insert K capacity 2 items M M M, bf.madd K V V V, bf.reserve K 0.1 N, bf.loadchunk K 9 abcd, bf.info K",
    "mc.set K V N 0, mc.set K L N N, mc.set K V 0 0 append, mc.incr K N initial 0 N, mc.del K stale, mc.touch K N, \
     mc.lookup K lease N, mc.get K withcas, append K V",
];
const GENERIC: &str = "del K, rename K A, rename K K, copy K K replace, copy K K db 1 replace, move K 1, move K 0, \
                       pexpire K O, pexpire K 900000, persist K, object encoding K, sort K alpha store A, \
    dump A, type A, strlen A, hgetall A, sort k30 by k0* get k1*->m1 get k0*, scan 0 type hash";

struct Command {
    spec: &'static CommandSpec,
    line: String,
    database: DatabaseNo,
}

/// A source of random commands, most of them for one type.
struct Commands {
    random: SplitMix,
    family: usize,
    now: u64,
}

impl Commands {
    fn word(&mut self, word: &str, family: usize) -> String {
        let mut below = |end| self.random.below(end);
        match word {
            "K" => format!("k{family}{}", below(5) / 4),
            "A" => format!("k{}{}", below(FAMILIES.len()), below(2)),
            "M" => format!("m{}", below(70)),
            "V" => "v".repeat(below(24)) + &below(4).to_string(),
            "L" => below(10).to_string().repeat([70, 300, 600, 9000][below(13) / 4]),
            "N" => below(8).to_string(),
            "-N" => format!("-{}", 1 + below(8)),
            "J" => {
                format!(r#"{{"m{}":"{}","l":[{{"n":1}}],"m{}":null}}"#, below(70), "s".repeat(below(900)), below(70))
            }
            "O" => (1 + below(700)).to_string(),
            "I" => format!("{}-{}", self.now - 50 * below(3) as u64, below(5)),
            "G" => format!("g{}", below(5) / 4),
            "C" => format!("c{}", below(3)),
            _ => word.to_owned(),
        }
    }

    fn next(&mut self) -> Command {
        let family = if self.random.below(10) == 0 { self.random.below(FAMILIES.len()) } else { self.family };
        let patterns: Vec<&str> =
            if self.random.below(14) == 0 { GENERIC } else { FAMILIES[family] }.split(", ").collect();
        // The first commands of a family add elements, and are chosen more often.
        let choice = if self.random.below(4) == 0 { 2 } else { patterns.len() };
        let pattern = patterns[self.random.below(choice)];
        let words: Vec<String> = pattern.split(' ').map(|word| self.word(word, family)).collect();
        let spec = table::all().find(|spec| spec.name == words[0]).expect("a known command");
        let spec = table::subcommands(spec).find(|sub| sub.name == words[1]).unwrap_or(spec);
        Command { spec, line: words.join(" "), database: DatabaseNo((self.random.below(12) == 0).into()) }
    }

    fn next_or_on_databases(&mut self) -> Command {
        let next = self.next();
        match ["flushdb", "flushall", "swapdb 0 1"].get(self.random.below(90)) {
            Some(line) => {
                Command { spec: table::by_name(line.split(' ').next().unwrap()), line: line.to_string(), ..next }
            }
            None => next,
        }
    }
}

fn run(bench: &mut Bench, command: &Command) -> String {
    bench.database = command.database;
    bench.call(command.spec, &command.line)
}

/// A bench on which collections are large early.
fn bench(seed: u64) -> Bench {
    let shape =
        KeyspaceShape { extent: Extent::All, regions: if seed % 5 == 4 { 3 } else { 1 }, ..KeyspaceShape::FIRST };
    let mut keyspace = Keyspace::of_shape(HashSeed::default(), shape);
    keyspace.set_policy([EvictionPolicy::AllKeysLru, EvictionPolicy::VolatileLru][seed as usize / 6 % 2]);
    keyspace.set_limits(Limits {
        hash_entries: 4,
        set_integers: 4,
        set_entries: 4,
        sorted_set_entries: 4,
        list_fill: 4,
        stream_block_entries: 3,
        ..Limits::DEFAULT
    });
    let mut bench = Bench::new();
    bench.keyspace = keyspace;
    bench
}

/// Reads the rest of the open snapshot into `parts`, and returns the digest of what all of them hold.
fn snapshot_digest(keyspace: &mut Keyspace, mut parts: Vec<BytesMut>) -> u64 {
    while read_part(keyspace, &mut parts) {}
    drop(keyspace.close_snapshot());
    let mut loader = SnapshotLoader::new(HashSeed::default());
    parts.iter().for_each(|part| loader.load(part, 0).unwrap());
    loader.finish().unwrap().digest()
}

fn read_part(keyspace: &mut Keyspace, parts: &mut Vec<BytesMut>) -> bool {
    let mut part = BytesMut::new();
    let more = keyspace.read_snapshot_part(100, &mut part);
    parts.push(part);
    more
}

/// Runs commands under a savepoint and rolls them back. Then runs others on both benches, under a savepoint that is
/// released.
fn round(tested: &mut Bench, replica: &mut Bench, commands: &mut Commands) {
    let (image, mut parts) = (replica.keyspace.digest(), Vec::new());
    let with_snapshot = commands.random.below(2) == 0;
    if with_snapshot {
        tested.keyspace.open_snapshot();
        read_part(&mut tested.keyspace, &mut parts);
    }
    let count = [1, 3, 10, 60][commands.random.below(4)];
    let undone: Vec<Command> = (0..count).map(|_| commands.next_or_on_databases()).collect();
    tested.keyspace.savepoint();
    undone.iter().for_each(|command| drop(run(tested, command)));
    tested.keyspace.rollback();
    let lines: Vec<String> = undone.iter().map(|command| format!("{:.60}", command.line)).collect();
    assert_eq!(tested.keyspace.digest(), image, "{lines:#?}");
    tested.keyspace.check_invariants();

    tested.keyspace.savepoint();
    for _ in 0..10 {
        let command = commands.next();
        assert_eq!(run(tested, &command), run(replica, &command), "{}", command.line);
        if with_snapshot {
            read_part(&mut tested.keyspace, &mut parts);
        }
    }
    tested.keyspace.release();
    if with_snapshot {
        assert_eq!(snapshot_digest(&mut tested.keyspace, parts), image);
    }
}

#[test]
fn a_rollback_leaves_no_trace_and_a_release_changes_nothing() {
    let seeds = std::env::var("LARDER_UNDO_SEEDS").map_or(54, |seeds| seeds.parse().expect("a number"));
    for seed in 0..seeds {
        let outcome = std::panic::catch_unwind(|| {
            let (mut tested, mut replica) = (bench(seed), bench(seed));
            let mut commands = Commands { random: SplitMix::new(seed), family: seed as usize % FAMILIES.len(), now: 0 };
            for _ in 0..20 {
                commands.now = replica.now + 50;
                (tested.now, replica.now) = (commands.now, commands.now);
                round(&mut tested, &mut replica, &mut commands);
            }
        });
        assert!(outcome.is_ok(), "seed {seed}");
    }
}

#[test]
fn compression_changes_no_reply_and_no_digest() {
    let pressure = Pressure { is_short: true, ..Pressure::default() };
    let compressed = |seed: u64| {
        let (mut tested, mut replica, compressor) =
            (bench(seed), bench(seed), Compressor::new(CompressionMode::Always));
        [&mut tested, &mut replica].into_iter().for_each(|bench| _ = bench.keyspace.set_limits(Limits::DEFAULT));
        let mut commands = Commands { random: SplitMix::new(seed), family: seed as usize % 2, now: 0 };
        let round = |_| {
            commands.now = replica.now + 50;
            (tested.now, replica.now) = (commands.now, commands.now);
            round(&mut tested, &mut replica, &mut commands);
            compressor.pass(&mut tested.keyspace, &pressure, u64::MAX / 2);
            compressor.stats().values
        };
        (0..20).map(round).sum::<u64>()
    };
    let counts =
        (0..60).map(|seed| std::panic::catch_unwind(|| compressed(seed)).unwrap_or_else(|_| panic!("seed {seed}")));
    assert!(counts.sum::<u64>() > 500, "hardly any value was compressed");
}

#[test]
fn compaction_changes_no_reply_no_digest_and_no_accounted_size() {
    for seed in 0..18 {
        let (mut tested, mut replica, mut cursor) = (bench(seed), bench(seed), Cursor::default());
        let mut commands = Commands { random: SplitMix::new(seed), family: seed as usize % FAMILIES.len(), now: 0 };
        let mut ends = 0;
        for _ in 0..20 {
            commands.now = replica.now + 50;
            (tested.now, replica.now) = (commands.now, commands.now);
            round(&mut tested, &mut replica, &mut commands);
            let before = tested.keyspace.memory_bytes();
            for _ in 0..10 {
                cursor = compact(&mut tested.keyspace, cursor, 500).unwrap_or_else(|| {
                    ends += 1;
                    Cursor::default()
                });
            }
            assert_eq!(tested.keyspace.memory_bytes(), before, "seed {seed}");
        }
        assert!(ends > 0, "seed {seed}");
    }
}

#[test]
fn watchers_learn_only_of_changes_that_are_released() {
    let (mut bench, token) = (Bench::new(), WatchToken::default());
    bench.keyspace.watch(b"k", &token);
    bench.keyspace.savepoint();
    bench.run("set k 1");
    bench.keyspace.select(DatabaseNo(1));
    bench.keyspace.rollback();
    assert_eq!(bench.keyspace.database(), DatabaseNo(1));
    bench.keyspace.savepoint();
    bench.run("set k 2");
    assert!(!token.load(Ordering::Acquire));
    bench.keyspace.release();
    assert!(token.load(Ordering::Acquire));
}

#[test]
fn changes_within_a_long_string_are_undone() {
    let mut bench = Bench::new();
    bench.run("setrange k 20000 end");
    let before = bench.keyspace.digest();
    // Few changes are saved one by one. With many, the whole string is saved in between.
    for changes in [3, 300] {
        bench.keyspace.savepoint();
        for change in 0..changes {
            let (length, range) = (20_003 + change, 19_900 + change..20_003 + change);
            bench
                .keyspace
                .edit_string_range(b"k", length, range.clone(), None, |bytes| bytes[range].fill(change as u8));
        }
        bench.keyspace.rollback();
        assert_eq!(bench.keyspace.digest(), before);
        bench.keyspace.check_invariants();
    }
}
