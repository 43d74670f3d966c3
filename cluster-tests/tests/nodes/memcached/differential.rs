//! Random requests, whose responses are compared with memcached's byte for byte. CAS tokens are compared by the order
//! in which they appear, and TTLs in thousands of seconds. `GOLDEN_SEED` replays a run.

use super::{connect, exchange, start, stats};
use cluster_tests::process::{free_ports, leave_out};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::HashMap;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

const REQUESTS: usize = 10_000;
const KEYS: [&str; 4] = ["a", "b", "c", "noreply!"];
/// Numbers keep their length, because memcached pads one that gets shorter.
const VALUES: [&str; 5] = ["5000", "5000", "", "text", "two\r\nlines"];
const TIMES: [&str; 6] = ["0", "0", "10000", "2592000", "-1", "2592001"];

/// `K` is a key, `T` an expiry time, `F` flags, `C` the last token of the key, and `V` the length of a value, which
/// follows. `[a|b]` is one of these or nothing.
#[rustfmt::skip]
const SHAPES: &[&str] = &[
    "set K F T V [noreply]", "set K F 0 V", "add K F T V [noreply]", "replace K F T V", "append K F T V [noreply]",
    "prepend K F T V", "cas K F T V C [noreply]", "get K [K] [K]", "gets K [K]", "gat T K [K]", "gats T K", "touch K T [noreply]",
    "delete K [0|1] [noreply]", "incr K 3 [noreply]", "decr K 2",
    "mg K [s] [v] [k] [f] [t] [c] [Oab] [q] [u] [T10000] [Pproxy]", "mg YQ== b [v]",
    "ms K V [c] [k] [F7] [T10000|T-1] [CC] [ME|MA|MP|MR|MS] [q] [O1]", "md K [CC] [k] [q] [O2]",
    "ma K [N0|N10000] J5000 [D3] [MD|MI|M+|M-] [CC] [T10000] [t] [c] [v] [k] [q]",
    "get", "bogus [K]", "set K x 0 1", "set K 0 0 -1", "set K 0 0", "set K 0 0 1\r\nabc", "get LONG K", "touch K [x]", "incr K [x|-1]",
    "delete", "gat x K", "verbosity [1] [noreply]", "mg", "mg LONG", "mg ! b", "md K Tx",
];

/// Earlier reads, and late values. `\x01` is the last token of `a`.
const DIALOGUE: &[&str] = &[
    "ms a 1|x|mg a h u|mg a h|mg a h|ms a 1 MA|y|add a 0 0 1|z|mg a h u|touch a 10000|mg a h|",
    "ms a 1 T10000|x|ms b 1|y|mg a h R20000|mg b h u|get b|mg a h|mg b h|",
    "md a I|mg a h c|ms a 1 C1 I|y|mg a h v t|",
    "ms a 1 C\x01|z|ms a 1 C\x01 I c|z|mg a v c|",
    "ms a 1 C\x01|w|mg a v|md a|mg a N3000 h|ms a 1 C1 I T9000|x|mg a v t|",
    "set b 0 0 1|5|incr b 2|decr b 1|ma b|ma b C1|gat 0 b z|mg b T0|mg z T0|delete b|delete b|incr b 1|ma b MD|",
    "cas b 0 0 1 1|x|ma b N0|md b C1|touch z 0|get b z|flush_all|",
];

struct Memcached(Child);

impl Drop for Memcached {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A connection to one of the servers, and the tokens that it has returned.
struct Side {
    stream: TcpStream,
    numbers: HashMap<u32, usize>,
    last: HashMap<&'static str, u64>,
}

impl Side {
    fn new(address: SocketAddr) -> Self {
        Self { stream: connect(address), numbers: HashMap::from([(0, 0)]), last: HashMap::new() }
    }

    fn token(&self, key: &str) -> u64 {
        self.last.get(key).copied().unwrap_or(1 << 60)
    }

