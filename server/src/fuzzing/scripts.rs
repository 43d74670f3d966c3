//! The Lua libraries that scripts can call: any bytes are decoded or refused.

use super::source::Source;
use larder_commands::testing::Bench;
use larder_engine::spec::table;

const SCRIPT: &[u8] = b"
    local text, format = ARGV[1], ARGV[2]
    local functions = { cjson.decode, cmsgpack.unpack, cmsgpack.unpack_one, loadstring, redis.error_reply }
    local results = {}
    for at, f in ipairs(functions) do
        results[at] = { pcall(f, text) }
    end
    results[#results + 1] = { pcall(struct.unpack, format, text) }
    results[#results + 1] = { pcall(string.format, format, 1, 2.5) }
    for _, result in ipairs(results) do
        pcall(cjson.encode, result)
        pcall(cmsgpack.pack, result)
    end
    return results";

pub(super) fn run(input: &[u8]) {
    let (mut source, mut bench) = (Source(input), Bench::with_scripts());
    let format = source.bytes(20).to_vec();
    let eval = table::all().find(|spec| spec.name == "eval").expect("it is there");
    let reply = bench.raw(eval, &[b"EVAL", SCRIPT, b"0", source.0, &format]);
    let length = larder_protocol::scan::reply_len(&reply).expect("a reply");
    assert_eq!(length, Some(reply.len()));
}
