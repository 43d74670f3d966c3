//! Compares the libraries with those of a real redis-server: the same scripts run in both, and must return the same
//! bytes.

use larder_base::random::SplitMix;
use larder_lua::library;
use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Seeds of random scripts for each kind.
const SEEDS: u64 = 400;

/// Shows what an expression returns, or its error.
const SHOW: &str = r"
local function show(value, depth)
    if type(value) == 'string' then return #value .. ':' .. value end
    if type(value) == 'number' then return string.format('%.17g', value) end
    if type(value) == 'function' then return 'function' end
    if type(value) ~= 'table' or depth > 9 then return tostring(value):match('^[^:]*') end
    local parts, unordered = {}, false
    for key, item in pairs(value) do
        parts[#parts + 1] = show(key, depth + 1) .. '=' .. show(item, depth + 1)
        unordered = unordered or type(key) == 'table'
    end
    if unordered then table.sort(parts) end
    return '{' .. table.concat(parts, ',') .. '}'
end
local function all(...)
    local parts = {}
    for index = 1, select('#', ...) do parts[index] = show((select(index, ...)), 0) end
    return table.concat(parts, ' ')
end
";

fn script(body: &str) -> String {
    format!("{SHOW}return all(pcall(function() {body} end))")
}

/// Each line is the body of a function.
const CASES: &str = include_str!("libraries/cases.txt");

#[test]
fn libraries_answer_as_in_redis() {
    let Some(mut redis) = Redis::start() else { return };
    let own = own();
    let mut different = Vec::new();
    let mut compare = |name: &str, body: &str, argument: &[u8]| {
        let script = script(body);
        let (theirs, ours) = (redis.eval(&script, argument), eval(&own, &script, argument));
        if theirs != ours {
            let [argument, theirs, ours] = [argument, &theirs, &ours].map(|bytes| bytes.escape_ascii().to_string());
            different.push(format!("{name}: {body}\n  with   {argument}\n  redis  {theirs}\n  larder {ours}\n"));
        }
    };
    for case in CASES.lines().filter(|line| !line.is_empty()) {
        compare("case", case, b"");
    }
    for seed in 0..SEEDS {
        let name = format!("seed {seed}");
        let mut random = Random(SplitMix::new(seed));
        let value = random.value(0);
        compare(&name, &format!("local v = {value} return cmsgpack.pack(v), cjson.encode(v)"), b"");
        let text = random.json(0);
        compare(&name, "return cjson.decode(ARGV[1])", &text);
        compare(&name, "return cjson.decode(ARGV[1])", &random.damage(text));
        let packed = random.packed(0);
        compare(&name, "return cmsgpack.unpack(ARGV[1])", &packed);
        compare(&name, "return cmsgpack.unpack(ARGV[1])", &random.damage(packed));
        compare(&name, &random.structure(), &random.bytes(40));
        compare(&name, &random.bits(), b"");
    }
    different.truncate(20);
    assert!(different.is_empty(), "{}", different.concat());
}

/// Lua with the libraries, and with a `pcall` that gives scripts the text of an error.
fn own() -> Lua {
    let lua = Lua::new();
    let globals = lua.globals();
    globals.set("cjson", library::cjson::table(&lua).unwrap()).unwrap();
    globals.set("cmsgpack", library::cmsgpack::table(&lua).unwrap()).unwrap();
    globals.set("struct", library::structs::table(&lua).unwrap()).unwrap();
    globals.set("bit", library::bit::table(&lua).unwrap()).unwrap();
    let pcall = lua.create_function(|lua, (function, arguments): (Function, MultiValue)| {
        match function.call::<MultiValue>(arguments) {
            Ok(results) => (true, results).into_lua_multi(lua),
            Err(error) => (false, text(&error)).into_lua_multi(lua),
        }
    });
    globals.set("pcall", pcall.unwrap()).unwrap();
    lua
}

fn text(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => text(cause),
        Error::RuntimeError(text) => text.split("\nstack traceback:").next().unwrap_or_default().to_owned(),
        other => other.to_string(),
    }
}

fn eval(lua: &Lua, script: &str, argument: &[u8]) -> Vec<u8> {
    let argument = lua.create_string(argument).unwrap();
    lua.globals().set("ARGV", [argument]).unwrap();
    if let Some(cjson) = library::cjson::Shared::of(lua) {
        cjson.reset();
    }
    let result: mlua::Result<LuaString> = lua.load(script).set_name("@user_script").call(());
    result.map_or_else(|error| text(&error).into_bytes(), |text| text.as_bytes().to_vec())
}

/// A redis-server of our own.
struct Redis {
    process: Child,
    stream: BufReader<TcpStream>,
}