    fn number(&mut self, key: Option<&str>, token: u64) -> usize {
        self.last.extend(KEYS.into_iter().find(|known| Some(*known) == key && token != 0).map(|key| (key, token)));
        // The meta commands report 32 bits, which would collide among all the tokens of a run.
        if self.numbers.len() > 32 {
            self.numbers.retain(|token, _| *token == 0);
        }
        let next = self.numbers.len();
        *self.numbers.entry(token as u32).or_insert(next)
    }

    fn text(&mut self, request: &str, key: &str) -> String {
        let request = request.replace('\u{1}', &self.token(key).to_string()) + "mn\r\n";
        let response = String::from_utf8(exchange(&mut self.stream, request.as_bytes(), b"MN\r\n")).unwrap();
        let line = |line: &str| {
            let words: Vec<_> = line.split(' ').collect();
            let word = |(at, word): (usize, &&str)| match (words[0], word.split_at_checked(1)) {
                ("VALUE", _) if at == 4 => self.number(Some(words[1]), word.parse().unwrap()).to_string(),
                ("HD" | "VA", Some(("c", token))) => format!("c{}", self.number(Some(key), token.parse().unwrap())),
                ("HD" | "VA", Some(("t", ttl))) => format!("t{}", (ttl.parse::<f64>().unwrap() / 1000.0).round()),
                _ => word.to_string(),
            };
            words.iter().enumerate().map(word).collect::<Vec<_>>().join(" ")
        };
        response.split("\r\n").map(line).collect::<Vec<_>>().join("|")
    }

    /// Not `total_items`, which in memcached depends on whether a number is changed in place.
    fn counters(&mut self) -> Vec<String> {
        let all = stats(&mut self.stream, "stats");
        let outcomes = ["get", "touch", "delete", "incr", "decr", "cas"]
            .map(|name| [format!("{name}_hits"), format!("{name}_misses")]);
        let others = ["cmd_get", "cmd_set", "cmd_touch", "cmd_flush", "cas_badval"].map(String::from);
        outcomes.iter().flatten().chain(&others).map(|name| format!("{name} {}", all[name])).collect()
    }

