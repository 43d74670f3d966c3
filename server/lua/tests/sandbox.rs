//! Tests that a script cannot affect later scripts or the server.

use larder_lua::{Host, Inputs, LogLevel, Vm};
use larder_protocol::{Args, ReplyBuffer};

/// A host that answers each command with its name, and interrupts a script after a number of checks.
struct Echo {
    polls_left: usize,
    is_brief: bool,
    has_outgrown: bool,
}

impl Echo {
    fn new(polls_left: usize) -> Self {
        Self { polls_left, is_brief: false, has_outgrown: false }
    }
}

impl Host for Echo {
    fn call(&mut self, args: Args<'_>, reply: &mut ReplyBuffer) {
        match args[0].eq_ignore_ascii_case(b"fail") {
            true => reply.error("WRONG kind"),
            false => reply.bulk(&args[0]),
        }
    }

    fn may_call(&self, args: Args<'_>) -> Option<bool> {
        (args[0] != *b"nosuch").then_some(true)
    }

    fn log(&mut self, _: LogLevel, _: &[u8]) {}

    fn interrupted(&mut self) -> Option<&'static str> {
        self.polls_left = self.polls_left.saturating_sub(1);
        (self.polls_left == 0).then_some("ERR stopped")
    }

    fn is_brief(&self) -> bool {
        self.is_brief
    }

    fn note_outgrown(&mut self) {
        self.has_outgrown = true;
    }
}

struct Bench {
    vm: Vm,
    number: u64,
}

impl Bench {
    fn new() -> Self {
        Self { vm: Vm::new((7, 4, 0)).unwrap(), number: 0 }
    }

    /// The reply to a script, or the error that has ended it and its line.
    fn run(&mut self, code: &str) -> String {
        self.run_at(&mut Echo::new(10_000), code)
    }

    fn run_at(&mut self, host: &mut Echo, code: &str) -> String {
        self.number += 1;
        if let Err(why) = self.vm.compile(self.number, code.as_bytes()) {
            return format!("does not compile: {}", String::from_utf8_lossy(&why));
        }
        let mut reply = ReplyBuffer::default();
        let (keys, arguments) = (vec![&b"key"[..]].into_iter(), vec![&b"a"[..], b"b"].into_iter());
        match self.vm.run(self.number, Inputs { keys, arguments }, 1, host, &mut reply) {
            Ok(()) => String::from_utf8_lossy(reply.as_slice()).replace("\r\n", "|"),
            Err(failure) => {
                let line = failure.place.map_or(0, |(_, line)| line);
                format!("{} at {line}", String::from_utf8_lossy(&failure.text))
            }
        }
    }
}

/// The order of a table's keys shows their hashes. This one is that of Redis 8.8.
#[test]
fn every_byte_of_a_long_string_is_hashed() {
    let script = "local all, pad, order = {}, string.rep('a', 500), '' \
                  for i = 1, 8 do all[pad .. i .. pad] = i end \
                  for _, i in pairs(all) do order = order .. i end \
                  return order";
    assert_eq!(Bench::new().run(script), "$8|37125468|");
}

#[test]
fn arguments_that_would_overrun_a_stack_are_refused() {
    let mut bench = Bench::new();
    for range in ["0, 2^31 - 1", "-2, 2^31 - 1", "-2^31", "'0', '2147483647'", "1, 9000"] {
        let refused = "ERR user_script:1: too many results to unpack at 1";
        assert_eq!(bench.run(&format!("return unpack({{1}}, {range})")), refused, "{range}");
    }
    assert_eq!(bench.run("return {unpack({1, 2, 3}, 2)}"), "*2|:2|:3|");
    assert_eq!(
        bench.run("unpack(1)"),
        "ERR user_script:1: bad argument #1 to 'unpack' (table expected, got number) at 1"
    );
    for call in ["find(pattern)", "match(pattern)", "gmatch(pattern)()", "gsub(pattern, '', 1)"] {
        let script =
            |count| format!("local a = 'a' local pattern = ('a?'):rep({count}) return a:rep({count}):{call} ~= nil");
        assert_eq!(bench.run(&script(4_000)), ":1|", "{call}");
        assert_eq!(bench.run(&script(300_000)), "ERR user_script:1: pattern too complex at 1", "{call}");
    }
    assert_eq!(bench.run("local text = ('-'):rep(9000) return text:find(text, 1, true)"), ":1|");
    assert_eq!(bench.run("local t = setmetatable({}, {}) table.insert(t, 5) return t"), "*1|:5|");
}

