//! Random scripts: commands of every kind, what Lua makes of their replies, and errors in the middle.

use crate::Command;
use crate::compare::Mask;
use crate::generate::Generator;

/// Expressions whose values become replies in their own way. `v` is the last reply.
const VALUES: &[&str] = &[
    "type(v)",
    "tostring(type(v) == 'table' and #v or v)",
    "v == false",
    "#KEYS",
    "ARGV[1] .. 'x'",
    "3.99",
    "-2.5",
    "1e15",
    "true",
    "false",
    "{1, 2, nil, 4}",
    "{{'a', {}}, 'b'}",
    "{ok = 'fine'}",
    "{err = 'ODD problem'}",
    "redis.status_reply('FINE')",
    "redis.error_reply('no code')",
    "redis.error_reply('-CODE text')",
    "tonumber('12') + 1",
    "string.format('%05d|%s|%q', 42, 'x', 'a b')",
    "('abc'):rep(3):upper()",
    "select('#', unpack({1, 2, 3}))",
    "redis.sha1hex('x')",
    "cjson.encode({1, 2, {a = 'b'}})",
    "cjson.decode('[1,{\"a\":[true,null]}]')[1]",
    "cmsgpack.unpack(cmsgpack.pack({1, 'x', 2.5}))",
    "bit.bxor(5, 3)",
    "struct.size('>I2i4')",
    "type(pcall(error, 'x'))",
    "select(2, pcall(redis.call, 'get'))",
    "select(2, pcall(function() return nosuch end))",
    "table.concat({1, 2, 3}, ',')",
    "KEYS[9]",
    "unpack({7, 8})",
];

/// Ways in which a script may exit early.
const ENDS: &[&str] = &[
    "error('in the middle')",
    "error({err = 'MINE of a table'})",
    "redis.call('nosuch')",
    "redis.call('incr')",
    "redis.call('lpush', 'string:1', 'x') redis.call('incr', 'string:1')",
    "nosuch = 1",
    "local x = nosuch",
    "string.x = 1",
    "do return v end",
    "do return end",
    "do return r[1], r[2] end",
    "local t = nil; t.x = 1",
    "local t = {} .. 'x'",
];

/// A word as Lua writes it.
fn literal(word: &[u8]) -> String {
    let escaped: String = word.iter().map(|byte| format!("\\{byte:03}")).collect();
    let plain = word.iter().all(|byte| byte.is_ascii_alphanumeric() || b":{}.-_ ".contains(byte));
    format!("'{}'", if plain { String::from_utf8_lossy(word).into_owned() } else { escaped })
}

/// An EVAL of a script that calls some commands, and keeps their replies and other values.
pub fn next(generator: &mut Generator) -> Command {
    let mut script = String::from("local r, v = {}, nil\n");
    if generator.one_in(5) {
        script.push_str("redis.setresp(3)\n");
    }
    for _ in 0..1 + generator.below(8) {
        for command in generator.next_commands() {
            // The errors of OBJECT FREQ explain themselves in words of their own.
            if generator.mask(&command) != Mask::Exact || command[0].eq_ignore_ascii_case(b"object") {
                continue;
            }
            let words: Vec<String> = command.iter().map(|word| literal(word)).collect();
            let call = if generator.one_in(40) { "call" } else { "pcall" };
            script.push_str(&format!("v = redis.{call}({})\n", words.join(", ")));
            if !generator.one_in(3) {
                script.push_str("r[#r + 1] = v\n");
            }
        }
        if generator.one_in(2) {
            script.push_str(&format!("r[#r + 1] = {}\n", generator.pick(VALUES)));
        }
        if generator.one_in(30) {
            script.push_str(&format!("{}\n", generator.pick(ENDS)));
        }
    }
    script.push_str("return r");
    ["EVAL", &script, "2", "key:1", "key:2", "argument"].map(|word| word.as_bytes().to_vec()).into()
}