impl Redis {
    /// None if it is not installed, unless it has to be.
    fn start() -> Option<Self> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let process = Command::new("redis-server")
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let mut process = match process {
            Ok(process) => process,
            Err(error) => {
                let required = std::env::var_os("LARDER_COMPAT").is_some_and(|value| value == "required");
                assert!(!required, "redis-server does not start: {error}");
                eprintln!("redis-server is not installed: nothing is compared");
                return None;
            }
        };
        let begun = Instant::now();
        let stream = loop {
            match TcpStream::connect((Ipv4Addr::LOCALHOST, port)) {
                Ok(stream) => break stream,
                Err(_) if begun.elapsed() < Duration::from_secs(8) => std::thread::sleep(Duration::from_millis(5)),
                Err(error) => {
                    process.kill().unwrap();
                    panic!("redis-server does not answer: {error}");
                }
            }
        };
        stream.set_nodelay(true).unwrap();
        Some(Self { process, stream: BufReader::new(stream) })
    }

    /// What a script returns, which is a string.
    fn eval(&mut self, script: &str, argument: &[u8]) -> Vec<u8> {
        let mut request = b"*4\r\n".to_vec();
        for word in [b"EVAL", script.as_bytes(), b"0", argument] {
            write!(request, "${}\r\n", word.len()).unwrap();
            request.extend_from_slice(word);
            request.extend_from_slice(b"\r\n");
        }
        self.stream.get_mut().write_all(&request).unwrap();
        let mut line = String::new();
        self.stream.read_line(&mut line).unwrap();
        let Some(length) = line.strip_prefix('$').and_then(|length| length.trim().parse::<usize>().ok()) else {
            return line.into_bytes();
        };
        let mut text = vec![0; length + 2];
        self.stream.read_exact(&mut text).unwrap();
        text.truncate(length);
        text
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Random input that a seed repeats.
struct Random(SplitMix);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0.below(end)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    fn bytes(&mut self, length_end: usize) -> Vec<u8> {
        let (length, bits) = (self.below(length_end), self.pick(&[7, 8]));
        (0..length).map(|_| self.below(1 << bits) as u8).collect()
    }

    /// Changes, removes or repeats some bytes.
    fn damage(&mut self, mut text: Vec<u8>) -> Vec<u8> {
        for _ in 0..=self.below(3) {
            let at = self.below(text.len() + 1);
            match self.below(4) {
                0 => text.truncate(at),
                1 if at < text.len() => drop(text.remove(at)),
                2 if at < text.len() => text[at] = self.below(256) as u8,
                _ => text.insert(at, self.pick(b"{}[],:\"\\ue-+.0x1n \0\x81\x91\xa1\xc0\xcb\xdc")),
            }
        }
        text
    }

    fn number(&mut self) -> String {
        let digits = self.below(20);
        let whole: String = (0..=digits).map(|_| char::from(b'0' + self.below(10) as u8)).collect();
        let sign = self.pick(&["", "", "-"]);
        match self.below(6) {
            0 => format!("{sign}{}", self.below(300)),
            1 => format!("{sign}{whole}"),
            2 => format!("{sign}{whole}.{}", self.below(1000)),
            3 => format!("{sign}{}.{whole}e{}{}", self.below(10), self.pick(&["-", "+", ""]), self.below(330)),
            4 => format!("{sign}{}", 1_u64 << self.below(64)),
            _ => format!("{sign}{}.5", self.below(100_000)),
        }
    }

    /// An expression of Lua.
    fn value(&mut self, depth: usize) -> String {
        match self.below(if depth < 4 { 9 } else { 6 }) {
            0 => self.pick(&["true", "false", "nil", "cjson.null"]).into(),
            1..=3 => self.number(),
            4 | 5 => self.string(60),
            6 => (0..self.below(20)).map(|_| self.value(depth + 1) + ",").collect::<String>().join_in("{", "}"),
            _ => {
                let pairs = (0..self.below(20)).map(|_| {
                    let key = if self.below(8) == 0 { self.number() } else { self.string(32) };
                    format!("[{key}]={},", self.value(depth + 1))
                });
                pairs.collect::<String>().join_in("{", "}")
            }
        }
    }

    /// A string of Lua. Redis hashes those of 32 bytes and more in another way, and so has another order of such keys.
    fn string(&mut self, length_end: usize) -> String {
        self.bytes(length_end).iter().map(|byte| format!("\\{byte:03}")).collect::<String>().join_in("'", "'")
    }

    fn json(&mut self, depth: usize) -> Vec<u8> {
        let space = self.pick(&["", "", "", " ", "\n\t"]);
        let mut text = space.as_bytes().to_vec();
        match self.below(if depth < 4 { 10 } else { 7 }) {
            0 => text.extend_from_slice(self.pick(&[&b"true"[..], b"false", b"null", b"NaN", b"-inf", b"0x1F.8p3"])),
            1..=3 => text.extend_from_slice(self.number().as_bytes()),
            4..=6 => text.extend_from_slice(&self.json_string()),
            kind => {
                text.push(if kind == 7 { b'[' } else { b'{' });
                for index in 0..self.below(10) {
                    text.extend_from_slice(if index > 0 { b"," } else { b"" });
                    if kind != 7 {
                        text.extend_from_slice(&self.json_string());
                        text.push(b':');
                    }
                    text.extend_from_slice(&self.json(depth + 1));
                }
                text.push(if kind == 7 { b']' } else { b'}' });
            }
        }
        text.extend_from_slice(space.as_bytes());
        text
    }

    fn json_string(&mut self) -> Vec<u8> {
        let mut text = b"\"".to_vec();
        for _ in 0..self.below(12) {
            match self.below(12) {
                0 => text.extend_from_slice(self.pick(&[&b"\\n"[..], b"\\\"", b"\\\\", b"\\/", b"\\b", b"\xff"])),
                1 => text.extend_from_slice(format!("\\u{:04x}", self.below(0xd800)).as_bytes()),
                2 => text
                    .extend_from_slice(format!("\\ud8{:02X}\\uDc{:02x}", self.below(256), self.below(256)).as_bytes()),
                _ => text.push(b'a' + self.below(26) as u8),
            }
        }
        text.push(b'"');
        text
    }

    /// MessagePack.
    fn packed(&mut self, depth: usize) -> Vec<u8> {
        let count = self.below(5) as u8;
        let mut out = Vec::new();
        match self.below(if depth < 4 { 12 } else { 7 }) {
            0 => out.push(self.pick(&[0xc0, 0xc2, 0xc3, 0x00, 0x7f, 0xe0, 0xff])),
            1..=3 => {
                let (kind, length) = self.pick(&[
                    (0xca, 4),
                    (0xcb, 8),
                    (0xcc, 1),
                    (0xcd, 2),
                    (0xce, 4),
                    (0xcf, 8),
                    (0xd0, 1),
                    (0xd1, 2),
                    (0xd2, 4),
                    (0xd3, 8),
                ]);
                out.push(kind);
                out.extend((0..length).map(|_| self.below(256) as u8));
            }
            4..=6 => {
                let text = self.bytes(30);
                let length = text.len() as u8;
                out.extend_from_slice(self.pick(&[&[0xa0 + length][..], &[0xd9, length], &[0xda, 0, length]]));
                out.extend_from_slice(&text);
            }
            kind => {
                let (short, long) = if kind < 9 { (0x90, 0xdc) } else { (0x80, 0xde) };
                out.extend_from_slice(self.pick(&[
                    &[short + count][..],
                    &[long, 0, count],
                    &[long + 1, 0, 0, 0, count],
                ]));
                for _ in 0..count {
                    // Tables as keys are in the order of their addresses.
                    out.extend(if kind < 9 { Vec::new() } else { self.packed(usize::MAX) });
                    out.extend(self.packed(depth + 1));
                }
            }
        }
        out
    }

    /// Packs and unpacks by a random format.
    fn structure(&mut self) -> String {
        let (mut format, mut values) = (String::new(), String::new());
        for _ in 0..self.below(8) {
            format += self.pick(&["", "", "", ">", "<", "!", "!4", " "]);
            let letter =
                self.pick(&["b", "B", "h", "H", "l", "L", "T", "i", "I", "f", "d", "s", "x", "c0", "c3", "i", "I"]);
            format += letter;
            match letter {
                "i" | "I" if self.below(2) == 0 => format += &self.below(34).to_string(),
                _ => {}
            }
            match letter {
                "x" => {}
                "s" | "c0" | "c3" => values += &format!(",{}", self.string(10)),
                _ => values += &format!(",{}", self.number()),
            }
        }
        format!(
            "local p, t = pcall(struct.pack, '{format}'{values}) return p, t, pcall(struct.size, '{format}'), \
             pcall(struct.unpack, '{format}', ARGV[1]), struct.unpack('{format}', t)"
        )
    }

    fn bits(&mut self) -> String {
        let (one, other) = (self.number(), self.number());
        let name = self.pick(&["band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror", "tohex"]);
        format!("return bit.tobit({one}), bit.bnot({one}), bit.bswap({one}), bit.{name}({one}, {other})")
    }
}

trait JoinIn {
    fn join_in(self, before: &str, after: &str) -> String;
}

impl JoinIn for String {
    fn join_in(self, before: &str, after: &str) -> String {
        format!("{before}{self}{after}")
    }
}
