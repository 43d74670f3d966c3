//! Tests of [`larder_engine::exec::key_samples`].

use crate::string::mget::MGET;
use crate::string::set::SET;
use larder_base::clock;
use larder_engine::Context;
use larder_engine::exec::key_samples::*;
use larder_engine::exec::run::run_one;
use larder_keyspace::{Deadline, HashSeed, Keyspace};
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Stats;

#[test]
fn keys_are_counted_with_what_was_found() {
    let (stats, mut keyspace) = (Stats::new(0), Keyspace::new(HashSeed::default()));
    stats.key_use.configure(":", 1);
    keyspace.set_string(b"a:1", b"x", Deadline::Clear, None);
    let ranges = [(0, 3), (3, 6), (6, 9)];
    for (spec, text) in [(&MGET, b"GETa:1b:1"), (&SET, b"SETa:1b:1")] {
        let sample = Sample::of(7, Some(&stats));
        let context = Context { sample, ..Context::new(&mut keyspace, 1) };
        let run = spec.handler.data().unwrap();
        run_one(spec, run, context, Args::new(text, &ranges), &mut ReplyBuffer::default(), 1000);
    }
    let prefixes = stats.key_use.report(clock::boot_ns()).prefixes;
    let stats: Vec<_> = prefixes.iter().map(|(name, one)| (&name[..], one.hits, one.misses)).collect();
    assert_eq!(stats, [(&b"a"[..], 7, 0), (b"b", 0, 7)]);
}
