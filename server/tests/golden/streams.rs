//! Random commands on streams, and the comparison of their replies.
//!
//! The counters of the entries that a group has read are compared only in rounds without deletions. The times of
//! consumers are left out, and so is `nacked-count`, which Larder does not report.

use crate::compare::{STALL_MS, says_the_same};
use crate::generate::Generator;
use crate::{Command, reply};

/// A parsed reply.
#[derive(Debug, Clone, PartialEq)]
enum Value {
    Integer(i64),
    Other(Vec<u8>),
    Array(u8, Vec<Value>),
}

fn parse(bytes: &[u8]) -> Value {
    match (reply::integer(bytes), bytes.first()) {
        (Some(number), _) => Value::Integer(number),
        (None, Some(b'*' | b'%' | b'~')) if !bytes.starts_with(b"*-1") => {
            Value::Array(bytes[0], reply::elements(bytes).into_iter().map(parse).collect())
        }
        _ => Value::Other(bytes.to_vec()),
    }
}

fn is_name(value: &Value, names: &[&str]) -> bool {
    let Value::Other(bytes) = value else { return false };
    names.iter().any(|name| *bytes == format!("${}\r\n{name}\r\n", name.len()).into_bytes())
}

/// Replaces values that are not compared by 0, and removes those that only one side has.
fn normal(value: Value, counters: bool) -> Value {
    let Value::Array(kind, elements) = value else { return value };
    let mut normalized = Vec::new();
    let mut elements = elements.into_iter().peekable();
    while let Some(element) = elements.next() {
        // Larder reports these only for a stream that has idempotent producers.
        let idempotence =
            ["idmp-duration", "idmp-maxsize", "pids-tracked", "iids-tracked", "iids-added", "iids-duplicates"];
        if is_name(&element, &idempotence) || is_name(&element, &["inactive", "active-time", "nacked-count"]) {
            elements.next();
            continue;
        }
        let hidden = is_name(&element, &["radix-tree-nodes", "seen-time", "idle"])
            || !counters && is_name(&element, &["lag", "entries-read"]);
        normalized.push(normal(element, counters));
        if hidden && elements.next().is_some() {
            normalized.push(Value::Integer(0));
        }
    }
    Value::Array(kind, normalized)
}

/// Whether two replies are equal, except for times: these may differ by as much as the test may be delayed.
fn near(one: &Value, other: &Value) -> bool {
    let time = |at: usize, length: usize| matches!((at, length), (1, 3) | (2, 4));
    match (one, other) {
        (Value::Array(kind, ones), Value::Array(other_kind, others)) => {
            kind == other_kind
                && ones.len() == others.len()
                && ones.iter().zip(others).enumerate().all(|(at, pair)| match pair {
                    (Value::Integer(one), Value::Integer(other)) if time(at, ones.len()) => {
                        (one - other).abs() <= STALL_MS
                    }
                    (one, other) => near(one, other),
                })
        }
        _ => one == other,
    }
}

/// Whether both sides replied alike.
pub fn alike(theirs: &[u8], ours: &[u8], counters: bool) -> bool {
    if says_the_same(theirs, ours) {
        return true;
    }
    let [theirs, ours] = [theirs, ours].map(|reply| normal(parse(reply), counters));
    near(&theirs, &ours)
}

/// Whether both sides generated an id from their clocks at slightly different times: after that their contents differ.
pub fn is_by_clock(command: &Command, theirs: &[u8], ours: &[u8]) -> bool {
    let are_ids = theirs.starts_with(b"$") && ours.starts_with(b"$");
    are_ids && theirs != ours && command[0].eq_ignore_ascii_case(b"XADD") && command.iter().any(|word| word == b"*")
}

/// Whether a command has the option BLOCK.
pub fn may_wait(command: &Command) -> bool {
    command.iter().any(|word| word.eq_ignore_ascii_case(b"BLOCK"))
}