#[test]
fn tables_that_hold_each_other_take_no_more_memory_as_text() {
    let mut bench = Bench::new();
    let doubled = "local t = {} for i = 1, 40 do t = {t, t} end";
    let too_long = "-ERR the reply of the script is too long";
    assert!(bench.run("local t = {} t[1], t[2] = t, t return t").starts_with(too_long));
    bench.vm.limit_bytes(1 << 20);
    assert!(bench.run(&format!("{doubled} return t")).starts_with(too_long));
    assert!(bench.run("local t = {} t.a, t.b = {map = t}, {map = t} return t.a").starts_with(too_long));
    let no_memory = "ERR user_script:1: not enough memory at 1";
    assert_eq!(bench.run(&format!("{doubled} cjson.encode(t)")), no_memory);
    assert_eq!(bench.run("local t = {} for i = 1, 30 do t[i] = t end cmsgpack.pack(t)"), no_memory);
}

#[test]
fn a_script_leaves_nothing_behind() {
    let mut bench = Bench::new();
    let readonly = "ERR user_script:1: Attempt to modify a readonly table at 1";
    for change in [
        "x = 1",
        "string.x = 1",
        "redis.call = nil",
        "KEYS = {}",
        "table.insert(_G, 1)",
        "getmetatable('').__index = nil",
        "_G.x = 1",
    ] {
        assert_eq!(bench.run(change), readonly, "{change}");
    }
    for change in ["rawset(_G, 'x', 1)", "setmetatable(string, {})", "rawset(getmetatable('').__index, 'x', 1)"] {
        assert_eq!(bench.run(change), "ERR Attempt to modify a readonly table at 1", "{change}");
    }
    assert_eq!(bench.run("cjson.encode_sparse_array(true) math.randomseed(7) KEYS[5] = 1 redis.setresp(3)"), "$-1|");
    let excessive = "ERR user_script:1: Cannot serialise table: excessively sparse array at 1";
    assert_eq!(bench.run("return cjson.encode({[1000] = 1})"), excessive);
    assert_eq!(bench.run("return {#KEYS, KEYS[1], #ARGV, ARGV[2], false}"), "*5|:1|$3|key|:2|$1|b|$-1|");
}

/// mlua can refer to some 8,000 values at once. Neither results nor what was compiled before may come near to that.
#[test]
fn long_results_are_whole_however_much_was_compiled() {
    let mut bench = Bench::new();
    for number in 0..9_000 {
        assert_eq!(bench.run(&format!("return {number}")), format!(":{number}|"));
    }
    for library in 0..300 {
        let functions =
            (0..40).map(|number| format!("redis.register_function('f{number}', function() return {library} end)"));
        let code = functions.collect::<Vec<_>>().join("\n");
        assert_eq!(bench.vm.load_library(library, code.as_bytes(), &mut Echo::new(10_000)).unwrap().len(), 40);
    }
    let (none, mut reply) = ([&b""[..]; 0], ReplyBuffer::default());
    let parameters = Inputs { keys: none.into_iter(), arguments: none.into_iter() };
    bench.vm.call(250, "f39", parameters, 1, &mut Echo::new(10_000), &mut reply).unwrap();
    assert_eq!(reply.as_slice(), b":250\r\n");

    let texts = bench.run("local t = {} for i = 1, 20000 do t[i] = 'v' .. i end return t");
    assert!(texts.starts_with("*20000|$2|v1|") && texts.ends_with("|$6|v20000|"));
    assert_eq!(texts.matches("|v").count(), 20_000);
    let rows = bench.run("local t = {} for i = 1, 9000 do t[i] = {i, 'v' .. i} end return t");
    assert!(rows.starts_with("*9000|*2|:1|$2|v1|*2|") && rows.ends_with("|*2|:9000|$5|v9000|"));
    assert_eq!(rows.matches("|v").count(), 9_000);
    for (kind, elements) in [("map", 18_000), ("set", 9_000)] {
        let code = format!("local t = {{}} for i = 1, 9000 do t['k' .. i] = 'v' end return {{{kind} = t}}");
        let all = bench.run(&code);
        assert!(all.starts_with(&format!("*{elements}|$")), "{}", &all[..20]);
        assert_eq!(all.matches("|k").count(), 9_000);
    }
    assert_eq!(bench.run("local t = {} for i = 1, 7500 do t[i] = 'x' end return redis.call(unpack(t))"), "$1|x|");
}