    fn binary(&mut self, (request, with_token): &(Vec<u8>, bool), key: &str) -> Vec<u8> {
        let (mut request, noop) = (request.clone(), packet(0x0a, [b""; 3].map(|none| &none[..])));
        request[16..24].copy_from_slice(&if *with_token { self.token(key) } else { 0 }.to_be_bytes());
        let mut response = exchange(&mut self.stream, &[&request[..], &noop].concat(), &[&[0x81], &noop[1..]].concat());
        let number = self.number(Some(key), u64::from_be_bytes(response[16..24].try_into().unwrap()));
        response[16..24].copy_from_slice(&(number as u64).to_be_bytes());
        response
    }
}

fn packet(opcode: u8, [extras, key, value]: [&[u8]; 3]) -> Vec<u8> {
    let body = [extras, key, value].concat();
    let head = [0x80, opcode, 0, key.len() as u8, extras.len() as u8, 0, 0, 0];
    [&head[..], &(body.len() as u32).to_be_bytes(), b"opaq", &[0; 8], &body].concat()
}

fn text_request(rng: &mut StdRng, key: &str) -> String {
    let (shape, value) = (SHAPES.choose(rng).unwrap(), VALUES.choose(rng).unwrap());
    let mut word = |(at, word): (usize, &str)| {
        let choices: Vec<_> = word.trim_matches(['[', ']']).split('|').collect();
        let is_omitted = word.starts_with('[') && rng.random_bool(0.6);
        (!is_omitted).then(|| match *choices.choose(rng).unwrap() {
            "K" if at == 1 => key.to_owned(),
            "K" => KEYS.choose(rng).unwrap().to_string(),
            "T" => TIMES.choose(rng).unwrap().to_string(),
            "F" => [0, 1, u32::MAX].choose(rng).unwrap().to_string(),
            "V" => value.len().to_string(),
            "C" => "\u{1}".into(),
            "CC" => "C\u{1}".into(),
            "LONG" => "k".repeat(251),
            word => word.to_owned(),
        })
    };
    let line = shape.split(' ').enumerate().filter_map(&mut word).collect::<Vec<_>>().join(" ") + "\r\n";
    if shape.contains(" V") { format!("{line}{value}\r\n") } else { line }
}

fn binary_request(rng: &mut StdRng, key: &str) -> (Vec<u8>, bool) {
    let (key, value) = (key.as_bytes(), VALUES.choose(rng).unwrap().as_bytes());
    let time = [0u32, 0, 10_000, 2_592_001].choose(rng).unwrap().to_be_bytes();
    let opcodes = [0, 1, 1, 2, 3, 4, 5, 6, 9, 12, 13, 14, 15, 17, 18, 19, 20, 21, 22, 25, 26, 28, 29, 30, 35, 36, 0x50];
    let opcode = *opcodes.choose(rng).unwrap();
    let request = match opcode {
        1..=3 | 17..=19 => packet(opcode, [&[rng.random::<u32>().to_be_bytes(), time].concat(), key, value]),
        14 | 15 | 25 | 26 => packet(opcode, [b"", key, value]),
        5 | 6 | 21 | 22 => {
            let time = if rng.random_bool(0.3) { [0xff; 4] } else { time };
            packet(opcode, [&[&2u64.to_be_bytes()[..], &5000u64.to_be_bytes(), &time].concat(), key, b""])
        }
        28..=36 => packet(opcode, [&time, key, b""]),
        0x50 => packet(opcode, [b"", b"", b""]),
        _ => packet(opcode, [b"", key, b""]),
    };
    (request, rng.random_bool(0.3))
}

#[test]
fn responses_are_those_of_memcached() {
    let port = free_ports(1)[0];
    // While its LRU thread refers to an item, memcached's `ma` copies that, and gives the new TTL to the original.
    let args = ["-l", "127.0.0.1", "-p", &port.to_string(), "-u", "nobody", "-o", "no_lru_maintainer"];
    let _memcached = match Command::new("memcached").args(args).stdin(Stdio::null()).spawn() {
        Ok(child) => Memcached(child),
        Err(error) => return leave_out(&format!("memcached: {error}")),
    };
    let (_cluster, addresses) = start(1, &[]);
    let seed = std::env::var("GOLDEN_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    let (mut rng, addresses) = (StdRng::seed_from_u64(seed), [addresses[0], ([127, 0, 0, 1], port).into()]);
    let ([mut ours, mut theirs], mut history) = (addresses.map(Side::new), Vec::new());
    for _ in 0..REQUESTS {
        let key = KEYS.choose(&mut rng).unwrap();
        history.push(text_request(&mut rng, key));
        let (request, recent) = (&history[history.len() - 1], &history[history.len().saturating_sub(8)..]);
        assert_eq!(ours.text(request, key), theirs.text(request, key), "GOLDEN_SEED={seed}: {recent:?}");
    }
    // A lease and a stale value, as memcached's documentation shows them.
    let requests = "md a q|mg a v N3000 t|mg a v N3000|ms a 1 F3|x|md a I T10000|mg a f v t|mg a s|ms a 1|y|mg a v|";
    assert_eq!(ours.text(&requests.replace('|', "\r\n"), "a"), theirs.text(&requests.replace('|', "\r\n"), "a"));
    assert_eq!(ours.text("flush_all\r\nget a\r\n", "a"), theirs.text("flush_all\r\nget a\r\n", "a"));
    for requests in ["stats reset|"].iter().chain(DIALOGUE).map(|requests| requests.replace('|', "\r\n")) {
        assert_eq!(ours.text(&requests, "a"), theirs.text(&requests, "a"), "{requests}");
        assert_eq!(ours.counters(), theirs.counters(), "{requests}");
    }
    let [mut ours, mut theirs] = addresses.map(Side::new);
    for _ in 0..REQUESTS {
        let key = KEYS.choose(&mut rng).unwrap();
        let request = binary_request(&mut rng, key);
        let [ours, theirs] = [&mut ours, &mut theirs].map(|side| side.binary(&request, key).escape_ascii().to_string());
        assert_eq!(ours, theirs, "GOLDEN_SEED={seed}: {} {}", request.0.escape_ascii(), request.1);
    }
}