/// Generates random commands.
pub struct Streams {
    rng: Generator,
    /// Whether nothing is deleted in this round, so that the counters of groups can be compared.
    pub plain: bool,
    next_ms: u64,
}

impl Streams {
    pub fn new(seed: u64) -> Self {
        Self { rng: Generator::new(seed), plain: seed.is_multiple_of(4), next_ms: 1 }
    }

    fn key(&mut self) -> Vec<u8> {
        self.rng.pick(&["k1", "k1", "k1", "k1", "k2", "k2", "k3", "s"]).as_bytes().to_vec()
    }

    fn group(&mut self) -> Vec<u8> {
        self.rng.pick(&["g", "g", "g", "h", ""]).as_bytes().to_vec()
    }

    fn consumer(&mut self) -> Vec<u8> {
        self.rng.pick(&["one", "one", "two", "three", "Two", ""]).as_bytes().to_vec()
    }

    fn field(&mut self) -> Vec<u8> {
        match self.rng.below(30) {
            0 => vec![b'x'; 70 + self.rng.below(3000)],
            1 => b"\0\xff\r\n".to_vec(),
            2 => b"18446744073709551615".to_vec(),
            3 => (self.rng.below(70_000) as i64 - 35_000).to_string().into_bytes(),
            _ => self.rng.pick(&["f", "f", "field", "1", "-7", "", "4095", "9223372036854775807"]).as_bytes().to_vec(),
        }
    }

    /// An id that may exist.
    fn id(&mut self) -> Vec<u8> {
        if self.rng.one_in(25) {
            let odd = [
                "-",
                "+",
                "x",
                "",
                "$",
                ">",
                "1-",
                "007-1",
                "1--0",
                " 3",
                "1-*",
                "*",
                "18446744073709551615",
                "0-0",
                "0",
                "18446744073709551615-18446744073709551615",
                "18446744073709551616",
                "5-x",
                "-5",
                "1-2-3",
            ];
            return self.rng.pick(&odd).as_bytes().to_vec();
        }
        let ms = self.rng.below(self.next_ms as usize + 2);
        match self.rng.below(3) {
            0 => format!("{ms}-{}", self.rng.below(4)),
            _ => ms.to_string(),
        }
        .into_bytes()
    }

    fn end(&mut self, open: &'static str) -> Vec<u8> {
        match self.rng.below(5) {
            0 | 1 => open.as_bytes().to_vec(),
            2 => [b"(".to_vec(), self.id()].concat(),
            _ => self.id(),
        }
    }

    fn count(&mut self) -> Vec<u8> {
        self.rng.pick(&["1", "2", "3", "7", "100", "0", "-1", "x", "1", "2", "3", "9"]).as_bytes().to_vec()
    }

    fn idle(&mut self) -> Vec<u8> {
        // No entry is really idle for that long, unless XCLAIM has set the time.
        self.rng.pick(&["0", "0", "0", "500000", "1500000", "-1", "0", "x"]).as_bytes().to_vec()
    }

    fn trim(&mut self, command: &mut Command) {
        let strategy = self.rng.pick(&["MAXLEN", "MAXLEN", "minid"]);
        command.push(strategy.as_bytes().to_vec());
        match self.rng.below(4) {
            0 => command.push(b"=".to_vec()),
            1 | 2 => command.push(b"~".to_vec()),
            _ => {}
        }
        let threshold = match strategy {
            "minid" => self.id(),
            _ => self.rng.pick(&["0", "3", "10", "50", "120", "200", "-1", "x"]).as_bytes().to_vec(),
        };
        command.push(threshold);
        if self.rng.one_in(4) {
            command.extend([b"LIMIT".to_vec(), self.rng.pick(&["0", "50", "150", "1000", "-1"]).as_bytes().to_vec()]);
        }
    }