#[test]
fn there_is_no_way_out() {
    let mut bench = Bench::new();
    for name in ["io", "require", "dofile", "debug", "package", "getfenv", "setfenv", "newproxy", "print"] {
        let missing =
            format!("ERR user_script:1: Script attempted to access nonexistent global variable '{name}' at 1");
        assert_eq!(bench.run(&format!("return {name}")), missing);
    }
    assert_eq!(
        bench.run("return {type(os.clock), type(os.execute), type(os.getenv)}"),
        "*3|$8|function|$3|nil|$3|nil|"
    );
    assert_eq!(bench.run("return loadstring(string.dump(function() end))"), "$-1|");
    assert_eq!(
        bench.run("return loadstring('return io')()").split(" at ").next(),
        bench
            .run("return io")
            .split(" at ")
            .next()
            .map(|_| "ERR [string \"return io\"]:1: Script attempted to access nonexistent global variable 'io'")
    );
}

#[test]
fn a_script_that_takes_too_much_is_ended() {
    let mut bench = Bench::new();
    bench.vm.limit_bytes(8 << 20);
    assert!(bench.run("local s = 'x' while true do s = s .. s end").starts_with("ERR not enough memory"));
    assert!(bench.run("local t = {} while true do t[#t + 1] = {} end").starts_with("ERR not enough memory"));
    assert_eq!(bench.run("return 1"), ":1|");
    assert_eq!(bench.run("while true do end"), "ERR stopped at 1");
    for catch in ["pcall(f)", "xpcall(f, type)", "coroutine.resume(coroutine.create(f))"] {
        let code = format!("local function f() while true do end end while true do {catch} end");
        assert_eq!(bench.run(&code), "ERR stopped at 1", "{catch}");
    }
    assert!(bench.run("local function f() return 1 + f() end return f()").contains("stack overflow"));
}

#[test]
fn errors_of_commands_reach_the_script() {
    let mut bench = Bench::new();
    assert_eq!(bench.run("return redis.call('fail')"), "WRONG kind at 1");
    assert_eq!(bench.run("return redis.pcall('fail').err"), "$10|WRONG kind|");
    assert_eq!(bench.run("return {pcall(redis.call, 'fail')}"), "*2|$-1|$10|WRONG kind|");
    assert_eq!(
        bench.run("return {xpcall(function() redis.call('fail') end, function(e) return e.err end)}"),
        "*2|$-1|$10|WRONG kind|"
    );
    assert_eq!(bench.run("\n\nlocal function f() redis.call('fail') end\nf()"), "WRONG kind at 3");
}

#[test]
fn a_brief_run_ends_before_a_library_call_takes_long() {
    let mut bench = Bench::new();
    let mut outgrows = |code: &str| {
        let mut host = Echo { is_brief: true, ..Echo::new(10_000) };
        bench.run_at(&mut host, code);
        host.has_outgrown
    };
    for call in [
        "string.rep('a', 2^24)",
        "string.find(('a'):rep(300), 'a*a*a*b')",
        "string.gsub(('a'):rep(9000), 'a*b', '')",
        "cjson.encode((function() local t = {} for i = 1, 30 do t = {t, t} end return t end)())",
        "cmsgpack.pack((function() local t = {} for i = 1, 14 do t = {t, t, t} end return t end)())",
    ] {
        assert!(outgrows(&format!("return {call}")), "{call}");
        assert!(outgrows(&format!("pcall(function() return {call} end) return 1")), "{call}, caught");
    }
    for call in ["string.match('bull:queue:17', '^(%a+):(.-):(%d+)$')", "cjson.decode('[1, 2]')", "error('other')"] {
        assert!(!outgrows(&format!("return {call}")), "{call}");
    }
    assert_eq!(bench.run("return #string.rep('a', 2^20)"), ":1048576|", "an ordinary run has no such limit");
}