    fn add(&mut self) -> Command {
        let mut command = vec![b"XADD".to_vec(), self.key()];
        if self.rng.one_in(10) {
            command.push(b"NOMKSTREAM".to_vec());
        }
        if !self.plain && self.rng.one_in(8) {
            self.trim(&mut command);
        }
        self.next_ms += self.rng.below(2) as u64;
        let id = match self.rng.below(20) {
            0 => self.id(),
            1 => self.next_ms.to_string().into_bytes(),
            2 => {
                self.next_ms += 300;
                format!("{}-{}", self.next_ms, u64::MAX - 1).into_bytes()
            }
            _ => format!("{}-*", self.next_ms).into_bytes(),
        };
        command.push(id);
        for _ in 0..1 + self.rng.below(3) {
            let field = match self.rng.below(4) {
                0 => self.field(),
                _ => b"f".to_vec(),
            };
            command.extend([field, self.field()]);
        }
        command
    }

    fn read(&mut self) -> Command {
        let grouped = !self.rng.one_in(3);
        let mut command = vec![if grouped { b"XREADGROUP".to_vec() } else { b"XREAD".to_vec() }];
        if grouped || self.rng.one_in(20) {
            command.extend([b"group".to_vec(), self.group(), self.consumer()]);
        }
        if self.rng.one_in(2) {
            command.extend([b"COUNT".to_vec(), self.count()]);
        }
        if grouped && self.rng.one_in(5) {
            command.push(b"NOACK".to_vec());
        }
        if self.rng.one_in(6) {
            let timeout = self.rng.pick(&["0", "0", "5", "-1", "x", "1.5"]);
            command.extend([b"BLOCK".to_vec(), timeout.as_bytes().to_vec()]);
        }
        command.push(b"streams".to_vec());
        let keys = if self.rng.one_in(3) { 2 } else { 1 };
        command.extend((0..keys).map(|_| self.key()).collect::<Vec<_>>());
        for _ in 0..keys {
            let id = match self.rng.below(3) {
                0 => self.id(),
                1 => b"0".to_vec(),
                _ => {
                    if grouped {
                        b">".to_vec()
                    } else {
                        b"$".to_vec()
                    }
                }
            };
            // Redis 7.0 has no `+` here, and another error text if the numbers of ids and keys differ.
            command.push(if id == b"+" { b"0".to_vec() } else { id });
        }
        command
    }

    fn group_command(&mut self) -> Command {
        let name = self.rng.pick(&["CREATE", "CREATE", "CREATE", "setid", "DESTROY", "CREATECONSUMER", "DELCONSUMER"]);
        let mut command = vec![b"XGROUP".to_vec(), name.as_bytes().to_vec(), self.key(), self.group()];
        match name {
            "CREATE" | "setid" => {
                let id = self.rng.pick(&["$", "0", "0", "", "5"]);
                command.push(if id.is_empty() { self.id() } else { id.as_bytes().to_vec() });
                if name == "CREATE" && self.rng.one_in(2) {
                    command.push(b"MKSTREAM".to_vec());
                }
                if !self.plain && self.rng.one_in(4) {
                    command.extend([b"ENTRIESREAD".to_vec(), self.count()]);
                }
            }
            "DESTROY" => {}
            _ => command.push(self.consumer()),
        }
        command
    }

    fn claim(&mut self) -> Command {
        let mut command = vec![b"XCLAIM".to_vec(), self.key(), self.group(), self.consumer(), self.idle()];
        for _ in 0..1 + self.rng.below(3) {
            command.push(self.id());
        }
        for _ in 0..self.rng.below(3) {
            match self.rng.below(8) {
                0 | 1 => command.push(b"FORCE".to_vec()),
                2 | 3 => command.push(b"justid".to_vec()),
                4 => command
                    .extend([b"IDLE".to_vec(), self.rng.pick(&["1000000", "2000000", "-5", "x"]).as_bytes().to_vec()]),
                5 => command.extend([b"RETRYCOUNT".to_vec(), self.count()]),
                6 if !self.plain => command.extend([b"LASTID".to_vec(), self.id()]),
                6 => {}
                _ => command.extend([
                    b"TIME".to_vec(),
                    self.rng.pick(&["1000", "9223372036854775807", "-1"]).as_bytes().to_vec(),
                ]),
            }
        }
        command
    }

    /// The next command.
    pub fn command(&mut self) -> Command {
        let choice = self.rng.below(100);
        let words = |line: &str| crate::words(line);
        let mut command = match choice {
            0..=34 => return self.add(),
            35..=49 => self.read(),
            50..=56 => self.group_command(),
            57..=61 => self.claim(),
            62..=64 => {
                let mut command =
                    vec![b"XAUTOCLAIM".to_vec(), self.key(), self.group(), self.consumer(), self.idle(), self.end("-")];
                if self.rng.one_in(2) {
                    command.extend([b"COUNT".to_vec(), self.count()]);
                }
                if self.rng.one_in(3) {
                    command.push(b"JUSTID".to_vec());
                }
                command
            }
            65..=69 => vec![b"XACK".to_vec(), self.key(), self.group(), self.id(), self.id()],
            70..=74 => {
                let mut command = vec![b"XPENDING".to_vec(), self.key(), self.group()];
                if self.rng.one_in(2) {
                    if self.rng.one_in(3) {
                        command.extend([b"IDLE".to_vec(), self.idle()]);
                    }
                    command.extend([self.end("-"), self.end("+"), self.count()]);
                    if self.rng.one_in(3) {
                        command.push(self.consumer());
                    }
                }
                command
            }
            75..=79 => {
                let back = self.rng.one_in(2);
                let (name, from, to) = if back { ("XREVRANGE", "+", "-") } else { ("xrange", "-", "+") };
                let mut command = vec![name.as_bytes().to_vec(), self.key(), self.end(from), self.end(to)];
                if self.rng.one_in(2) {
                    command.extend([b"COUNT".to_vec(), self.count()]);
                }
                command
            }
            80 | 81 => vec![b"XLEN".to_vec(), self.key()],
            82..=84 => vec![b"XINFO".to_vec(), b"STREAM".to_vec(), self.key()],
            85 => vec![b"XINFO".to_vec(), b"STREAM".to_vec(), self.key(), b"full".to_vec()],
            86 => vec![
                b"XINFO".to_vec(),
                b"STREAM".to_vec(),
                self.key(),
                b"FULL".to_vec(),
                b"COUNT".to_vec(),
                self.count(),
            ],
            87 => vec![b"XINFO".to_vec(), b"GROUPS".to_vec(), self.key()],
            88 => vec![b"XINFO".to_vec(), b"consumers".to_vec(), self.key(), self.group()],
            89 => vec![self.rng.pick(&["TYPE", "EXISTS", "GET"]).as_bytes().to_vec(), self.key()],
            90 => [words("OBJECT ENCODING"), vec![self.key()]].concat(),
            91 => vec![b"COPY".to_vec(), self.key(), self.key(), b"REPLACE".to_vec()],
            92 if self.rng.one_in(4) => vec![b"DEL".to_vec(), self.key()],
            93 if self.rng.one_in(4) => vec![b"SET".to_vec(), b"s".to_vec(), b"v".to_vec()],
            92 | 93 => vec![b"RENAME".to_vec(), self.key(), self.key()],
            _ if self.plain => return self.add(),
            94 | 95 => vec![b"XDEL".to_vec(), self.key(), self.id(), self.id()],
            96 | 97 => {
                let mut command = vec![b"XTRIM".to_vec(), self.key()];
                self.trim(&mut command);
                command
            }
            _ => {
                let mut command = vec![b"XSETID".to_vec(), self.key(), self.id()];
                if self.rng.one_in(2) {
                    command.extend([b"ENTRIESADDED".to_vec(), self.count()]);
                }
                if self.rng.one_in(3) {
                    command.extend([b"MAXDELETEDID".to_vec(), self.id()]);
                }
                command
            }
        };
        if self.rng.one_in(60) {
            command.pop();
        } else if self.rng.one_in(60) {
            command.push(self.field());
        }
        command
    }
}
